//! Builds the `bypass` list (flows exempt from encryption) for gateways and VMs. Used for groups
//! that also contain Cisco routers.

use crate::import::cisco_ios::convert::ImportedGroup;
use crate::import::cisco_ios::convert::rules;
use crate::import::cisco_ios::device::Device;
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::cisco_ios::rule::AclRule;
use crate::import::yaml::YamlNode;

pub(super) const MAX_BYPASS_FLOWS: usize = 64;

/// Builds a GroupMember's `bypass` list, which exempts flows from encryption. The member's own
/// exemptions (`local`) come first, followed by the group's.
///
/// A member can be in several groups, and `bypass` affects all of them. A flow is therefore omitted
/// if one of the other groups encrypts it.
pub(super) fn build_bypass_list(
    plan: &ImportedGroup<'_>,
    plans: &[ImportedGroup<'_>],
    member: Option<&Device>,
    local: Vec<AclRule>,
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let is_other = |other: &&ImportedGroup<'_>| {
        let mut groups = member.iter().flat_map(|device| &device.groups);
        other.identity != plan.identity && groups.any(|it| it.identity == Some(other.identity))
    };
    let other_groups = || plans.iter().filter(is_other).flat_map(|it| &it.split);
    let server = plan.first_key_server().0;
    let local = local.iter().map(|rule| (member.unwrap_or(server), rule));
    let exemptions = plan.split.iter().flat_map(|split| &split.exemptions);
    let mut flows: Vec<AclRule> = Vec::new();
    for (device, rule) in local.chain(exemptions.map(|rule| (server, rule))) {
        if flows.iter().any(|flow| flow.covers(rule)) {
            continue;
        }
        let reason = if other_groups().any(|split| split.may_encrypt(rule)) {
            "the list applies to all of a member's groups, and another group encrypts part of this traffic"
        } else if flows.len() >= MAX_BYPASS_FLOWS {
            "the list is full"
        } else {
            flows.push(rule.clone());
            continue;
        };
        let message = format!(
            "`{}`: not added to `bypass`: {reason}; gateways encrypt these packets and drop them when a router sends them unencrypted",
            rule.text
        );
        notes.add(device.source, rule.line, Severity::Lost, message);
    }
    rules::build_flow_list("deny", &flows)
}
