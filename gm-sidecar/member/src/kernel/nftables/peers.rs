//! The sets of members and former members, and the rules that mark the packets to and from them.
//!
//! The roster's table and the firewall each have a copy. One routes marked packets into the TUN
//! device and the other drops them elsewhere, so either alone prevents plaintext.
//!
//! A packet is between members if both its addresses are in the roster. A sender looks up the
//! destination. A receiver looks up the source, and uses [`match_other_destinations`] for the rest.

#[cfg(test)]
mod tests;

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_core::feed::{HELLO_PORT, Peer};
use gm_core::ip::IPV4_MULTICAST;
use ipnet::IpNet;

use super::drops::Reason;
use super::match_expressions::{FAMILIES, ND_AND_MLD_TYPES, format_set};
use super::{Elements, Rules};
use crate::kernel::netfilter::conntrack_table::set_key;
use crate::kernel::netfilter::layout::{
    ENCRYPTED_FLOW, Mark, NEW_OWNER_FLOW, RELAYED_FLOW, TableId,
};
use crate::kernel::netfilter::set_elements::{SetElementBatch, set_for_address};

/// Multicast, broadcast and link-local addresses.
const NEVER_MEMBERS: [IpNet; 4] = [
    IPV4_MULTICAST,
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
];

type Contains = fn(Peer) -> bool;

const ADDRESS_SETS: [(&str, Contains); 4] = [
    ("members", |peer| matches!(peer, Peer::Member(_))),
    ("sends_plain", |peer| peer == Peer::Member(InboundOnly)),
    ("accepts_plain", |peer| matches!(peer, Peer::Member(step) if step < Bidirectional)),
    ("former", |peer| peer == Peer::Former),
];

pub(super) fn set_names() -> impl Iterator<Item = String> {
    let names = ADDRESS_SETS.map(|(name, _)| name).into_iter().chain(["resets"]);
    names.flat_map(|name| FAMILIES.map(|(_, version)| format!("{name}_{version}")))
}

pub(super) fn diff_elements(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    for (address, before, after) in old.peers.diff(&new.peers) {
        for (set, contains) in ADDRESS_SETS {
            let [before, after] = [before, after].map(|it| it.copied().is_some_and(contains));
            if before != after {
                batch.add_or_remove_address(set, *address, after);
            }
        }
    }
    diff_resets(batch, old, new);
}

pub(super) fn diff_resets(batch: &mut SetElementBatch, old: &Elements, new: &Elements) {
    batch.diff(&old.resets, &new.resets, |it| {
        (set_for_address("resets", it.destination.ip()), set_key(*it))
    });
}

/// Returns the sets of the connections to reset, and the rules that apply `verdict` to them.
pub(super) fn render_resets(verdict: &str) -> (String, String) {
    let render = |(ip, version)| {
        (
            format!(
                "set resets_{version} {{ type {version}_addr . inet_service . inet_service; }}\n"
            ),
            format!(
                "{ip} daddr . tcp dport . tcp sport @resets_{version} tcp flags & syn == 0 {verdict}\n"
            ),
        )
    };
    FAMILIES.into_iter().map(render).unzip()
}

/// Returns the match for destinations that reach this member but are in no roster, so that other
/// members send to them unencrypted.
pub(super) fn match_other_destinations(rules: &Rules, ip: &str) -> String {
    let (subnets, known) = (&rules.firewall.uplinks.subnets, &rules.pod.addresses);
    let with_broadcast =
        subnets.iter().filter(|subnet| subnet.addr().is_ipv4() && subnet.prefix_len() < 31);
    let unknown = subnets
        .iter()
        .map(IpNet::addr)
        .filter(|address| rules.firewall.is_pod && !known.is_empty() && !known.contains(address));
    let addresses = with_broadcast.map(IpNet::broadcast).chain(unknown);
    let networks = Vec::from_iter(addresses.map(IpNet::from).chain(NEVER_MEMBERS));
    format!("{ip} daddr {}", format_set(ip, &networks).unwrap_or_default())
}

