//! Validates a group together with its SecurityAssociations.
//!
//! This module enforces limits that span several objects, which admission rules cannot do. If two
//! objects conflict, the newer one is rejected with a documented reason. All other objects are
//! unaffected.

use std::collections::BTreeMap;

use crds::policy::{Action, MAX_ENTRIES, MAX_RULES, Rule};
use crds::v1alpha1::{AuthorizationMode, GetVpnGroup, RekeyTransport, SecurityAssociation};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::objects::labels;
use crate::resources::group_sharing::namespace_or_default;
use crate::resources::rejection::Rejectable as _;
pub use crate::resources::rejection::{Rejection, RejectionReason};
use crate::resources::rule_expansion::{expand_rule, rule_covers};
use crate::resources::warnings::{SecurityAssociationRules, collect_policy_warnings};

/// Maximum number of user-defined permit rules across all SecurityAssociations of a group.
pub const MAX_PERMIT_RULES: usize = 100;
/// Maximum number of IPsec SAs in a group. A permit rule uses two SAs, or four if it needs a
/// separate rule for the reverse direction.
pub const MAX_SECURITY_ASSOCIATIONS: usize = 200;

/// A group with its accepted SecurityAssociations.
#[derive(Clone, Debug)]
pub struct ValidatedGroup<'a> {
    pub group: &'a GetVpnGroup,
    /// The accepted SecurityAssociations, sorted by ascending `order`.
    pub associations: Vec<&'a SecurityAssociation>,
    /// One entry for each rejected SecurityAssociation.
    pub rejections: Vec<Rejection>,
    /// Warnings about the rules of accepted SecurityAssociations, as `(object name, message)`.
    pub warnings: Vec<(String, String)>,
}

/// A SecurityAssociation together with its policy rules, including the generated reverse-direction
/// rules.
struct ExpandedAssociation<'a> {
    association: &'a SecurityAssociation,
    /// The generated policy rules, with one inner list per entry of `spec.rules`.
    rules: Vec<Vec<Rule>>,
}

/// Counts of the accepted rules and SAs, for checking against the group's limits.
#[derive(Clone, Copy, Default)]
struct RuleAndSaCounts {
    permits: usize,
    security_associations: usize,
    entries: usize,
}

/// Validates a group and its SecurityAssociations.
///
/// If two SecurityAssociations conflict, the older one wins. Objects loaded from files have no
/// creation time, so the one listed first wins.
///
/// # Errors
/// Fails only if the whole group is invalid. Otherwise [`ValidatedGroup::rejections`] lists the
/// rejected SecurityAssociations.
pub fn validate_with_associations<'a>(
    group: &'a GetVpnGroup,
    associations: impl IntoIterator<Item = &'a SecurityAssociation>,
) -> Result<ValidatedGroup<'a>, Vec<Rejection>> {
    let spec = &group.spec;
    if let Some(rejection) = reject_key_servers_as_members(group) {
        return Err(vec![rejection]);
    }
    if spec.key_servers_from.is_some() && spec.authorization.mode == AuthorizationMode::Disabled {
        let message = "may not be 'Disabled' when `keyServersFrom` is set; specify which members may join this group";
        let field = "spec.authorization.mode";
        let reason = RejectionReason::AuthorizationRequired;
        return Err(vec![group.reject(field, reason, message)]);
    }
    let mut candidates: Vec<&SecurityAssociation> = associations
        .into_iter()
        .filter(|it| references_group(&it.metadata, &it.spec.group_ref.name, group))
        .collect();
    // Sort by creation time. Objects loaded from files have no creation time, so the stable sort
    // keeps their order.
    candidates.sort_by_cached_key(|association| creation_order_key(&association.metadata));
    let mut validated = ValidatedGroup {
        group,
        associations: Vec::new(),
        rejections: Vec::new(),
        warnings: Vec::new(),
    };
    let mut accepted: BTreeMap<i32, ExpandedAssociation<'a>> = BTreeMap::new();
    let mut usage = RuleAndSaCounts::default();
    for association in candidates {
        match validate_association(group, association, &accepted, usage) {
            Ok((expanded, new_usage)) => {
                usage = new_usage;
                accepted.insert(association.spec.order, expanded);
            }
            Err(rejection) => validated.rejections.push(rejection),
        }
    }
    reject_shadowed_associations(&mut validated, accepted);
    if validated.associations.is_empty() {
        let message = "no SecurityAssociation is accepted for this group; create one whose `groupRef` names it; until then members keep their current rules";
        let mut errors =
            vec![group.reject("spec", RejectionReason::NoSecurityAssociations, message)];
        errors.append(&mut validated.rejections);
        return Err(errors);
    }
    Ok(validated)
}

