//! Labels the nodes that have an agent, so that pods with `placement: Node` are scheduled only
//! there.
//!
//! Nodes carry the label only while it is needed, because nothing could remove it after getvpn is
//! uninstalled.

mod readiness_gate;
pub(crate) mod running_pods;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crds::node_member::{NODE_LABEL, READY, ROLE};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt};
use operator_core::group_member::pods::{has_member_on_node, is_ready};
use operator_core::injection::leaving;
use operator_core::labels;
use serde_json::json;

use crate::context::Context;
use crate::error::{Doing as _, Error};
use crate::kube_requests;
use crate::watch_store::{Touch, news};

/// Interval for checking whether another client changed a node label.
const PERIOD: Duration = Duration::from_secs(60);
/// Delay before retrying a failed pass.
const SOON: Duration = Duration::from_secs(5);

/// Reconciles node labels, pod readiness gates, and the labels of pods that leave their groups.
/// Never returns.
pub(crate) async fn keep_labels(context: Context) {
    let mut members = context.stores.members.touched();
    loop {
        // Resubscribe to discard queued events, which the full pass below covers.
        let mut touched = context.stores.pods.touched();
        let wanted = is_wanted(&context);
        let gated = readiness_gate::update(&context).await;
        let released = running_pods::release(&context).await.and(gated);
        let pause = match mark(&context, wanted).await.and(released) {
            Ok(()) => PERIOD,
            Err(error) => {
                tracing::warn!(%error, "cannot update nodes with an agent, or their pods; retrying");
                SOON
            }
        };
        let of_pods = async {
            while let Ok(touch) = touched.recv().await {
                let needs_full_pass = match &touch {
                    Touch::Seen(pod) if is_agent(pod) || leaving(pod).is_some() => true,
                    Touch::Seen(pod) => readiness_gate::initialize(&context, pod).await.is_err(),
                    // The deleted pod may have been the last one that needed its node's label.
                    Touch::Gone(pod) => is_agent(pod) || (!wanted && has_member_on_node(pod)),
                };
                if needs_full_pass {
                    break;
                }
            }
        };
        // Many GroupMembers change at once when their group does. Scan them only if the event
        // contradicts `agents_needed`.
        let of_members = news(&mut members, |touch| {
            let is_for = matches!(touch, Touch::Seen(it) if running_pods::is_on_node(it));
            is_for != wanted && is_wanted(&context) != wanted
        });
        tokio::select! {
            () = of_pods => {}
            () = of_members => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Returns whether any GroupMember has `placement: Node`.
fn is_wanted(context: &Context) -> bool {
    let members = context.stores.members.all();
    members.iter().any(|it| running_pods::is_on_node(it))
}

pub(crate) fn is_agent(pod: &Pod) -> bool {
    labels::role(&pod.metadata) == Some(ROLE)
}

fn agents(context: &Context) -> impl Iterator<Item = Arc<Pod>> {
    let own = context.stores.pods.within(&context.arguments.namespace);
    own.into_iter().filter(|pod| is_agent(pod))
}

fn nodes_of(pods: impl Iterator<Item = Arc<Pod>>) -> BTreeSet<String> {
    pods.filter_map(|pod| pod.spec.as_ref()?.node_name.clone())
        .collect()
}

/// Returns the nodes whose agent is ready and not terminating.
fn ready_nodes(context: &Context) -> BTreeSet<String> {
    let stays = |pod: &Pod| pod.metadata.deletion_timestamp.is_none();
    nodes_of(agents(context).filter(|pod| is_ready(pod) && stays(pod)))
}

/// Returns the nodes with a running agent. An agent that is not ready, or is being replaced, still
/// runs its members.
pub(crate) fn running_nodes(context: &Context) -> BTreeSet<String> {
    let runs = |pod: &Arc<Pod>| {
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
    nodes_of(agents(context).filter(runs))
}

async fn mark(context: &Context, wanted: bool) -> Result<(), Error> {
    let served = context.stores.pods.all().into_iter();
    let served = served.filter(|pod| has_member_on_node(pod));
    let needed = nodes_of(served.chain(agents(context).filter(|_| wanted)));
    let ready = ready_nodes(context);
    let nodes: Api<Node> = Api::all(context.client.clone());
    for node in context.stores.nodes.all() {
        let name = node.name_any();
        let is_marked = node.labels().get(NODE_LABEL).map(String::as_str) == Some(READY);
        let value = match is_marked {
            false if wanted && ready.contains(&name) => json!(READY),
            // Remove the label only when no pod needs it. A restarted kubelet would reject running
            // pods whose node selector requires the label.
            true if !needed.contains(&name) => json!(null),
            _ => continue,
        };
        let patch = json!({ "metadata": { "labels": { NODE_LABEL: value } } });
        let patched = kube_requests::merge(&nodes, &name, patch).await;
        patched.doing(|| format!("label node {name}"))?;
    }
    Ok(())
}
