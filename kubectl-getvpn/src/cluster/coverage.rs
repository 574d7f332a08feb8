//! Finds the namespaces that `protect --all` skips, and those that the chart's `protect` values
//! cover.

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::cold_start::Candidate;
use operator_core::pods::namespace_protection::coverage::Coverage;
use operator_core::pods::namespace_protection::{GroupName, conflicts_with_protect};
use operator_core::workload::Workload;

use super::connection::Connection;
use super::error::ClusterError;
use super::installation::Installation;
use super::protect_preflight::list_webhooks;

/// Returns every namespace, with the reason if `protect --all` must skip it.
pub async fn list_candidates(
    system: &Connection,
    group: &GroupName,
) -> Result<Vec<(Namespace, Option<String>)>, ClusterError> {
    let webhooks = list_webhooks(system).await?;
    let cluster = system.with_all_namespaces();
    let pods: Vec<Pod> = cluster.list(None, "list pods").await?;
    let pods: Vec<_> = pods.into_iter().map(|pod| Workload::from_pod(pod).identity).collect();
    let groups: Vec<GetVpnGroup> = cluster.list_if_served().await?;
    let members: Vec<GroupMember> = cluster.list_if_served().await?;
    let namespaces =
        Api::<Namespace>::all(system.client.clone()).list(&ListParams::default()).await;
    let namespaces = namespaces.map_err(ClusterError::wrap_api_error("list namespaces"))?;
    let evaluate = |namespace: Namespace| {
        let name = namespace.metadata.name.as_ref();
        let candidate = Candidate {
            name: &namespace.name_any(),
            operator_namespace: &system.namespace,
            pods: pods.iter().filter(|pod| Some(&pod.namespace) == name).collect(),
            groups: groups
                .iter()
                .filter(|group| group.metadata.namespace.as_ref() == name)
                .collect(),
            has_own_member: members.iter().any(|member| {
                member.metadata.namespace.as_ref() == name && conflicts_with_protect(member, group)
            }),
        };
        let reason = if namespace.metadata.deletion_timestamp.is_some() {
            Some("is being deleted".to_owned())
        } else if labels::is_released(&namespace.metadata) {
            Some("was released by `unprotect --now`".to_owned())
        } else {
            candidate.find_reason_to_skip(&webhooks)
        };
        (namespace, reason)
    };
    Ok(namespaces.into_iter().map(evaluate).collect())
}

/// Returns what the installed chart covers. That is nothing if the user may not read the operator's
/// Deployment; an admission policy then names the value instead.
pub async fn read_coverage(connection: &Connection) -> Result<Coverage, ClusterError> {
    let installation = Installation::find(connection).await?;
    let flags = match installation.read_flags().await {
        Err(error) if error.is_forbidden() => None,
        result => result?,
    };
    Ok(flags.unwrap_or_default().coverage(&installation.namespaced.namespace))
}