/// Rejects a group that would turn its key servers into group members, which is not allowed. This
/// happens if `keyServers.podMetadata` has the `getvpn.dev/group-members` annotation.
fn reject_key_servers_as_members(group: &GetVpnGroup) -> Option<Rejection> {
    let annotations = &group.spec.key_servers.as_ref()?.pod_metadata.annotations;
    let named = annotations.get(labels::GROUP_MEMBERS_ANNOTATION)?;
    let message = format!(
        "`{}: {named}` would make the key servers members; a key server cannot be a member",
        labels::GROUP_MEMBERS_ANNOTATION
    );
    let field = "spec.keyServers.podMetadata.annotations";
    Some(group.reject(field, RejectionReason::InvalidValue, message))
}

/// Returns whether an object references `group`. `metadata` is the object's metadata, and `name` is
/// the object's `groupRef.name`.
pub(crate) fn references_group(metadata: &ObjectMeta, name: &str, group: &GetVpnGroup) -> bool {
    group.metadata.name.as_deref() == Some(name) && in_same_namespace(metadata, &group.metadata)
}

/// Returns whether two objects are in the same namespace.
pub(crate) fn in_same_namespace(left: &ObjectMeta, right: &ObjectMeta) -> bool {
    namespace_or_default(left) == namespace_or_default(right)
}

/// Returns a sort key that orders objects by creation time, then by name. Returns `None` for
/// objects loaded from files, which have no creation time. A stable sort keeps those in order.
pub(crate) fn creation_order_key(metadata: &ObjectMeta) -> Option<(impl Ord + use<>, String)> {
    let created = metadata.creation_timestamp.clone()?;
    Some((created.0, name_or_empty(metadata)))
}

pub(crate) fn name_or_empty(metadata: &ObjectMeta) -> String {
    metadata.name.clone().unwrap_or_default()
}

/// Validates `association` against the SecurityAssociations accepted so far. Returns the generated
/// policy rules and the group's new totals of rules and SAs.
fn validate_association<'a>(
    group: &GetVpnGroup,
    association: &'a SecurityAssociation,
    accepted: &BTreeMap<i32, ExpandedAssociation<'_>>,
    mut usage: RuleAndSaCounts,
) -> Result<(ExpandedAssociation<'a>, RuleAndSaCounts), Rejection> {
    let spec = &association.spec;
    if let Some(other) = accepted.get(&spec.order) {
        let message = format!(
            "order {} is already used by `{}`; each SecurityAssociation of a group needs a unique order",
            spec.order,
            name_or_empty(&other.association.metadata)
        );
        return Err(association.reject("spec.order", RejectionReason::OrderConflict, message));
    }
    check_tek_lifetime(group, association)?;
    let mut rules = Vec::new();
    for (index, rule) in spec.rules.iter().enumerate() {
        let expanded = expand_rule(rule).map_err(|(field, error)| {
            let field = format!("spec.rules[{index}].{field}");
            association.reject(&field, RejectionReason::InvalidValue, error.to_string())
        })?;
        if expanded.iter().any(|rule| rule.action == Action::Permit) {
            usage.permits += 1;
            usage.security_associations += 2 * expanded.len();
        }
        usage.entries += expanded.iter().map(Rule::entries).sum::<usize>();
        rules.push(expanded);
    }
    let implicit = usize::from(group.spec.rekey.transport == RekeyTransport::Multicast);
    let rule_count = rules.iter().map(Vec::len).sum::<usize>() + implicit;
    for (count, limit, quantity, remedy) in [
        (usage.permits, MAX_PERMIT_RULES, "permit rules in the group", "summarise prefixes"),
        (
            usage.security_associations,
            MAX_SECURITY_ASSOCIATIONS,
            "SAs in the group",
            "a permit rule takes two, or four when its source and destination differ; summarise prefixes",
        ),
        (
            rule_count,
            MAX_RULES,
            "rules in this object, including mirror and implicit rules",
            "split the object",
        ),
        (
            usage.entries + implicit,
            MAX_ENTRIES,
            "lines in the access list of members",
            "a rule takes one for each pair of its port ranges; summarise prefixes, join port ranges",
        ),
    ] {
        if count > limit {
            let message = format!(
                "with this object there would be {count} {quantity}, at most {limit} are allowed; {remedy}"
            );
            return Err(association.reject("spec.rules", RejectionReason::LimitExceeded, message));
        }
    }
    Ok((ExpandedAssociation { association, rules }, usage))
}

