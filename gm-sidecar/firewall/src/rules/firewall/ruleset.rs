//! Builds the firewall's table: the base chains with the traffic that always passes, and a policy
//! chain for each direction.

use gm_core::member::TrafficPlan;

use super::policy::{
    PolicyCheckStage, build_closed_rules, build_policy_rules, build_unmatched_source_rules,
};
use super::rule_order::Direction::{Inbound, Outbound};
use super::{
    BYPASS_COUNTER_PREFIX, FAIL_OPEN_COUNTER_PREFIX, Firewall, INBOUND_ONLY_CHAIN,
    UNMATCHED_SOURCE_COUNTER, UNMATCHED_SOURCE_SET, fragments, host_rules, icmp_errors,
    nat_forwarding, operator_connections, probes, service_guard,
};
use crate::layout::{Mark, TableId, Tag};
use crate::nft::Statement::Accept;
use crate::nft::fields::{ESP, IGMP, IIFNAME, L4PROTO, OIFNAME, UDP_DPORT, is_not_first_segment};
use crate::nft::{End, FAMILIES, Hook, Rule, Set, Table, Value, family_keywords, jump};
use crate::rules::matches::{ESP_PORT, is_nd_or_mld, match_address, match_selector};
use crate::rules::{Rules, peers, plaintext_limit, redirect};
use crate::{Reason, rule};

/// Maximum number of unmatched packets that nftables keeps as samples. A packet is unmatched if the
/// access list covers its destination but not its source. Each sample is a `(source, destination)`
/// address pair.
const MAX_UNMATCHED_PACKET_SAMPLES: usize = 16;

pub(in crate::rules) fn build(table: &mut Table, rules: &Rules) {
    let firewall = &rules.firewall;
    let plan = &rules.enforced_plan();
    declare_counters(table);
    if rules.encrypts_nothing() {
        table.add_chain(INBOUND_ONLY_CHAIN, []);
    }
    let announcements = rules.accept_own_announcements();
    let migrating_senders = rules.accept_migrating_senders();
    let mut outbound = announcements.clone();
    let mut inbound = Vec::new();
    if service_guard::is_needed(rules) {
        service_guard::add_chains(table, rules);
        outbound.push(rule![jump(service_guard::CHAIN)]);
    }
    if rules.has(TableId::Roster) {
        peers::add_chains(table, rules, TableId::Firewall);
        rules.pod.hosts.add_source_check(table, &firewall.device);
        outbound.push(rule![jump("mark_outbound")]);
        inbound.push(rule![jump("mark_inbound")]);
    } else if rules.pod.has_resets {
        let resets = peers::add_resets(table, &Reason::ConnectionReset.reject());
        table.add_base_chain("reset_connections", Hook::RESET_CONNECTIONS, resets);
    }
    if let Some(interface) = &firewall.redirect {
        redirect::add_arrival_chains(table, interface);
    }
    table.add_chain("unmatched", build_unmatched_source_rules(plan));
    table.add_chain(icmp_errors::QUOTED_PACKET_CHAIN, icmp_errors::build_quoted_packet_rules(plan));
    // The firewall of a host may drop packets that conntrack has not seen.
    if firewall.is_pod {
        firewall.add_notrack_chains(table);
    } else {
        host_rules::add_prerouting_chains(table, firewall, plan);
        icmp_errors::add_source_chains(table, firewall, plan);
    }
    if plan.closed {
        outbound.extend(build_closed_rules(plan, Outbound));
        inbound.extend(build_closed_rules(plan, Inbound));
    } else {
        inbound.extend(migrating_senders.clone());
        let mut stage = PolicyCheckStage::Only;
        if rules.checks_around_nat() {
            stage = PolicyCheckStage::AfterNat;
            nat_forwarding::add_chains(table, firewall, plan);
            firewall.add_checks_before_nat(table, plan, announcements, migrating_senders);
        }
        outbound.extend(build_policy_rules(plan, Outbound, stage));
        inbound.extend(build_policy_rules(plan, Inbound, stage));
    }
    table.add_chain("outbound_policy", outbound);
    table.add_chain("inbound_policy", inbound);
    fragments::add_chains(table, firewall, plan);
    let hook = if plan.closed { Hook::FIREWALL_BEFORE_SNAT } else { Hook::FIREWALL_OUT };
    let mut output = firewall.build_output_rules(plan, "outbound_policy");
    output.extend(plaintext_limit::add_chain(table, rules));
    table.add_base_chain("output", hook, output);
    table.add_base_chain("input", Hook::FIREWALL_IN, firewall.build_input_rules("inbound_policy"));
    table.add_base_chain("forward", Hook::FIREWALL_FORWARD, firewall.build_forward_rules());
}

