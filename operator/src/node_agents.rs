//! Labels the nodes that run a node agent. Member pods that earlier releases created are
//! scheduled only on labelled nodes.
//!
//! Unused labels are removed immediately, so that uninstalling getvpn leaves no labels behind.

mod readiness_gate;
pub(crate) mod running_pods;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crds::node_member::{NODE_LABEL, READY, ROLE};
use crds::v1alpha1::{GroupMember, MigrationStep};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt};
use operator_core::feed::POD_START_DELAY_AFTER_ELECTION;
use operator_core::objects::labels;
use operator_core::pods::injection::build_label_repair_patch;
use operator_core::resources::group_member::pods::{
    group_members_for_pod, is_leaving, is_ready, uses_node_agent,
};
use operator_core::resources::pod_selection::SelectorIndex;
use runtime::clock;
use serde_json::json;

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests;
use crate::k8s::watch_store::{WatchEvent, build_change_filter, wait_for_change};

/// Interval for checking whether another client changed a node label.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before retrying a failed reconcile.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for checking whether a pod that has opted out may leave.
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs the node agent controller forever. The controller labels nodes, updates pod readiness
/// gates and labels, and removes opted-out pods from their groups.
pub(crate) async fn run_controller(context: Context) {
    let mut members = context.cache.members.subscribe();
    let mut has_new_step = build_change_filter(|it: &GroupMember| {
        it.migration()
            .map(|it| it.step == MigrationStep::InboundOnly)
    });
    // Members must reconnect to a new leader before it can announce that a pod leaves.
    let removes_from = clock::now() + POD_START_DELAY_AFTER_ELECTION;
    loop {
        // Resubscribe to discard queued pod events. The code below reconciles all pods anyway.
        let mut pod_events = context.cache.pods.subscribe();
        let mut reports = context.reports.subscribe();
        let agents_needed = any_member_uses_agents(&context);
        let mut outcome = readiness_gate::update_all_pod_conditions(&context).await;
        if clock::now() >= removes_from {
            outcome = outcome.and(running_pods::remove_opted_out_pods(&context).await);
        }
        outcome = outcome.and(running_pods::repair_labels(&context).await);
        let delay = match outcome.and(update_node_labels(&context, agents_needed).await) {
            Ok(()) if context.cache.pods.all().iter().any(|it| is_leaving(it)) => {
                LEAVE_POLL_INTERVAL
            }
            Ok(()) => RESYNC_INTERVAL,
            Err(error) => {
                tracing::warn!(%error, "cannot update nodes with an agent, or their pods; retrying");
                RETRY_INTERVAL
            }
        };
        let pod_changed = async {
            while let Ok(event) = pod_events.recv().await {
                let needs_full_pass = match &event {
                    WatchEvent::Applied(pod)
                        if is_agent(pod, &context.arguments.namespace)
                            || is_leaving(pod)
                            || build_label_repair_patch(pod).is_some() =>
                    {
                        true
                    }
                    WatchEvent::Applied(pod) => readiness_gate::update_pod_condition(&context, pod)
                        .await
                        .is_err(),
                    // Nodes that run an agent have a label, which is removed once no pod needs it.
                    // Recheck the node labels if the deleted pod was an agent. Also recheck them if
                    // it may have been the last pod that used an agent.
                    WatchEvent::Deleted(pod) => {
                        is_agent(pod, &context.arguments.namespace)
                            || (!agents_needed && uses_node_agent(pod))
                    }
                };
                if needs_full_pass {
                    break;
                }
            }
        };
        let report_failed = async {
            while let Ok((namespace, name)) = reports.recv().await {
                if let Some(pod) = context.cache.pods.get(&namespace, &name)
                    && readiness_gate::update_pod_condition(&context, &pod)
                        .await
                        .is_err()
                {
                    break;
                }
            }
        };
        // Wait for a GroupMember event that changes `agents_needed`. Recomputing that value scans
        // all GroupMembers, and one group update causes many events. To limit the scans, first
        // check whether the event could change the value.
        let member_changed = wait_for_change(&mut members, |event| {
            let uses_agent =
                matches!(event, WatchEvent::Applied(it) if running_pods::has_node_placement(it));
            // The readiness gate depends on whether a pod encrypts.
            (has_new_step(event) && uses_agent)
                || (uses_agent != agents_needed
                    && any_member_uses_agents(&context) != agents_needed)
        });
        tokio::select! {
            () = pod_changed => {}
            () = report_failed => {}
            () = member_changed => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Returns whether any GroupMember has `placement: Node`.
fn any_member_uses_agents(context: &Context) -> bool {
    let members = context.cache.members.all();
    members
        .iter()
        .any(|it| running_pods::has_node_placement(it))
}

/// Returns whether `pod` is a node agent. Any tenant can set the label, so the namespace counts too.
pub(crate) fn is_agent(pod: &Pod, operator_namespace: &str) -> bool {
    labels::role(&pod.metadata) == Some(ROLE)
        && pod.metadata.namespace.as_deref() == Some(operator_namespace)
}

/// Returns whether all of a pod's GroupMembers are at the migration step `InboundOnly`.
pub(crate) fn is_inbound_only(context: &Context, pod: &Pod) -> bool {
    let all = context
        .cache
        .members
        .in_namespace(&pod.namespace().unwrap_or_default());
    let members = group_members_for_pod(pod, &SelectorIndex::new(all.iter().map(AsRef::as_ref)));
    let steps = members
        .iter()
        .map(|it| it.migration().map(|it| it.step).unwrap_or_default());
    steps.max() == Some(MigrationStep::InboundOnly)
}

fn agent_pods(context: &Context) -> impl Iterator<Item = Arc<Pod>> {
    let operator_pods = context
        .cache
        .pods
        .in_namespace(&context.arguments.namespace);
    operator_pods
        .into_iter()
        .filter(|pod| is_agent(pod, &context.arguments.namespace))
}

fn node_names(pods: impl Iterator<Item = Arc<Pod>>) -> BTreeSet<String> {
    pods.filter_map(|pod| pod.spec.as_ref()?.node_name.clone())
        .collect()
}

/// Returns the nodes whose agent is ready and not terminating.
fn nodes_with_ready_agent(context: &Context) -> BTreeSet<String> {
    let not_terminating = |pod: &Pod| pod.metadata.deletion_timestamp.is_none();
    node_names(agent_pods(context).filter(|pod| is_ready(pod) && not_terminating(pod)))
}

/// Returns the nodes with a running node agent. Unready and terminating agents count too, because
/// they still encrypt traffic.
pub(crate) fn nodes_with_running_agent(context: &Context) -> BTreeSet<String> {
    let is_running = |pod: &Arc<Pod>| {
        let mut containers = pod
            .status
            .iter()
            .flat_map(|it| &it.container_statuses)
            .flatten();
        containers.any(|it| {
            it.state
                .as_ref()
                .is_some_and(|state| state.running.is_some())
        })
    };
    node_names(agent_pods(context).filter(is_running))
}

async fn update_node_labels(context: &Context, agents_needed: bool) -> Result<(), Error> {
    let agent_backed_pods = context.cache.pods.all().into_iter();
    let agent_backed_pods = agent_backed_pods.filter(|pod| uses_node_agent(pod));
    let needed = node_names(agent_backed_pods.chain(agent_pods(context).filter(|_| agents_needed)));
    let ready = nodes_with_ready_agent(context);
    let nodes: Api<Node> = Api::all(context.client.clone());
    for node in context.cache.nodes.all() {
        let name = node.name_any();
        let has_label = node.labels().get(NODE_LABEL).map(String::as_str) == Some(READY);
        let value = match has_label {
            false if agents_needed && ready.contains(&name) => json!(READY),
            // Keep the node label while any pod on the node needs the agent. The label is in the
            // pod's `nodeSelector`, so a restarted kubelet would otherwise reject the pod.
            true if !needed.contains(&name) => json!(null),
            _ => continue,
        };
        let patch = json!({ "metadata": { "labels": { NODE_LABEL: value } } });
        let patched = kube_requests::merge_patch(&nodes, &name, patch).await;
        patched.api_context(|| format!("label node {name}"))?;
    }
    Ok(())
}
