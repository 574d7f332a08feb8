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

use std::time::Duration;

use gm_core::ip::Family::V4;
use gm_core::member::traffic_plan::TrafficPlan;

use super::Firewall;
use crate::layout::Mark;
use crate::nft::Statement::{Accept, Return};
use crate::nft::fields::{
    CONFIRMED, CT_DIRECTION, CT_STATUS, DNAT, OIFNAME, ORIGINAL, REPLY, SNAT, daddr, is_family,
    saddr, set,
};
use crate::nft::{
    FAMILIES, Hook, Rule, Set, Table, Value, family_keywords, jump, raw, with_family,
};
use crate::{Reason, rule};

/// Name of the chain for plaintext packets that turn out to need encryption after source NAT. It
/// drops them and records their source, so that later packets are routed to the TUN device.
pub(super) const POST_NAT_DROP_CHAIN: &str = "translated_drop";
/// Name of the chain that marks NATed flows for encryption.
const NAT_MARKING_CHAIN: &str = "translated_mark";

/// Maximum number of NATed source addresses that nftables tracks per IP version. Packets from
/// additional addresses are dropped and counted.
const MAX_SNAT_SOURCES: usize = 4096;

/// Declares the sets that track source NAT. A map holds the translated address of each original
/// source address. A set duplicates the map's keys, because older kernels cannot test whether a map
/// contains a key.
fn declare_sets(table: &mut Table) {
    let mut sets = vec![Set::new("translated_on_tun", "type ipv4_addr")];
    for family in FAMILIES {
        let (_, version) = family_keywords(family);
        let types = format!("type {version}_addr : {version}_addr");
        sets.push(Set::of_addresses("translated", family, &[]));
        sets.push(Set::map(with_family("translations", family), types));
    }
    table.sets.extend(sets.into_iter().map(|set| Set {
        flags: Some("dynamic"),
        ..set.expiring(MAX_SNAT_SOURCES, Duration::from_secs(24 * 3600))
    }));
}

/// Adds the sets and chains that route NATed traffic into the TUN device.
pub(super) fn add_chains(table: &mut Table, firewall: &Firewall, plan: &TrafficPlan) {
    declare_sets(table);
    let mark = firewall.mark.translated();
    let is_unmarked = || firewall.mark.cleared().matches();
    let is_request = || CT_DIRECTION.is(ORIGINAL);
    let mut drops = Vec::new();
    let mut routes = Vec::new();
    // The host's source NAT rules would choose the source address based on the TUN device.
    let mut translates = Vec::new();
    for family in FAMILIES {
        let (ip, version) = family_keywords(family);
        let original = format!("ct original {ip} saddr");
        let record = raw(format!(
            "update @translated_{version} {{ {original} }} \
             update @translations_{version} {{ {original} : {ip} saddr }}"
        ));
        drops.push(rule![is_family(family), is_request(), CT_STATUS.has_any([SNAT]), record]);
        let is_recorded = saddr(family).is(set("translated", family));
        routes.push(rule![is_unmarked(), is_recorded, is_request(), jump(NAT_MARKING_CHAIN)]);
        let snat = raw(format!("snat {ip} to {ip} saddr map @translations_{version}"));
        translates.push(rule![
            is_family(family),
            OIFNAME.is(&*firewall.device),
            mark.matches(),
            snat
        ]);
    }
    drops.push(rule![Reason::ClearOutbound.drop()]);
    for (direction, nat) in [(REPLY, DNAT), (ORIGINAL, SNAT)] {
        let is_translated = [CT_DIRECTION.is(direction), CT_STATUS.has_any([nat])];
        routes.push(rule![is_unmarked(), is_translated, jump(NAT_MARKING_CHAIN)]);
    }
    table.add_chain(POST_NAT_DROP_CHAIN, drops);
    table.add_chain(NAT_MARKING_CHAIN, build_marking_rules(plan, mark));
    table.add_base_chain("translated_route", Hook::MARK_TRANSLATED, routes);
    table.add_base_chain("translated_source", Hook::SNAT_TRANSLATED, translates);
    add_masquerade_chains(table, firewall);
}

/// Adds chains that correct the source address of masqueraded packets that need encryption.
///
/// Some packets match the policy before NAT, for example those from Podman's 10.88.0.0/16. They are
/// routed to the TUN device. Masquerading normally uses the address of the egress device, but the
/// TUN device has none. The kernel falls back to the host's first IPv4 address, which may not be
/// the uplink's address.
///
/// The chains drop the first such packet and record its source. They source-NAT later packets from
/// that source to the uplink's address.
///
/// There are none if the host's first address is correct for every destination.
fn add_masquerade_chains(table: &mut Table, firewall: &Firewall) {
    let uplinks = &firewall.uplinks;
    let Some(fallback) = uplinks.tun_masquerade_source else {
        return;
    };
    if uplinks.masquerade_sources.values().all(|source| *source == fallback) {
        return;
    }
    let skip_other_devices = rule![OIFNAME.is_not(&*firewall.device), Accept];
    let mut translate = vec![skip_other_devices.clone()];
    // Iterate in reverse, so that the most specific destination prefix matches first.
    for (destination, source) in uplinks.masquerade_sources.iter().rev() {
        let is_recorded = saddr(V4).is(Value::Set("translated_on_tun".to_owned()));
        let snat = raw(format!("snat ip to {source}"));
        translate.push(rule![daddr(V4).is(*destination), is_recorded, snat]);
    }
    let learn = rule![
        firewall.mark.cleared().matches(),
        CT_STATUS.and([SNAT, CONFIRMED]).is(SNAT),
        saddr(V4).is(fallback),
        raw("ct original ip saddr != @translated_on_tun"),
        raw("update @translated_on_tun { ct original ip saddr }"),
        Reason::ClearOutbound.drop(),
    ];
    table.add_base_chain("masquerade_source", Hook::SNAT_MASQUERADED, translate);
    table.add_base_chain("masquerade_learn", Hook::LEARN_MASQUERADED, [skip_other_devices, learn]);
}

/// Builds nftables rules that set a firewall mark on NATed packets to protected destinations.
///
/// The rules skip packets that already match the policy before NAT. Those packets keep their
/// original source address.
fn build_marking_rules(plan: &TrafficPlan, mark: Mark) -> Vec<Rule> {
    let mut covered = Vec::new();
    let mut marked = Vec::new();
    for (_, selector) in plan.outbound_rules().filter(|(protect, _)| *protect) {
        let family = selector.family();
        let (ip, _) = family_keywords(family);
        let source = Value::from(selector.source);
        let is_to_destination = || daddr(family).is(selector.destination);
        covered.push(rule![saddr(family).is(source.clone()), is_to_destination(), Return]);
        for (direction, condition) in [
            (ORIGINAL, CT_STATUS.and(SNAT).is(0_u8)),
            (ORIGINAL, raw(format!("ct reply {ip} daddr {source}"))),
            (REPLY, raw(format!("ct original {ip} daddr {source}"))),
        ] {
            let direction = CT_DIRECTION.is(direction);
            marked.push(rule![direction, condition, is_to_destination(), mark.set(), Return]);
        }
    }
    // Entries that differ only in their ports give the same rules.
    for rules in [&mut covered, &mut marked] {
        rules.sort_by_cached_key(Rule::to_string);
        rules.dedup();
    }
    [covered, marked].concat()
}