/// Declares the counters that exist whether or not a rule uses them, and the samples of one.
fn declare_counters(table: &mut Table) {
    for direction in [Outbound, Inbound] {
        let prefixes = ["closed_", "clear_", BYPASS_COUNTER_PREFIX, FAIL_OPEN_COUNTER_PREFIX];
        table.counters.extend(prefixes.map(|prefix| [prefix, direction.name()].concat()));
    }
    table.counters.insert(UNMATCHED_SOURCE_COUNTER.to_owned());
    for family in FAMILIES {
        let destination = format!("{}_addr", family_keywords(family).1);
        table.sets.push(Set {
            size: Some(MAX_UNMATCHED_PACKET_SAMPLES),
            flags: Some("dynamic"),
            ..Set::of_addresses(UNMATCHED_SOURCE_SET, family, &[&destination])
        });
    }
}

impl Firewall {
    /// `outbound` and `inbound` are the exemptions that also apply after NAT.
    fn add_checks_before_nat(
        &self,
        table: &mut Table,
        plan: &TrafficPlan,
        mut outbound: Vec<Rule>,
        mut inbound: Vec<Rule>,
    ) {
        outbound.extend(build_policy_rules(plan, Outbound, PolicyCheckStage::BeforeNat));
        inbound.extend(build_policy_rules(plan, Inbound, PolicyCheckStage::BeforeNat));
        table.add_chain("outbound_before_nat", outbound);
        table.add_chain("inbound_before_nat", inbound);
        let output = self.build_output_rules(plan, "outbound_before_nat");
        let input = self.build_input_rules("inbound_before_nat");
        table.add_base_chain("before_source_nat", Hook::FIREWALL_BEFORE_SNAT, output);
        table.add_base_chain("before_destination_nat", Hook::FIREWALL_BEFORE_DNAT, input);
    }

    fn build_forward_rules(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.redirect.is_some() {
            rules.push(rule![Mark::DECRYPTED.matches(), Accept]);
        }
        // Forward ESP between other hosts unchanged. Give these packets the member's own firewall
        // mark, which exempts them from the outbound rules.
        for is_esp in [L4PROTO.is(ESP), UDP_DPORT.is(ESP_PORT)] {
            let is_in_transit = [self.is_protected(IIFNAME), self.is_protected(OIFNAME)];
            rules.push(rule![is_in_transit, is_esp, self.mark.set(), Accept]);
        }
        let is_untranslated = self.mark.translated().is_absent();
        rules.push(rule![OIFNAME.is(&*self.device), is_untranslated, jump("unmatched")]);
        // Check only the inbound policy here. The postrouting chain checks the outbound policy.
        rules.push(rule![self.is_protected(IIFNAME), jump("inbound_policy")]);
        rules
    }

