//! Encryption of forwarded packets that match the policy only after source NAT. Masqueraded
//! container traffic is one example.
//!
//! The kernel routes a packet before it applies source NAT. At that point the packet does not match
//! the policy, so it misses the TUN device. The firewall corrects this in three steps:
//!
//! 1. After NAT, it drops the first packet and records the original and translated source
//!    addresses.
//! 2. It sets a firewall mark on later packets from that source. Marked packets are routed like
//!    this host's own packets.
//! 3. It source-NATs them to the recorded address as they enter the TUN device.
//!
//! Two kinds of packets skip step 1 and get the mark immediately: replies on a DNATed connection,
//! and packets of a connection that is already source-NATed. An old connection may still use an
//! outdated translated address. Skipping step 1 keeps that address from being recorded.

use std::collections::BTreeSet;

use gm_core::ip::Family;
use gm_core::member::traffic_plan::TrafficPlan;

use super::host_rules::UplinkAddresses;
use crate::kernel::netfilter::layout::{Hook, Mark};
use crate::kernel::nftables::drops::Reason;
use crate::kernel::nftables::match_expressions::{family_keywords, format_range};

/// Name of the chain for plaintext packets that turn out to need encryption after source NAT. It
/// drops them and records their source, so that later packets are routed to the TUN device.
pub(super) const POST_NAT_DROP_CHAIN: &str = "translated_drop";
/// Name of the chain that marks NATed flows for encryption.
const NAT_MARKING_CHAIN: &str = "translated_mark";

/// Maximum number of NATed source addresses that nftables tracks per IP version. Packets from
/// additional addresses are dropped and counted.
const MAX_SNAT_SOURCES: usize = 4096;

/// Returns the `nft` declarations for tracking source NAT. A map holds the translated address of
/// each original source address. A set duplicates the map's keys, because older kernels cannot test
/// whether a map contains a key.
pub(super) fn format_set_declarations() -> String {
    let limits = format!("size {MAX_SNAT_SOURCES}; flags dynamic; timeout 24h;");
    let declare = |family| {
        format!(
            "\tset translated_{family} {{ type {family}_addr; {limits} }}\n\
             \tmap translations_{family} {{ type {family}_addr : {family}_addr; {limits} }}\n"
        )
    };
    ["ipv4", "ipv6"].map(declare).concat()
        + &format!("\tset translated_on_tun {{ type ipv4_addr; {limits} }}\n")
}

/// Returns the nftables chains that route NATed traffic into the TUN device, as `(name, rules)`
/// pairs.
pub(super) fn build_chains(
    plan: &TrafficPlan,
    device: &str,
    own_mark: Mark,
    uplinks: &UplinkAddresses,
) -> Vec<(&'static str, Vec<String>)> {
    let (mark, unmarked) = (own_mark.translated(), own_mark.cleared());
    let mut drops = Vec::new();
    let mut routes = vec![Hook::MARK_TRANSLATED.to_string()];
    // The host's source NAT rules would choose the source address based on the TUN device.
    let mut translates = vec![Hook::SNAT_TRANSLATED.to_string()];
    for (ip, family) in [Family::V4, Family::V6].map(family_keywords) {
        let original = format!("ct original {ip} saddr");
        drops.push(format!(
            "meta nfproto {family} ct direction original ct status snat update @translated_{family} {{ {original} }} \
             update @translations_{family} {{ {original} : {ip} saddr }}"
        ));
        routes.push(format!(
            "{unmarked} {ip} saddr @translated_{family} ct direction original jump {NAT_MARKING_CHAIN}"
        ));
        translates.push(format!(
            "meta nfproto {family} oifname \"{device}\" {mark} snat {ip} to {ip} saddr map @translations_{family}"
        ));
    }
    drops.push(Reason::ClearOutbound.drop());
    for translated in ["reply ct status dnat", "original ct status snat"] {
        routes.push(format!("{unmarked} ct direction {translated} jump {NAT_MARKING_CHAIN}"));
    }
    let mut chains = vec![
        (POST_NAT_DROP_CHAIN, drops),
        (NAT_MARKING_CHAIN, build_marking_rules(plan, mark)),
        ("translated_route", routes),
        ("translated_source", translates),
    ];
    chains.extend(build_masquerade_chains(device, unmarked, uplinks).into_iter().flatten());
    chains
}

/// Returns chains that correct the source address of masqueraded packets that need encryption.
///
/// Some packets match the policy before NAT, for example those from Podman's 10.88.0.0/16. They are
/// routed to the TUN device. Masquerading normally uses the address of the egress device, but the
/// TUN device has none. The kernel falls back to the host's first IPv4 address, which may not be
/// the uplink's address.
///
/// The chains drop the first such packet and record its source. They source-NAT later packets from
/// that source to the uplink's address.
///
/// Returns `None` if the host's first address is correct for every destination.
fn build_masquerade_chains(
    device: &str,
    unmarked: Mark,
    uplinks: &UplinkAddresses,
) -> Option<[(&'static str, Vec<String>); 2]> {
    let fallback = uplinks.tun_masquerade_source?;
    if uplinks.masquerade_sources.values().all(|source| *source == fallback) {
        return None;
    }
    let other_devices = format!("oifname != \"{device}\" accept");
    let mut translate = vec![Hook::SNAT_MASQUERADED.to_string(), other_devices.clone()];
    // Iterate in reverse, so that the most specific destination prefix matches first.
    translate.extend(uplinks.masquerade_sources.iter().rev().map(|(destination, source)| {
        format!("ip daddr {destination} ip saddr @translated_on_tun snat ip to {source}")
    }));
    let learn = vec![
        Hook::LEARN_MASQUERADED.to_string(),
        other_devices,
        format!(
            "{unmarked} ct status & (snat | confirmed) == snat ip saddr {fallback} ct original ip saddr != @translated_on_tun \
                 update @translated_on_tun {{ ct original ip saddr }} {}",
            Reason::ClearOutbound.drop()
        ),
    ];
    Some([("masquerade_source", translate), ("masquerade_learn", learn)])
}

/// Builds nftables rules that set a firewall mark on NATed packets to protected destinations.
///
/// The rules skip packets that already match the policy before NAT. Those packets keep their
/// original source address.
fn build_marking_rules(plan: &TrafficPlan, mark: Mark) -> Vec<String> {
    let (mut covered, mut marked) = (BTreeSet::new(), BTreeSet::new());
    for (_, selector) in plan.outbound_rules().filter(|(protect, _)| *protect) {
        let (ip, _) = family_keywords(selector.family());
        let source = format_range(&selector.source);
        let destination = format!("{ip} daddr {}", format_range(&selector.destination));
        covered.insert(format!("{ip} saddr {source} {destination} return"));
        let set = format!("{destination} {} return", mark.set());
        marked.insert(format!("ct direction original ct status & snat == 0 {set}"));
        marked.insert(format!("ct direction original ct reply {ip} daddr {source} {set}"));
        marked.insert(format!("ct direction reply ct original {ip} daddr {source} {set}"));
    }
    covered.into_iter().chain(marked).collect()
}
