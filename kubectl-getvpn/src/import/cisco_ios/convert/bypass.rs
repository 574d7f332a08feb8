//! Builds the `bypass` list of gateways and VMs that share a group with routers.

use crate::import::cisco_ios::convert::Plan;
use crate::import::cisco_ios::convert::rules;
use crate::import::cisco_ios::device::Device;
use crate::import::cisco_ios::note::{Notes, Weight};
use crate::import::cisco_ios::rule::Rule;
use crate::import::yaml::Node;

pub(super) const MOST_FLOWS: usize = 64;

/// Builds `bypass` for a member of `plan`: its `local` flows followed by the group's exemptions, in
/// the same order as on a router.
///
/// `bypass` takes precedence over all of the member's groups, so flows that another group encrypts
/// are omitted.
pub(super) fn bypass(
    plan: &Plan<'_>,
    plans: &[Plan<'_>],
    member: Option<&Device>,
    own: Vec<Rule>,
    notes: &mut Notes,
) -> Option<Node> {
    let is_other = |other: &&Plan<'_>| {
        let mut groups = member.iter().flat_map(|device| &device.groups);
        other.identity != plan.identity && groups.any(|it| it.identity == Some(other.identity))
    };
    let others = || plans.iter().filter(is_other).flat_map(|it| &it.split);
    let server = plan.first().0;
    let own = own.iter().map(|rule| (member.unwrap_or(server), rule));
    let exemptions = plan.split.iter().flat_map(|split| &split.exemptions);
    let mut flows: Vec<Rule> = Vec::new();
    for (device, rule) in own.chain(exemptions.map(|rule| (server, rule))) {
        if flows.iter().any(|flow| flow.covers(rule)) {
            continue;
        }
        let why = if others().any(|split| split.may_encrypt(rule)) {
            "the list applies to all of a member's groups, and another group encrypts part of this traffic"
        } else if flows.len() >= MOST_FLOWS {
            "the list is full"
        } else {
            flows.push(rule.clone());
            continue;
        };
        let message = format!(
            "`{}`: not added to `bypass`: {why}; gateways encrypt these packets and drop them when a router sends them unencrypted",
            rule.text
        );
        notes.add(device.source, rule.line, Weight::Lost, message);
    }
    rules::flow_nodes("deny", &flows)
}
