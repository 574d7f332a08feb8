//! Decides the status of a GroupMember, and which running pods join through it.

mod host;
mod leaving;
mod migration;
mod paths;
mod plaintext;
mod traffic;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::v1alpha1::{
    GroupMember, GroupMemberStatus, LeavingPhase, MigrationStatus, MigrationStep,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt;

use super::coverage;
use super::groups::RegisteredMembers;
use super::index::{Selection, View};
use super::node_agents::{has_node_placement, list_agents};
use crate::feed::{MembershipTopic, is_node_ready};
use crate::health;
use crate::member_status::policy_coverage;
use crate::member_status::{
    CONDITION_INJECTION_ALLOWED, CONDITION_REGISTERED, MemberStatusInputs, REASON_PODS_STARTING,
    build_joining_pods_condition, compute_status_with_conditions, was_ready,
};
use crate::migration::build_released_condition;
use crate::migration::plaintext::REASON_REHEARSING;
use crate::objects::conditions::{
    CONDITION_READY, ConditionUpdate, find_condition, is_condition_true,
};
use crate::objects::labels;
use crate::objects::list_utils::sorted_unique;
use crate::pods::injection::{
    InjectionInputs, build_injection_allowed_condition, can_inject_pods,
    detect_removed_namespace_label,
};
use crate::resources::deletion::{admits_pods, should_leave};
use crate::resources::group_member::{gateway, selector};
use crate::resources::group_sharing::GroupKey;
use crate::resources::pod_selection::is_gateway;
use crate::resources::strictness::current_outgoing_plaintext;
use crate::traffic::ledgers::Ledgers;
use crate::traffic::verdict::MAX_STATUS_AGE_SECONDS;
use crate::workload::{Kind, REASON_NODE_AGENT_UNAVAILABLE, REASON_NODE_NOT_READY, Workload};
use leaving::Departure;
use migration::AcceptedMember;

pub use host::plan_host;

/// Interval for detecting stale member reports.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Interval for a status that has times or traffic, which age without any event.
const FAST_RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Interval while probes are lost, or a limit on plaintext is rehearsed. Neither silence nor the
/// end of a rehearsal causes an event.
const PATH_INTERVAL: Duration = Duration::from_secs(10);
/// Interval while pods join or leave, which can wait for a delay or for others' traffic.
const TRANSITION_INTERVAL: Duration = Duration::from_secs(2);

/// What the index does not hold.
#[derive(Clone, Copy)]
pub struct MemberInputs<'a> {
    /// The GroupMember with its whole status.
    pub member: &'a GroupMember,
    pub topic: Option<&'a MembershipTopic>,
    /// `None` if the key servers of its group do not respond.
    pub registered: Option<&'a RegisteredMembers>,
    pub quota_conflict: Option<&'a str>,
    /// Whether this replica has issued it a gateway's certificate.
    pub is_certified: bool,
    /// The pods that the caller has just made join, which the index may not show yet.
    pub joined: &'a [String],
    /// The GroupMembers of the same group with their whole status. Needed only while it leaves.
    pub peers: &'a [&'a GroupMember],
}

impl<'a> MemberInputs<'a> {
    /// Returns the inputs of a leader that knows nothing beyond the index.
    pub fn new(member: &'a GroupMember) -> Self {
        Self {
            member,
            topic: None,
            registered: None,
            quota_conflict: None,
            is_certified: false,
            joined: &[],
            peers: &[],
        }
    }
}

#[derive(Debug)]
pub struct MemberPlan {
    pub status: GroupMemberStatus,
    /// The names of the running pods that should get a member from their node's agent.
    pub joining: Vec<String>,
    /// Whether the next step may start to encrypt, so that plugin policies must be current.
    pub may_begin: bool,
    /// Whether the status becomes ready, moves towards encryption, or lets pods leave. That relies
    /// on knowing every selected pod, so the caller must check [`has_observed`] and
    /// [`list_skipped_nodes`], and plan again.
    pub advances: bool,
    pub resync_interval: Duration,
}

/// The field selector for the pods that a migration must know.
pub const SCHEDULED_PODS: &str = "spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed";

