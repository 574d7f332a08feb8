//! Lab hosts for the Python GDOI peer that stands in for a router.

use std::fs;
use std::net::Ipv4Addr;

use e2e::gdoi_peer::{DEFAULT_PSK, GdoiPeer};
use e2e::rig::Rig;
use testbed::address::NodeAddresses;
use testbed::network::{self, CoreRouterLink};

/// The network namespace and address of a simulated router.
pub(crate) struct RouterHost {
    pub(crate) namespace: String,
    pub(crate) address: Ipv4Addr,
}

impl RouterHost {
    /// Creates a host in a new network that is attached to the lab's core.
    pub(crate) fn attach(rig: &Rig, number: u16) -> Self {
        let lab = &rig.lab.name;
        let node = format!("r-{number}");
        let addresses = NodeAddresses::for_member(200 + number);
        let attachment = CoreRouterLink { node: &node, addresses };
        network::attach_node(lab, &attachment).expect("a network");
        Self::authorize(rig, lab.node_netns_name(&node), addresses.ipv4)
    }

    /// Kills `member` and reuses its network namespace. Multicast tests need this, because the core
    /// routes multicast only to networks that existed at startup.
    pub(crate) fn replace_member(rig: &Rig, member: &str) -> Self {
        let node = rig.lab.node(member).expect("a member");
        rig.kill(member).expect("killed");
        rig.run(member, &["nft", "flush", "ruleset"])
            .expect("the member's nftables rules are flushed");
        Self::authorize(rig, node.namespace.clone(), node.addresses.ipv4)
    }

    /// Adds a pre-shared key for `address` to all key servers, and returns the host.
    fn authorize(rig: &Rig, namespace: String, address: Ipv4Addr) -> Self {
        let key_hex = hex::encode(DEFAULT_PSK);
        let entry =
            format!("- identity: {{ type: Address, value: {address} }}\n  key: {key_hex}\n");
        for node in rig.lab.key_servers() {
            let path = node.configuration.with_file_name("psk.yaml");
            let keys = fs::read_to_string(&path).expect("the existing pre-shared keys");
            fs::write(&path, format!("{}\n{entry}", keys.trim_end())).expect("written");
        }
        Self { namespace, address }
    }

    /// Starts a GDOI member of group 200 on this host. It registers with the key server `server`.
    pub(crate) fn start_router(&self, rig: &Rig, server: &str) -> GdoiPeer {
        let server = rig.lab.node(server).expect("a key server").addresses.ipv4;
        GdoiPeer::start_member(&self.namespace, self.address, &server.to_string(), 200, DEFAULT_PSK)
            .expect("the GDOI peer starts")
    }
}
