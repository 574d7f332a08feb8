//! Converts a key server's `sa ipsec` blocks to SecurityAssociations.

use std::collections::BTreeSet;

use super::Plan;
use super::name::Names;
use super::partition::{self, Room};
use super::rules::{self, GroupRule};
use super::timing;
use crate::import::cisco_ios::device::{Association, Device, Replay, TransformSet};
use crate::import::cisco_ios::note::{Notes, Weight};
use crate::import::cisco_ios::rule::{self, Role};
use crate::import::yaml::Node;

/// Rule count above which adjacent prefixes are aggregated. Shorter ACLs are kept as written.
const MOST_WRITTEN_OUT: usize = operator_core::group::MOST_PERMITS;
/// Multiplier from an `sa ipsec` number to the SecurityAssociation's `order`.
const STEP: u32 = 100;
/// Maximum value of a SecurityAssociation's `order`.
const LARGEST_ORDER: u32 = 10_000;

/// Builds the SecurityAssociations of a group.
pub(super) fn nodes(plan: &Plan<'_>, names: &mut Names, notes: &mut Notes) -> Vec<Node> {
    let (device, group, server) = plan.first();
    let mut nodes = Vec::new();
    let mut orders = BTreeSet::new();
    if server.associations.is_empty() {
        let message = format!(
            "group `{}` has no `sa ipsec`: nothing is encrypted until it has a SecurityAssociation",
            group.name
        );
        notes.add(device.source, server.line, Weight::Lost, message);
    }
    let mut room = Room::of_a_group();
    for association in &server.associations {
        let (list, rules) = group_rules(device, association, notes);
        let permits = rules.iter().any(|rule| rule.rule.permit);
        let (portions, left_out) = partition::portions(rules, &mut room);
        if let (Some(first), true) = (left_out.first(), permits) {
            let message = format!(
                "{} access list lines of `sa ipsec {}`, from line {first} on, are omitted, and their traffic is not encrypted: a group has at most {} permit rules and {} SAs, and each rule uses two SAs, or four if its source and destination differ; summarise prefixes",
                left_out.len(),
                association.number,
                operator_core::group::MOST_PERMITS,
                operator_core::group::MOST_SECURITY_ASSOCIATIONS,
            );
            notes.sum_up(device.source, message);
        }
        if !permits {
            let message = format!(
                "`sa ipsec {}` has no permit entry; it encrypts nothing and is omitted",
                association.number
            );
            notes.add(device.source, association.line, Weight::Lost, message);
            continue;
        }
        if portions.len() > 1 {
            let message = format!(
                "the access list has too many rules for one SecurityAssociation; it is split into {} SecurityAssociations with separate keys",
                portions.len()
            );
            notes.add(device.source, association.line, Weight::Changed, message);
        }
        let transform = Node::fields().with("encryption", encryption(device, association, notes));
        let (seconds, kilobytes) = timing::of_association(device, association, notes);
        let anti_replay = anti_replay(device, association, notes);
        for portion in &portions {
            let Some(order) = order(association.number, &mut orders) else {
                let message = "no free `order` value remains; this SecurityAssociation is omitted";
                notes.add(device.source, association.line, Weight::Lost, message);
                continue;
            };
            let base: String = plan.name.chars().take(45).collect();
            let name = names.unique(&format!("{base}-sa-{}", association.number), 63);
            let spec = Node::fields()
                .with("groupRef", Node::named(plan.name.as_str()))
                .with("order", i64::from(order))
                .with("transform", transform.clone())
                .with_some("lifetimeSeconds", seconds)
                .with_some("lifetimeKilobytes", kilobytes)
                .with("antiReplay", anti_replay.clone())
                .with("rules", rules::rule_nodes(&list, portion));
            nodes.push(super::group::object("SecurityAssociation", &name, spec));
        }
    }
    nodes
}

/// Returns a rule name prefix and the rules of all ACLs of an `sa ipsec` block.
fn group_rules(
    device: &Device,
    association: &Association,
    notes: &mut Notes,
) -> (String, Vec<GroupRule>) {
    let mut expanded = Vec::new();
    let mut names = Vec::new();
    for (line, name) in &association.lists {
        match device.access_lists.get(name) {
            Some(list) => {
                names.push(name.as_str());
                expanded.extend(rule::expand(device, list, Role::Group, notes));
            }
            None => {
                let message = format!(
                    "there is no access list `{name}` in this configuration; the imported group does not encrypt its traffic"
                );
                notes.add(device.source, *line, Weight::Lost, message);
            }
        }
    }
    // Rule names must start with a letter, but most ACLs are numbered.
    let name = match names.as_slice() {
        [only] if only.starts_with(|c: char| c.is_ascii_digit()) => format!("acl-{only}"),
        [] => "acl".to_owned(),
        several => several.join("-"),
    };
    if expanded.len() > MOST_WRITTEN_OUT {
        expanded = partition::summarised(expanded);
    }
    (name, rules::joined(expanded, device.source, notes))
}

