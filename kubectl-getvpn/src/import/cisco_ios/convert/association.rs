//! Converts a key server's `sa ipsec` blocks to SecurityAssociations.

use std::collections::BTreeSet;

use super::ImportedGroup;
use super::name::NameAllocator;
use super::rule_batches::{self, RuleBudget};
use super::rules::{self, GroupRule};
use super::timing;
use crate::import::cisco_ios::device::{Device, ReplayProtection, SaIpsecBlock, TransformSet};
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::cisco_ios::rule::{self, AclRole};
use crate::import::yaml::YamlNode;

/// Number of ACL rules above which the importer aggregates adjacent prefixes.
const RULE_AGGREGATION_THRESHOLD: usize = operator_core::resources::group::MAX_PERMIT_RULES;
/// Factor that converts the sequence number of an IOS `sa ipsec` block to a SecurityAssociation's
/// `order` field.
const SA_ORDER_MULTIPLIER: u32 = 100;
/// Maximum value of a SecurityAssociation's `order`.
const MAX_SA_ORDER: u32 = 10_000;

/// Builds the SecurityAssociations of a group.
pub(super) fn build_associations(
    plan: &ImportedGroup<'_>,
    names: &mut NameAllocator,
    notes: &mut ImportNotes,
) -> Vec<YamlNode> {
    let (device, group, server) = plan.first_key_server();
    let mut nodes = Vec::new();
    let mut orders = BTreeSet::new();
    if server.associations.is_empty() {
        let message = format!(
            "group `{}` has no `sa ipsec`: nothing is encrypted until it has a SecurityAssociation",
            group.name
        );
        notes.add(device.source, server.line, Severity::Lost, message);
    }
    let mut budget = RuleBudget::for_empty_group();
    for association in &server.associations {
        let (list, rules) = convert_association_acls(device, association, notes);
        let permits = rules.iter().any(|rule| rule.rule.permit);
        let (portions, omitted_lines) = rule_batches::split_into_batches(rules, &mut budget);
        if let (Some(first), true) = (omitted_lines.first(), permits) {
            let message = format!(
                "{} access list lines of `sa ipsec {}`, from line {first} on, are omitted, and their traffic is not encrypted: a group has at most {} permit rules and {} SAs, and each rule uses two SAs, or four if its source and destination differ; summarise prefixes",
                omitted_lines.len(),
                association.number,
                operator_core::resources::group::MAX_PERMIT_RULES,
                operator_core::resources::group::MAX_SECURITY_ASSOCIATIONS,
            );
            notes.add_summary(device.source, message);
        }
        if !permits {
            let message = format!(
                "`sa ipsec {}` has no permit entry; it encrypts nothing and is omitted",
                association.number
            );
            notes.add(device.source, association.line, Severity::Lost, message);
            continue;
        }
        if portions.len() > 1 {
            let message = format!(
                "the access list has too many rules for one SecurityAssociation; it is split into {} SecurityAssociations with separate keys",
                portions.len()
            );
            notes.add(device.source, association.line, Severity::Changed, message);
        }
        let transform = YamlNode::new_mapping()
            .with_field("encryption", select_cipher(device, association, notes));
        let (seconds, kilobytes) = timing::resolve_sa_lifetimes(device, association, notes);
        let anti_replay = convert_anti_replay(device, association, notes);
        for batch in &portions {
            let Some(order) = allocate_sa_order(association.number, &mut orders) else {
                let message = "no free `order` value remains; this SecurityAssociation is omitted";
                notes.add(device.source, association.line, Severity::Lost, message);
                continue;
            };
            let base: String = plan.name.chars().take(45).collect();
            let name = names.allocate(&format!("{base}-sa-{}", association.number), 63);
            let spec = YamlNode::new_mapping()
                .with_field("groupRef", YamlNode::mapping_with_name(plan.name.as_str()))
                .with_field("order", i64::from(order))
                .with_field("transform", transform.clone())
                .with_optional_field("lifetimeSeconds", seconds)
                .with_optional_field("lifetimeKilobytes", kilobytes)
                .with_field("antiReplay", anti_replay.clone())
                .with_field("rules", rules::build_rule_list(&list, batch));
            nodes.push(super::group::build_resource("SecurityAssociation", &name, spec));
        }
    }
    nodes
}

/// Converts the ACLs of an IOS `sa ipsec` block to rules. Also returns a prefix for the rule names.
fn convert_association_acls(
    device: &Device,
    association: &SaIpsecBlock,
    notes: &mut ImportNotes,
) -> (String, Vec<GroupRule>) {
    let mut expanded = Vec::new();
    let mut names = Vec::new();
    for (line, name) in &association.lists {
        match device.access_lists.get(name) {
            Some(list) => {
                names.push(name.as_str());
                expanded.extend(rule::expand_acl(device, list, AclRole::Group, notes));
            }
            None => {
                let message = format!(
                    "there is no access list `{name}` in this configuration; the imported group does not encrypt its traffic"
                );
                notes.add(device.source, *line, Severity::Lost, message);
            }
        }
    }
    // Prefix a numbered ACL with `acl-`, because rule names must start with a letter.
    let name = match names.as_slice() {
        [only] if only.starts_with(|c: char| c.is_ascii_digit()) => format!("acl-{only}"),
        [] => "acl".to_owned(),
        several => several.join("-"),
    };
    if expanded.len() > RULE_AGGREGATION_THRESHOLD {
        expanded = rule_batches::aggregate_rules(expanded);
    }
    (name, rules::merge_forward_and_reverse_rules(expanded, device.source, notes))
}

