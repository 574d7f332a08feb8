//! Keeps `unprotect` from cutting pods off from namespaces that refuse outsiders.

use crds::v1alpha1::GroupMember;
use operator_core::migration::is_released;
use operator_core::objects::list_utils::join_truncated;
use operator_core::resources::deletion::StrictPeers;

use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;

/// Finds nothing if the user may not list the GroupMembers of all namespaces.
pub(super) async fn find(
    connection: &Connection,
    leaving: &[&GroupMember],
) -> Result<StrictPeers, ClusterError> {
    let everywhere = connection.with_all_namespaces();
    let all: Vec<GroupMember> = match everywhere.list(None, "list GroupMembers").await {
        Err(error) if error.is_forbidden() => Vec::new(),
        listed => listed?,
    };
    Ok(StrictPeers::find(
        leaving,
        all.iter().filter(|member| !is_released(member)),
    ))
}

pub(super) fn describe_outage(peers: &StrictPeers) -> Option<String> {
    let connections = join_truncated(peers.connections.iter().cloned())?;
    Some(format!(
        "`outsiders: Deny` would refuse connections that were used in the last hour: {connections}. Set `outsiders: Allow` in the servers' GroupMember, unprotect their namespace too, or add `bypassPods` there and pass `--force`"
    ))
}

pub(super) fn print_warnings(peers: &StrictPeers) {
    for namespace in &peers.namespaces {
        runtime::print_error!(
            "namespace {namespace} has `outsiders: Deny`, and will refuse connections from the unprotected pods"
        );
    }
}
