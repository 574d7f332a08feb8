//! Generates the `nft` ruleset: one table with a policy chain for each direction.
//!
//! The access list has group entries and local bypass entries. An entry is applied either as
//! written or *mirrored*, with its source and destination swapped.
//!
//! All members share the group entries, so these apply as written in both directions. Local bypass
//! entries describe outbound traffic. They apply as written to outbound packets, and are mirrored
//! for inbound packets.
//!
//! A packet that matches no entry is then checked against the mirrored group entries. An entry from
//! A to B thus also protects the replies from B to A, so both directions of a connection are
//! encrypted.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use gm_core::ip::Family;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::Selector;

use super::rule_order::{Direction, access_list_in_match_order};
use super::{
    BYPASS_COUNTER_PREFIX, FAIL_OPEN_COUNTER_PREFIX, Firewall, INBOUND_ONLY_CHAIN,
    UNMATCHED_SOURCE_NAME_PREFIX, fragments, host_rules, icmp_errors, nat_forwarding,
    operator_connections, probes, service_guard,
};
use crate::kernel::netfilter::layout::{Hook, Mark, TableId, Tag};
use crate::kernel::nftables::drops::Reason;
use crate::kernel::nftables::match_expressions::{
    ND_AND_MLD_TYPES, family_keywords, format_address_match, format_interface_set, format_range,
    format_selector_match, has_ports, non_initial_fragment_expression, without_ports,
};
use crate::kernel::nftables::{Rules, peers, redirect};

/// Maximum number of unmatched packets that nftables keeps as samples. A packet is unmatched if the
/// access list covers its destination but not its source. Each sample is a `(source, destination)`
/// address pair.
const MAX_UNMATCHED_PACKET_SAMPLES: usize = 16;

/// Position of a policy chain relative to NAT.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PolicyCheckStage {
    /// The only policy check, used on a host without NAT.
    Only,
    /// The final policy check, which sees the addresses after NAT.
    AfterNat,
    /// An additional policy check that runs before NAT. It updates only the drop counters. Accepted
    /// packets are counted after NAT.
    BeforeNat,
}

pub(in crate::kernel::nftables) fn render(rules: &Rules) -> String {
    let (mut text, mut outbound, mut inbound) = (String::new(), Vec::new(), Vec::new());
    if rules.encrypts_nothing() {
        let _ = writeln!(text, "chain {INBOUND_ONLY_CHAIN} {{\n}}");
    }
    if service_guard::is_needed(rules) {
        text += &service_guard::render(rules);
        outbound.push(format!("jump {}", service_guard::CHAIN));
    }
    if rules.has(TableId::Roster) {
        text += &peers::render(rules, TableId::Firewall);
        text.extend(rules.pod.hosts.render_source_check(&rules.firewall.device));
        outbound.push("jump mark_outbound".to_owned());
        inbound.push("jump mark_inbound".to_owned());
    } else if rules.pod.has_resets {
        let (sets, resets) = peers::render_resets(&Reason::ConnectionReset.reject());
        let _ = writeln!(
            text,
            "{sets}chain reset_connections {{ {}\n{resets}}}",
            Hook::RESET_CONNECTIONS
        );
    }
    text.extend(rules.firewall.redirect.as_deref().map(redirect::render_arrival));
    let migrating = rules.accept_migrating_senders();
    let announcements = Vec::from_iter(rules.accept_own_announcements());
    let exemptions = [&announcements[..], &migrating];
    text + &rules.firewall.render_policy(&rules.enforced_plan(), outbound, inbound, exemptions)
}