/// Returns whether the index has caught up with `scheduled`, a consistent list of
/// [`SCHEDULED_PODS`].
pub fn has_observed(view: &View<'_>, scheduled: &[ObjectMeta]) -> bool {
    scheduled.iter().all(|listed| {
        let namespace = listed.namespace.as_deref().unwrap_or_default();
        view.pod(namespace, listed.name.as_deref().unwrap_or_default()).is_some_and(|pod| {
            listed.uid.as_ref() == Some(&pod.uid)
                && pod.node.is_some()
                && (pod.is_terminating || listed.deletion_timestamp.is_none())
                && labels::get_all(listed) == &*pod.labels
        })
    })
}

/// Returns the unready nodes whose deleted pods a migration of `namespace` does not wait for. The
/// watch of nodes can lag, so the caller must check that they are still not ready.
pub fn list_skipped_nodes(view: &View<'_>, namespace: &str) -> BTreeSet<String> {
    let pods = view.identities(Selection::Namespace(namespace)).into_iter();
    let deleted = pods.filter(|pod| pod.is_terminating && !pod.is_finished);
    let nodes = deleted.filter_map(|pod| pod.node.clone());
    nodes.filter(|name| view.node(name).is_some_and(|node| !is_node_ready(node))).collect()
}

/// Plans for a GroupMember without `spec.host`.
pub fn plan_member(
    view: &View<'_>,
    inputs: &MemberInputs<'_>,
    ledgers: &mut Ledgers,
) -> MemberPlan {
    let member = inputs.member;
    let namespace = member.namespace().unwrap_or_default();
    let name = member.name_any();
    let settings = view.settings(&namespace);
    let rejection = settings.borrow_dependent().validation.rejection("GroupMember", &name);
    // A group that does not allow this namespace counts as missing, so that the status leaks
    // nothing about it.
    let group = settings.catalog().find_referenced_group(member);
    let registered = inputs.registered.filter(|_| group.is_some());
    let policy = group
        .map(GroupKey::from_group)
        .and_then(|key| view.settings(key.namespace).policy(key.name));

    let selected = view.pods(Selection::GroupMember(&namespace, &name));
    let selected = selected.into_iter().map(AsRef::as_ref);
    let (members, others): (Vec<&Workload>, Vec<_>) =
        selected.partition(|pod: &&Workload| pod.is_member_pod());
    let others = others.into_iter().filter(|pod| !pod.is_finished && admits_pods(member));
    let (terminating, others): (Vec<_>, Vec<_>) = others.partition(|pod| pod.is_terminating);
    let (uninjectable, unjoined): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|pod| pod.uses_host_network);
    let mut pods = evaluate_pods(view, &members, &name, registered.is_some());
    let injection = build_injection_condition(view, inputs, &pods, &uninjectable);

    let accepted = group
        .filter(|_| rejection.is_none() && (policy.is_some() || should_leave(member)))
        .map(|group| AcceptedMember {
            view,
            topic: inputs.topic,
            member,
            group,
            policy,
            pods: &members,
            unjoined: &unjoined,
            terminating: &terminating,
        });
    let plugin_policies = accepted.as_ref().and_then(AcceptedMember::check_plugin_policies);
    let migration = match &accepted {
        Some(accepted) => accepted.next_migration_status(plugin_policies.as_ref()),
        None => member.migration().cloned(),
    };

    // Running pods join once the key servers can provide keys, and the status has their step.
    let mut joining = Vec::new();
    let has_step = migration.is_none() || member.migration().is_some();
    if has_node_placement(member)
        && accepted.is_some()
        && registered.is_some()
        && has_step
        && can_inject_pods(&injection)
    {
        let agents = list_agents(view).ready;
        let can_join = |pod: &&&Workload| {
            // The operator is not permitted to replace another role.
            pod.node.as_deref().is_some_and(|node| agents.contains(node))
                && pod.role().is_none_or(|role| role == labels::ROLE_MEMBER)
        };
        joining.extend(unjoined.iter().filter(can_join).map(|pod| pod.name.clone()));
    }

    let is_host = is_gateway(member)
        || (member.spec.pod_selector.is_none()
            && registered
                .is_some_and(|rows| rows.contains_key(&crds::pod::identity(&name, &namespace)))
            && view.pod(&namespace, &name).is_none_or(|pod| pod.pod.is_none()));
    let mut conditions = Vec::from_iter(policy.and_then(|policy| {
        if is_host {
            policy_coverage::build_uncovered_host_condition(policy)
        } else {
            policy_coverage::build_unencrypted_traffic_condition(policy, member, &pods)
        }
    }));
    if let Some(accepted) = &accepted {
        conditions.extend(accepted.build_migration_conditions(migration.as_ref()));
        conditions.extend(plugin_policies);
        conditions.extend(accepted.build_peer_conditions());
    }
    let mut outgoing_plaintext = current_outgoing_plaintext(member);
    let mut awaits_limit = false;
    if let Some(accepted) = accepted.as_ref().filter(|_| !is_host) {
        let next = accepted.plan_outgoing_plaintext(migration.as_ref());
        outgoing_plaintext = next.limit;
        awaits_limit = next.condition.iter().any(|update| update.reason == REASON_REHEARSING);
        conditions.extend(next.condition);
    }
    let departure = should_leave(member).then(|| Departure {
        view,
        member,
        group: accepted.as_ref().map(|accepted| accepted.group),
        has_steps: accepted.as_ref().is_some_and(|accepted| !accepted.has_only_networks()),
        pods: &members,
        peers: inputs.peers,
    });
    let (leaving, condition) = departure.map(|departure| departure.advance()).unzip();
    conditions.extend(condition);
    conditions.extend(gateway::build_gateway_condition(
        member,
        inputs.is_certified,
        !pods.is_empty(),
    ));
    if pods.is_empty() && unjoined.is_empty() && member.spec.pod_selector.is_some() {
        let all = view.identities(Selection::Namespace(&namespace));
        let labels = sorted_unique(all.into_iter().map(|pod| &*pod.labels));
        conditions.extend(selector::build_no_matching_pods_condition(member, &labels));
    }

    let (running, starting): (Vec<&Workload>, Vec<_>) = unjoined.iter().partition(|pod| {
        (pod.is_running || !pod.addresses.is_empty()) && !inputs.joined.contains(&pod.name)
    });
    let without_sidecar = running.iter().map(|pod| pod.name.clone());
    // A pod that gets no network sends nothing, and nothing that getvpn does would start it.
    let may_start =
        |pod: &&&Workload| pod.node.is_some() && !migration::is_stuck(view, member, pod);
    let joining_count = starting.iter().filter(may_start).count();
    if running.is_empty() {
        conditions.extend(build_joining_pods_condition(joining_count));
    }
    let reports =
        pods.iter().filter_map(|pod| Some((pod.uid.clone(), view.report(&pod.uid)?.clone())));
    let reports: BTreeMap<_, _> = reports.collect();
    pods.retain(|pod| pod.node.is_some());
    let status_inputs = MemberStatusInputs {
        member,
        now: view.now.time(),
        rejection,
        group,
        pods: &pods,
        without_sidecar: &without_sidecar.collect::<Vec<_>>(),
        registered,
        reports: &reports,
        sidecar_image: &view.options().sidecar_image,
        injection,
    };
    let mut status = GroupMemberStatus {
        migration,
        leaving,
        outsiders: accepted.as_ref().map(AcceptedMember::current_outsiders).unwrap_or_default(),
        outgoing_plaintext,
        traffic: accepted
            .as_ref()
            .filter(|_| !is_host)
            .and_then(|accepted| accepted.build_traffic_status(ledgers))
            .filter(traffic::has_content),
        exposure: accepted.as_ref().and_then(AcceptedMember::build_exposure_status),
        ..compute_status_with_conditions(&status_inputs, conditions)
    };
    complete_health(view, member, accepted.as_ref(), &mut status);

    let is_starting = find_condition(&status.conditions, CONDITION_REGISTERED)
        .is_some_and(|condition| condition.reason == REASON_PODS_STARTING);
    let step = |status: Option<&MigrationStatus>| {
        status.map_or(MigrationStep::InboundOnly, |status| status.step)
    };
    let watches_paths = find_condition(&status.conditions, health::CONDITION_DEGRADED).is_some()
        || accepted.as_ref().is_some_and(AcceptedMember::has_unanswered_probes);
    MemberPlan {
        joining,
        may_begin: accepted.as_ref().is_some_and(AcceptedMember::may_begin),
        advances: step(status.migration.as_ref()) > step(member.migration())
            || leaving > member.leaving()
            || outgoing_plaintext > current_outgoing_plaintext(member)
            || (is_condition_true(&status.conditions, CONDITION_READY) && !was_ready(member)),
        resync_interval: match is_starting || status.exposure.is_some() || status.traffic.is_some()
        {
            _ if joining_count > 0 || leaving.is_some_and(|phase| phase < LeavingPhase::Left) => {
                TRANSITION_INTERVAL
            }
            _ if watches_paths || awaits_limit => PATH_INTERVAL,
            true => FAST_RESYNC_INTERVAL,
            false => RESYNC_INTERVAL,
        },
        status,
    }
}

