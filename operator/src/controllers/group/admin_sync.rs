//! Synchronizes a group with its primary key server through the admin API: pushes the policy and
//! signing keys, forwards rekey requests, and lists members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::request::{RekeyRequest, SigningKeyImportRequest, SigningKeyRotationRequest};
use crds::admin::status::{GroupStatus, MemberRow};
use crds::policy::{GroupPolicy, Rule};
use crds::v1alpha1::{EvictedStatus, GetVpnGroup, SigningKeySource};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use operator_core::key_server::observed::Observed;
use operator_core::key_server::status::{rekey_request, rotation_due};
use operator_core::{labels, names, policy};

use crate::controllers::shared_state::{Memory, Worker};
use crate::error::{Asking as _, Error};
use crate::key_server_client::Dialled;
use crate::member_lists::Rows;
use crate::status::now;
use crate::{group_pods, kube_requests};

/// Maximum age of the cached member list while the member count and key generation are unchanged.
const LISTING: Duration = Duration::from_secs(60);
/// Entries of a signing key Secret: the encrypted PKCS#8 key in PEM, and its passphrase.
const SIGNING_KEY: &str = "key.pem";
const PASSPHRASE: &str = "passphrase";

/// The desired state of a group on its key servers.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    /// The policy to push; `None` while the group's resources fail validation.
    pub(super) policy: Option<&'a GroupPolicy>,
    /// The namespaces that may have members; `None` if all may.
    pub(super) namespaces: Option<&'a BTreeSet<String>>,
}

/// The result of synchronizing a group with its primary key server.
#[derive(Default)]
pub(super) struct Programmed {
    /// Whether the desired policy is active on the key servers; `None` if unknown, for example
    /// without a primary.
    pub(super) in_force: Option<bool>,
    /// The error message if the policy was rejected.
    pub(super) refused: Option<String>,
    /// The registered members, keyed by lowercase host name.
    pub(super) rows: Option<Arc<Rows>>,
    /// Value of the rekey annotation that has been handled but is not recorded in the status yet.
    pub(super) handled_rekey_request: Option<String>,
    /// Condition reason and message if the signing key could not be imported from its Secret.
    pub(super) signing_key_fault: Option<(&'static str, String)>,
    /// The evicted members; `None` if the key servers could not list them.
    pub(super) evicted: Option<EvictedStatus>,
}

/// Synchronizes the group with the primary key server. Updates `observed` with the group's new
/// state and records progress in `outcome`, even on error.
pub(super) async fn program(
    worker: &Worker,
    group: &GetVpnGroup,
    wanted: Wanted<'_>,
    dialled: &Dialled,
    observed: &mut Observed,
    memory: &mut Memory,
    done: &mut Programmed,
) -> Result<(), Error> {
    let (own, name) = (group.namespace().unwrap_or_default(), group.name_any());
    let Some((ordinal, client)) = dialled.primary(observed) else {
        return Ok(());
    };
    // Start from the cached member list, so that it survives a failed request.
    done.rows = worker.observations.get(&own, &name);
    let mut primary = Primary {
        worker,
        group,
        namespace: &own,
        name: &name,
        client,
        memory,
    };
    if let Some(wanted) = wanted.policy {
        let pushed = primary
            .push_policy(wanted, view(observed, ordinal, &name))
            .await?;
        done.in_force = Some(!matches!(pushed, Pushed::Refused(_)));
        match pushed {
            Pushed::Same => {}
            Pushed::Taken(view) => replace_view(observed, ordinal, *view),
            Pushed::Refused(message) => done.refused = Some(message),
        }
    }
    let Some(view) = view(observed, ordinal, &name).cloned() else {
        done.rows = None;
        return Ok(());
    };
    let server = observed.servers.get(&ordinal);
    let formation = server.and_then(|server| server.formation.clone());
    // Restore evictions early, before evicted members can register again.
    primary
        .restore_evictions(formation.as_deref(), &view)
        .await?;
    done.signing_key_fault = primary.signing_key(&view).await?;
    done.handled_rekey_request = primary.rekey().await?;
    let listed = primary.rows(&view).await?;
    done.evicted = primary.evicted(formation, &view).await?;
    let mut rows = primary.report_departures(listed).await;
    if let Some(admitted) = wanted.namespaces {
        let in_force = done.in_force == Some(true);
        rows = primary.evict_withdrawn(rows, admitted, in_force).await?;
    }
    done.rows = Some(rows);
    Ok(())
}

fn view<'a>(observed: &'a Observed, ordinal: usize, name: &str) -> Option<&'a GroupStatus> {
    let server = observed.servers.get(&ordinal)?;
    server.groups.iter().find(|group| group.name == name)
}

fn replace_view(observed: &mut Observed, ordinal: usize, view: GroupStatus) {
    if let Some(server) = observed.servers.get_mut(&ordinal) {
        server.groups.retain(|group| group.name != view.name);
        server.groups.push(view);
    }
}

