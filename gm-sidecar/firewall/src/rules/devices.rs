//! The tables that attach to devices: filters for packet sockets, and the receive fast path.
//!
//! Most container runtimes grant `NET_RAW`. With a packet socket, a container could then send
//! plaintext on an interface, or bypass NetworkPolicies through the TUN device. Unlike packets from
//! the IP stack, such frames have no route attached, which is how the filters recognize them.

use std::net::Ipv4Addr;

use gm_core::ip::protocol;

use super::redirect::{self, ETHER_TYPE, ETHER_TYPE_IPV4};
use super::{Elements, Firewall, Rules};
use crate::nft::ElementField::{Address, Spi};
use crate::nft::Statement::Accept;
use crate::nft::fields::{ESP, HOST, IP_PROTOCOL, has_route};
use crate::nft::{Devices, Expr, Hook, Layer, Meta, Set, SetElementBatch, Symbol, Table, raw};
use crate::{Reason, rule};

const ETHER_TYPE_ARP: Symbol = Symbol("0x0806", 0x0806);
/// The protocol of an IPv4 packet in an Ethernet frame.
const FRAME_PROTOCOL: Expr = Expr::Header { name: None, layer: Layer::Link, offset: 184, bits: 8 };

/// Size in bytes of the largest ESP packet that the fast path receives.
pub const FAST_PATH_MAX_PACKET_LEN: usize = 2047;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EspFlow {
    pub source: Ipv4Addr,
    pub destination: Ipv4Addr,
    pub spi: u32,
}

pub(super) fn build_interface_filter(table: &mut Table, rules: &Rules) {
    let firewall = &rules.firewall;
    let mut chain = Vec::new();
    if firewall.redirect.is_some() {
        chain.push(redirect::divert_to(&firewall.device));
    }
    if rules.filters_interface_frames() {
        chain.extend([
            rule![has_route(), Accept],
            // The kernel's ARP frames and the member's raw ESP over IPv4 have no route either.
            rule![ETHER_TYPE.is(ETHER_TYPE_ARP), Accept],
            rule![ETHER_TYPE.is(ETHER_TYPE_IPV4), FRAME_PROTOCOL.is(protocol::ESP), Accept],
            rule![Reason::PacketSocket.drop()],
        ]);
    }
    let devices = Devices::Several(firewall.interfaces.clone());
    table.add_device_chain("leaving", Hook::FRAMES, devices, chain);
}

pub(super) fn build_tun_filter(table: &mut Table, firewall: &Firewall) {
    if let Some(interface) = &firewall.redirect {
        redirect::add_backstop(table, interface);
    }
    if firewall.restrict_mark_to_ports.is_some() {
        let chain = [rule![has_route(), Accept], rule![Reason::PacketSocket.drop()]];
        let devices = Devices::Several(vec![firewall.device.clone()]);
        table.add_device_chain("leaving", Hook::FRAMES, devices, chain);
    }
}

pub(super) fn build_fast_path(table: &mut Table, firewall: &Firewall) {
    table.sets.push(Set::new("flows", "typeof ip saddr . ip daddr . esp spi"));
    // The IP stack discards these packets, so the rule may overwrite the whole mark.
    let take = raw(format!(
        "ip hdrlength 5 ip frag-off & 0x3fff == 0 ip length <= {FAST_PATH_MAX_PACKET_LEN} \
         ip saddr . ip daddr . esp spi @flows meta mark set {:#x} meta pkttype set other",
        firewall.mark.fast_path().value,
    ));
    let is_for_host = Expr::Meta(Meta::PacketType).is(HOST);
    let chain = [rule![is_for_host, IP_PROTOCOL.is(ESP), take]];
    let devices = Devices::Several(firewall.interfaces.clone());
    table.add_device_chain("arriving", Hook::FAST_PATH, devices, chain);
}

pub(super) fn diff_elements(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    batch.diff(&old.esp_flows, &new.esp_flows, |flow| {
        let [source, destination] = [flow.source, flow.destination].map(|it| Address(it.into()));
        ("flows".to_owned(), vec![source, destination, Spi(flow.spi)])
    });
}