fn complete_health(
    view: &View<'_>,
    member: &GroupMember,
    accepted: Option<&AcceptedMember<'_>>,
    status: &mut GroupMemberStatus,
) {
    let mut problems = Vec::new();
    if let Some(accepted) = accepted {
        problems.extend(accepted.list_path_problems());
        problems.extend(accepted.list_plaintext_problems());
    }
    problems.extend(coverage::list_member_problems(view, member));
    let now = view.now.time();
    let mut next = health::complete(member.into(), &mut status.conditions, problems, &now);
    // Such a status is written more often anyway, so its list can expire sooner.
    if let Some(traffic) = &status.traffic {
        let lifetime = SignedDuration::from_secs(MAX_STATUS_AGE_SECONDS);
        next.expire_time = Time(traffic.update_time.0 + lifetime);
    }
    status.health = Some(next);
}

/// Combines the state of each pod that is not shutting down with that of its node and its member.
fn evaluate_pods(
    view: &View<'_>,
    pods: &[&Workload],
    member: &String,
    has_member_list: bool,
) -> Vec<Workload> {
    let agents = LazyCell::new(|| list_agents(view).running);
    let evaluate = |pod: &&Workload| {
        let mut state = pod.member.clone();
        // Without a member list from the key servers, a ready pod is assumed to be registered.
        // However, the readiness probe covers only the groups that the pod joined at creation.
        state.is_ready &=
            has_member_list || pod.pod_labels().injected_member_names().contains(member);
        // A member on the node has no readiness probe.
        state.is_ready &= pod.kind != Kind::OnNode || view.current_failure(&pod.uid).is_none();
        if let Some(name) = &pod.node {
            if view.node(name).is_some_and(|node| !is_node_ready(node)) {
                state.mark_unready(REASON_NODE_NOT_READY);
            } else if pod.kind == Kind::OnNode && !agents.contains(name.as_str()) {
                state.mark_unready(REASON_NODE_AGENT_UNAVAILABLE);
            }
        }
        Workload { member: state, ..Workload::clone(pod) }
    };
    pods.iter().filter(|pod| pod.counts_as_member()).map(evaluate).collect()
}

