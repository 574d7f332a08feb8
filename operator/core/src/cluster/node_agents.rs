//! Decides the labels of nodes, the readiness gates of pods, and which running pods an agent adds
//! or removes.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crds::node_member::{
    ANNOTATION, JoiningPod, NEEDED_ANNOTATION, NODE_LABEL, PodName, READINESS_GATE, READY, ROLE,
};
use crds::v1alpha1::{GroupMember, MemberPlacement, MigrationStep};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::index::{Selection, View};
use crate::member_status::REASON_POD_CUT_OFF;
use crate::objects::labels;
use crate::pods::admissions::current_step;
use crate::pods::injection::{
    build_group_leave_patch, build_label_repair_patch, build_removal_patch,
};
use crate::resources::deletion::admits_pods;
use crate::resources::group_member::pods::{
    has_readiness_gate, is_adopted, is_ready, uses_node_agent,
};
use crate::resources::pod_selection::{PodLabels, SelectorIndex};
use crate::workload::{Identity, Kind, REASON_NODE_AGENT_UNAVAILABLE, Workload};

const REASON_MEMBER_NOT_READY: &str = "MemberNotReady";

/// The names of the nodes that have an agent.
#[derive(Debug, Default)]
pub struct Agents<'a> {
    pub scheduled: BTreeSet<&'a str>,
    /// Unready and terminating agents count too, because they still encrypt traffic.
    pub running: BTreeSet<&'a str>,
    pub ready: BTreeSet<&'a str>,
}

/// Any tenant can set the label of an agent, so only the operator's namespace counts.
pub fn list_agents<'a>(view: &View<'a>) -> Agents<'a> {
    let mut agents = Agents::default();
    for agent in view.pods(Selection::Role(&view.options().namespace, ROLE)) {
        let Some((node, pod)) = agent.node.as_deref().zip(agent.pod.as_deref()) else {
            continue;
        };
        let containers = pod.status.iter().flat_map(|status| &status.container_statuses).flatten();
        let is_running = containers
            .filter_map(|status| status.state.as_ref())
            .any(|state| state.running.is_some());
        agents.scheduled.insert(node);
        agents.running.extend(is_running.then_some(node));
        agents.ready.extend((is_ready(pod) && !agent.is_terminating).then_some(node));
    }
    agents
}

/// Counts the nodes whose member pods have no running agent.
pub fn count_nodes_without_agent(view: &View<'_>) -> usize {
    let running = list_agents(view).running;
    let pods = view.identities(Selection::All).into_iter();
    let served =
        pods.filter(|pod| pod.kind == Kind::OnNode && !pod.is_finished && !pod.is_terminating);
    served
        .filter_map(|pod| pod.node.as_deref())
        .collect::<BTreeSet<_>>()
        .difference(&running)
        .count()
}

pub(super) fn has_node_placement(member: &GroupMember) -> bool {
    member.spec.placement == MemberPlacement::Node
}

/// Returns a merge patch for each node whose label or annotation must change. Member pods that
/// earlier releases created are scheduled only on labelled nodes.
///
/// Unused marks are removed at once, so that uninstalling getvpn leaves none behind.
pub fn plan_node_labels(view: &View<'_>) -> Vec<(String, Value)> {
    let mut members =
        view.namespace_names().flat_map(|name| view.settings(name).catalog().members.all());
    let are_agents_needed = members.any(has_node_placement);
    let agents = list_agents(view);
    let plan = |node: &Node| {
        let name = node.name_any();
        let mut pods = view.identities(Selection::Node(&name));
        pods.retain(|pod| pod.kind == Kind::OnNode);
        let mut patch = Value::Null;
        let is_labelled = labels::get(&node.metadata, NODE_LABEL) == Some(READY);
        let should_be_labelled = if is_labelled {
            // The label is in the `nodeSelector` of such a pod, so a restarted kubelet would
            // reject the pod without it.
            (are_agents_needed && agents.scheduled.contains(&*name)) || !pods.is_empty()
        } else {
            are_agents_needed && agents.ready.contains(&*name)
        };
        if should_be_labelled != is_labelled {
            patch["metadata"]["labels"][NODE_LABEL] = json!(should_be_labelled.then_some(READY));
        }
        let is_needed = pods.iter().any(|pod| {
            !(pod.is_finished || pod.is_terminating || view.is_released(&pod.namespace))
        });
        if is_needed != labels::annotation(&node.metadata, NEEDED_ANNOTATION).is_some() {
            patch["metadata"]["annotations"][NEEDED_ANNOTATION] =
                json!(is_needed.then_some("true"));
        }
        (!patch.is_null()).then_some((name, patch))
    };
    view.nodes().filter_map(plan).collect()
}

