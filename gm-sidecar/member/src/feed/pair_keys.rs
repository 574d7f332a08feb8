//! Applies the decisions of [`KeyRing`] to the data path and the kernel.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use crds::feed::CountedFlow;
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::esp::pair_keys::PrivateKey;
use gm_core::feed::KeyRing;
use gm_core::ip::Family;
use gm_core::ip::flow::Flow;
use gm_core::sad::PeerTable;

use super::{Feed, Running, State};
use crate::datapath::Handle;
use crate::kernel::Kernel;
use crate::kernel::netfilter::conntrack;
use crate::kernel::netfilter::layout::ENCRYPTED_FLOW;

impl Feed {
    /// Call this before the member starts.
    pub(crate) fn set_private_key(&self, key: PrivateKey) {
        self.lock_state().feed.keys = KeyRing::new(PeerTable::new(key));
    }

    /// Gives the data path the known keys. In a handover, it handles packets before the feed starts.
    pub(crate) fn preload_keys(&self, data_path: &Handle) {
        let feed = &mut self.lock_state().feed;
        feed.preload_keys();
        data_path.peer_handle().store(feed.keys.table());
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
    pub(super) fn publish_network_policies(&self, kernel: &Kernel) -> bool {
        let policies = self.network_policies.clone().map(|it| self.feed.keys.restrict(it));
        kernel.update_rules(|it| it.network_policies = policies)
    }
}

/// See [`gm_core::feed::Action::ForgetFlows`]. Blocks.
pub(super) fn forget_flows(addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
    conntrack::delete_matching(|entry| {
        let mut ends = [entry.original.source, entry.reply.source].into_iter().flatten();
        entry.mark & ENCRYPTED_FLOW != 0 && ends.any(|end| addresses.contains(&end))
    })?;
    Ok(())
}

impl Running {
    /// Returns whether the data path accepts only pair keys for the requests and the responses.
    pub(super) fn has_pair_keys(&self, counted: &CountedFlow) -> bool {
        let Some(peer) = counted.peer else {
            return false;
        };
        [(0, counted.port), (counted.port, 0)].into_iter().all(|ports| {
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
            self.peers.requires_pair_keys(&flow, peer)
        })
    }
}
