//! Places in a lab for the GDOI peer that stands in for a router.

use std::fs;
use std::net::Ipv4Addr;

use e2e::gdoi_peer::{KEY, Peer};
use e2e::rig::Rig;
use testbed::address::NodeAddresses;
use testbed::network::{self, Attachment};

/// Where a router is.
pub(crate) struct Place {
    pub(crate) namespace: String,
    pub(crate) address: Ipv4Addr,
}

impl Place {
    /// A new network at the lab's core.
    pub(crate) fn attach(rig: &Rig, number: u16) -> Self {
        let (lab, node) = (rig.lab.lab_name(), format!("r-{number}"));
        let addresses = NodeAddresses::member(200 + number);
        let attachment = Attachment {
            node: &node,
            addresses,
        };
        network::attach(lab, &attachment).expect("a network");
        Self::known(rig, lab.namespace(&node), addresses.ipv4)
    }

    /// That of a member, which is killed: the core routes multicast only to the networks that it began with.
    pub(crate) fn instead_of(rig: &Rig, member: &str) -> Self {
        let node = rig.lab.node(member).expect("a member");
        rig.kill(member).expect("killed");
        rig.run(member, &["nft", "flush", "ruleset"])
            .expect("its rules go");
        Self::known(rig, node.namespace.clone(), node.addresses.ipv4)
    }

    /// Gives the key servers a pre-shared key for this place.
    fn known(rig: &Rig, namespace: String, address: Ipv4Addr) -> Self {
        let digits = hex::encode(KEY);
        let entry = format!("- identity: {{ type: Address, value: {address} }}\n  key: {digits}\n");
        for node in rig.lab.key_servers() {
            let path = node.configuration.with_file_name("psk.yaml");
            let keys = fs::read_to_string(&path).expect("keys of the others");
            fs::write(&path, format!("{}\n{entry}", keys.trim_end())).expect("written");
        }
        Self { namespace, address }
    }

    /// Starts a member of group 200 here, which registers with the key server `server`.
    pub(crate) fn start_router(&self, rig: &Rig, server: &str) -> Peer {
        let server = rig.lab.node(server).expect("a key server").addresses.ipv4;
        Peer::member(&self.namespace, self.address, &server.to_string(), 200, KEY)
            .expect("it starts")
    }
}