impl Firewall {
    /// Renders the chains for `plan`. The policy chains start with `outbound` and `inbound`. The
    /// exemptions of each direction apply before and after NAT.
    fn render_policy(
        &self,
        plan: &TrafficPlan,
        outbound: Vec<String>,
        mut inbound: Vec<String>,
        [outbound_exemptions, inbound_exemptions]: [&[String]; 2],
    ) -> String {
        let outbound = [outbound_exemptions, &outbound].concat();
        inbound.extend(inbound_exemptions.iter().filter(|_| !plan.closed).cloned());
        let (protected, unprotected) = self.interface_match_expressions();
        let mut text = format!(
            "\tcounter closed_outbound {{ }}\n\tcounter closed_inbound {{ }}\n\
             \tcounter clear_outbound {{ }}\n\tcounter clear_inbound {{ }}\n\
             \tcounter {BYPASS_COUNTER_PREFIX}outbound {{ }}\n\tcounter {BYPASS_COUNTER_PREFIX}inbound {{ }}\n\
             \tcounter {FAIL_OPEN_COUNTER_PREFIX}outbound {{ }}\n\tcounter {FAIL_OPEN_COUNTER_PREFIX}inbound {{ }}\n\
             \tcounter {UNMATCHED_SOURCE_NAME_PREFIX}outbound {{ }}\n",
        );
        for family in ["ipv4", "ipv6"] {
            let _ = writeln!(
                text,
                "\tset {UNMATCHED_SOURCE_NAME_PREFIX}{family} {{ type {family}_addr . {family}_addr; size {MAX_UNMATCHED_PACKET_SAMPLES}; flags dynamic; }}"
            );
        }
        // Fail-close mode needs no NAT chains. It allows plaintext only for locally configured
        // exceptions, and those match a packet's addresses before NAT.
        let has_nat = self.host_has_nat && !plan.closed;
        if has_nat {
            // The sets learn the uplinks' addresses. A hash of those rebuilds the table, and so
            // empties the sets, whenever they change.
            let _ = writeln!(
                text,
                "\t# {:x}",
                BuildHasherDefault::<DefaultHasher>::new().hash_one((
                    &self.uplinks.subnets,
                    &self.uplinks.masquerade_sources,
                    self.uplinks.tun_masquerade_source
                ))
            );
            text.push_str(&nat_forwarding::format_set_declarations());
        }
        let mut add_chain = |chain_name: &str, rules: &[String]| {
            let _ = writeln!(text, "\tchain {chain_name} {{");
            for rule in rules {
                let _ = writeln!(text, "\t\t{rule}");
            }
            text.push_str("\t}\n");
        };
        add_chain("unmatched", &build_unmatched_source_rules(plan));
        add_chain(icmp_errors::QUOTED_PACKET_CHAIN, &icmp_errors::build_quoted_packet_rules(plan));
        // The firewall of a host may drop packets that conntrack has not seen.
        if self.is_pod {
            for direction in [Direction::Outbound, Direction::Inbound] {
                let chain_name = format!("notrack_{}", direction.name());
                add_chain(&chain_name, &self.build_notrack_rules(direction));
            }
        } else {
            let errors = icmp_errors::build_source_chains(plan, &protected, &self.uplinks);
            for (chain_name, rules) in
                host_rules::build_chains(plan, &protected, self.mark).into_iter().chain(errors)
            {
                add_chain(chain_name, &rules);
            }
        }
        let mut stage = PolicyCheckStage::Only;
        if has_nat {
            stage = PolicyCheckStage::AfterNat;
            for (chain_name, rules) in
                nat_forwarding::build_chains(plan, &self.device, self.mark, &self.uplinks)
            {
                add_chain(chain_name, &rules);
            }
            for (chain_name, direction, first) in [
                ("outbound_before_nat", Direction::Outbound, outbound_exemptions),
                ("inbound_before_nat", Direction::Inbound, inbound_exemptions),
            ] {
                let rules = build_policy_rules(plan, direction, PolicyCheckStage::BeforeNat);
                add_chain(chain_name, &[first, &rules].concat());
            }
            add_chain(
                "before_source_nat",
                &self.build_output_rules(plan, Hook::FIREWALL_BEFORE_SNAT, "outbound_before_nat"),
            );
            add_chain(
                "before_destination_nat",
                &self.build_input_rules(
                    Hook::FIREWALL_BEFORE_DNAT,
                    &unprotected,
                    "inbound_before_nat",
                ),
            );
        }
        for (mut rules, direction) in
            [(outbound, Direction::Outbound), (inbound, Direction::Inbound)]
        {
            rules.extend(match plan.closed {
                true => self.build_closed_rules(plan, direction),
                false => build_policy_rules(plan, direction, stage),
            });
            add_chain(&format!("{}_policy", direction.name()), &rules);
        }
        if fragments::needs_fragment_marking(plan) {
            add_chain(
                fragments::FRAGMENT_POLICY_CHAIN,
                &fragments::build_marking_rules(plan, self.mark),
            );
            add_chain(fragments::FRAGMENT_BASE_CHAIN, &fragments::build_base_chain_rules(self));
        }
        let hook = if plan.closed { Hook::FIREWALL_BEFORE_SNAT } else { Hook::FIREWALL_OUT };
        add_chain("output", &self.build_output_rules(plan, hook, "outbound_policy"));
        add_chain(
            "input",
            &self.build_input_rules(Hook::FIREWALL_IN, &unprotected, "inbound_policy"),
        );
        // Forward ESP between other hosts unchanged. Give these packets the member's own firewall
        // mark, which exempts them from the outbound rules.
        let in_transit = format!("iifname {protected} oifname {protected}");
        let mark_and_accept = format!("{} accept", self.mark.set());
        let decrypted = self.redirect.as_ref().map(|_| format!("\n{} accept", Mark::DECRYPTED));
        add_chain(
            "forward",
            &[
                format!("{}{}", Hook::FIREWALL_FORWARD, decrypted.unwrap_or_default()),
                format!("{in_transit} meta l4proto esp {mark_and_accept}"),
                format!("{in_transit} udp dport 4500 {mark_and_accept}"),
                format!(
                    "oifname \"{}\" {} jump unmatched",
                    self.device,
                    self.mark.translated().is_absent()
                ),
                // Check only the inbound policy here. The postrouting chain checks the outbound
                // policy.
                format!("iifname {protected} jump inbound_policy"),
            ],
        );
        text
    }

