//! One-time bootstrap of the Raft cluster.
//!
//! The first key server in the configuration bootstraps the cluster. An empty data directory does
//! not prove that no cluster exists, so it first queries its peers. All peers must have no state,
//! and must agree on which key server is listed first.
//!
//! If a cluster already exists, a key server with an empty data directory asks to join and waits.

use std::collections::BTreeMap;

use futures::future::join_all;

use super::configured_servers::InitialMember;
use super::membership::{MembershipManager, PEER_PROBE_TIMEOUT};
use super::membership_changes::desired_voter_count;
use super::state_machine::Application;
use super::transport::{CallError, IdentityResponse};
use crate::raft_types::{KeyServerNode, NodeId, RaftClusterId};

/// The action that a key server with an empty Raft log takes.
#[derive(Debug, PartialEq, Eq)]
enum BootstrapDecision {
    /// Bootstrap the cluster with these peers.
    Initialize(Vec<(NodeId, KeyServerNode)>),
    /// Wait, with a human-readable reason.
    Wait(String),
}

impl<A: Application> MembershipManager<A> {
    /// Bootstraps the cluster if this key server is the bootstrap node and no cluster exists yet.
    pub(super) async fn try_bootstrap(&mut self) {
        self.update_advertised_node_info(true);
        let peers = &self.handle.peers;
        peers.retain_connections(&self.configured_servers.peer_addresses());
        let others: Vec<InitialMember> = self.configured_servers.peers().cloned().collect();
        let responses =
            join_all(others.iter().map(|it| peers.query_identity(&it.address, PEER_PROBE_TIMEOUT)))
                .await;
        if let Some(incarnation) =
            self.handle.join_requests.recently_seen_cluster_id(runtime::clock::now())
        {
            self.set_no_leader_reason(Some(format!(
                "this data directory is empty, but a key server of Raft cluster {incarnation} contacted this one: waiting for the primary to add this key server"
            )));
            return;
        }
        let own_name = &self.configured_servers.local_node.name;
        let bootstrap_node = self.configured_servers.bootstrap_node_name();
        match decide_bootstrap(own_name, bootstrap_node, others.iter().zip(responses)) {
            BootstrapDecision::Wait(message) => self.set_no_leader_reason(Some(message)),
            BootstrapDecision::Initialize(mut members) => {
                members.push((
                    self.handle.store.node_id(),
                    self.configured_servers.local_node.clone(),
                ));
                self.initialize_cluster(members).await;
            }
        }
    }

    async fn initialize_cluster(&mut self, mut members: Vec<(NodeId, KeyServerNode)>) {
        let stored = self.handle.store.identity().incarnation;
        let incarnation = stored.unwrap_or_else(|| RaftClusterId(runtime::entropy::bytes()));
        if let Err(error) = self.handle.store.set_cluster_id(incarnation).await {
            tracing::warn!(%error, "cannot store the Raft cluster ID");
            return;
        }
        // Choose the initial voters in configuration order. The leader adds the remaining key
        // servers later.
        let order = |node: &KeyServerNode| {
            let mut configured = self.configured_servers.initial_members.iter();
            configured.position(|member| member.name == node.name)
        };
        let count = members.len();
        members.sort_by_key(|(_, node)| order(node));
        members.truncate(desired_voter_count(count));
        let voters: BTreeMap<NodeId, KeyServerNode> = members.into_iter().collect();
        match self.handle.raft.initialize(voters).await {
            Ok(()) => {
                tracing::info!(%incarnation, key_servers = count, "bootstrapped the Raft cluster");
            }
            Err(error) => tracing::warn!(%error, "cannot bootstrap the Raft cluster"),
        }
    }
}

