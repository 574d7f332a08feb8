//! Keeps `unprotect` from cutting pods off from namespaces and clusters that refuse plaintext.

use crds::v1alpha1::GroupMember;
use operator_core::link;
use operator_core::migration::is_released;
use operator_core::objects::list_utils::join_truncated;
use operator_core::resources::deletion::StrictPeers;
use operator_core::resources::group_sharing::GroupKey;

use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::resources;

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
    Ok(StrictPeers::find(leaving, all.iter().filter(|member| !is_released(member))))
}

pub(super) fn describe_outage(peers: &StrictPeers) -> Option<String> {
    let mut outages = Vec::new();
    if let Some(connections) = join_truncated(peers.servers.connections.iter().cloned()) {
        outages.push(format!(
            "`outsiders: Deny` would refuse connections that were used in the last hour: {connections}. Set `outsiders: Allow` in the servers' GroupMember and in the group's `minimum`, unprotect their namespace too, or add `bypassPods` there and pass `--force`"
        ));
    }
    if let Some(connections) = join_truncated(peers.callers.connections.iter().cloned()) {
        outages.push(format!(
            "`outgoingPlaintext` would cut off callers that connected in the last hour: {connections}. Set `outgoingPlaintext: Allow` in the callers' GroupMember and in the group's `minimum`, unprotect their namespace too, or add `bypassPods` there and pass `--force`"
        ));
    }
    (!outages.is_empty()).then(|| outages.join(".\n"))
}

/// Finds nothing if the user may not read the groups. The operator checks this too.
pub(super) async fn describe_outage_over_links(
    connection: &Connection,
    leaving: &[&GroupMember],
) -> Option<String> {
    let mut connections = Vec::new();
    for member in leaving {
        let key = GroupKey::from_member(member);
        let group = resources::get_group(&connection.with_namespace(key.namespace), key.name).await;
        connections.extend(group.iter().flat_map(|group| link::list_connections(member, group)));
    }
    Some(format!(
        "linked clusters would drop connections that were used in the last hour: {}. Run `kubectl getvpn link remove` first, or pass `--force`",
        join_truncated(connections)?
    ))
}

pub(super) fn print_warnings(peers: &StrictPeers) {
    if let Some(names) = join_truncated(peers.servers.namespaces.iter().cloned()) {
        runtime::print_error!(
            "`outsiders: Deny` will refuse connections from the unprotected pods in: {names}"
        );
    }
    if let Some(names) = join_truncated(peers.callers.namespaces.iter().cloned()) {
        runtime::print_error!(
            "`outgoingPlaintext` will drop connections to the unprotected pods, unless `bypassPods` allows them, in: {names}"
        );
    }
}
