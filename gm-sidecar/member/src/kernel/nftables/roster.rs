//! The roster's table, which marks packets between members.
//!
//! Routing and firewall rules match [`Mark::MEMBER`] instead of individual addresses. When a pod
//! starts or stops, only set elements change. During a migration, packets that may still be
//! plaintext get no mark.

mod counting;

use std::fmt::Write as _;
use std::net::IpAddr;

use crds::feed::FlowDirection::Inbound;
use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_core::feed::{HELLO_PORT, LEARNED_MEMBER_TIMEOUT, Peer};
use gm_core::ip::Family;

use super::drops::Reason;
use super::match_expressions::{FAMILIES, family_keywords, format_selector_match};
use super::{Elements, Rules, announcements, masqueraded_connections, peers};
use crate::kernel::netfilter::layout::{
    ENCRYPTED_FLOW, Hook, Mark, NEW_OWNER_FLOW, RELAYED_FLOW, TableId,
};
use crate::kernel::netfilter::set_elements::SetElementBatch;

/// Maximum number of member addresses learned from decrypted packets, per IP version.
const MAX_LEARNED_ADDRESSES: usize = 16_384;

pub(super) fn diff_elements(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    peers::diff_elements(batch, old, new);
    for (address, before, after) in old.peers.diff(&new.peers) {
        if before.is_some() && !matches!(after, Some(Peer::Member(_))) {
            batch.add_or_remove_address("learned", *address, false);
        }
    }
}

pub(super) fn render(rules: &Rules) -> String {
    let own = rules.firewall.mark;
    let (mut text, seconds) = (counting::render_sets(), LEARNED_MEMBER_TIMEOUT.as_secs());
    for (_, version) in FAMILIES {
        let _ = writeln!(
            text,
            "set learned_{version} {{ type {version}_addr; size {MAX_LEARNED_ADDRESSES}; flags dynamic,timeout; timeout {seconds}s; }}"
        );
    }
    // A member never opens a flow unencrypted, so whatever does that from a former member's address
    // is its new owner. It gets responses before the feed names it.
    let _ = writeln!(
        text,
        "chain from_new_owner {{\ntcp flags & (syn | ack) != syn return\n\
         ct mark set ct mark | {NEW_OWNER_FLOW:#x}\n}}\n{}{}\
         chain route {{ {}\n{own} accept\noif lo accept\ngoto mark_outbound\n}}\n\
         chain inbound {{ {}\n{}\n\
         {}udp dport 4500 accept\nmeta l4proto esp accept\n{}\ngoto mark_inbound\n}}",
        peers::render(rules, TableId::Roster),
        render_decrypted_chains(rules),
        Hook::ROSTER_OUT,
        Hook::ROSTER_IN,
        rules.firewall.if_tunneled(Inbound, "goto decrypted"),
        rules.pod.hosts.mark_transit_esp(),
        rules.skip_unprotected("iif"),
    );
    text.extend(announcements::render(rules));
    text.extend(render_translated_flows_chain(rules));
    text.extend(render_forwarding_chains(rules));
    text.extend(render_relay_chain(rules));
    text.extend(masqueraded_connections::render(rules));
    text + &counting::render_chains(rules)
}

/// Renders the chain that saves the packets of an encrypted flow to a Service one route lookup.
///
/// The kernel reroutes a packet after DNAT, and again if the chain `route` changes its mark. That
/// chain would set the same mark, and still sees the packet. If DNAT changes only the port, nothing
/// reroutes the packet, and the redirect diverts it.
fn render_translated_flows_chain(rules: &Rules) -> Option<String> {
    let interface = rules.firewall.redirect.as_ref()?;
    let applies =
        rules.pod.step >= Bidirectional && rules.has(TableId::Services) && !rules.has_dnat;
    applies.then(|| {
        format!(
            "chain translated_flows {{ {}\nct status dnat ct mark & {ENCRYPTED_FLOW:#x} != 0 \
             ct direction original oifname \"{interface}\" {} {}\n}}\n",
            Hook::ROSTER_BEFORE_DNAT,
            rules.firewall.mark.is_absent(),
            Mark::MEMBER.set(),
        )
    })
}

