//! Validation of security associations and their traffic rules.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::{PolicyErrors, is_dns_label};
use crate::policy::{
    Action, AntiReplay, GroupPolicy, MAX_ENTRIES, MAX_RULES, Rule, SecurityAssociationPolicy,
};

/// Maximum number of security associations per group.
const MAX_SECURITY_ASSOCIATIONS: usize = 100;
/// Maximum number of Permit rules per group.
const MAX_PERMIT_RULES: usize = 100;
/// Maximum number of source or destination port ranges per rule.
const MAX_PORT_RANGES: usize = 16;
/// IP protocol numbers that have ports: TCP, UDP.
const PROTOCOLS_WITH_PORTS: [u8; 2] = [6, 17];

pub(super) fn validate_security_associations(group: &GroupPolicy, errors: &mut PolicyErrors) {
    let associations = &group.security_associations;
    if associations.is_empty() || associations.len() > MAX_SECURITY_ASSOCIATIONS {
        errors.add_error(
            "securityAssociations",
            format!("{} entries", associations.len()),
            format!("a group must have 1 to {MAX_SECURITY_ASSOCIATIONS} security associations"),
            if associations.is_empty() {
                "add a security association"
            } else {
                "merge security associations, or create another group"
            },
        );
    }
    let mut names = BTreeSet::new();
    let mut orders = BTreeSet::new();
    for (index, association) in associations.iter().enumerate() {
        let field = format!("securityAssociations[{index}]");
        if !names.insert(&association.name) {
            errors.add_error(
                format!("{field}.name"),
                &association.name,
                "names must be unique in the group",
                "rename one of the security associations",
            );
        }
        if !orders.insert(association.order) {
            errors.add_error(
                format!("{field}.order"),
                association.order,
                "orders must be unique in the group",
                "choose an unused order",
            );
        }
        validate_security_association(group, &field, association, errors);
    }
    let permits = group.rules().filter(|rule| rule.action == Action::Permit);
    let permits = permits.count();
    if permits > MAX_PERMIT_RULES {
        errors.add_error(
            "securityAssociations",
            format!("{permits} permit rules"),
            format!("a group may have at most {MAX_PERMIT_RULES} permit rules"),
            "aggregate networks",
        );
    }
    let entries: usize = group.rules().map(Rule::entries).sum();
    if entries > MAX_ENTRIES {
        errors.add_error(
            "securityAssociations",
            format!("{entries} entries"),
            format!("the rules may expand to at most {MAX_ENTRIES} entries (one per pair of port ranges)"),
            "use fewer port ranges",
        );
    }
}

fn validate_security_association(
    group: &GroupPolicy,
    field: &str,
    association: &SecurityAssociationPolicy,
    errors: &mut PolicyErrors,
) {
    if !is_dns_label(&association.name, 63) {
        errors.add_error(
            format!("{field}.name"),
            &association.name,
            "it must start with a letter and contain at most 63 lower-case letters, digits and '-'",
            "rename the security association",
        );
    }
    errors.check_range(&format!("{field}.order"), association.order, 1, 10_000);
    errors.check_range(
        &format!("{field}.lifetimeMs"),
        association.lifetime_ms,
        2_000,
        31_536_000_000,
    );
    let delays = u64::from(group.activation_delay_ms) + u64::from(group.deactivation_delay_ms);
    if association.lifetime_ms <= delays {
        errors.add_error(
                format!("{field}.lifetimeMs"),
                association.lifetime_ms,
                format!("a key must live longer than activationDelayMs plus deactivationDelayMs ({delays} ms)"),
                "raise the lifetime or lower the delays",
            );
    }
    let lead = u64::from(group.rekey.lead_time_seconds).saturating_mul(1_000);
    if group.prestaged_keys == 0 && association.lifetime_ms <= delays.saturating_add(lead) {
        errors.add_error(
                format!("{field}.lifetimeMs"),
                association.lifetime_ms,
                format!("without pre-staged keys the lifetime must be longer than the delays plus rekey.leadTimeSeconds ({} ms)", delays.saturating_add(lead)),
                "raise the lifetime, lower the lead time, or set prestagedKeys to 1",
            );
    }
    if let AntiReplay::TimeBased { window_ms } = association.anti_replay {
        errors.check_range(
            &format!("{field}.antiReplay.TimeBased.windowMs"),
            window_ms,
            1,
            100_000,
        );
    }
    if association.rules.is_empty() || association.rules.len() > MAX_RULES {
        errors.add_error(
            format!("{field}.rules"),
            format!("{} rules", association.rules.len()),
            format!("a security association must have 1 to {MAX_RULES} rules"),
            "add a rule, or split the security association",
        );
    } else if association.rules.iter().all(|rule| rule.action == Action::Deny) {
        errors.add_error(
            format!("{field}.rules"),
            "only Deny",
            "at least one rule must be Permit",
            "add a Permit rule",
        );
    }
    let mut names = BTreeSet::new();
    for (index, rule) in association.rules.iter().enumerate() {
        let field = format!("{field}.rules[{index}]");
        if !names.insert(&rule.name) {
            errors.add_error(
                format!("{field}.name"),
                &rule.name,
                "rule names must be unique",
                "rename one of the rules",
            );
        }
        validate_rule(&field, rule, errors);
    }
}

fn validate_rule(field: &str, rule: &Rule, errors: &mut PolicyErrors) {
    for (end, network) in [("source", rule.source), ("destination", rule.destination)] {
        if network != network.trunc() {
            errors.add_error(
                format!("{field}.{end}"),
                network,
                "it must be a CIDR without host bits",
                format!("write {}", network.trunc()),
            );
        }
    }
    if matches!(rule.source, IpNet::V4(_)) != matches!(rule.destination, IpNet::V4(_)) {
        errors.add_error(
            format!("{field}.destination"),
            rule.destination,
            format!("source ({}) and destination must be of the same IP family", rule.source),
            "split the rule by family",
        );
    }
    let has_ports = rule.protocol.is_some_and(|protocol| PROTOCOLS_WITH_PORTS.contains(&protocol));
    for (end, ports) in
        [("sourcePorts", &rule.source_ports), ("destinationPorts", &rule.destination_ports)]
    {
        if ports.is_empty() {
            continue;
        }
        if !has_ports {
            errors.add_error(
                format!("{field}.{end}"),
                format!("{} ranges", ports.len()),
                "ports may be set only when protocol is 6 (TCP) or 17 (UDP)",
                "set the protocol or remove the ports",
            );
        }
        if ports.len() > MAX_PORT_RANGES {
            errors.add_error(
                format!("{field}.{end}"),
                format!("{} ranges", ports.len()),
                format!("at most {MAX_PORT_RANGES} ranges"),
                "merge port ranges",
            );
        }
        for (low, high) in ports {
            if low > high {
                errors.add_error(
                    format!("{field}.{end}"),
                    format!("{low}-{high}"),
                    "the first port of a range must not exceed the last",
                    "swap the two ports",
                );
            }
        }
    }
}
