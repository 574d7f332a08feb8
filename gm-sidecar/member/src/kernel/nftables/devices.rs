//! The tables that attach to devices: filters for packet sockets, and the receive fast path.
//!
//! Most container runtimes grant `NET_RAW`. With a packet socket, a container could then send
//! plaintext on an interface, or bypass NetworkPolicies through the TUN device. Unlike packets from
//! the IP stack, such frames have no route attached, which is how the filters recognize them.

use std::net::Ipv4Addr;

use super::drops::Reason;
use super::match_expressions::format_interface_set;
use super::{Elements, Firewall, Rules, redirect};
use crate::kernel::netfilter::layout::Hook;
use crate::kernel::netfilter::set_elements::ElementField::{Address, Spi};
use crate::kernel::netfilter::set_elements::SetElementBatch;

/// Size in bytes of the largest ESP packet that the fast path receives.
pub(crate) const FAST_PATH_MAX_PACKET_LEN: usize = 2047;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EspFlow {
    pub(crate) source: Ipv4Addr,
    pub(crate) destination: Ipv4Addr,
    pub(crate) spi: u32,
}

pub(super) fn render_interface_filter(rules: &Rules) -> String {
    let firewall = &rules.firewall;
    let mut text = String::new();
    if firewall.redirect.is_some() {
        text += &redirect::render_diversion(&firewall.device);
    }
    if rules.filters_interface_frames() {
        // The kernel's ARP frames and the member's raw ESP over IPv4 have no route either.
        text += &render_filter("@ll,96,16 0x0806 accept\n@ll,96,16 0x0800 @ll,184,8 50 accept\n");
    }
    render_chain(&firewall.interfaces, &text)
}

pub(super) fn render_tun_filter(firewall: &Firewall) -> String {
    let mut text = String::from_iter(firewall.redirect.as_deref().map(redirect::render_backstop));
    if firewall.restrict_mark_to_ports.is_some() {
        text += &render_chain(std::slice::from_ref(&firewall.device), &render_filter(""));
    }
    text
}

fn render_chain(devices: &[String], rules: &str) -> String {
    let hook = Hook::FRAMES.on_devices(&format_interface_set(devices));
    format!("chain leaving {{ {hook}\n{rules}}}\n")
}

fn render_filter(exceptions: &str) -> String {
    // `rtclassid >= 0` matches any packet that has a route.
    format!("meta rtclassid >= 0 accept\n{exceptions}{}\n", Reason::PacketSocket.drop())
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
