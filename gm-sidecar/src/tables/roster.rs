//! Marks the packets to and from the addresses on the roster.
//!
//! For a rule between members, the routing rules and the firewall rules match [`ROSTER_MARK`] in place of addresses. So a pod
//! that starts or stops costs every member one element of a set.

use std::fmt::Write as _;
use std::net::IpAddr;

use gm_core::feed::{HELLO_PORT, LEARNED_TIMEOUT};
use gm_core::ip::Family;
use gm_core::member::TrafficPlan;

use crate::guard::{GuardError, LINK_CONTROL, ROSTER_MARK, commit, selector_match, words};
use crate::netfilter::elements::Batch;

/// The number of addresses that a member can learn from packets, per IP version.
const MAX_LEARNED: usize = 16_384;

pub(super) fn name(member: &str) -> String {
    format!("getvpn_{member}_roster")
}

/// Returns the chains for `plan`. `own_mark` is the mark of the member's own packets.
pub(super) fn chains(plan: &TrafficPlan, device: &str, own_mark: u32) -> String {
    let marks = |field: &str| {
        let mut rules = format!("icmpv6 type {{ {LINK_CONTROL} }} accept\n");
        for (ip, version) in [Family::V4, Family::V6].map(words) {
            for set in ["members", "learned"] {
                let _ = writeln!(
                    rules,
                    "{ip} {field} @{set}_{version} meta mark set {ROSTER_MARK:#x} accept"
                );
            }
        }
        rules
    };
    let (mut members, mut hellos, mut learn) = (String::new(), String::new(), String::new());
    for (ip, version) in [Family::V4, Family::V6].map(words) {
        let update = format!("update @learned_{version} {{ {ip} saddr }}");
        let _ = writeln!(
            members,
            "{ip} saddr @members_{version} udp dport {HELLO_PORT} drop"
        );
        let _ = writeln!(members, "{ip} saddr @members_{version} accept");
        let _ = writeln!(hellos, "udp dport {HELLO_PORT} {update} drop");
        let _ = writeln!(learn, "{update}");
    }
    // The source of a packet that a rule with networks protects may be behind a gateway.
    let mut by_networks = String::new();
    for selector in plan.protected().filter(|it| !it.is_between_members()) {
        let _ = writeln!(by_networks, "{} accept", selector_match(selector));
    }
    let (outbound, inbound) = (marks("daddr"), marks("saddr"));
    // `route` runs after the translation of Services. `leaving` runs just before the firewall rules, and covers packets that are
    // forwarded or whose mark another program has changed.
    format!(
        "chain outbound {{\n\
         meta mark {own_mark:#x} udp dport 4500 accept\nmeta mark {own_mark:#x} meta l4proto esp accept\n{outbound}}}\n\
         chain route {{ type route hook output priority -90; policy accept;\noif lo accept\ngoto outbound\n}}\n\
         chain leaving {{ type filter hook postrouting priority 2147483645; policy accept;\n\
         oifname {{ \"lo\", \"{device}\" }} accept\ngoto outbound\n}}\n\
         chain decrypted {{\n{members}{hellos}{by_networks}{learn}}}\n\
         chain inbound {{ type filter hook prerouting priority -120; policy accept;\n\
         iifname \"{device}\" goto decrypted\nudp dport 4500 accept\nmeta l4proto esp accept\niif lo accept\n{inbound}}}\n"
    )
}

/// Replaces the roster, and the rules if there are `chains`. Learned addresses stay.
pub(super) fn install(
    table: &str,
    chains: Option<&str>,
    members: impl Iterator<Item = IpAddr>,
) -> Result<(), GuardError> {
    let mut text = String::new();
    let seconds = LEARNED_TIMEOUT.as_secs();
    for (_, version) in [Family::V4, Family::V6].map(words) {
        let _ = writeln!(
            text,
            "table inet {table} {{\nset members_{version} {{ type {version}_addr; }}\n\
             set learned_{version} {{ type {version}_addr; size {MAX_LEARNED}; flags dynamic,timeout; timeout {seconds}s; }}\n}}\n\
             flush set inet {table} members_{version}"
        );
    }
    if let Some(chains) = chains {
        let _ = writeln!(
            text,
            "flush table inet {table}\ntable inet {table} {{\n{chains}}}"
        );
    }
    let mut batch = Batch::default();
    members.for_each(|address| batch.set_address("members", address, true));
    commit(&(text + &batch.commands(table)))
}

/// Adds the operations for an address that joins or leaves.
pub(super) fn change(batch: &mut Batch, address: IpAddr, is_member: bool) {
    batch.set_address("members", address, is_member);
    if !is_member {
        batch.set_address("learned", address, false);
    }
}