enum Pushed {
    Same,
    /// The key servers accepted the policy and returned this group status.
    Taken(Box<GroupStatus>),
    Refused(String),
}

/// Admin API operations for one group on its primary key server.
pub(super) struct Primary<'a> {
    pub(super) worker: &'a Worker,
    pub(super) group: &'a GetVpnGroup,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) client: Client,
    pub(super) memory: &'a mut Memory,
}

impl Primary<'_> {
    /// Sends the policy to the key servers, unless it is already active.
    async fn push_policy(
        &mut self,
        wanted: &GroupPolicy,
        view: Option<&GroupStatus>,
    ) -> Result<Pushed, Error> {
        let revision = policy::revision(wanted);
        let needs_roster = |policy: &GroupPolicy| policy.rules().any(Rule::is_between_members);
        let mut introduces_roster = needs_roster(wanted);
        if let Some(view) = view {
            let in_force = Some((view.policy_revision, revision.clone()));
            if self.memory.in_force == in_force {
                return Ok(Pushed::Same);
            }
            let held = self.client.policy(&wanted.name).await;
            let held = held.asking("read the policy of the key servers")?;
            if held == *wanted {
                self.memory.in_force = in_force;
                return Ok(Pushed::Same);
            }
            introduces_roster &= !needs_roster(&held);
        }
        if introduces_roster
            && let Some(message) = group_pods::without_roster(&self.worker.context, self.group)
        {
            return Ok(Pushed::Refused(message));
        }
        let view = match self.client.put_group(wanted).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::InvalidPolicy => {
                return Ok(Pushed::Refused(body.message));
            }
            other => other.asking("push the policy to the key servers")?,
        };
        tracing::info!(
            group = wanted.name,
            revision,
            "the key servers accepted the policy"
        );
        self.worker.context.metrics.policies.inc();
        self.memory.in_force = Some((view.policy_revision, revision));
        Ok(Pushed::Taken(Box::new(view)))
    }

    /// Imports the signing key from its Secret, or rotates a generated key when due. Returns a
    /// condition reason and message if the Secret cannot be used.
    async fn signing_key(
        &mut self,
        view: &GroupStatus,
    ) -> Result<Option<(&'static str, String)>, Error> {
        let wanted = &self.group.spec.rekey.signing_key;
        if wanted.source == SigningKeySource::Generated {
            self.rotate(view).await?;
        }
        let (SigningKeySource::Secret, Some(reference)) = (wanted.source, &wanted.secret_ref)
        else {
            return Ok(None);
        };
        let client = &self.worker.context.client;
        let found =
            kube_requests::read::<Secret>(client, "Secret", self.namespace, &reference.name)
                .await?;
        let Some(secret) = found else {
            let message = format!(
                "Secret `{}` does not exist; create it with `{SIGNING_KEY}` (encrypted PKCS#8) and `{PASSPHRASE}`",
                reference.name
            );
            return Ok(Some(("SecretNotFound", message)));
        };
        let version = secret.resource_version();
        // Treat a key that is still being announced to members as already installed.
        let held = view.next_signing_key.as_ref().or(view.signing_key.as_ref());
        let fingerprint = held.map(|key| key.fingerprint.clone());
        let seen = Some((version, fingerprint));
        if self.memory.signing_key == seen {
            return Ok(None);
        }
        let text = |entry| crate::ca::secret_text(&secret, entry);
        let (Some(pem), Some(passphrase)) = (text(SIGNING_KEY), text(PASSPHRASE)) else {
            let message = format!(
                "Secret `{}` needs the entries `{SIGNING_KEY}` (encrypted PKCS#8 in PEM) and `{PASSPHRASE}`",
                reference.name
            );
            return Ok(Some(("InvalidSecret", message)));
        };
        let request = SigningKeyImportRequest {
            label: reference.name.clone(),
            encrypted_pem: pem.to_string(),
            passphrase: passphrase.trim_end_matches(['\r', '\n']).to_owned(),
            // Never replace a different key with the same label automatically.
            overwrite: false,
        };
        match self.client.import_signing_key(self.name, &request).await {
            Err(ClientError::Refused { body, .. })
                if body.code == ErrorCode::SigningKeyConflict =>
            {
                Ok(Some(("SecretConflict", body.message)))
            }
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::InvalidSigningKey => {
                Ok(Some(("InvalidSecret", body.message)))
            }
            other => {
                let key = other.asking("import the signing key")?;
                self.memory.signing_key = seen.map(|(version, _)| (version, Some(key.fingerprint)));
                Ok(None)
            }
        }
    }

    /// Rotates a generated signing key that is older than the group's rotation period. The age
    /// counts from when its fingerprint was first seen, which the status records.
    async fn rotate(&self, view: &GroupStatus) -> Result<(), Error> {
        let status = self.group.status.as_ref();
        let known = status.and_then(|status| status.signing_key.as_ref());
        let days = self.group.spec.rekey.signing_key.rotation_period_days;
        let present = view.signing_key.as_ref().map(|key| &*key.fingerprint);
        let under_way = view.next_signing_key.is_some();
        if under_way || !known.is_some_and(|known| rotation_due(known, days, present, &now())) {
            return Ok(());
        }
        let request = SigningKeyRotationRequest::default();
        let rotated = self.client.rotate_signing_key(self.name, &request).await;
        let key = rotated.asking("rotate the signing key")?;
        tracing::info!(
            group = self.name,
            label = key.label,
            fingerprint = key.fingerprint,
            "the signing key reached its maximum age and is rotated"
        );
        Ok(())
    }

    /// Triggers one rekey per value of the rekey annotation. Returns that value until the status
    /// records it as handled.
    async fn rekey(&mut self) -> Result<Option<String>, Error> {
        let Some(request) = due_rekey(self.group) else {
            return Ok(None);
        };
        // Also track the request in memory, so that a failing status update does not cause repeated
        // rekeys.
        if self.memory.rekey_request.as_ref() != Some(&request) {
            let asked = self.client.rekey(self.name, &RekeyRequest::default()).await;
            asked.asking("request a rekey")?;
            self.memory.rekey_request = Some(request.clone());
        }
        Ok(Some(request))
    }

    /// Returns the registered members. Uses the cached list unless it has expired or the member
    /// count or key generation has changed.
    async fn rows(&mut self, view: &GroupStatus) -> Result<Arc<Rows>, Error> {
        let (namespace, name) = (self.namespace, self.name);
        let present = runtime::clock::now();
        let before = self.memory.members_listed;
        let fresh = before.is_some_and(|(at, count, generation)| {
            present.duration_since(at) < LISTING
                && count == view.members
                && generation == view.generation
        });
        if fresh && let Some(rows) = self.worker.observations.get(namespace, name) {
            return Ok(rows);
        }
        let listed = self.client.members(name).await.asking("list the members")?;
        self.memory.members_listed = Some((present, view.members, view.generation));
        self.memory.evicted = None;
        let named = |row: MemberRow| (names::listed_member(&row.identity, namespace, name), row);
        Ok(Arc::new(listed.into_iter().map(named).collect()))
    }
}

