//! Detects pods that the group policy unintentionally leaves unencrypted.

use std::net::IpAddr;

use crds::policy::{Action, Direction, GroupPolicy, Rule};
use crds::v1alpha1::{
    Action as ResourceAction, Cidr, Flow, GroupMember, MemberDirection, Mirror, TrafficRule,
};
use ipnet::IpNet;

use crate::objects::conditions::ConditionUpdate;
use crate::objects::list_utils::{join, join_truncated, sorted_unique};
use crate::resources::deletion::desired_direction;
use crate::resources::rule_expansion::{expand_rule, is_multicast, rule_covers};
use crate::workload::{Kind, Workload};

/// Condition type: pods send unencrypted traffic, and no setting explicitly allows that. The
/// condition is omitted when false.
pub const CONDITION_TRAFFIC_UNENCRYPTED: &str = "TrafficInClear";
/// `TrafficInClear` condition reason: at least one pod is entirely outside the permit rules'
/// address ranges.
pub const REASON_NO_PERMIT_RULE: &str = "NoPermitRule";
/// `TrafficInClear` condition reason: the permit rules match only some of a pod's addresses.
/// Usually the rules omit either IPv4 or IPv6.
pub const REASON_ADDRESS_WITHOUT_PERMIT_RULE: &str = "AddressWithoutPermitRule";

/// The interface that carries the addresses listed in a pod's status.
const PRIMARY_POD_INTERFACE: &str = "eth0";

/// A pod with addresses that no permit rule covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncoveredPod<'a> {
    pub pod: &'a str,
    pub addresses: Vec<IpAddr>,
    /// Whether every address of the pod is outside the permit rules.
    pub fully_uncovered: bool,
}

/// Finds pods whose traffic is unencrypted because no permit rule matches one of their addresses.
/// The result is sorted by name.
///
/// Deliberate plaintext is not reported: Deny rules, `spec.bypass`, `spec.direction`, and groups
/// that encrypt nothing or only multicast.
pub fn find_uncovered_pods<'a>(
    policy: &GroupPolicy,
    member: &GroupMember,
    pods: &'a [Workload],
) -> Vec<UncoveredPod<'a>> {
    let spec = &member.spec;
    let sends_plaintext = match desired_direction(member) {
        MemberDirection::Inherit => policy.direction == Direction::ReceiveOnly,
        MemberDirection::InboundOnly => true,
        MemberDirection::Bidirectional | MemberDirection::InboundOptional => false,
    };
    // Skip the check if the member uses an interface other than `eth0`. The pod status lists only
    // the addresses of `eth0`.
    if sends_plaintext || spec.interfaces.iter().any(|name| name != PRIMARY_POD_INTERFACE) {
        return Vec::new();
    }
    let (permits, denies): (Vec<&Rule>, Vec<&Rule>) =
        policy.rules().partition(|rule| rule.action == Action::Permit);
    if permits.iter().all(|rule| is_multicast(rule)) {
        return Vec::new();
    }
    let exceptions: Vec<Rule> = spec.bypass.iter().flat_map(bypass_flow_to_deny_rules).collect();
    let is_exempt = |address: IpAddr| {
        let host = IpNet::from(address);
        let peers = permits.iter().flat_map(|rule| [rule.source, rule.destination]);
        let peers: Vec<IpNet> = peers.chain([host]).collect();
        denies.iter().copied().chain(&exceptions).any(|deny| {
            let exempts = |source, destination| {
                rule_covers(deny, &build_any_protocol_rule(source, destination))
            };
            let mut peers = peers.iter();
            peers.any(|peer| exempts(host, *peer) || exempts(*peer, host))
        })
    };
    let is_covered = |address: IpAddr| {
        let mut rules = permits.iter().filter(|rule| !is_multicast(rule));
        rules.any(|rule| {
            rule.is_between_members()
                || rule.source.contains(&address)
                || rule.destination.contains(&address)
        })
    };
    let mut found: Vec<UncoveredPod<'_>> = pods
        .iter()
        .map(|pod| {
            let mut addresses = match pod.kind {
                Kind::Host => pod.networks.iter().map(IpNet::addr).collect(),
                _ => sorted_unique(pod.addresses.iter().copied()),
            };
            let count = addresses.len();
            addresses.retain(|address| !is_covered(*address) && !is_exempt(*address));
            UncoveredPod { pod: &pod.name, fully_uncovered: addresses.len() == count, addresses }
        })
        .filter(|pod| !pod.addresses.is_empty())
        .collect();
    found.sort_unstable_by_key(|pod| pod.pod);
    found
}

