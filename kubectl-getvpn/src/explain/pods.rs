//! Explains how a packet between two pods or hosts is handled, given their group memberships.

use crds::feed::FlowDirection;
use crds::policy::{Action, Direction, GroupPolicy};
use crds::v1alpha1::{GroupMember, MigrationStep, OutgoingPlaintext};
use kube::ResourceExt;
use operator_core::objects::conditions::find_condition;
use operator_core::pods::bypass_pods::{Labels, selects_namespace, selects_pod};
use operator_core::pods::services::ALL_NETWORKS;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::strictness::{current_outgoing_plaintext, refuses_outsiders};
use operator_core::traffic::explain::rules_in_order;

use super::{
    PacketQuery, Peer, RuleMatch, describe_bypasses, describe_packet_verdict, list_bypasses,
};

/// What `bypassPods` selects a pod by.
#[derive(Clone)]
pub(crate) struct SelectablePod {
    pub(crate) namespace: String,
    pub(crate) namespace_labels: Labels,
    pub(crate) labels: Labels,
}

/// The sender or receiver of a packet: a pod or any other host.
#[derive(Clone)]
pub(crate) struct PacketEndpoint {
    pub(crate) name: String,
    /// The endpoint's GroupMembers and their group policies; empty unless the endpoint is a member
    /// pod.
    pub(crate) groups: Vec<(GroupMember, GroupPolicy)>,
    /// Whether the cluster knows no owner of the address. A member with a `gm.yaml` may have it.
    pub(crate) is_unknown: bool,
    /// `None` unless the endpoint is a pod whose Namespace the user may read.
    pub(crate) pod: Option<SelectablePod>,
}

impl PacketEndpoint {
    fn as_peer(&self) -> Peer {
        if self.pod.is_some() { Peer::Selected } else { Peer::Unknown }
    }

    /// Lists this endpoint's bypasses for a packet to or from `peer`.
    fn list_bypasses(
        &self,
        peer: &Self,
        query: &PacketQuery,
        direction: FlowDirection,
    ) -> Vec<(String, RuleMatch)> {
        let groups = self.resolve_policies_for_peer(peer);
        let members: Vec<_> = groups.iter().map(|(member, _)| member).collect();
        list_bypasses(&members, query, direction, peer.as_peer())
    }

    fn has_bypass(&self, peer: &Self, query: &PacketQuery, direction: FlowDirection) -> bool {
        let bypasses = self.list_bypasses(peer, query, direction);
        bypasses.iter().any(|(_, rule_match)| *rule_match == RuleMatch::Yes)
    }

    fn is_in_group(&self, group: GroupKey<'_>) -> bool {
        self.groups.iter().any(|(member, _)| GroupKey::from_member(member) == group)
    }

    /// Returns the policies of this endpoint's groups, as they apply to traffic with `peer`.
    ///
    /// A `between: Members` rule matches traffic between two members of a group. If `peer` is in
    /// the same group, this function replaces the rule's addresses with wildcards. Otherwise it
    /// removes the rule. It also removes the entries of `bypassPods` that do not apply to `peer`.
    fn resolve_policies_for_peer(&self, peer: &Self) -> Vec<(GroupMember, GroupPolicy)> {
        let mut groups = self.groups.clone();
        for (member, policy) in &mut groups {
            let is_shared = peer.is_in_group(GroupKey::from_member(member));
            let own_namespace = member.namespace().unwrap_or_default();
            member.spec.bypass_pods.retain(|flow| match &peer.pod {
                _ if is_shared => false,
                Some(pod) => {
                    selects_namespace(flow, &own_namespace, &pod.namespace, &pod.namespace_labels)
                        && selects_pod(flow, &pod.labels)
                }
                None => true,
            });
            for association in &mut policy.security_associations {
                association.rules.retain(|it| is_shared || !it.is_between_members());
                for rule in association.rules.iter_mut().filter(|it| it.is_between_members()) {
                    let any = ALL_NETWORKS[usize::from(rule.source.addr().is_ipv6())];
                    (rule.source, rule.destination) = (any, any);
                }
            }
        }
        groups
    }