/// A change to a running pod.
#[derive(Debug)]
pub enum PodUpdate {
    /// A strategic merge patch of the status, which keeps the kubelet's conditions.
    SetReadinessGate(Value),
    /// A merge patch that restores the labels of a member.
    RepairLabels(Value),
    /// A merge patch that removes a pod that has opted out from its groups. Apply it only once
    /// [`super::feeds::Feeds::has_released`] the pod.
    Leave(Value),
    /// A merge patch that removes a pod from groups in which it has stopped encrypting.
    Unprotect(Value),
}

pub fn plan_pod_updates(view: &View<'_>, namespace: &str) -> Vec<(PodName, PodUpdate)> {
    let agents = LazyCell::new(|| list_agents(view));
    let mut updates = Vec::new();
    for workload in view.pods(Selection::Namespace(namespace)) {
        let Some(pod) = workload.pod.as_deref() else {
            continue;
        };
        let mut add = |update| updates.push((workload.pod_name(), update));
        if let Some((node, is_open)) = read_readiness_gate(workload, pod) {
            let problem =
                find_problem(view, workload, agents.running.contains(node)).filter(|_| {
                    !is_inbound_only(&view.settings(namespace).catalog().members, workload)
                        && !is_unprotected(view, workload)
                });
            if is_open != Some(problem.is_none()) {
                let (reason, message) = problem.unzip();
                let condition = json!({
                    "type": READINESS_GATE,
                    "status": if reason.is_none() { "True" } else { "False" },
                    "reason": reason,
                    "message": message,
                    "lastTransitionTime": view.now.time(),
                });
                add(PodUpdate::SetReadinessGate(
                    json!({ "status": { "conditions": [condition] } }),
                ));
                // A pod that left with a closed gate would stay unready forever.
                continue;
            }
        }
        if workload.kind == Kind::OnNode
            && !(workload.is_terminating || workload.is_finished)
            && is_unprotected(view, workload)
        {
            add(PodUpdate::Unprotect(build_removal_patch(pod)));
            continue;
        }
        let repair = build_label_repair_patch(pod).map(PodUpdate::RepairLabels);
        repair
            .or_else(|| build_group_leave_patch(pod).map(PodUpdate::Leave))
            .into_iter()
            .for_each(add);
    }
    updates
}

/// Returns the node of a pod that has the readiness gate, and whether the gate is open. The gate
/// removes the pod from Service endpoints while its agent or its member is down. A sidecar has a
/// readiness probe instead.
fn read_readiness_gate<'a>(workload: &'a Workload, pod: &Pod) -> Option<(&'a str, Option<bool>)> {
    if workload.is_finished || workload.is_terminating || !has_readiness_gate(pod) {
        return None;
    }
    let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
    let condition = conditions.find(|condition| condition.type_ == READINESS_GATE);
    Some((workload.node.as_deref()?, condition.map(|condition| condition.status == "True")))
}

/// Returns the reason and the message if the pod's encrypted packets cannot pass.
fn find_problem(
    view: &View<'_>,
    pod: &Identity,
    has_agent: bool,
) -> Option<(&'static str, String)> {
    if pod.kind != Kind::OnNode || pod.is_leaving() || view.is_released(&pod.namespace) {
        return None;
    }
    if !has_agent {
        return Some((REASON_NODE_AGENT_UNAVAILABLE, "the node agent is not running".to_owned()));
    }
    Some(match view.current_failure(&pod.uid)?.cut_off.clone() {
        Some(cause) => (REASON_POD_CUT_OFF, cause),
        None => {
            (REASON_MEMBER_NOT_READY, format!("see `kubectl getvpn diagnose -n {}`", pod.namespace))
        }
    })
}