/// Builds the `InjectionAllowed` condition. `pods` already have a member.
fn build_injection_condition(
    view: &View<'_>,
    inputs: &MemberInputs<'_>,
    pods: &[Workload],
    uninjectable: &[&Workload],
) -> ConditionUpdate {
    let member = inputs.member;
    let namespace = member.namespace().unwrap_or_default();
    let is_for_pods = member.spec.pod_selector.is_some() || !pods.is_empty();
    if is_for_pods && view.is_released(&namespace) {
        return build_released_condition(CONDITION_INJECTION_ALLOWED);
    }
    let labels = view.namespace_labels(&namespace);
    if let Some(removed) =
        labels.and_then(|labels| detect_removed_namespace_label(member, labels, !pods.is_empty()))
    {
        return removed;
    }
    let host_network =
        uninjectable.iter().filter(|pod| pod.role() == Some(labels::ROLE_UNINJECTABLE)).count();
    build_injection_allowed_condition(&InjectionInputs {
        quota_conflict: inputs.quota_conflict,
        on_node: has_node_placement(member),
        node_agents: view.options().has_node_agents,
        applies_to_pods: is_for_pods || host_network > 0,
        namespace: labels,
        webhook: view.options().has_webhook,
        host_network,
        no_tun_device: pods.iter().filter(|pod| pod.member.no_tun_device).count(),
    })
}