/// Returns the annotation's rekey request, unless the status records it as handled.
fn due_rekey(group: &GetVpnGroup) -> Option<String> {
    let request = rekey_request(group.annotations().get(labels::REKEY_REQUESTED)?);
    let status = group.status.as_ref();
    let handled = status.and_then(|status| status.last_handled_rekey_request.as_ref());
    (handled != Some(&request)).then_some(request)
}

/// Deletes groups that no longer have a GetVpnGroup from the key servers and from `observed`. A
/// group whose resource fails validation is kept.
pub(super) async fn remove_foreign_groups(
    worker: &Worker,
    namespace: &str,
    host: &str,
    dialled: &Dialled,
    observed: &mut Observed,
) {
    let Some((ordinal, client)) = dialled.primary(observed) else {
        return;
    };
    let Some(server) = observed.servers.get_mut(&ordinal) else {
        return;
    };
    let mut removed: Vec<String> = Vec::new();
    for group in &server.groups {
        // Read the cache again, because the group may have been created after this reconcile
        // started.
        let object = worker.context.stores.groups.get(namespace, &group.name);
        if object.is_some_and(|object| asks_for(&object, host, group.group_id)) {
            continue;
        }
        match client.delete_group(&group.name).await {
            Ok(()) => {
                tracing::info!(group = group.name, "removed a group from the key servers");
                removed.push(group.name.clone());
            }
            Err(error) => {
                tracing::warn!(group = group.name, %error, "cannot remove a group; retrying");
            }
        }
    }
    server.groups.retain(|group| !removed.contains(&group.name));
}

/// Returns whether `object` defines the group with `group_id` on the key servers of `host`.
///
/// The group ID of a resource is immutable. A different ID therefore belongs to a deleted resource
/// whose state survived on retained volumes.
fn asks_for(object: &GetVpnGroup, host: &str, group_id: u32) -> bool {
    let from = object.spec.key_servers_from.as_ref();
    object.metadata.deletion_timestamp.is_none()
        && u32::try_from(object.spec.group_id) == Ok(group_id)
        && (object.name_any() == host || from.is_some_and(|from| from.group_ref.name == host))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::group;

    #[test]
    fn a_group_that_is_made_again_with_another_number_does_not_ask_for_the_earlier_one() {
        let host = group("host", &json!({ "groupID": 1, "keyServers": {} }));
        assert!(asks_for(&host, "host", 1));
        assert!(!asks_for(&host, "host", 2));
        let from = json!({ "groupRef": { "name": "host" } });
        let guest = group("guest", &json!({ "groupID": 2, "keyServersFrom": from }));
        assert!(asks_for(&guest, "host", 2));
        assert!(!asks_for(&guest, "other", 2));
    }
}