    /// Returns a warning for each problem at this endpoint that could drop the packet or leave it
    /// unencrypted.
    fn collect_warnings(
        &self,
        peer: &Self,
        query: &PacketQuery,
        direction: FlowDirection,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for (member, policy) in &self.resolve_policies_for_peer(peer) {
            let group = GroupKey::from_member(member);
            let mut rules = rules_in_order(policy).into_iter().map(|(_, rule)| rule);
            let first = rules.find(|rule| query.match_rule(rule) == RuleMatch::Yes);
            if first.is_none_or(|it| it.action == Action::Deny)
                || policy.direction != Direction::Both
            {
                continue;
            }
            if !peer.is_in_group(group) && !self.has_bypass(peer, query, direction) {
                warnings.push(format!(
                    "Group {group} of {} requires encryption, and {} is not one of its pods: the packet is lost unless a gateway, a preset or a bypass covers it",
                    self.name, peer.name
                ));
            }
            if member.migration().is_some_and(|it| it.step == MigrationStep::InboundOnly) {
                warnings.push(format!(
                    "The packet is still sent unencrypted, because {} is at migration step InboundOnly",
                    self.name
                ));
            }
            let ready =
                member.status.as_ref().and_then(|it| find_condition(&it.conditions, "Ready"));
            if let Some(ready) = ready.filter(|it| serde_json::json!(it.status) == "False") {
                warnings.push(format!(
                    "The GroupMember of {} is not ready: {}",
                    self.name, ready.message
                ));
            }
        }
        warnings
    }
}

fn describe_unknown_sender(
    sender: &PacketEndpoint,
    receiver: &PacketEndpoint,
    query: &PacketQuery,
) -> String {
    let groups = receiver.resolve_policies_for_peer(sender);
    let policies: Vec<_> = groups.iter().map(|(_, policy)| policy).collect();
    let verdict = if policies.is_empty() {
        "that member's rules decide".to_owned()
    } else {
        describe_packet_verdict(&policies, &[], query, Peer::Unknown)
    };
    format!(
        "{} is not a pod or a joined host. If it is a member with a gm.yaml, or behind one: {verdict}. Otherwise it goes unencrypted",
        sender.name
    )
}

/// Describes what a `receiver` with `outsiders: Deny` does with the connection of an outsider.
fn describe_refusal(
    sender: &PacketEndpoint,
    receiver: &PacketEndpoint,
    query: &PacketQuery,
) -> String {
    let outcome = describe_bypasses(
        receiver.list_bypasses(sender, query, FlowDirection::Inbound),
        "allows the connection",
        "it refuses the connection, unless a preset covers it",
    );
    format!("{} has `outsiders: Deny`: {outcome}", receiver.name)
}

/// Describes what happens to a packet from `sender` to `receiver`.
pub(crate) fn explain_packet_between(
    sender: &PacketEndpoint,
    receiver: &PacketEndpoint,
    query: &PacketQuery,
) -> String {
    let groups = sender.resolve_policies_for_peer(receiver);
    let (members, policies): (Vec<_>, Vec<_>) =
        groups.iter().map(|(member, policy)| (member, policy)).unzip();
    let mut sentences = vec![if sender.is_unknown {
        describe_unknown_sender(sender, receiver, query)
    } else if groups.is_empty() {
        format!("{} is not a member pod, so it goes unencrypted", sender.name)
    } else {
        describe_packet_verdict(&policies, &members, query, receiver.as_peer())
    }];
    for (member, policy) in &sender.groups {
        let group = GroupKey::from_member(member);
        let rules = rules_in_order(policy);
        if !receiver.is_in_group(group) && rules.iter().any(|(_, it)| it.is_between_members()) {
            sentences.push(format!("The receiver is not a member of group {group}"));
        }
    }
    sentences.extend(sender.collect_warnings(receiver, query, FlowDirection::Outbound));
    sentences.extend(receiver.collect_warnings(sender, query, FlowDirection::Inbound));
    let mut receiver_members = receiver.groups.iter().map(|(member, _)| member);
    let has_begun = |member: &GroupMember| {
        member.migration().is_none_or(|status| status.step == MigrationStep::Strict)
    };
    if receiver_members.clone().any(|member| refuses_outsiders(member) && has_begun(member))
        && !receiver_members.any(|it| sender.is_in_group(GroupKey::from_member(it)))
    {
        sentences.push(describe_refusal(sender, receiver, query));
    }
    let limit = sender.groups.iter().map(|(member, _)| current_outgoing_plaintext(member)).max();
    let is_shared =
        |(member, _): &(GroupMember, _)| receiver.is_in_group(GroupKey::from_member(member));
    if let Some(limit) = limit.filter(|limit| *limit > OutgoingPlaintext::Allow)
        && !sender.groups.iter().any(is_shared)
        && !sender.has_bypass(receiver, query, FlowDirection::Outbound)
    {
        let public =
            if limit == OutgoingPlaintext::AllowPublic { "the address is public or " } else { "" };
        sentences.push(format!("{} has `outgoingPlaintext: {limit:?}`, and drops an unencrypted packet unless {public}a preset or a bypass covers it", sender.name));
    }
    sentences.join(". ")
}