/// Returns the `TrafficInClear` condition if [`find_uncovered_pods`] finds any pods.
pub fn build_unencrypted_traffic_condition(
    policy: &GroupPolicy,
    member: &GroupMember,
    pods: &[Workload],
) -> Option<ConditionUpdate> {
    let mut found = find_uncovered_pods(policy, member, pods);
    let mut reason = REASON_ADDRESS_WITHOUT_PERMIT_RULE;
    if found.iter().any(|pod| pod.fully_uncovered) {
        // Report only the most urgent cases: pods whose addresses are all outside the permit rules.
        found.retain(|pod| pod.fully_uncovered);
        reason = REASON_NO_PERMIT_RULE;
    }
    let (association, rule) = policy.security_associations.iter().find_map(|association| {
        let mut rules = association.rules.iter();
        let rule = rules.find(|rule| rule.action == Action::Permit && !is_multicast(rule))?;
        Some((&association.name, rule))
    })?;
    let with_addresses =
        |pod: &UncoveredPod<'_>| format!("`{}` ({})", pod.pod, join(&pod.addresses, ", "));
    let pods = join_truncated(found.iter().map(with_addresses))?;
    let message = format!(
        "no Permit rule of group `{}` covers the address of {pods}: traffic from these addresses is not encrypted; add the pod network to `source` and `destination` under `spec.rules` of SecurityAssociation `{association}`, whose rule `{}` is from {} to {}, or add a rule with `action: Deny` if the traffic should stay unencrypted",
        policy.name, rule.name, rule.source, rule.destination
    );
    Some(ConditionUpdate::new(CONDITION_TRAFFIC_UNENCRYPTED, true, reason, message))
}

/// Returns the `TrafficInClear` condition of a gateway or VM that is not on the roster, if the group
/// encrypts only between members.
pub fn build_uncovered_host_condition(policy: &GroupPolicy) -> Option<ConditionUpdate> {
    let mut permits = policy
        .rules()
        .filter(|rule| rule.action == Action::Permit && !is_multicast(rule))
        .peekable();
    (permits.peek().is_some() && permits.all(Rule::is_between_members)).then(|| {
        let message = "this gateway or VM encrypts nothing, because `between: Members` covers only hosts that have joined; add it again with `kubectl getvpn member add`, or add a Permit rule for its address";
        ConditionUpdate::new(CONDITION_TRAFFIC_UNENCRYPTED, true, REASON_NO_PERMIT_RULE, message)
    })
}

/// Converts a member's bypass flow into Deny rules for both directions.
pub fn bypass_flow_to_deny_rules(flow: &Flow) -> Vec<Rule> {
    let mut rules = Vec::new();
    for any in ["0.0.0.0/0", "::/0"] {
        let network_or_any =
            |network: &Option<Cidr>| network.clone().unwrap_or_else(|| Cidr(any.to_owned()));
        let rule = TrafficRule {
            name: flow.name.clone(),
            action: ResourceAction::Deny,
            protocol: flow.protocol,
            protocol_number: flow.protocol_number,
            between: None,
            source: network_or_any(&flow.source),
            destination: network_or_any(&flow.destination),
            source_ports: flow.source_ports.clone(),
            destination_ports: flow.destination_ports.clone(),
            mirror: Mirror::Auto,
        };
        // Ignore errors, because the API server has already validated the flow.
        rules.extend(expand_rule(&rule).unwrap_or_default());
    }
    rules
}

/// Returns a rule that matches every packet from `source` to `destination`.
fn build_any_protocol_rule(source: IpNet, destination: IpNet) -> Rule {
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