    /// Returns the rules of the outbound base chain.
    ///
    /// Service DNAT in the output hook can change a packet's destination and route. The chain uses
    /// the postrouting hook, so that it sees the packet after that change.
    fn build_output_rules(&self, plan: &TrafficPlan, policy: &str) -> Vec<Rule> {
        let device = self.device.as_str();
        // The TUN device is normally exempt from filtering. In fail-close mode, blocked traffic is
        // routed to the device, which prevents leaks even without a firewall. Filter the device in
        // that mode. Applications then get an error for blocked packets, and the drops are counted.
        let is_exempt = match (plan.closed, self.interfaces.is_empty()) {
            (false, _) => self.is_unprotected(OIFNAME),
            (true, true) => OIFNAME.is(Value::list(["lo"])),
            (true, false) => {
                OIFNAME.is_not(Value::list(self.protected_interfaces().chain([device])))
            }
        };
        let mut rules = Vec::new();
        if !self.is_pod {
            rules.push(rule![self.mark.matches(), OIFNAME.is(device), Reason::RoutingLoop.drop()]);
        }
        rules.push(rule![is_exempt, Accept]);
        for conditions in self.match_own_traffic() {
            rules.push(rule![self.mark.matches(), conditions, Accept]);
        }
        if self.redirect.is_some() {
            rules.push(rule![Tag::REDIRECTED.matches(), Mark::REDIRECTED.set(), Accept]);
        }
        rules.push(rule![is_nd_or_mld(), Accept]);
        rules.push(rule![L4PROTO.is(IGMP), Accept]);
        if !self.is_pod {
            rules.extend(host_rules::build_dhcp_request_rules(&self.uplinks));
        }
        if plan.closed {
            // A member of several groups stays in fail-close mode until it has joined all of them.
            // It can already encrypt for the groups that it has joined, so let their traffic reach
            // the TUN device.
            for (_, selector) in plan.outbound_rules().filter(|(protect, _)| *protect) {
                rules.push(rule![OIFNAME.is(device), match_selector(selector), Accept]);
            }
        }
        rules.push(rule![jump(policy)]);
        rules
    }

    /// Returns the alternative conditions for the member's own packets, which skip the outbound
    /// policy. The caller combines each with a check of the member's `SO_MARK`.
    fn match_own_traffic(&self) -> Vec<Rule> {
        let Some(key_server_ports) = &self.restrict_mark_to_ports else {
            return vec![Rule::default()];
        };
        let ports = [ESP_PORT].iter().chain(key_server_ports);
        let mut own: Vec<Rule> = ports.map(|port| rule![UDP_DPORT.is(*port)]).collect();
        own.push(rule![L4PROTO.is(ESP)]);
        if let Some(operator) = self.operator {
            own.extend(operator_connections::match_connections(operator, Outbound));
        }
        own
    }

    fn add_notrack_chains(&self, table: &mut Table) {
        for (direction, hook) in
            [(Outbound, Hook::BEFORE_CONNTRACK_OUT), (Inbound, Hook::BEFORE_CONNTRACK_IN)]
        {
            let mut rules = Vec::new();
            if let Some(operator) = self.operator {
                rules
                    .push(operator_connections::build_notrack_rule(operator, direction, self.mark));
            }
            rules.extend(probes::build_notrack_rules(direction));
            table.add_base_chain(&format!("notrack_{}", direction.name()), hook, rules);
        }
    }

    fn build_input_rules(&self, policy: &str) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.redirect.is_some() {
            rules.push(rule![Tag::DECRYPTED.matches(), Accept]);
        }
        rules.extend([
            rule![self.is_unprotected(IIFNAME), Accept],
            // Accept ESP first, because it is nearly all of the traffic. This is safe, since ESP
            // reaches only our sockets. Never accept a packet by source address alone, because an
            // attacker can spoof a key server's address.
            rule![L4PROTO.is(ESP), Accept],
            rule![UDP_DPORT.is(ESP_PORT), Accept],
            rule![is_nd_or_mld(), Accept],
            rule![L4PROTO.is(IGMP), Accept],
        ]);
        // Only the MTU field of these errors is used.
        rules.extend(icmp_errors::match_mtu_errors().map(|is_error| rule![is_error, Accept]));
        rules.extend(self.ike_ports.iter().map(|port| rule![UDP_DPORT.is(*port), Accept]));
        if let Some(operator) = self.operator {
            // Accept TCP replies from the Kubernetes operator, but no new connections. Only the
            // member's own sockets, identified by `SO_MARK`, can connect to the operator.
            for conditions in operator_connections::match_connections(operator, Inbound) {
                rules.push(rule![conditions, is_not_first_segment(), Accept]);
            }
        }
        if !self.is_pod {
            rules.extend(host_rules::build_dhcp_response_rules());
        }
        for group in &self.rekey_groups {
            let address = match_address(End::Destination, group.ip());
            rules.push(rule![address, UDP_DPORT.is(group.port()), Accept]);
        }
        rules.push(rule![jump(policy)]);
        rules
    }
}