    fn build_closed_rules(&self, plan: &TrafficPlan, direction: Direction) -> Vec<String> {
        let allow = |flow: &Selector| match direction {
            Direction::Outbound => build_bypass_rule(flow, direction),
            Direction::Inbound => build_bypass_rule(&flow.reversed(), direction),
        };
        let mut rules = Vec::from_iter(plan.allow_plaintext.iter().map(allow));
        rules.push(match direction {
            Direction::Outbound => Reason::ClosedOutbound.drop(),
            Direction::Inbound => Reason::ClosedInbound.drop(),
        });
        rules
    }

    /// Returns the interface name matches for the protected and the unprotected interfaces.
    fn interface_match_expressions(&self) -> (String, String) {
        if self.interfaces.is_empty() {
            let own = format_interface_set(["lo", self.device.as_str()]);
            (format!("!= {own}"), own)
        } else {
            let named = format_interface_set(self.protected_interfaces());
            (named.clone(), format!("!= {named}"))
        }
    }

    /// Returns the rules of the outbound base chain.
    ///
    /// Service DNAT in the output hook can change a packet's destination and route. The chain uses
    /// the postrouting hook, so that it sees the packet after that change.
    fn build_output_rules(&self, plan: &TrafficPlan, hook: Hook, policy: &str) -> Vec<String> {
        // The TUN device is normally exempt from filtering. In fail-close mode, blocked traffic is
        // routed to the device, which prevents leaks even without a firewall. Filter the device in
        // that mode. Applications then get an error for blocked packets, and the drops are counted.
        let exempt = match (plan.closed, self.interfaces.is_empty()) {
            (false, _) => self.interface_match_expressions().1,
            (true, true) => format_interface_set(["lo"]),
            (true, false) => {
                let all = self.protected_interfaces().chain([self.device.as_str()]);
                format!("!= {}", format_interface_set(all))
            }
        };
        let mut rules = vec![hook.to_string()];
        if !self.is_pod {
            rules.push(format!(
                "{} oifname \"{}\" {}",
                self.mark,
                self.device,
                Reason::RoutingLoop.drop()
            ));
        }
        rules.push(format!("oifname {exempt} accept"));
        let own = self.build_own_traffic_matches().into_iter();
        rules.extend(own.map(|conditions| format!("{} {conditions}accept", self.mark)));
        if self.redirect.is_some() {
            rules.push(format!("{} {} accept", Tag::REDIRECTED, Mark::REDIRECTED.set()));
        }
        rules.push(format!("icmpv6 type {{ {ND_AND_MLD_TYPES} }} accept"));
        rules.push("meta l4proto igmp accept".to_owned());
        if !self.is_pod {
            rules.extend(host_rules::build_dhcp_request_rules(&self.uplinks));
        }
        if plan.closed {
            // A member of several groups stays in fail-close mode until it has joined all of them.
            // It can already encrypt for the groups that it has joined, so let their traffic reach
            // the TUN device.
            let encrypted = plan.outbound_rules().filter(|(protect, _)| *protect);
            rules.extend(encrypted.map(|(_, selector)| {
                let conditions = format_selector_match(selector);
                format!("oifname \"{}\" {conditions} accept", self.device)
            }));
        }
        rules.push(format!("jump {policy}"));
        rules
    }

