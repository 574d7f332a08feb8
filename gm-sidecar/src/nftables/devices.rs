//! The tables that attach to devices: filters for packet sockets, and the receive fast path.
//!
//! Most container runtimes grant `NET_RAW`. With a packet socket, a container could then send
//! plaintext on an interface, or bypass NetworkPolicies through the TUN device. Unlike packets from
//! the IP stack, such frames have no route attached, which is how the filters recognize them.

use std::net::Ipv4Addr;

use super::drops::Reason;
use super::match_expressions::format_interface_set;
use super::{Elements, Firewall};
use crate::netfilter::layout::Hook;
use crate::netfilter::set_elements::ElementField::{Address, Spi};
use crate::netfilter::set_elements::SetElementBatch;

/// Size in bytes of the largest ESP packet that the fast path receives.
pub(crate) const FAST_PATH_MAX_PACKET_LEN: usize = 2047;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EspFlow {
    pub(crate) source: Ipv4Addr,
    pub(crate) destination: Ipv4Addr,
    pub(crate) spi: u32,
}

pub(super) fn render_interface_filter(firewall: &Firewall) -> String {
    // The kernel's ARP frames and the member's raw ESP over IPv4 have no route either.
    let exceptions = "@ll,96,16 0x0806 accept\n@ll,96,16 0x0800 @ll,184,8 50 accept\n";
    render_filter(&format_interface_set(&firewall.interfaces), exceptions)
}

pub(super) fn render_tun_filter(firewall: &Firewall) -> String {
    render_filter(&format_interface_set([&firewall.device]), "")
}

fn render_filter(devices: &str, exceptions: &str) -> String {
    // `rtclassid >= 0` matches any packet that has a route.
    let hook = Hook::FRAMES.on_devices(devices);
    let drop = Reason::PacketSocket.drop();
    format!("chain leaving {{ {hook}\nmeta rtclassid >= 0 accept\n{exceptions}{drop}\n}}\n")
}

pub(super) fn render_fast_path(firewall: &Firewall) -> String {
    // The IP stack discards these packets, so the rule may overwrite the whole mark.
    format!(
        "set flows {{ typeof ip saddr . ip daddr . esp spi; }}\nchain arriving {{ {}\n\
         meta pkttype host ip protocol esp ip hdrlength 5 ip frag-off & 0x3fff == 0 ip length <= {FAST_PATH_MAX_PACKET_LEN} \
         ip saddr . ip daddr . esp spi @flows meta mark set {:#x} meta pkttype set other\n}}\n",
        Hook::FAST_PATH.on_devices(&format_interface_set(&firewall.interfaces)),
        firewall.mark.fast_path().value,
    )
}

pub(super) fn diff_elements(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    batch.diff(&old.esp_flows, &new.esp_flows, |flow| {
        let [source, destination] = [flow.source, flow.destination].map(|it| Address(it.into()));
        ("flows".to_owned(), vec![source, destination, Spi(flow.spi)])
    });
}