/// Renders the chains that learn members and encrypted flows from decrypted packets.
fn render_decrypted_chains(rules: &Rules) -> String {
    let [mut hellos, mut members, mut skip, mut learn, mut remember] = [const { String::new() }; 5];
    let consume = Reason::Hello.drop();
    for (ip, version) in FAMILIES {
        let is_member = format!("{ip} saddr @members_{version}");
        let update = format!("update @learned_{version} {{ {ip} saddr }}");
        let is_migrating = match rules.pod.step < Bidirectional {
            true => is_member.clone(),
            false => format!("{ip} saddr @accepts_plain_{version}"),
        };
        // Mark incoming probes, because the NetworkPolicy rules exempt only marked probes.
        let accept_probe = format!("udp length != 8 {} accept", Mark::MEMBER.set());
        hellos += &rules.pod.hosts.network_rule(ip, "saddr", .., &accept_probe);
        let _ = writeln!(
            hellos,
            "udp length != 8 {is_migrating} {} accept\n{is_member} {consume}\nudp length 8 {update}",
            Mark::MEMBER.set()
        );
        let _ = writeln!(members, "{is_member} goto remember_flow");
        members += &rules.pod.hosts.network_rule(ip, "saddr", ..=InboundOnly, "accept");
        members += &rules.pod.hosts.network_rule(ip, "saddr", .., "goto remember_flow");
        // The member writes these packets itself, to wake up the connections that it resets.
        let _ = writeln!(skip, "{ip} saddr . tcp sport . tcp dport @resets_{version} accept");
        let _ = writeln!(learn, "{update}");
        if rules.pod.step > InboundOnly {
            let _ = writeln!(
                remember,
                "{} accept\n{ip} saddr != @sends_plain_{version} ct mark set ct mark | {ENCRYPTED_FLOW:#x}",
                peers::match_other_destinations(rules, ip)
            );
        }
    }
    // Do not learn from packets that match a subnet-based policy rule. They may come from an
    // ordinary host behind a gateway.
    for selector in rules.plan.protected_selectors() {
        if !selector.is_between_members() {
            let _ = writeln!(skip, "{} accept", format_selector_match(selector));
        }
    }
    let check = rules.check_announcements().unwrap_or_default();
    // An ICMP error shares the conntrack entry of the flow that it quotes, which may be with
    // another host.
    format!(
        "chain hello {{\n{hellos}{consume}\n}}\n\
         chain remember_flow {{\nct mark & {:#x} != 0 accept\nct state related accept\n{remember}}}\n\
         chain decrypted {{\nudp dport {HELLO_PORT} goto hello\n{check}{members}{skip}{learn}goto remember_flow\n}}\n",
        ENCRYPTED_FLOW | RELAYED_FLOW
    )
}

/// Renders the chain for packets that leave on the interface that they came from, as in a proxy
/// pod that translates addresses.
fn render_relay_chain(rules: &Rules) -> Option<String> {
    let (interface, device) = (rules.firewall.redirect.as_ref()?, &rules.firewall.device);
    Some(format!(
        "chain relayed {{ {}\noifname != \"{interface}\" accept\n\
         iifname != {{ \"{interface}\", \"{device}\" }} accept\n\
         ct mark set ct mark & {:#x} | {RELAYED_FLOW:#x}\ngoto mark_outbound\n}}\n",
        Hook::ROSTER_RELAYED,
        !ENCRYPTED_FLOW,
    ))
}

/// Renders the chains that treat the packets of containers or VMs inside the pod like its own.
///
/// Other members know only the pod's address. The pod's own masquerade rule may name its interface
/// and so miss the TUN device, so these chains translate the source too.
fn render_forwarding_chains(rules: &Rules) -> Option<String> {
    let only_from_inside = rules.only_from_inside()?;
    let [mut to_pod, mut from_pod, mut translate] = [const { String::new() }; 3];
    for address in rules.firewall.uplinks.subnets.iter().map(|it| it.addr()) {
        let (ip, version) = family_keywords(Family::from_address(address));
        let _ = writeln!(to_pod, "{ip} daddr {address} accept");
        let _ = writeln!(from_pod, "{ip} saddr {address} accept");
        let _ =
            writeln!(translate, "meta nfproto {version} {} snat {ip} to {address}", Mark::MEMBER);
    }
    // Members know the networks behind a gateway, so their packets keep their source.
    if rules.pod.hosts.is_gateway() {
        return Some(format!(
            "chain forwarded {{ {}\n{only_from_inside}\n{to_pod}ct mark & {ENCRYPTED_FLOW:#x} != 0 goto mark_outbound\n{}goto mark_outbound\n}}\n",
            Hook::ROSTER_FORWARDED,
            rules.pod.hosts.skip_outsiders("saddr"),
        ));
    }
    // A connection that is masqueraded on the TUN device loses its NAT when encryption stops. The
    // pod's own rules therefore come first only if they have addresses to choose from.
    let addresses = rules.firewall.uplinks.subnets.iter().map(|it| it.addr());
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = addresses
        .filter(|it| !matches!(it, IpAddr::V6(it) if it.is_unicast_link_local()))
        .partition(IpAddr::is_ipv4);
    let hook = match ipv4.len() > 1 || ipv6.len() > 1 {
        true => Hook::SNAT_FORWARDED,
        false => Hook::SNAT_TO_ONLY_ADDRESS,
    };
    Some(format!(
        "chain forwarded {{ {}\n{only_from_inside}\n{to_pod}goto mark_outbound\n}}\n\
         chain forwarded_source {{ {hook}\noifname != \"{}\" accept\n{from_pod}{translate}}}\n",
        Hook::ROSTER_FORWARDED,
        rules.firewall.device,
    ))
}
