//! Moves the roster's public keys into the data path, in an order that is safe if an address is reused.
//!
//! The former owner's key goes at once. The new key waits until the kernel's NetworkPolicies and
//! connections no longer treat the address as the former owner's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::host::single_address;
use crds::member_config::network_policies::NetworkPolicies;
use crds::pair_keys::PeerKey;
use ipnet::IpNet;

use super::{GroupReplica, ReplicaChanges};
use crate::sad::PeerTable;

#[derive(Default)]
pub struct KeyRing {
    table: PeerTable,
    /// By network and group ID.
    desired: BTreeMap<(IpNet, u32), PeerKey>,
    waiting: BTreeMap<(IpNet, u32), Waiting>,
    revision: u64,
}

#[derive(Default)]
struct Waiting {
    revision: u64,
    has_new_owner: bool,
}

impl KeyRing {
    pub fn new(table: PeerTable) -> Self {
        Self { table, ..Self::default() }
    }

    pub fn table(&self) -> &PeerTable {
        &self.table
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn update(&mut self, replicas: &BTreeMap<u32, GroupReplica>, changes: &ReplicaChanges) {
        let networks =
            changes.peers.iter().copied().map(IpNet::from).chain(changes.keys.iter().copied());
        let mut entries = Vec::from_iter(
            networks.flat_map(|network| replicas.keys().map(move |id| (network, *id))),
        );
        if changes.everything {
            entries.extend(self.desired.keys());
            for (id, replica) in replicas {
                entries.extend(
                    replica.group_state().iter().flat_map(|it| it.keys.keys()).map(|it| (*it, *id)),
                );
            }
        }
        for entry @ (network, id) in entries {
            let (replica, old) = (replicas.get(&id), self.desired.get(&entry).copied());
            let listed = |it: &GroupReplica| it.group_state()?.keys.get(&network).copied();
            // A pod can run for a moment after it has left the roster.
            let is_remembered = |old: &PeerKey| {
                replica.and_then(|it| it.peer(single_address(&network)?)).is_some()
                    && replicas.values().filter_map(listed).all(|it| it.owner == old.owner)
            };
            self.set(entry, old, replica.and_then(listed).or(old.filter(is_remembered)));
        }
    }

    fn set(
        &mut self,
        entry @ (network, id): (IpNet, u32),
        old: Option<PeerKey>,
        new: Option<PeerKey>,
    ) {
        if old == new {
            return;
        }
        self.revision += 1;
        // Redundant gateways share a key, and their network keeps working if the owner changes.
        let is_failover =
            single_address(&network).is_none() && old.map(|it| it.key) == new.map(|it| it.key);
        if old.is_some() && !is_failover {
            self.table.set(id, network, None);
        }
        match new {
            Some(new) => self.desired.insert(entry, new),
            None => self.desired.remove(&entry),
        };
        let waiting = self.waiting.entry(entry).or_default();
        waiting.revision = self.revision;
        waiting.has_new_owner |= old.zip(new).is_some_and(|(old, new)| old.owner != new.owner);
    }

    /// Removes the permissions of the addresses that no longer belong to the selected pod.
    pub fn restrict(&self, policies: NetworkPolicies) -> NetworkPolicies {
        policies.without_reused_addresses(|address, selected| {
            let mut in_all_groups =
                self.desired.range((address.into(), 0)..=(address.into(), u32::MAX));
            in_all_groups.all(|(_, it)| selected.contains(&it.owner))
        })
    }

    /// Returns the addresses whose connections must be forgotten before [`Self::install`].
    pub fn reused_addresses(&self) -> BTreeSet<IpAddr> {
        let reused = self.waiting.iter().filter(|(_, it)| it.has_new_owner);
        reused.filter_map(|((network, _), _)| single_address(network)).collect()
    }

    /// Installs the keys up to `revision`, whose policies the kernel has.
    pub fn install(&mut self, revision: u64) {
        for (entry @ (network, id), _) in
            self.waiting.extract_if(.., |_, it| it.revision <= revision)
        {
            self.table.set(id, network, self.desired.get(&entry).map(|it| it.key));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use crds::feed::{FeedState, FlowDirection, Response};
    use crds::member_config::network_policies::Allowed;
    use crds::pair_keys::{Owner, PublicKey};

    use super::*;

    #[test]
    fn a_denied_pod_never_has_a_key_and_the_permission_of_its_predecessor() {
        let address = IpAddr::from([10, 0, 0, 1]);
        let (mut ring, mut replicas) =
            (KeyRing::default(), BTreeMap::from([(1, GroupReplica::default())]));
        // These rules are never updated. They select the even owners.
        let owners = [(address, (0..50).map(|it| Owner(2 * it)).collect())].into();
        let stale = NetworkPolicies {
            ingress: Some(vec![Allowed {
                networks: vec![address.into()],
                owners,
                ..Allowed::default()
            }]),
            egress: None,
        };
        let installed = |ring: &KeyRing| ring.table.find(1, address).map(|it| it.key.0[0]);
        for owner in 0..100_u8 {
            let key = PeerKey { owner: Owner(owner.into()), key: PublicKey([owner; 33]) };
            let listed = FeedState {
                members: [address].into(),
                keys: [(address.into(), key)].into(),
                ..FeedState::default()
            };
            let before = ring.revision();
            for state in
                [FeedState::default(), listed].into_iter().skip(usize::from(owner % 3 == 0))
            {
                let changes = replicas
                    .get_mut(&1)
                    .and_then(|it| it.handle_response(Response::Snapshot(state), Instant::now()));
                ring.update(&replicas, &changes.expect("changes"));
            }
            ring.install(before);
            assert_eq!(installed(&ring), None, "the kernel still has the old rules");
            assert_eq!(ring.reused_addresses().contains(&address), owner > 0);
            assert_eq!(
                ring.restrict(stale.clone()).allows(FlowDirection::Inbound, address, 6, 80),
                owner % 2 == 0
            );
            ring.install(ring.revision());
            assert_eq!(installed(&ring), Some(owner));
        }
    }
}
