//! Combines the NetworkPolicies of the configuration with the peer lists of the feed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::feed::{Flow, ListedPeer, PeerListId};
use crds::host::single_address;
use crds::member_config::network_policies::NetworkPolicies;
use crds::pair_keys::Owner;
use crds::services::ServiceProtocol;
use gm_core::shared_map::SharedMap;

use super::MemberFeed;
use crate::replica::{GroupReplica, ReplicaChanges};

/// Time for which new policies wait for their lists. A list that is still missing then is empty.
const PEER_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses in each list, with their ports if the list has any.
pub type ListedPeers = SharedMap<(PeerListId, IpAddr), Box<[(ServiceProtocol, u16)]>>;

#[derive(Default)]
pub(super) struct Policies {
    /// As configured. The kernel gets them without the addresses that have a new owner.
    active: Option<NetworkPolicies>,
    /// The lists that `active` names.
    lists: BTreeSet<PeerListId>,
    /// Newer policies, and the time until which they wait for their lists. If they applied at once,
    /// they would drop connections that both the old and the new ones allow.
    pending: Option<(NetworkPolicies, Instant)>,
    /// The first policies cannot wait, because the kernel would have none meanwhile.
    is_configured: bool,
    key_revision: u64,
}

impl Policies {
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.pending.as_ref().map(|(_, deadline)| *deadline)
    }
}

impl MemberFeed {
    /// Sets the policies of a new configuration. They apply once their lists have arrived.
    pub fn set_network_policies(&mut self, policies: Option<NetworkPolicies>, now: Instant) {
        let deadline = self.policies.next_timeout().unwrap_or(now + PEER_LIST_TIMEOUT);
        let can_wait = std::mem::replace(&mut self.policies.is_configured, true) && self.is_started;
        self.policies.pending = None;
        if policies == self.policies.active {
            return;
        }
        let mut changes = ReplicaChanges::default();
        match policies {
            Some(policies) if can_wait => self.policies.pending = Some((policies, deadline)),
            _ => {
                self.activate_policies(policies);
                changes.lists = true;
            }
        }
        self.derive(&changes, now);
    }

    /// Returns whether every group has sent the lists of `policies`. They may be stale.
    pub fn has_peer_lists(&self, policies: &NetworkPolicies) -> bool {
        self.has_all_lists(policies, GroupReplica::has_peer_list)
    }

    fn has_all_lists(
        &self,
        policies: &NetworkPolicies,
        has_list: fn(&GroupReplica, PeerListId) -> bool,
    ) -> bool {
        let mut subscribed = self.replicas.iter().filter(|(id, _)| self.is_subscribed(**id));
        let lists = || policies.rules().filter_map(|rule| rule.peer_list);
        subscribed.all(|(_, replica)| lists().all(|id| has_list(replica, id)))
    }

    fn activate_policies(&mut self, policies: Option<NetworkPolicies>) {
        let lists =
            policies.iter().flat_map(|policies| policies.peer_lists().into_keys()).collect();
        for replica in self.replicas.values_mut() {
            replica.remove_retired_lists(&lists);
        }
        self.policies.lists = lists;
        self.policies.active = policies;
    }

    /// Call this after the keys have followed `changes`.
    pub(super) fn derive_policies(&mut self, changes: &ReplicaChanges, now: Instant) {
        let is_due = self.policies.pending.as_ref().is_some_and(|(policies, deadline)| {
            now >= *deadline || self.has_all_lists(policies, GroupReplica::follows_peer_list)
        });
        if let Some((policies, _)) = self.policies.pending.take_if(|_| is_due) {
            self.activate_policies(Some(policies));
        }
        let is_complete = is_due || changes.lists || changes.everything;

        let revision = self.keys.revision();
        let has_new_keys = std::mem::replace(&mut self.policies.key_revision, revision) != revision;
        let has_owners =
            |policies: &NetworkPolicies| policies.rules().any(|rule| !rule.owners.is_empty());
        if is_complete || (has_new_keys && self.policies.active.as_ref().is_some_and(has_owners)) {
            let active = self.policies.active.clone();
            self.desired.network_policies =
                active.map(|active| Arc::new(self.keys.restrict(active)));
        }

        let mut entries = Vec::new();
        if is_complete {
            entries.extend(self.desired.listed_peers.iter().map(|(entry, _)| *entry));
        }
        for id in self.policies.lists.iter().copied() {
            let mut addresses = Vec::new();
            if is_complete {
                for state in self.replicas.values().filter_map(GroupReplica::group_state) {
                    addresses.extend(
                        state.peer_lists.get(&id).into_iter().flatten().map(|peer| peer.address),
                    );
                    addresses.extend(state.members.iter().filter(|_| id == PeerListId::MEMBERS));
                }
            } else {
                addresses.extend(changes.listed.iter().chain(&changes.peers));
                addresses.extend(changes.keys.iter().filter_map(single_address));
            }
            entries.extend(addresses.into_iter().map(|address| (id, address)));
        }
        for (id, address) in entries {
            let ports = self.find_listed(id, address);
            self.desired.listed_peers.set((id, address), ports);
        }
    }

    /// Returns the ports with which a list in use has `address`.
    fn find_listed(
        &self,
        id: PeerListId,
        address: IpAddr,
    ) -> Option<Box<[(ServiceProtocol, u16)]>> {
        let mut states = self.replicas.values().filter_map(GroupReplica::group_state);
        if !self.policies.lists.contains(&id) {
            return None;
        }
        if id == PeerListId::MEMBERS {
            let is_pod = states.any(|state| {
                state.members.contains(&address) && !state.hosts.contains_key(&address.into())
            });
            return is_pod.then(Box::default);
        }
        let mut peers = Vec::<&ListedPeer>::new();
        for list in states.filter_map(|state| state.peer_lists.get(&id)) {
            let from = list.range(ListedPeer::new(address, Owner(0))..);
            peers.extend(from.take_while(|peer| peer.address == address));
        }
        peers.retain(|peer| self.keys.has_only_owners(address, |owner| owner == peer.owner));
        let ports: BTreeSet<_> = peers.iter().filter_map(|peer| peer.port).collect();
        (!peers.is_empty()).then(|| ports.into_iter().collect())
    }

    /// Returns whether the desired policies allow `flow`.
    pub fn policies_allow(&self, flow: &Flow) -> bool {
        let is_listed = |id| {
            let ports = self.desired.listed_peers.get(&(id, flow.peer));
            let matches = |(protocol, port): &(ServiceProtocol, u16)| {
                protocol.number() == flow.protocol && *port == flow.port
            };
            Some(ports.is_some_and(|ports| ports.is_empty() || ports.iter().any(matches)))
        };
        self.desired.network_policies.as_ref().is_none_or(|policies| {
            policies.allows_with_lists(
                flow.direction,
                flow.peer,
                flow.protocol,
                flow.port,
                is_listed,
            )
        })
    }
}
