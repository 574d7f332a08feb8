//! Adds the traffic that a member has counted to the ledgers of its GroupMembers (ADR 25).

use std::cell::LazyCell;

use crds::feed::{CountedFlow, FlowDirection, TrafficCounts, Treatment, Verdict};
use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{Edge, GroupMember, PeerKind, Preset, Relation};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::configuration::find_dns_endpoints;
use super::index::{Selection, View};
use crate::feed::Subscriber;
use crate::link;
use crate::resources::group_sharing::GroupKey;
use crate::resources::rule_expansion::covers_ports;
use crate::traffic::edges::{Owner, build_edge, name_workload, preset_label};
use crate::traffic::ledgers::{BorderFlow, Ledgers};
use crate::workload::{Identity, Kind};

const TCP: u8 = 6;
/// Idle time up to which a member's current roster says who the peer of a flow was.
const MAX_ROSTER_AGE_SECONDS: u32 = 60;

/// A message on the feed of a group.
#[derive(Debug)]
pub struct Counted {
    /// `NAMESPACE/NAME`.
    pub group: String,
    pub subscriber: Subscriber,
    pub counts: TrafficCounts,
}

pub struct Recorded {
    pub sender: Identity,
    /// Each flow, and the time of its last packet in Unix seconds.
    pub edges: Vec<(Edge, i64)>,
    /// Whether the status of a GroupMember must change soon.
    pub has_changed: bool,
}

/// Returns `None` if the subscriber may not speak for the member that it names.
pub fn record(view: &View<'_>, ledgers: &mut Ledgers, counted: &Counted) -> Option<Recorded> {
    let group = GroupKey::parse(&counted.group)?;
    let sender = find_sender(view, ledgers, counted)?.clone();
    let mut members = sender.group_members(&view.settings(&sender.namespace).catalog().members);
    members.sort_by_key(|member| GroupKey::from_member(member) != group);
    let policy = view.settings(group.namespace).policy(group.name);
    let dns_pods = LazyCell::new(|| {
        if members.iter().any(|member| exempts_dns(member)) {
            find_dns_endpoints(view, |_| true)
        } else {
            Vec::new()
        }
    });
    let now = view.now.seconds();
    let mut border = Vec::new();
    let describe = |(flow, bytes, idle): &(CountedFlow, u64, u32)| {
        let seen = now - i64::from(*idle);
        let owner = flow.peer.and_then(|address| view.find_owner(address));
        let mut edge = build_edge(&sender, &members, policy, (flow, *bytes), owner);
        let link = view
            .group(group)
            .zip(flow.peer)
            .and_then(|(group, address)| link::find_by_address(group, address));
        let remote_name = |link| view.contact(link)?.state.as_ref()?.members.get(&flow.peer?);
        if let Some((link, workload)) = link.zip(link.and_then(remote_name)) {
            edge.peer_kind = PeerKind::Workload;
            edge.peer = link::qualify_workload(&link.link.name, workload);
        }
        // A socket load balancer gives a query the address of a DNS pod.
        if (flow.treatment, flow.direction) == (Treatment::Outsider, FlowDirection::Outbound)
            && flow.peer.is_some_and(|address| dns_pods.contains(&(address, flow.port)))
        {
            edge.treatment = Treatment::Exception;
            edge.exception = Some(preset_label(Preset::ClusterDns));
        }
        let peer = match owner {
            Some(Owner::Workload(peer)) => Some(&peer.identity),
            _ => None,
        };
        let is_in_scope = (flow.peer_is_member && *idle <= MAX_ROSTER_AGE_SECONDS)
            || matches!(flow.treatment, Treatment::NoRule | Treatment::Migrating)
            || peer.is_some_and(|peer| was_in_scope(view, peer, seen));
        let is_excluded = sender.has_opted_out()
            || link.is_some()
            || peer.is_some_and(Identity::has_opted_out)
            || edge.exception == Some(preset_label(Preset::ClusterDns));
        edge.relation = match flow.treatment.verdict() {
            Verdict::Encrypted | Verdict::Dropped => None,
            _ if is_multicast(flow, policy, peer.is_some()) => Some(Relation::Multicast),
            _ if is_in_scope && !is_excluded => Some(Relation::InScope),
            _ => Some(Relation::Border),
        };
        if edge.relation == Some(Relation::Border)
            && !is_excluded
            && let Some(peer) = flow.peer
        {
            border.push(BorderFlow { peer, edge: edge.clone(), seen });
        }
        (edge, seen)
    };
    let edges: Vec<_> = counted.counts.flows.iter().map(describe).collect();
    for member in &members {
        ledgers.add_border_flows(member, &border, now);
    }
    Some(Recorded {
        has_changed: ledgers.add(&sender, &members, &counted.counts, &edges, now),
        sender,
        edges,
    })
}

