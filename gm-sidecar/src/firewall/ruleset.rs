//! Generates the `nft` ruleset: one table with a policy chain for each direction.
//!
//! Outbound packets are matched against the access list as written. Inbound packets come from
//! members with the same group list, so group entries also apply as written. Local entries are
//! written from this member's point of view and are mirrored for inbound packets.
//!
//! Packets that match nothing are then matched against the mirrored group list. An asymmetric rule
//! thus also protects replies, so that no connection is encrypted in only one direction.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use gm_core::ip::Family;
use gm_core::member::traffic_plan::{Origin, PlanEntry, TrafficPlan, Treatment};
use gm_core::spd::Selector;

use super::matches::{
    address_match, has_ports, later_fragment, names, portless, range_text, selector_match, words,
};
use super::rule_order::{Way, in_order};
use super::{
    BYPASS, EXPOSED, Guard, UNMATCHED, fragments, icmp_errors, nat_forwarding, plaintext, table,
    without,
};

/// The last hook priority before conntrack confirms a connection. Source NAT and all other filters
/// have run by then.
const LAST: &str = "2147483646";

/// ICMPv6 types that a link needs to work: neighbour discovery, router discovery and MLD.
pub(crate) const LINK_CONTROL: &str = "nd-router-solicit, nd-router-advert, nd-neighbor-solicit, \
     nd-neighbor-advert, mld-listener-query, mld-listener-report, mld-listener-reduction, \
     mld2-listener-report";

/// Maximum number of address pairs recorded as samples of packets that match no permit rule.
const EXAMPLES: usize = 16;

/// Position of a policy chain relative to NAT.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The only check, on a host without NAT.
    Only,
    /// The last check, on a host with NAT.
    AfterNat,
    /// An additional check of the addresses before NAT. It counts only drops, so that no packet is
    /// counted twice.
    BeforeNat,
}

impl Guard {
    /// Returns the `nft` transaction that installs the rules for `plan`.
    pub fn ruleset(&self, plan: &TrafficPlan) -> String {
        let name = table(&self.member);
        let (protected, others) = self.sides();
        let mut text = format!(
            "{}table inet {name} {{\n\
             \tcounter closed_outbound {{ }}\n\tcounter closed_inbound {{ }}\n\
             \tcounter clear_outbound {{ }}\n\tcounter clear_inbound {{ }}\n\
             \tcounter {BYPASS}outbound {{ }}\n\tcounter {BYPASS}inbound {{ }}\n\
             \tcounter {EXPOSED}outbound {{ }}\n\tcounter {EXPOSED}inbound {{ }}\n\
             \tcounter {UNMATCHED}outbound {{ }}\n",
            without("inet", &name)
        );
        for family in ["ipv4", "ipv6"] {
            let _ = writeln!(
                text,
                "\tset {UNMATCHED}{family} {{ type {family}_addr . {family}_addr; size {EXAMPLES}; flags dynamic; }}"
            );
        }
        text.push_str(&plaintext::sets(plan));
        // In the fail-close state only locally configured flows are allowed, and those use pre-NAT
        // addresses.
        let has_nat = self.host_translates && !plan.closed;
        if has_nat {
            text.push_str(&nat_forwarding::sets());
        }
        let mut chain = |title: &str, rules: &[String]| {
            let _ = writeln!(text, "\tchain {title} {{");
            for rule in rules {
                let _ = writeln!(text, "\t\t{rule}");
            }
            text.push_str("\t}\n");
        };
        chain("unmatched", &unmatched(plan));
        chain(icmp_errors::CHAIN, &icmp_errors::rules(plan));
        for (title, rules) in plaintext::chains(plan) {
            chain(&title, &rules);
        }
        let mut check = Check::Only;
        if has_nat {
            check = Check::AfterNat;
            for (title, rules) in nat_forwarding::chains(plan, &self.device, self.mark) {
                chain(title, &rules);
            }
            for (title, way) in [
                ("outbound_before_nat", Way::Outbound),
                ("inbound_before_nat", Way::Inbound),
            ] {
                chain(title, &policy(plan, way, Check::BeforeNat));
            }
            chain(
                "before_source_nat",
                &self.output(plan, "filter", "outbound_before_nat"),
            );
            let before = hook("prerouting", "-110");
            chain(
                "before_destination_nat",
                &self.input(before, &others, "inbound_before_nat"),
            );
        }
        chain("outbound_policy", &policy(plan, Way::Outbound, check));
        chain("inbound_policy", &policy(plan, Way::Inbound, check));
        if fragments::are_marked(plan) {
            chain(fragments::CHAIN, &fragments::rules(plan, self.mark));
            chain(fragments::HOOKED, &fragments::hooked(&self.device));
        }
        let priority = if plan.closed { "filter" } else { LAST };
        chain("output", &self.output(plan, priority, "outbound_policy"));
        chain(
            "input",
            &self.input(hook("input", "filter"), &others, "inbound_policy"),
        );
        // Forward transit ESP unchanged. Setting our mark lets it pass the outbound rules.
        let in_transit = format!("iifname {protected} oifname {protected}");
        let passes = format!("meta mark set {:#x} accept", self.mark);
        chain(
            "forward",
            &[
                hook("forward", "filter"),
                format!("{in_transit} meta l4proto esp {passes}"),
                format!("{in_transit} udp dport 4500 {passes}"),
                format!(
                    "oifname \"{}\" meta mark != {:#x} jump unmatched",
                    self.device,
                    nat_forwarding::mark(self.mark)
                ),
                // Check only the inbound policy here. The postrouting chain checks the outbound
                // policy.
                format!("iifname {protected} jump inbound_policy"),
            ],
        );
        text.push_str("}\n");
        text
    }

