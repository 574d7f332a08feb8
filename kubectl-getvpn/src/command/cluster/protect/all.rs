//! Chooses the namespaces of `protect --all`.

use crds::text::to_single_line;
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::objects::list_utils::counted;
use operator_core::pods::namespace_protection::cold_start::Infrastructure;
use operator_core::pods::namespace_protection::{GroupName, conflicts_with_protect};
use runtime::print_error;

use crate::cli::ProtectArgs;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::installation::Installation;
use crate::cluster::protect_preflight::{get_namespace, is_platform_namespace};
use crate::command::cluster::confirm;

/// Lists the namespaces, and asks the user. This goes to standard error, because `--dry-run` prints
/// manifests.
pub(super) async fn choose_namespaces(
    connection: &Connection,
    arguments: &ProtectArgs,
) -> Result<Vec<String>, ClusterError> {
    // A misspelt name would protect the namespace that the user meant to spare.
    for name in &arguments.except {
        get_namespace(connection, name).await?;
    }
    let system = Installation::find(connection).await?.namespaced.namespace;
    let group = arguments.group.clone().unwrap_or_else(|| GroupName::default_in(&system));
    let cluster = connection.with_all_namespaces();
    let client = &connection.client;
    let all = ListParams::default();
    let wrap = |kind: &str| ClusterError::wrap_api_error(format!("list {kind}"));
    let mutating = Api::all(client.clone()).list(&all).await;
    let validating = Api::all(client.clone()).list(&all).await;
    let needed = Infrastructure {
        pods: cluster.list(None, "list pods").await?,
        groups: cluster.list(None, "list GetVpnGroups").await?,
        mutating: mutating.map_err(wrap("admission webhooks"))?.items,
        validating: validating.map_err(wrap("admission webhooks"))?.items,
    }
    .list_namespaces();
    let members: Vec<GroupMember> = cluster.list(None, "list GroupMembers").await?;
    let namespaces = Api::<Namespace>::all(client.clone()).list(&all).await;

    let mut chosen = Vec::new();
    for namespace in namespaces.map_err(wrap("namespaces"))? {
        let name = namespace.name_any();
        let has_own_member = members.iter().any(|member| {
            member.metadata.namespace.as_ref() == Some(&name)
                && conflicts_with_protect(member, &group)
        });
        let reason = if arguments.except.contains(&name) {
            "is named in --except"
        } else if name == system || is_platform_namespace(&name) {
            "is a system namespace"
        } else if let Some(reason) = needed.get(&name) {
            reason
        } else if namespace.metadata.deletion_timestamp.is_some() {
            "is being deleted"
        } else if labels::is_released(&namespace.metadata) {
            "was released by `unprotect --now`"
        } else if has_own_member {
            "has its own GroupMember"
        } else {
            chosen.push(name);
            continue;
        };
        print_error!("Skipping {name}, which {}.", to_single_line(reason));
    }
    if chosen.is_empty() {
        return Err(ClusterError::Usage("no namespace is left to protect".to_owned()));
    }
    let count = counted(chosen.len(), "namespace", "namespaces");
    print_error!("To be protected: {}.", chosen.join(", "));
    if !(arguments.yes || arguments.dry_run) {
        confirm(&format!("Protect {count}? Namespaces that are created later stay unprotected."))?;
    }
    Ok(chosen)
}
