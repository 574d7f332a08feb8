//! Applies the decisions of [`KeyRing`] to the data path and the kernel.

use std::io;

use crds::feed::CountedFlow;
use crds::member_config::network_policies::NetworkPolicies;
use crds::pair_keys::PublicKey;
use gm_core::esp::pair_keys::PrivateKey;
use gm_core::feed::{KeyRing, ReplicaChanges};
use gm_core::ip::Family;
use gm_core::ip::flow::Flow;
use gm_core::sad::PeerTable;

use super::{Feed, State};
use crate::datapath::Handle;
use crate::kernel::Kernel;
use crate::kernel::netfilter::conntrack;
use crate::kernel::netfilter::layout::ENCRYPTED_FLOW;

impl Feed {
    /// Call this before the member starts.
    pub(crate) fn set_private_key(&self, key: PrivateKey) {
        self.lock_state().keys = KeyRing::new(PeerTable::new(key));
    }

    /// Gives the data path the known keys. In a handover, it handles packets before the feed starts.
    pub(crate) fn preload_keys(&self, data_path: &Handle) {
        let State { keys, replicas, .. } = &mut *self.lock_state();
        keys.update(
            replicas,
            &ReplicaChanges {
                everything: true,
                ..ReplicaChanges::default()
            },
        );
        keys.install(keys.revision());
        data_path.peer_handle().store(keys.table());
    }

    pub(crate) fn public_key(&self) -> Option<PublicKey> {
        self.lock_state().keys.table().own_key()
    }

    /// Returns whether the kernel's rules change.
    pub(crate) fn set_network_policies(
        &self,
        policies: Option<NetworkPolicies>,
        kernel: &Kernel,
    ) -> bool {
        let mut state = self.lock_state();
        state.network_policies = policies;
        state.publish_network_policies(kernel)
    }
}

impl State {
    fn publish_network_policies(&self, kernel: &Kernel) -> bool {
        let policies = self
            .network_policies
            .clone()
            .map(|it| self.keys.restrict(it));
        kernel.update_rules(|it| it.network_policies = policies)
    }

    pub(super) fn derive_keys(&mut self, changes: &ReplicaChanges) {
        let before = self.keys.revision();
        self.keys.update(&self.replicas, changes);
        if let Some(running) = &self.running {
            running.peers.store(self.keys.table());
            if self.network_policies.is_some()
                && (changes.everything || self.keys.revision() != before)
            {
                self.publish_network_policies(&running.kernel);
            }
        }
    }

    pub(super) fn install_keys(&mut self, revision: u64) -> io::Result<()> {
        let reused = self.keys.reused_addresses();
        if !reused.is_empty() {
            // NetworkPolicies accept every packet of a known flow.
            conntrack::delete_matching(|it| {
                let mut ends = [it.original.source, it.reply.source].into_iter().flatten();
                it.mark & ENCRYPTED_FLOW != 0 && ends.any(|it| reused.contains(&it))
            })?;
        }
        self.keys.install(revision);
        if let Some(running) = &self.running {
            running.peers.store(self.keys.table());
        }
        Ok(())
    }

    /// Returns whether the data path accepts only pair keys for the requests and the responses.
    pub(super) fn has_pair_keys(&self, counted: &CountedFlow) -> bool {
        let Some((running, peer)) = self.running.as_ref().zip(counted.peer) else {
            return false;
        };
        [(0, counted.port), (counted.port, 0)]
            .into_iter()
            .all(|ports| {
                // Rules between members match any address.
                let flow = Flow {
                    family: Family::from_address(peer),
                    source: 0,
                    destination: 0,
                    protocol: counted.protocol,
                    ports,
                    has_ports: counted.port != 0,
                    later_fragment: false,
                };
                running.peers.requires_pair_keys(&flow, peer)
            })
    }
}