/// Decides from the peers' status reports whether this key server bootstraps the Raft cluster.
/// Called only while the local Raft log is empty.
fn decide_bootstrap<'a>(
    own_name: &str,
    bootstrap_node: &str,
    others: impl Iterator<Item = (&'a InitialMember, Result<IdentityResponse, CallError>)>,
) -> BootstrapDecision {
    let mut present = Vec::new();
    let mut absent = Vec::new();
    for (member, response) in others {
        match response {
            Ok(hello) if hello.initialised || hello.incarnation.is_some() => {
                return BootstrapDecision::Wait(format!(
                    "this data directory is empty, but {} belongs to an existing cluster: waiting for the primary to add this key server",
                    member.name
                ));
            }
            Ok(hello) if hello.node.name != member.name => absent.push(format!(
                "{} (key server {} answers at {})",
                member.name, hello.node.name, member.address
            )),
            Ok(hello) if hello.founder != bootstrap_node => absent.push(format!(
                "{} (its configuration names {} first, but the local one names {bootstrap_node})",
                member.name, hello.founder
            )),
            Ok(hello) => present.push((hello.node_id, hello.node)),
            Err(error) => absent.push(format!("{} ({error})", member.name)),
        }
    }
    if !absent.is_empty() {
        return BootstrapDecision::Wait(format!(
            "this data directory is empty, and all key servers must respond to rule out an existing cluster: waiting for {}",
            absent.join(", ")
        ));
    }
    if own_name != bootstrap_node {
        return BootstrapDecision::Wait(format!(
            "waiting for {bootstrap_node} to bootstrap the cluster"
        ));
    }
    BootstrapDecision::Initialize(present)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> InitialMember {
        InitialMember { name: name.to_owned(), address: format!("{name}.ks:9443"), priority: 100 }
    }

    fn empty_peer(node_id: NodeId, name: &str) -> Result<IdentityResponse, CallError> {
        Ok(IdentityResponse {
            node_id,
            node: KeyServerNode { name: name.to_owned(), ..KeyServerNode::default() },
            incarnation: None,
            initialised: false,
            founder: "ks-0".to_owned(),
        })
    }

    fn unreachable_peer() -> Result<IdentityResponse, CallError> {
        Err(CallError::Unreachable("no such name".to_owned()))
    }

    fn decision(
        own_name: &str,
        responses: [Result<IdentityResponse, CallError>; 2],
    ) -> BootstrapDecision {
        let all = ["ks-0", "ks-1", "ks-2"].map(member);
        let others = all.iter().filter(|member| member.name != own_name);
        decide_bootstrap(own_name, "ks-0", others.zip(responses))
    }

    fn wait_reason(decision: BootstrapDecision) -> String {
        match decision {
            BootstrapDecision::Wait(message) => message,
            BootstrapDecision::Initialize(members) => panic!("formed with {members:?}"),
        }
    }

    #[test]
    fn only_first_node_bootstraps_when_all_peers_are_empty() {
        let formed = decision("ks-0", [empty_peer(1, "ks-1"), empty_peer(2, "ks-2")]);
        assert!(matches!(formed, BootstrapDecision::Initialize(members) if members.len() == 2));
        let second = decision("ks-1", [empty_peer(0, "ks-0"), empty_peer(2, "ks-2")]);
        assert_eq!(wait_reason(second), "waiting for ks-0 to bootstrap the cluster");
    }

    #[test]
    fn waits_for_unreachable_peers_and_names_them() {
        let message = wait_reason(decision("ks-0", [unreachable_peer(), unreachable_peer()]));
        assert!(message.contains("ks-1 (not connected: no such name), ks-2 ("), "{message}");
        wait_reason(decision("ks-0", [empty_peer(1, "ks-1"), unreachable_peer()]));
    }

    #[test]
    fn waits_to_join_when_any_peer_belongs_to_a_cluster() {
        for (initialised, incarnation) in [(true, None), (false, Some(RaftClusterId([1; 16])))] {
            let belongs = empty_peer(2, "ks-2").map(|hello| IdentityResponse {
                initialised,
                incarnation,
                ..hello
            });
            let message = wait_reason(decision("ks-0", [unreachable_peer(), belongs]));
            assert!(message.contains("ks-2 belongs to an existing cluster"), "{message}");
        }
    }

    #[test]
    fn does_not_bootstrap_when_configs_disagree_on_first_node() {
        let other = empty_peer(1, "ks-1")
            .map(|hello| IdentityResponse { founder: "ks-1".to_owned(), ..hello });
        let message = wait_reason(decision("ks-0", [other, empty_peer(2, "ks-2")]));
        assert!(message.contains("names ks-1 first"), "{message}");
    }
}