/// Allocates an unused value for a SecurityAssociation's `order` field. The preferred value is
/// `100 * number`, where `number` is the IOS `sa ipsec` sequence number.
fn allocate_sa_order(number: u32, taken: &mut BTreeSet<u32>) -> Option<u32> {
    let preferred =
        number.saturating_mul(SA_ORDER_MULTIPLIER).clamp(SA_ORDER_MULTIPLIER, MAX_SA_ORDER);
    let order =
        (preferred..=MAX_SA_ORDER).chain(1..preferred).find(|order| !taken.contains(order))?;
    taken.insert(order);
    Some(order)
}

fn convert_anti_replay(
    device: &Device,
    association: &SaIpsecBlock,
    notes: &mut ImportNotes,
) -> YamlNode {
    match replay_mode(device, association) {
        ReplayProtection::Disabled => YamlNode::new_mapping().with_field("mode", "Disabled"),
        ReplayProtection::Counter => YamlNode::new_mapping().with_field("mode", "Counter"),
        ReplayProtection::Time(window) => {
            let clamped = window.clamp(100, 100_000);
            if clamped != window {
                let message = format!(
                    "the anti-replay window of {window} ms becomes {clamped} ms; the allowed range is 100 to 100000"
                );
                notes.add(device.source, association.line, Severity::Changed, message);
            }
            let node = YamlNode::new_mapping().with_field("mode", "TimeBased");
            if clamped % 1_000 == 0 {
                node.with_field("windowSeconds", clamped / 1_000)
            } else {
                node.with_field("windowMilliseconds", clamped)
            }
        }
    }
}

/// Returns the effective anti-replay mode of an `sa ipsec` block.
pub(super) fn replay_mode(device: &Device, association: &SaIpsecBlock) -> ReplayProtection {
    association.replay.unwrap_or(if device.replay_disabled {
        ReplayProtection::Disabled
    } else {
        // Default to counter-based anti-replay, as IOS does.
        ReplayProtection::Counter
    })
}

/// Looks up the transform set of an `sa ipsec` block through its IPsec profile. On failure, returns
/// the line of the broken reference and the reason.
fn find_transform_set<'a>(
    device: &'a Device,
    association: &SaIpsecBlock,
) -> Result<&'a TransformSet, (usize, String)> {
    let Some((line, name)) = &association.profile else {
        let reason = format!("`sa ipsec {}` has no profile", association.number);
        return Err((association.line, reason));
    };
    let Some(profile) = device.ipsec_profiles.get(name) else {
        let reason = format!("there is no IPsec profile `{name}` in this configuration");
        return Err((*line, reason));
    };
    let set = profile.transform_set.as_ref();
    let reason = format!("the transform set of profile `{name}` is not in this configuration");
    set.and_then(|set| device.transform_sets.get(set)).ok_or((profile.line, reason))
}

/// Maps the transform set of an `sa ipsec` block to a cipher. The result is always an AEAD cipher.
pub(super) fn select_cipher(
    device: &Device,
    association: &SaIpsecBlock,
    notes: &mut ImportNotes,
) -> &'static str {
    const STRONGEST_CIPHER: &str = "AES256GCM";
    let set = match find_transform_set(device, association) {
        Ok(set) => set,
        Err((line, reason)) => {
            let message = format!("{reason}; the cipher defaults to {STRONGEST_CIPHER}");
            notes.add(device.source, line, Severity::Lost, message);
            return STRONGEST_CIPHER;
        }
    };
    let words: Vec<&str> = set.transforms.iter().map(String::as_str).collect();
    let after = |keyword: &str| {
        let at = words.iter().position(|word| *word == keyword)?;
        Some(words.get(at + 1).copied().unwrap_or_default())
    };
    let sizes = (after("esp-gcm"), after("esp-aes"));
    let cipher = match sizes.0.or(sizes.1) {
        Some("256" | "192") | None => STRONGEST_CIPHER,
        Some(_) => "AES128GCM",
    };
    let change = match sizes {
        (Some("192"), _) => Some("192-bit keys are not supported"),
        (Some(_), _) => None,
        (None, Some("192")) => {
            Some("GCM replaces CBC with HMAC, and 192-bit keys are not supported")
        }
        (None, Some(_)) => {
            Some("GCM replaces CBC with HMAC, and provides both encryption and integrity")
        }
        (None, None) if words.contains(&"esp-null") || words.contains(&"esp-gmac") => {
            Some("authentication-only transforms are not supported, so packets are also encrypted")
        }
        (None, None) => Some("the original cipher is not supported"),
    };
    let transforms = words.join(" ");
    if let Some(reason) = change {
        let message = format!("`{transforms}`: the cipher becomes {cipher}: {reason}");
        notes.add(device.source, set.line, Severity::Changed, message);
    }
    if words.iter().any(|word| word.starts_with("ah-") || *word == "comp-lzs") {
        let message = format!("`{transforms}`: AH and compression are not supported");
        notes.add(device.source, set.line, Severity::Lost, message);
    }
    cipher
}