    /// Returns the interface name matches for the protected and the unprotected interfaces.
    fn sides(&self) -> (String, String) {
        if self.interfaces.is_empty() {
            let own = names(&["lo", self.device.as_str()]);
            (format!("!= {own}"), own)
        } else {
            let named = names(&self.interfaces);
            (named.clone(), format!("!= {named}"))
        }
    }

    /// Returns the rules of the outbound base chain. The chain hooks postrouting, because Service
    /// DNAT in the output hook can change a packet's destination and route.
    fn output(&self, plan: &TrafficPlan, priority: &str, policy: &str) -> Vec<String> {
        // In the fail-close state, blocked traffic is also routed into the TUN device, so that it
        // cannot leak if these rules are deleted. Filter that device too, so that senders get an
        // error and the drops are counted.
        let judged = match (plan.closed, self.interfaces.is_empty()) {
            (false, _) => self.sides().1,
            (true, true) => names(&["lo"]),
            (true, false) => {
                let named = self.interfaces.iter().map(String::as_str);
                let all: Vec<&str> = named.chain([self.device.as_str()]).collect();
                format!("!= {}", names(&all))
            }
        };
        let mut rules = vec![
            hook("postrouting", priority),
            format!("oifname {judged} accept"),
        ];
        let own = self.own_packets().into_iter();
        rules.extend(own.map(|fits| format!("meta mark {:#x} {fits}accept", self.mark)));
        rules.push(format!("icmpv6 type {{ {LINK_CONTROL} }} accept"));
        rules.push("meta l4proto igmp accept".to_owned());
        if plan.closed {
            // Accept traffic into the TUN device for groups that already have keys.
            let encrypted = plan.outbound().filter(|(protect, _)| *protect);
            rules.extend(encrypted.map(|(_, selector)| {
                let fits = selector_match(selector);
                format!("oifname \"{}\" {fits} accept", self.device)
            }));
        }
        rules.push(format!("jump {policy}"));
        rules
    }

    /// Returns the match expressions that identify the member's own packets in addition to the
    /// mark. Each non-empty expression ends with a space.
    fn own_packets(&self) -> Vec<String> {
        let Some(key_server_ports) = &self.confined else {
            return vec![String::new()];
        };
        let ports = [4500].iter().chain(key_server_ports);
        let mut own: Vec<String> = ports.map(|port| format!("udp dport {port} ")).collect();
        own.push("meta l4proto esp ".to_owned());
        own.extend(self.operator.map(|operator| {
            let address = address_match("daddr", operator.ip());
            format!("{address} tcp dport {} ", operator.port())
        }));
        own
    }

    fn input(&self, hook: String, others: &str, policy: &str) -> Vec<String> {
        let mut rules = vec![
            hook,
            format!("iifname {others} accept"),
            // ESP reaches only our sockets, and is matched first because it is nearly all of the
            // traffic. No packet is accepted on its source address alone, because an attacker can
            // spoof a key server's address.
            "meta l4proto esp accept".to_owned(),
            "udp dport 4500 accept".to_owned(),
            format!("icmpv6 type {{ {LINK_CONTROL} }} accept"),
            "meta l4proto igmp accept".to_owned(),
            // Path MTU discovery needs these ICMP errors. Only the MTU in them is used.
            "icmp type destination-unreachable icmp code frag-needed accept".to_owned(),
            "icmpv6 type packet-too-big accept".to_owned(),
        ];
        for port in &self.ike_ports {
            rules.push(format!("udp dport {port} accept"));
        }
        if let Some(operator) = self.operator {
            // Accept the operator's packets except initial SYNs. Only sockets with our mark can
            // open a connection to the operator.
            rules.push(format!(
                "{} tcp sport {} tcp flags & (syn | ack) != syn accept",
                address_match("saddr", operator.ip()),
                operator.port()
            ));
        }
        for group in &self.rekey_groups {
            let address = address_match("daddr", group.ip());
            rules.push(format!("{address} udp dport {} accept", group.port()));
        }
        rules.push(format!("jump {policy}"));
        rules
    }
}

