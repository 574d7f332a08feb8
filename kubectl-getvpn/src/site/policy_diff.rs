//! Compares the policy on the key servers with the one that would replace it.

use std::collections::{BTreeMap, BTreeSet};

use crds::policy::{Action, Direction, GroupPolicy, Rule};
use operator_core::resources::rule_expansion::{rule_covers, rules_overlap};
use operator_core::traffic::explain::rules_in_order;
use serde_json::{Value, json};

/// Returns one line for each setting or rule that is added (`+`), removed (`-`) or changed (`~`).
pub(crate) fn describe_changes(old: Option<&GroupPolicy>, new: &GroupPolicy) -> Vec<String> {
    let [before, after] = [old, Some(new)]
        .map(|it| it.map(|it| flatten(it, old.map(|old| [old, new]))).unwrap_or_default());
    let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    let describe = |name| match (before.get(name), after.get(name)) {
        (Some(old), Some(new)) => (old != new).then(|| format!("~ {name}: {old} => {new}")),
        (Some(old), None) => Some(format!("- {name}: {old}")),
        (None, new) => Some(format!("+ {name}: {}", new?)),
    };
    names.into_iter().filter_map(describe).collect()
}

/// Lists all rules, and the settings of what `both` policies have.
fn flatten(policy: &GroupPolicy, both: Option<[&GroupPolicy; 2]>) -> BTreeMap<String, String> {
    let mut lines = BTreeMap::new();
    for (association, rule) in rules_in_order(policy) {
        let entry = lines.entry(format!("rule {association}/{}", rule.name));
        entry
            .and_modify(|it| *it = format!("{it}; {}", format_rule(rule)))
            .or_insert_with(|| format_rule(rule));
    }
    let Some(both) = both else {
        return lines;
    };
    let mut settings = json!(policy);
    settings["securityAssociations"] = json!({});
    for association in &policy.security_associations {
        if let [Some(old), Some(new)] =
            both.map(|it| it.security_associations.iter().find(|it| it.name == association.name))
        {
            let names = association.rules.iter().map(|it| it.name.as_str());
            let order = names.filter(|name| {
                [old, new].iter().all(|it| it.rules.iter().any(|it| it.name == *name))
            });
            let entry = &mut settings["securityAssociations"][&association.name];
            *entry = json!(association);
            entry["rules"] = order.collect();
        }
    }
    add_settings(&mut lines, "", &settings);
    lines
}

fn add_settings(lines: &mut BTreeMap<String, String>, path: &str, value: &Value) {
    match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, it)| add_settings(lines, &format!("{path}.{name}"), it))
        }
        _ => _ = lines.insert(path.trim_start_matches('.').to_owned(), value.to_string()),
    }
}

fn format_rule(rule: &Rule) -> String {
    let ports = |ranges: &[(u16, u16)]| {
        ranges
            .iter()
            .map(|(first, last)| {
                if first == last {
                    format!(" port {first}")
                } else {
                    format!(" ports {first}-{last}")
                }
            })
            .collect::<String>()
    };
    format!(
        "{:?}{} from {}{} to {}{}",
        rule.action,
        rule.protocol.map(|it| format!(" protocol {it}")).unwrap_or_default(),
        rule.source,
        ports(&rule.source_ports),
        rule.destination,
        ports(&rule.destination_ports)
    )
}

/// Describes the traffic that `old` encrypts and `new` may not. It misses none, but also names a
/// rule that only several new rules cover together.
pub(crate) fn describe_exposure(old: &GroupPolicy, new: &GroupPolicy) -> Vec<String> {
    match (old.direction, new.direction) {
        (Direction::ReceiveOnly, _) => return Vec::new(),
        (_, Direction::ReceiveOnly) => {
            return vec!["all traffic, because of `direction: ReceiveOnly`".to_owned()];
        }
        _ => {}
    }
    let new = rules_in_order(new);
    let mut denied = Vec::new();
    let mut exposed = Vec::new();
    for (association, rule) in rules_in_order(old) {
        let decides = |other: &&Rule| match other.action {
            Action::Permit => rule_covers(other, rule),
            Action::Deny => {
                rules_overlap(other, rule) && !denied.iter().any(|it| rule_covers(it, other))
            }
        };
        if rule.action == Action::Deny {
            denied.push(rule.clone());
        } else if new.iter().map(|it| it.1).find(decides).is_none_or(|it| it.action == Action::Deny)
        {
            exposed.push(format!(
                "traffic of rule {association}/{} ({})",
                rule.name,
                format_rule(rule)
            ));
        }
    }
    exposed
}
