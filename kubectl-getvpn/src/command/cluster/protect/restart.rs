//! `protect --restart`, which replaces the pods that joined while they ran. Their successors wait
//! for their member even if the container runtime skips the CNI plugin.

use std::collections::BTreeSet;
use std::time::Instant;

use crds::v1alpha1::{GroupMember, MemberPlacement};
use kube::ResourceExt;
use operator_core::member_status::node_limitations::CONDITION_PLAINTEXT_AFTER_REBOOT;
use operator_core::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use operator_core::resources::group_member::pods::is_adopted;

use super::nodes::UnreadyNodes;
use super::progress::{check_all_pods_registered, fetch_current_status, wait_until};
use super::workloads::{
    describe_pod_recreation, list_eligible_pods, restart_workloads, restartable_workload,
};
use crate::cluster::connection::Connection;
use crate::command::CommandError;

/// Returns `false` on timeout.
pub(super) async fn restart_adopted_pods(
    connection: &Connection,
    namespaces: &BTreeSet<String>,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let namespaces: Vec<_> =
        namespaces.iter().map(|name| connection.with_namespace(name)).collect();
    restart_workloads(namespaces.clone(), is_adopted, deadline).await?;
    let mut nodes = UnreadyNodes::default();
    for namespaced in &namespaces {
        let is_replaced = async || {
            nodes.refresh(connection).await?;
            let mut pods = list_eligible_pods(namespaced).await?;
            pods.retain(is_adopted);
            let restarting = pods.iter().find(|pod| restartable_workload(pod).is_some());
            if let Some(pod) = restarting {
                return Ok(Err(describe_pod_recreation(namespaced, pod).await));
            }
            let status =
                fetch_current_status::<GroupMember>(namespaced, DEFAULT_GROUP_MEMBER_NAME).await?;
            let mut conditions = status.iter().flat_map(|status| &status.conditions);
            if pods.is_empty()
                && conditions.any(|condition| condition.type_ == CONDITION_PLAINTEXT_AFTER_REBOOT)
            {
                return Ok(Err("waiting for the GroupMember's status".to_owned()));
            }
            Ok(check_all_pods_registered(namespaced, MemberPlacement::Node, &nodes).await?)
        };
        let namespace = &namespaced.namespace;
        if !wait_until(&format!("restart in {namespace}"), deadline, is_replaced).await? {
            return Ok(false);
        }
        let pods = list_eligible_pods(namespaced).await?;
        for pod in pods.iter().filter(|pod| is_adopted(pod)) {
            let name = pod.name_any();
            try_println!(
                "Pod {namespace}/{name} has no workload to restart it; recreate it yourself."
            );
        }
    }
    Ok(true)
}
