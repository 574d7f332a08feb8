//! Applies the decisions of [`KeyRing`] to the data path and the kernel.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use crds::feed::CountedFlow;
use gm_core::esp::pair_keys::PrivateKey;
use gm_core::ip::Family;
use gm_core::ip::flow::Flow;
use gm_core::sad::PeerTable;
use gm_feed::KeyRing;

use super::{Feed, Running};
use crate::datapath::Handle;
use crate::kernel::netfilter::conntrack;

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
}

impl Running {
    /// See [`gm_feed::Action::ForgetFlows`]. Blocks.
    pub(super) fn forget_flows(&self, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
        if self.kernel.may_have_flow(|address| addresses.contains(address)) {
            conntrack::delete_matching(|entry| entry.is_encrypted_with(addresses))?;
        }
        Ok(())
    }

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
