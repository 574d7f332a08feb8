//! Keeps `unprotect` from cutting pods off from namespaces that refuse outsiders.

use std::collections::BTreeSet;

use crds::feed::{FlowDirection, Treatment};
use crds::v1alpha1::{GroupMember, Outsiders, PeerKind};
use kube::ResourceExt;
use operator_core::migration::is_released;
use operator_core::objects::list_utils::join_truncated;
use operator_core::resources::group_sharing::GroupKey;

use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;

/// The namespaces with `outsiders: Deny` that stay in a group, and who connects to them.
#[derive(Default)]
pub(super) struct StrictPeers {
    namespaces: BTreeSet<String>,
    connections: BTreeSet<String>,
}

impl StrictPeers {
    /// Finds nothing if the user may not list the GroupMembers of all namespaces.
    pub(super) async fn find(
        connection: &Connection,
        leaving: &[&GroupMember],
    ) -> Result<Self, ClusterError> {
        let everywhere = connection.with_all_namespaces();
        let all: Vec<GroupMember> = match everywhere.list(None, "list GroupMembers").await {
            Err(error) if error.is_forbidden() => Vec::new(),
            listed => listed?,
        };
        let mut found = Self::default();
        for server in all.iter().filter(|it| {
            it.spec.outsiders == Outsiders::Deny
                && !is_released(it)
                && leaving.iter().all(|own| own.namespace() != it.namespace())
        }) {
            let group = GroupKey::from_member(server);
            for client in leaving
                .iter()
                .filter(|it| GroupKey::from_member(it) == group)
            {
                found.namespaces.extend(server.namespace());
                // Read both ends, because each restarts its count at a migration step.
                let outbound = list_connections(client, FlowDirection::Outbound, server);
                let inbound = list_connections(server, FlowDirection::Inbound, client);
                found.connections.extend(outbound.chain(inbound));
            }
        }
        Ok(found)
    }

    pub(super) fn describe_outage(&self) -> Option<String> {
        let connections = join_truncated(self.connections.iter().cloned())?;
        Some(format!(
            "`outsiders: Deny` would refuse connections that were used in the last hour: {connections}. Set `outsiders: Allow` in the servers' GroupMember, unprotect their namespace too, or add `bypassPods` there and pass `--force`"
        ))
    }

    pub(super) fn print_warnings(&self) {
        for namespace in &self.namespaces {
            runtime::print_error!(
                "namespace {namespace} has `outsiders: Deny`, and will refuse connections from the unprotected pods"
            );
        }
    }
}

/// Lists the connections between members that `own` has counted with the namespace of `other`.
fn list_connections(
    own: &GroupMember,
    direction: FlowDirection,
    other: &GroupMember,
) -> impl Iterator<Item = String> {
    let [namespace, other] = [own, other].map(|it| it.namespace().unwrap_or_default() + "/");
    let traffic = own.status.iter().flat_map(|it| &it.traffic);
    let edges = traffic.flat_map(|it| &it.edges).filter(move |it| {
        it.direction == direction
            && matches!(it.peer_kind, PeerKind::Workload | PeerKind::Host)
            && it.peer.starts_with(&other)
            && matches!(
                it.treatment,
                Treatment::Encrypted | Treatment::Migrating | Treatment::NoRule
            )
    });
    edges.map(move |it| match direction {
        FlowDirection::Outbound => format!("{namespace}{} to {}", it.workload, it.peer),
        FlowDirection::Inbound => format!("{} to {namespace}{}", it.peer, it.workload),
    })
}