    /// Returns `nft` match expressions for the member's own packets, which skip the outbound
    /// policy. The caller combines each with a check of the member's `SO_MARK`. Each non-empty
    /// expression ends with a space.
    fn build_own_traffic_matches(&self) -> Vec<String> {
        let Some(key_server_ports) = &self.restrict_mark_to_ports else {
            return vec![String::new()];
        };
        let ports = [4500].iter().chain(key_server_ports);
        let mut own: Vec<String> = ports.map(|port| format!("udp dport {port} ")).collect();
        own.push("meta l4proto esp ".to_owned());
        if let Some(operator) = self.operator {
            let matches =
                operator_connections::build_match_expressions(operator, Direction::Outbound);
            own.extend(matches.map(|conditions| conditions + " "));
        }
        own
    }

    fn build_notrack_rules(&self, direction: Direction) -> Vec<String> {
        let hook = match direction {
            Direction::Outbound => Hook::BEFORE_CONNTRACK_OUT,
            Direction::Inbound => Hook::BEFORE_CONNTRACK_IN,
        };
        let mut rules = vec![hook.to_string()];
        rules.extend(self.operator.map(|operator| {
            operator_connections::build_notrack_rule(operator, direction, self.mark)
        }));
        rules.extend(probes::build_notrack_rules(direction));
        rules
    }

    fn build_input_rules(&self, hook: Hook, unprotected: &str, policy: &str) -> Vec<String> {
        let mut rules = vec![
            hook.to_string(),
            format!("iifname {unprotected} accept"),
            // Accept ESP first, because it is nearly all of the traffic. This is safe, since ESP
            // reaches only our sockets. Never accept a packet by source address alone, because an
            // attacker can spoof a key server's address.
            "meta l4proto esp accept".to_owned(),
            "udp dport 4500 accept".to_owned(),
            format!("icmpv6 type {{ {ND_AND_MLD_TYPES} }} accept"),
            "meta l4proto igmp accept".to_owned(),
            // Accept the ICMP errors that path MTU discovery needs. Only their MTU field is used.
            "icmp type destination-unreachable icmp code frag-needed accept".to_owned(),
            "icmpv6 type packet-too-big accept".to_owned(),
        ];
        if self.redirect.is_some() {
            rules.insert(1, format!("{} accept", Tag::DECRYPTED));
        }
        for port in &self.ike_ports {
            rules.push(format!("udp dport {port} accept"));
        }
        if let Some(operator) = self.operator {
            // Accept TCP replies from the Kubernetes operator, but no new connections. Only the
            // member's own sockets, identified by `SO_MARK`, can connect to the operator.
            let matches =
                operator_connections::build_match_expressions(operator, Direction::Inbound);
            rules.extend(
                matches.map(|conditions| conditions + " tcp flags & (syn | ack) != syn accept"),
            );
        }
        if !self.is_pod {
            rules.extend(host_rules::DHCP_RESPONSE_RULES.map(str::to_owned));
        }
        for group in &self.rekey_groups {
            let address = format_address_match("daddr", group.ip());
            rules.push(format!("{address} udp dport {} accept", group.port()));
        }
        rules.push(format!("jump {policy}"));
        rules
    }
}

fn build_policy_rules(
    plan: &TrafficPlan,
    direction: Direction,
    stage: PolicyCheckStage,
) -> Vec<String> {
    let mut rules = Vec::new();
    if direction == Direction::Outbound {
        rules.extend(icmp_errors::build_icmp_error_jump_rules(plan));
    }
    for (selector, entry) in access_list_in_match_order(plan, direction) {
        rules.extend(build_rules_for_entry(&selector, entry, direction, stage));
    }
    if stage == PolicyCheckStage::BeforeNat {
        return rules;
    }
    if plan.exposed {
        rules.push(format!("counter name {FAIL_OPEN_COUNTER_PREFIX}{}", direction.name()));
    }
    if direction == Direction::Outbound && !build_unmatched_source_rules(plan).is_empty() {
        rules.push("jump unmatched".to_owned());
    }
    rules
}