fn policy(plan: &TrafficPlan, way: Way, check: Check) -> Vec<String> {
    let mut rules = Vec::new();
    if plan.closed {
        for flow in &plan.allow_clear {
            let seen = match way {
                Way::Outbound => flow.clone(),
                Way::Inbound => flow.mirrored(),
            };
            rules.push(passes(&seen, way));
        }
        rules.push(format!("counter name closed_{} drop", way.name()));
        return rules;
    }
    if way == Way::Outbound {
        rules.extend(icmp_errors::jumps(plan));
    }
    for (selector, entry) in in_order(plan, way) {
        rules.extend(entry_rules(&selector, entry, way, check));
    }
    if check == Check::BeforeNat {
        return rules;
    }
    if plan.exposed {
        rules.push(format!("counter name {EXPOSED}{}", way.name()));
    }
    if way == Way::Outbound && !unmatched(plan).is_empty() {
        rules.push("jump unmatched".to_owned());
    }
    rules
}

/// Returns rules that count and sample packets that match a permit rule's destination but no permit
/// rule's source. Such packets are never encrypted: they either leave in plaintext or are routed
/// into the TUN device and dropped.
fn unmatched(plan: &TrafficPlan) -> Vec<String> {
    let mut sources: BTreeMap<(Family, String), Option<Vec<String>>> = BTreeMap::new();
    let group = plan.entries.iter();
    for entry in group.filter(|entry| entry.origin != Origin::Local) {
        if !matches!(entry.treatment, Treatment::Protect { outbound: true, .. }) {
            continue;
        }
        for selector in [&entry.selector, &entry.selector.mirrored()] {
            if selector.destination.is_any() || selector.is_between_members() {
                continue;
            }
            let known = sources
                .entry((selector.family(), range_text(&selector.destination)))
                .or_insert_with(|| Some(Vec::new()));
            if selector.source.is_any() {
                *known = None;
            } else if let Some(known) = known {
                let source = range_text(&selector.source);
                if !known.contains(&source) {
                    known.push(source);
                }
            }
        }
    }
    sources
        .into_iter()
        .filter_map(|((family, destination), sources)| {
            let (protocol, family) = words(family);
            let others: Vec<String> = sources?
                .iter()
                .map(|source| format!("{protocol} saddr != {source}"))
                .collect();
            Some(format!(
                "meta nfproto {family} {} {protocol} daddr {destination} counter name {UNMATCHED}outbound \
                 add @{UNMATCHED}{family} {{ {protocol} saddr . {protocol} daddr }} return",
                others.join(" ")
            ))
        })
        .collect()
}

/// Returns the rules that apply `entry` to packets matching `selector`, which is the entry's
/// selector or its mirror.
fn entry_rules(selector: &Selector, entry: &PlanEntry, way: Way, check: Check) -> Vec<String> {
    let treatment = entry.treatment;
    let drops = match (treatment, way) {
        (Treatment::Clear, _) => false,
        (Treatment::Protect { outbound, .. }, Way::Outbound) => outbound,
        (Treatment::Protect { inbound, .. }, Way::Inbound) => inbound,
    };
    let conditions = selector_match(selector);
    if !drops {
        return match treatment {
            Treatment::Clear if check != Check::BeforeNat => vec![passes(selector, way)],
            Treatment::Clear | Treatment::Protect { .. } => vec![format!("{conditions} return")],
        };
    }
    let dropped = match (way, entry.origin) {
        (Way::Inbound, Origin::Group(group_id)) => format!("jump {}", plaintext::chain(group_id)),
        (Way::Outbound, _) if check == Check::AfterNat => format!("jump {}", nat_forwarding::DROP),
        _ => "drop".to_owned(),
    };
    let verdict = format!("counter name clear_{} {dropped}", way.name());
    let mut rules = vec![format!("{conditions} {verdict}")];
    // Non-initial fragments of a forwarded packet have no ports, so drop all such plaintext
    // fragments between these addresses.
    if has_ports(selector) {
        let fragment = later_fragment(selector.family());
        let fits = selector_match(&portless(selector));
        rules.push(format!("{fits} {fragment} {verdict}"));
    }
    rules
}

/// Returns a rule that counts and allows plaintext packets matching `selector`.
fn passes(selector: &Selector, way: Way) -> String {
    let fits = selector_match(selector);
    format!("{fits} counter name {BYPASS}{} return", way.name())
}

fn hook(name: &str, priority: &str) -> String {
    format!("type filter hook {name} priority {priority}; policy accept;")
}