/// Finds the member that has sent the counts, also if its pod has just gone or lost its member.
fn find_sender<'a>(
    view: &View<'a>,
    ledgers: &'a Ledgers,
    counted: &Counted,
) -> Option<&'a Identity> {
    let (uid, node, candidates) = match &counted.subscriber {
        Subscriber::Sidecar { uid, namespace } => (uid, None, Selection::Namespace(namespace)),
        Subscriber::Agent { node } => (&counted.counts.pod, Some(node), Selection::Node(node)),
    };
    let known = ledgers.find_sender(uid);
    let mut current = view.identities(
        known.map_or(candidates, |known| Selection::Name(&known.namespace, &known.name)),
    );
    if let Subscriber::Sidecar { namespace, .. } = &counted.subscriber {
        current.extend(view.hosts(namespace).map(|(_, host)| &host.identity));
    }
    let is_sender = |member: &&Identity| member.uid == *uid && member.kind != Kind::Outsider;
    let sender = current.into_iter().find(is_sender).or(known)?;
    (node.is_none() || (sender.kind == Kind::OnNode && sender.node.as_ref() == node))
        .then_some(sender)
}

fn exempts_dns(member: &GroupMember) -> bool {
    let settings = member.spec.fail_closed.clone().unwrap_or_default();
    settings.presets.contains(&Preset::ClusterDns)
}

/// Returns the name of the peer of `flow`, if the index shows by now that it was in scope.
pub(super) fn name_if_in_scope(view: &View<'_>, flow: &BorderFlow) -> Option<String> {
    let Owner::Workload(peer) = view.find_owner(flow.peer)? else {
        return None;
    };
    // The address may have had another owner until this one started.
    let has_held_address = peer.started_at <= flow.seen;
    (has_held_address && !peer.has_opted_out() && was_in_scope(view, peer, flow.seen))
        .then(|| name_workload(peer))
}

/// Returns whether a GroupMember selected `peer` at that time. Its address may have had another
/// owner.
fn was_in_scope(view: &View<'_>, peer: &Identity, time: i64) -> bool {
    let existed = |created: &Option<Time>| {
        created.as_ref().is_none_or(|created| created.0.as_second() <= time)
    };
    let members = peer.group_members(&view.settings(&peer.namespace).catalog().members);
    existed(&peer.created)
        && members.iter().any(|member| existed(&member.metadata.creation_timestamp))
}

/// The kernel records only the peer, so a receiver cannot tell the destination. But if a rule
/// between members covers the flow, only its destination can have kept the rule from matching.
fn is_multicast(flow: &CountedFlow, policy: Option<&GroupPolicy>, is_to_workload: bool) -> bool {
    let Some(peer) = flow.peer.filter(|_| flow.treatment == Treatment::NoRule) else {
        return false;
    };
    let is_covered = policy.into_iter().flat_map(GroupPolicy::rules).any(|rule| {
        rule.action == Action::Permit
            && rule.is_between_members()
            && rule.protocol.is_none_or(|protocol| protocol == flow.protocol)
            && rule.source_ports.is_empty()
            && covers_ports(&rule.destination_ports, &[(flow.port, flow.port)])
    });
    match flow.direction {
        _ if matches!(flow.protocol, 0 | TCP) => peer.is_multicast(),
        FlowDirection::Inbound => is_covered,
        FlowDirection::Outbound => peer.is_multicast() || (is_covered && !is_to_workload),
    }
}