/// Allocates an unused `order` value, starting from the value derived from the `sa ipsec` number.
fn order(number: u32, taken: &mut BTreeSet<u32>) -> Option<u32> {
    let wanted = number.saturating_mul(STEP).clamp(STEP, LARGEST_ORDER);
    let order = (wanted..=LARGEST_ORDER)
        .chain(1..wanted)
        .find(|order| !taken.contains(order))?;
    taken.insert(order);
    Some(order)
}

fn anti_replay(device: &Device, association: &Association, notes: &mut Notes) -> Node {
    match replay(device, association) {
        Replay::Disabled => Node::fields().with("mode", "Disabled"),
        Replay::Counter => Node::fields().with("mode", "Counter"),
        Replay::Time(window) => {
            let within = window.clamp(100, 100_000);
            if within != window {
                let message = format!(
                    "the anti-replay window of {window} ms becomes {within} ms; the allowed range is 100 to 100000"
                );
                notes.add(device.source, association.line, Weight::Changed, message);
            }
            let node = Node::fields().with("mode", "TimeBased");
            if within % 1_000 == 0 {
                node.with("windowSeconds", within / 1_000)
            } else {
                node.with("windowMilliseconds", within)
            }
        }
    }
}

/// Returns the effective anti-replay mode of an `sa ipsec` block.
pub(super) fn replay(device: &Device, association: &Association) -> Replay {
    association.replay.unwrap_or(if device.replay_disabled {
        Replay::Disabled
    } else {
        // Counter-based anti-replay is the IOS default.
        Replay::Counter
    })
}

/// Looks up the transform set of an `sa ipsec` block through its IPsec profile. On failure, returns
/// the line of the broken reference and the reason.
fn transform_set<'a>(
    device: &'a Device,
    association: &Association,
) -> Result<&'a TransformSet, (usize, String)> {
    let Some((line, name)) = &association.profile else {
        let why = format!("`sa ipsec {}` has no profile", association.number);
        return Err((association.line, why));
    };
    let Some(profile) = device.ipsec_profiles.get(name) else {
        let why = format!("there is no IPsec profile `{name}` in this configuration");
        return Err((*line, why));
    };
    let set = profile.transform_set.as_ref();
    let why = format!("the transform set of profile `{name}` is not in this configuration");
    set.and_then(|set| device.transform_sets.get(set))
        .ok_or((profile.line, why))
}

/// Maps the transform set of an `sa ipsec` block to a cipher. The result is always an AEAD cipher.
pub(super) fn encryption(
    device: &Device,
    association: &Association,
    notes: &mut Notes,
) -> &'static str {
    const STRONGEST: &str = "AES256GCM";
    let set = match transform_set(device, association) {
        Ok(set) => set,
        Err((line, why)) => {
            let message = format!("{why}; the cipher defaults to {STRONGEST}");
            notes.add(device.source, line, Weight::Lost, message);
            return STRONGEST;
        }
    };
    let words: Vec<&str> = set.transforms.iter().map(String::as_str).collect();
    let after = |keyword: &str| {
        let at = words.iter().position(|word| *word == keyword)?;
        Some(words.get(at + 1).copied().unwrap_or_default())
    };
    let sizes = (after("esp-gcm"), after("esp-aes"));
    let cipher = match sizes.0.or(sizes.1) {
        Some("256" | "192") | None => STRONGEST,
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
    let written = words.join(" ");
    if let Some(why) = change {
        let message = format!("`{written}`: the cipher becomes {cipher}: {why}");
        notes.add(device.source, set.line, Weight::Changed, message);
    }
    if words
        .iter()
        .any(|word| word.starts_with("ah-") || *word == "comp-lzs")
    {
        let message = format!("`{written}`: AH and compression are not supported");
        notes.add(device.source, set.line, Weight::Lost, message);
    }
    cipher
}
