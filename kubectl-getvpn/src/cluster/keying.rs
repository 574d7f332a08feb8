//! Changes a group's keying, and checks whether its key servers have the change.

use crds::v1alpha1::{Action, GetVpnGroupStatus, Keying, SecurityAssociation};
use kube::ResourceExt;
use kube::api::Patch;
use serde_json::json;

use super::connection::Connection;
use super::error::ClusterError;

/// Returns whether all that `association` encrypts is between members.
pub fn can_use_pair_keys(association: &SecurityAssociation) -> bool {
    association.spec.rules.iter().all(|it| it.action != Action::Permit || it.between.is_some())
}

pub async fn list_changeable(
    connection: &Connection,
    group: &str,
) -> Result<Vec<SecurityAssociation>, ClusterError> {
    let mut all: Vec<SecurityAssociation> =
        connection.list(None, "list SecurityAssociations").await?;
    all.retain(|it| it.spec.group_ref.name == group && can_use_pair_keys(it));
    Ok(all)
}

pub async fn set(connection: &Connection, group: &str, keying: Keying) -> Result<(), ClusterError> {
    let all = list_changeable(connection, group).await?;
    if all.is_empty() && keying == Keying::Pairs {
        return Err(ClusterError::Usage(format!(
            "--keying pairs needs a SecurityAssociation of group {group} whose Permit rules all have `between: Members`; move the other rules to a new one"
        )));
    }
    let differs = |it: &SecurityAssociation| it.spec.transform.keying != keying;
    let patch = Patch::Merge(json!({ "spec": { "transform": { "keying": keying } } }));
    for association in all.into_iter().filter(differs) {
        let api = connection.namespaced_api::<SecurityAssociation>();
        let patched = api.patch(&association.name_any(), &connection.patch_params(), &patch).await;
        // An older CRD silently drops the field.
        if differs(
            &patched.map_err(ClusterError::wrap_api_error("change the SecurityAssociation"))?,
        ) {
            return Err(ClusterError::Usage(
                "--keying needs a newer operator; upgrade getvpn".to_owned(),
            ));
        }
    }
    Ok(())
}

/// Returns whether the policy in a group's `status` has the keying of `association`.
pub fn is_in_policy(association: &SecurityAssociation, status: Option<&GetVpnGroupStatus>) -> bool {
    let policy = status.and_then(|status| status.policy.as_ref());
    let has_pair_keys =
        policy.is_some_and(|policy| policy.pair_keys.contains(&association.name_any()));
    has_pair_keys == (association.spec.transform.keying == Keying::Pairs)
}