/// Returns whether all of a pod's GroupMembers are at the migration step `InboundOnly`.
fn is_inbound_only(members: &SelectorIndex<'_>, pod: &Identity) -> bool {
    let steps = pod.group_members(members).into_iter().map(current_step);
    steps.max() == Some(MigrationStep::InboundOnly)
}

/// Returns whether all of a pod's GroupMembers remove their members.
fn is_unprotected(view: &View<'_>, pod: &Identity) -> bool {
    let members = pod.group_members(&view.settings(&pod.namespace).catalog().members);
    !members.is_empty() && !members.into_iter().any(admits_pods)
}

/// Returns whether the containers of a member pod may run. They can before its status has an
/// address, unless an init container makes them wait for the member.
fn may_run(pod: &Workload) -> bool {
    !(pod.is_terminating || pod.is_finished || pod.uses_host_network)
        && (!pod.addresses.is_empty() || pod.member_pod().is_some_and(is_adopted))
}

/// Compares the members that `node` should have with those `running` there. Returns the pods that
/// may have to join, and those that may have to leave. See [`confirm_joining`] and [`has_left`].
pub fn compare_members<'r>(
    view: &View<'_>,
    node: &str,
    running: &'r [PodName],
) -> (Vec<PodName>, Vec<&'r PodName>) {
    let members =
        view.pods(Selection::Node(node)).into_iter().filter(|pod| pod.kind == Kind::OnNode);
    let mut missing: BTreeMap<_, _> = members.map(|pod| (pod.uid.as_str(), pod)).collect();
    let unknown: Vec<_> =
        running.iter().filter(|pod| missing.remove(pod.uid.as_str()).is_none()).collect();
    let joining = missing.into_values().filter(|pod| may_run(pod));
    (joining.map(|pod| pod.pod_name()).collect(), unknown)
}

/// Returns what an agent needs to add `pod`. `current` and the `members` of its namespace must come
/// from the API server. A replica whose index lags would add a pod that has just left, or make it
/// start at the step of an earlier GroupMember.
pub fn confirm_joining(
    pod: &PodName,
    current: Pod,
    members: &[Arc<GroupMember>],
) -> Option<JoiningPod> {
    let member = serde_json::from_str(current.annotations().get(ANNOTATION)?).ok()?;
    let current = Workload::from_pod(current);
    let members = SelectorIndex::new(members.iter().map(AsRef::as_ref));
    (current.uid == pod.uid && current.kind == Kind::OnNode && may_run(&current)).then(|| {
        JoiningPod {
            pod: pod.clone(),
            addresses: current.addresses.clone(),
            member,
            is_inbound_only: is_inbound_only(&members, &current),
        }
    })
}

/// Returns whether the agent of `node` must stop encrypting for `pod`. `current` must come from the
/// API server, because the index may lag.
///
/// Without the admission policies, any tool can remove a pod's `getvpn.dev/node-member` annotation.
/// The opt-out label may be gone again when an agent polls, as after `unprotect`.
pub fn has_left(view: &View<'_>, node: &str, pod: &PodName, current: &Pod) -> bool {
    let metadata = &current.metadata;
    let members = &view.settings(&pod.namespace).catalog().members;
    let selecting = members.members_for_pod(PodLabels::from_metadata(metadata)).unwrap_or_default();
    metadata.uid.as_ref() == Some(&pod.uid)
        && current.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node)
        && !uses_node_agent(current)
        && (labels::has_opted_out(metadata)
            || (labels::role(metadata).is_none()
                && labels::annotation(metadata, labels::INJECTED_ANNOTATION).is_none()
                && !selecting
                    .into_iter()
                    .any(|member| has_node_placement(member) && admits_pods(member))))
}