/// Builds nftables rules that count and sample packets with an unmatched source address. The
/// destination of such a packet matches a permit rule, but its source does not.
///
/// These packets are never encrypted. They either leave as plaintext or are dropped after entering
/// the TUN device.
fn build_unmatched_source_rules(plan: &TrafficPlan) -> Vec<String> {
    let mut sources: BTreeMap<(Family, String), Option<Vec<String>>> = BTreeMap::new();
    let group = plan.entries.iter();
    for entry in group.filter(|entry| entry.origin != RuleOrigin::Local) {
        if !matches!(entry.treatment, FlowAction::Protect { outbound: true, .. }) {
            continue;
        }
        for selector in [&entry.selector, &entry.selector.reversed()] {
            if selector.destination.matches_all_addresses() || selector.is_between_members() {
                continue;
            }
            let known = sources
                .entry((selector.family(), format_range(&selector.destination)))
                .or_insert_with(|| Some(Vec::new()));
            if selector.source.matches_all_addresses() {
                *known = None;
            } else if let Some(known) = known {
                let source = format_range(&selector.source);
                if !known.contains(&source) {
                    known.push(source);
                }
            }
        }
    }
    sources
        .into_iter()
        .filter_map(|((family, destination), sources)| {
            let (protocol, family) = family_keywords(family);
            let others: Vec<String> = sources?
                .iter()
                .map(|source| format!("{protocol} saddr != {source}"))
                .collect();
            Some(format!(
                "meta nfproto {family} {} {protocol} daddr {destination} counter name {UNMATCHED_SOURCE_NAME_PREFIX}outbound \
                 add @{UNMATCHED_SOURCE_NAME_PREFIX}{family} {{ {protocol} saddr . {protocol} daddr }} return",
                others.join(" ")
            ))
        })
        .collect()
}

/// Returns the nftables rules for one access list entry. `selector` is the entry's selector,
/// possibly with source and destination swapped.
fn build_rules_for_entry(
    selector: &Selector,
    entry: &KernelPolicyEntry,
    direction: Direction,
    stage: PolicyCheckStage,
) -> Vec<String> {
    let treatment = entry.treatment;
    let drops = match (treatment, direction) {
        (FlowAction::Plaintext, _) => false,
        (FlowAction::Protect { outbound, .. }, Direction::Outbound) => outbound,
        (FlowAction::Protect { inbound, .. }, Direction::Inbound) => inbound,
    };
    let conditions = format_selector_match(selector);
    if !drops {
        return match treatment {
            FlowAction::Plaintext if stage != PolicyCheckStage::BeforeNat => {
                vec![build_bypass_rule(selector, direction)]
            }
            FlowAction::Plaintext | FlowAction::Protect { .. } => {
                vec![format!("{conditions} return")]
            }
        };
    }
    let verdict = match (direction, entry.origin) {
        (Direction::Inbound, RuleOrigin::Group(id)) => Reason::ClearInbound.drop_for_group(id),
        (Direction::Inbound, RuleOrigin::Local) => Reason::ClearInbound.drop(),
        (Direction::Outbound, _) if stage == PolicyCheckStage::AfterNat => {
            format!("goto {}", nat_forwarding::POST_NAT_DROP_CHAIN)
        }
        (Direction::Outbound, _) => Reason::ClearOutbound.drop(),
    };
    let mut rules = vec![format!("{conditions} {verdict}")];
    // Add a second rule that drops non-initial fragments by address and protocol. Forwarded
    // fragments after the first carry no ports, so the port rule would miss them.
    if has_ports(selector) {
        let fragment = non_initial_fragment_expression(selector.family());
        let portless_conditions = format_selector_match(&without_ports(selector));
        rules.push(format!("{portless_conditions} {fragment} {verdict}"));
    }
    rules
}

/// Returns a rule that counts and allows plaintext packets matching `selector`.
fn build_bypass_rule(selector: &Selector, direction: Direction) -> String {
    let conditions = format_selector_match(selector);
    format!("{conditions} counter name {BYPASS_COUNTER_PREFIX}{} return", direction.name())
}