/// Checks that the TEK lifetime is longer than the rekey delays and does not exceed the KEK
/// lifetime.
fn check_tek_lifetime(
    group: &GetVpnGroup,
    association: &SecurityAssociation,
) -> Result<(), Rejection> {
    let traffic = &group.spec.traffic;
    let rekey = &group.spec.rekey;
    let lifetime = association.spec.lifetime_seconds.unwrap_or(traffic.lifetime_seconds);
    let delays =
        traffic.activation_delay_seconds.saturating_add(traffic.deactivation_delay_seconds);
    let (min_lifetime, reason) = if traffic.prestaged_keys == 0 {
        let reason = "`traffic.activationDelaySeconds` plus `traffic.deactivationDelaySeconds` plus, as there are no pre-staged keys, `rekey.leadTimeSeconds`";
        (delays.saturating_add(rekey.lead_time_seconds), reason)
    } else {
        (delays, "`traffic.activationDelaySeconds` plus `traffic.deactivationDelaySeconds`")
    };
    let conflict = |message| {
        Err(association.reject("spec.lifetimeSeconds", RejectionReason::LifetimeConflict, message))
    };
    if lifetime <= min_lifetime {
        return conflict(format!(
            "a lifetime of {lifetime} must be greater than {reason} of the group ({min_lifetime})"
        ));
    }
    if lifetime > rekey.kek_lifetime_seconds {
        let max_lifetime = rekey.kek_lifetime_seconds;
        return conflict(format!(
            "a lifetime of {lifetime} must be less than or equal to `rekey.kekLifetimeSeconds` of the group ({max_lifetime})"
        ));
    }
    Ok(())
}

/// Rejects a SecurityAssociation if earlier deny rules shadow all of its permit rules. Adds the
/// remaining SecurityAssociations to `validated` in order. Records a warning for each shadowed
/// rule.
fn reject_shadowed_associations<'a>(
    validated: &mut ValidatedGroup<'a>,
    accepted: BTreeMap<i32, ExpandedAssociation<'a>>,
) {
    let mut preceding_rules: Vec<(String, Rule)> = Vec::new();
    let mut kept = Vec::new();
    for ExpandedAssociation { association, rules } in accepted.into_values() {
        let owner = name_or_empty(&association.metadata);
        let mut own_rules: Vec<(String, Rule)> = Vec::new();
        let mut warnings = Vec::new();
        let mut reachable = false;
        for rule in &rules {
            let earlier = || preceding_rules.iter().chain(&own_rules);
            let shadowed_by = |part| earlier().find(|(_, earlier)| rule_covers(earlier, part));
            let shadowing_rules: Vec<_> = rule.iter().map(shadowed_by).collect();
            let is_shadowed = shadowing_rules.iter().all(Option::is_some);
            let denied =
                shadowing_rules.iter().flatten().any(|(_, earlier)| earlier.action == Action::Deny);
            if let (Some(part), Some(Some((shadowed_by, earlier)))) =
                (rule.first(), shadowing_rules.first())
                && is_shadowed
            {
                warnings.push(format!(
                    "rule `{}` never matches: `{}` in `{shadowed_by}` comes first",
                    part.name, earlier.name
                ));
            }
            reachable |=
                rule.iter().any(|part| part.action == Action::Permit) && !(is_shadowed && denied);
            own_rules.extend(rule.iter().map(|part| (owner.clone(), part.clone())));
        }
        if reachable {
            let warnings = warnings.into_iter().map(|message| (owner.clone(), message));
            validated.warnings.extend(warnings);
            validated.associations.push(association);
            preceding_rules.append(&mut own_rules);
            let rules = rules.concat();
            kept.push(SecurityAssociationRules { name: owner, rules });
        } else {
            let message =
                format!("no rule with `action` 'Permit' can match: {}", warnings.join("; "));
            let rejection = association.reject("spec.rules", RejectionReason::Shadowed, message);
            validated.rejections.push(rejection);
        }
    }
    validated.warnings.extend(collect_policy_warnings(&kept));
}
