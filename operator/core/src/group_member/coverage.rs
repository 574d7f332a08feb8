//! Pods that their group leaves unencrypted although nobody wrote that it should.

use std::net::IpAddr;

use crds::policy::{Action, Direction, GroupPolicy, Rule};
use crds::v1alpha1::{
    Action as ResourceAction, Cidr, Flow, GroupMember, MemberDirection, Mirror, TrafficRule,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;

use super::pods::addresses;
use crate::conditions::Finding;
use crate::expand::{both_ways, covers};
use crate::lists::{distinct, first_few, join};

/// Condition, there while it holds: pods send unencrypted, and nothing says that they should.
pub const TRAFFIC_IN_CLEAR: &str = "TrafficInClear";
/// Its reason: no rule that encrypts has any of their addresses.
pub const NO_PERMIT_RULE: &str = "NoPermitRule";
/// Its reason: a rule that encrypts has an address of each of them, and none has their others. Mostly these are of the other IP
/// version.
pub const ADDRESS_WITHOUT_PERMIT_RULE: &str = "AddressWithoutPermitRule";

/// The interface that has the addresses of a pod's status.
const POD_INTERFACE: &str = "eth0";

/// Where a pod is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub pod: String,
    /// Its addresses, of both families; none before it has any.
    pub addresses: Vec<IpAddr>,
}

impl Place {
    /// The place of a pod, as its status tells it.
    pub fn of(pod: &Pod) -> Self {
        Self {
            pod: pod.metadata.name.clone().unwrap_or_default(),
            addresses: distinct(addresses(pod)),
        }
    }
}

/// A pod with addresses that no rule encrypts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InClear<'a> {
    pub pod: &'a str,
    pub addresses: Vec<IpAddr>,
    /// Whether it has no other ones.
    pub all: bool,
}

/// Those of `places` with an address in no rule that encrypts, by name. What is unencrypted on purpose is left out: where a
/// Deny rule or the GroupMember's own list says so, where `direction` does, and where the group encrypts nothing, or only
/// multicast, which anybody may receive.
pub fn uncovered<'a>(
    policy: &GroupPolicy,
    member: &GroupMember,
    places: &'a [Place],
) -> Vec<InClear<'a>> {
    let spec = &member.spec;
    let sends_clear = match spec.direction {
        MemberDirection::Inherit => policy.direction == Direction::ReceiveOnly,
        MemberDirection::InboundOnly => true,
        MemberDirection::Bidirectional | MemberDirection::InboundOptional => false,
    };
    // Nothing tells the addresses of other interfaces.
    if sends_clear || spec.interfaces.iter().any(|name| name != POD_INTERFACE) {
        return Vec::new();
    }
    let (permits, denies): (Vec<&Rule>, Vec<&Rule>) = policy
        .rules()
        .partition(|rule| rule.action == Action::Permit);
    if permits.iter().all(|rule| is_multicast(rule)) {
        return Vec::new();
    }
    let exceptions: Vec<Rule> = spec.bypass.iter().flat_map(in_clear).collect();
    let meant = |address: IpAddr| {
        let own = IpNet::from(address);
        let others = permits
            .iter()
            .flat_map(|rule| [rule.source, rule.destination]);
        let others: Vec<IpNet> = others.chain([own]).collect();
        denies.iter().copied().chain(&exceptions).any(|deny| {
            let leaves = |source, destination| covers(deny, &everything(source, destination));
            let mut others = others.iter();
            others.any(|other| leaves(own, *other) || leaves(*other, own))
        })
    };
    let encrypted = |address: IpAddr| {
        let mut rules = permits.iter();
        rules.any(|rule| {
            rule.is_between_members()
                || rule.source.contains(&address)
                || rule.destination.contains(&address)
        })
    };
    let mut found: Vec<InClear<'_>> = places
        .iter()
        .map(|place| {
            let all = place.addresses.iter().copied();
            let addresses: Vec<IpAddr> = all
                .filter(|address| !encrypted(*address) && !meant(*address))
                .collect();
            InClear {
                pod: &place.pod,
                all: addresses.len() == place.addresses.len(),
                addresses,
            }
        })
        .filter(|pod| !pod.addresses.is_empty())
        .collect();
    found.sort_unstable_by_key(|pod| pod.pod);
    found
}

/// What the GroupMember's status says about pods that [`uncovered`] finds.
pub fn finding(policy: &GroupPolicy, member: &GroupMember, places: &[Place]) -> Option<Finding> {
    let mut found = uncovered(policy, member, places);
    let mut reason = ADDRESS_WITHOUT_PERMIT_RULE;
    if found.iter().any(|pod| pod.all) {
        // The others can wait.
        found.retain(|pod| pod.all);
        reason = NO_PERMIT_RULE;
    }
    let (association, rule) = policy
        .security_associations
        .iter()
        .find_map(|association| {
            let mut rules = association.rules.iter();
            let rule = rules.find(|rule| rule.action == Action::Permit && !is_multicast(rule))?;
            Some((&association.name, rule))
        })?;
    let with_addresses =
        |pod: &InClear<'_>| format!("`{}` ({})", pod.pod, join(&pod.addresses, ", "));
    let pods = first_few(found.iter().map(with_addresses))?;
    let message = format!(
        "no Permit rule of group `{}` has the address of {pods}: what they send from there is not encrypted; write the pod network into `source` and `destination` under `spec.rules` of SecurityAssociation `{association}`, whose rule `{}` is from {} to {}, or add a rule with `action: Deny` for it if it is to stay unencrypted",
        policy.name, rule.name, rule.source, rule.destination
    );
    Some(Finding::new(TRAFFIC_IN_CLEAR, true, reason, message))
}

/// Rules for a flow of a member's own list, which holds for the way back as well.
pub fn in_clear(flow: &Flow) -> Vec<Rule> {
    let mut rules = Vec::new();
    for any in ["0.0.0.0/0", "::/0"] {
        let end = |network: &Option<Cidr>| network.clone().unwrap_or_else(|| Cidr(any.to_owned()));
        let rule = TrafficRule {
            name: flow.name.clone(),
            action: ResourceAction::Deny,
            protocol: flow.protocol,
            protocol_number: flow.protocol_number,
            between: None,
            source: end(&flow.source),
            destination: end(&flow.destination),
            source_ports: flow.source_ports.clone(),
            destination_ports: flow.destination_ports.clone(),
            mirror: Mirror::Auto,
        };
        // Admission let no wrong value through.
        rules.extend(both_ways(&rule).unwrap_or_default());
    }
    rules
}

/// Whether a rule is about multicast.
fn is_multicast(rule: &Rule) -> bool {
    rule.destination.network().is_multicast()
}

/// A rule that every packet between two networks fits.
fn everything(source: IpNet, destination: IpNet) -> Rule {
    Rule {
        name: String::new(),
        action: Action::Deny,
        protocol: None,
        source,
        destination,
        source_ports: Vec::new(),
        destination_ports: Vec::new(),
    }
}
