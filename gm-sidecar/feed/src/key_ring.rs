//! Moves the roster's public keys into the data path, in an order that is safe if an address is reused.
//!
//! The former owner's key goes at once. The new key waits until the kernel's NetworkPolicies and
//! connections no longer treat the address as the former owner's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::host::single_address;
use crds::member_config::network_policies::NetworkPolicies;
use crds::pair_keys::{Owner, PeerKey};
use ipnet::IpNet;

use super::{GroupReplica, ReplicaChanges};
use gm_core::sad::PeerTable;

#[derive(Default)]
pub struct KeyRing {
    table: PeerTable,
    /// The changes that `table` lacks, by group ID and network.
    waiting: BTreeMap<(u32, IpNet), Waiting>,
    /// The IDs of all groups that have had a key.
    groups: BTreeSet<u32>,
    revision: u64,
}

#[derive(Default)]
struct Waiting {
    key: Option<PeerKey>,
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
        let mut entries: Vec<_> =
            networks.flat_map(|network| replicas.keys().map(move |id| (*id, network))).collect();
        if changes.everything {
            entries.extend(self.table.networks().chain(self.waiting.keys().copied()));
            for (id, replica) in replicas {
                let networks = replica.group_state().into_iter().flat_map(|it| it.keys.keys());
                entries.extend(networks.map(|network| (*id, *network)));
            }
        }
        for entry @ (id, network) in entries {
            let replica = replicas.get(&id);
            let old = self.desired_key(id, network);
            let listed = |it: &GroupReplica| it.group_state()?.keys.get(&network).copied();
            // A pod can run for a moment after it has left the roster.
            let is_remembered = |old: &PeerKey| {
                replica.and_then(|it| it.peer(single_address(&network)?)).is_some()
                    && replicas.values().filter_map(listed).all(|it| it.owner == old.owner)
            };
            self.set(entry, old, replica.and_then(listed).or(old.filter(is_remembered)));
        }
    }

    fn desired_key(&self, group_id: u32, network: IpNet) -> Option<PeerKey> {
        match self.waiting.get(&(group_id, network)) {
            Some(waiting) => waiting.key,
            None => self.table.get(group_id, network),
        }
    }

    fn set(
        &mut self,
        entry @ (id, network): (u32, IpNet),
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
        self.groups.insert(id);
        let waiting = self.waiting.entry(entry).or_default();
        waiting.key = new;
        waiting.revision = self.revision;
        waiting.has_new_owner |= old.zip(new).is_some_and(|(old, new)| old.owner != new.owner);
    }

    /// Removes the permissions of the addresses that no longer belong to the selected pod.
    pub fn restrict(&self, policies: NetworkPolicies) -> NetworkPolicies {
        policies.without_reused_addresses(|address, selected| {
            self.has_only_owners(address, |owner| selected.contains(&owner))
        })
    }

    /// Returns whether each key for `address` belongs to a selected pod.
    pub fn has_only_owners(&self, address: IpAddr, is_selected: impl Fn(Owner) -> bool) -> bool {
        let mut keys = self.groups.iter().filter_map(|id| self.desired_key(*id, address.into()));
        keys.all(|key| is_selected(key.owner))
    }

    /// Returns the addresses whose connections must be forgotten before [`Self::install`].
    pub fn reused_addresses(&self) -> BTreeSet<IpAddr> {
        let reused = self.waiting.iter().filter(|(_, it)| it.has_new_owner);
        reused.filter_map(|((_, network), _)| single_address(network)).collect()
    }

    /// Installs the keys up to `revision`, whose policies the kernel has.
    pub fn install(&mut self, revision: u64) {
        for ((id, network), waiting) in self.waiting.extract_if(.., |_, it| it.revision <= revision)
        {
            self.table.set(id, network, waiting.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use crds::feed::{FeedState, FlowDirection, Response};
    use crds::member_config::network_policies::Allowed;
    use crds::pair_keys::PublicKey;

    use super::*;

    #[test]
    fn a_denied_pod_never_has_a_key_and_the_permission_of_its_predecessor() {
        let address = IpAddr::from([10, 0, 0, 1]);
        let mut ring = KeyRing::default();
        let mut replicas = BTreeMap::from([(1, GroupReplica::default())]);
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
        let installed = |ring: &KeyRing| ring.table.key(1, address).map(|key| key.0[0]);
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