/// Renders the sets, and the chains `mark_outbound` and `mark_inbound` for `table`.
pub(super) fn render(rules: &Rules, table: TableId) -> String {
    let (step, is_roster) = (rules.pod.step, table == TableId::Roster);
    let mark = format!("{} return", Mark::MEMBER.set());
    let was_encrypted = format!("ct mark & {ENCRYPTED_FLOW:#x} != 0");
    let only_if = |condition: bool, rule: String| if condition { rule } else { String::new() };
    // The firewall's hook cannot reject.
    let (mut text, mut outbound) = render_resets(&match is_roster {
        true => Reason::ConnectionReset.reject(),
        false => Reason::ConnectionReset.drop(),
    });
    let hosts = &rules.pod.hosts;
    let (mut members, mut inbound) = (
        match is_roster {
            true => rules.mark_unanswered_flows().unwrap_or_default(),
            false => hosts.skip_outsiders("saddr"),
        },
        hosts.skip_outsiders("daddr"),
    );
    // Migrations do not wait for a host without a feed, so a member may encrypt by now.
    let keep_plain = if hosts.is_stale { "ct state != new return" } else { "return" };
    for (ip, version) in FAMILIES {
        for (set, _) in ADDRESS_SETS {
            let _ = writeln!(text, "set {set}_{version} {{ type {version}_addr; }}");
        }
        let record_peer = |field| {
            let rule = format!("update @peers_{version} {{ {ip} {field} }}\n");
            only_if(is_roster && step < Bidirectional, rule)
        };
        let other = match_other_destinations(rules, ip);
        let control = format!(
            "{other} return\nicmpv6 type {{ {ND_AND_MLD_TYPES} }} return\nudp dport {HELLO_PORT} {mark}\n"
        );
        // Nearly all packets match this rule, so it comes first unless peers must be recorded.
        let known_flow = format!("{was_encrypted} {mark}\n");
        // Encryption can start while a packet is between the two tables. Until the next step, the
        // firewall therefore passes open flows that have never been encrypted.
        let is_open = "ct status confirmed return";
        let open_flows = match step < Bidirectional {
            true => format!("{is_open}\n"),
            false => {
                format!("{ip} daddr @accepts_plain_{version} {is_open}\n")
                    + &hosts.network_rule(ip, "daddr", ..Bidirectional, is_open)
            }
        };
        let to_member = [
            only_if(step >= Bidirectional, known_flow.clone()),
            control.clone(),
            record_peer("daddr"),
            only_if(step == InboundOnly, "return\n".to_owned()),
            only_if(step < Bidirectional, known_flow),
            format!("{ip} daddr @sends_plain_{version} {keep_plain}\n"),
            hosts.network_rule(ip, "daddr", ..=InboundOnly, keep_plain),
            only_if(!is_roster, open_flows),
            // This rule does not match packets that conntrack considers invalid.
            only_if(
                is_roster,
                format!(
                    "ct mark & {RELAYED_FLOW:#x} == 0 ct mark set ct mark | {ENCRYPTED_FLOW:#x}\n"
                ),
            ),
        ];
        let from_member = [
            control,
            record_peer("saddr"),
            hosts.network_rule(ip, "saddr", ..Bidirectional, "return"),
            only_if(
                step >= Bidirectional,
                format!("{ip} saddr != @accepts_plain_{version} {mark}\n"),
            ),
        ];
        let _ = writeln!(
            text,
            "chain to_member_{version} {{\n{}{mark}\n}}\nchain from_member_{version} {{\n{}}}",
            to_member.concat(),
            from_member.concat(),
        );
        let _ = writeln!(members, "{ip} daddr @members_{version} goto to_member_{version}");
        let _ = writeln!(inbound, "{ip} saddr @members_{version} goto from_member_{version}");
        members += &hosts.network_rule(ip, "daddr", .., &format!("goto to_member_{version}"));
        inbound += &hosts.network_rule(ip, "saddr", .., &format!("goto from_member_{version}"));
        if let Some(unknown) = hosts.match_unknown_pods(ip).filter(|_| step > InboundOnly) {
            let _ = writeln!(outbound, "{unknown} {mark}");
        }
        if is_roster {
            let _ = writeln!(outbound, "{ip} daddr @learned_{version} goto to_member_{version}");
            let _ = writeln!(
                inbound,
                "{ip} saddr @learned_{version} goto from_member_{version}\n\
                 {ip} saddr @former_{version} ct state new jump from_new_owner"
            );
        }
    }
    if step > InboundOnly {
        // Packets to a former member are encrypted instead of dropped. The sender gets no error, as
        // without getvpn, and a pod that outlives its Pod object stays reachable.
        let _ = writeln!(
            outbound,
            "{was_encrypted} {mark}\nct mark & {NEW_OWNER_FLOW:#x} != 0 return\n\
             icmpv6 type {{ {ND_AND_MLD_TYPES} }} return\n\
             ip daddr @former_ipv4 {mark}\nip6 daddr @former_ipv6 {mark}"
        );
    }
    if step >= Bidirectional {
        let _ = writeln!(inbound, "{was_encrypted} ct state new,established {mark}");
    }
    format!(
        "{text}chain mark_outbound {{\n{members}{outbound}}}\nchain mark_inbound {{\n{inbound}}}\n"
    )
}
