//! GroupMember controller: reports the state of the selected pods in the status.

mod host;
mod migration;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use operator_core::objects::conditions::{ConditionUpdate, find_condition};
use operator_core::objects::labels;
use operator_core::pods::injection::{
    InjectionInputs, build_injection_allowed_condition, can_inject_pods,
    detect_removed_namespace_label,
};
use operator_core::resources::group_member::events::build_status_change_events;
use operator_core::resources::group_member::gateway;
use operator_core::resources::group_member::pods::{
    MemberPod, belongs_to_group_member, count_uninjectable_pods, is_finished, is_node_unready,
    runs_member, uninjected_pod_names, uses_host_network,
};
use operator_core::resources::group_member::policy_coverage::{self, PodAddresses};
use operator_core::resources::group_member::selector;
use operator_core::resources::group_member::status::{
    CONDITION_REGISTERED, MemberStatusInputs, REASON_PODS_STARTING, compute_status_with_conditions,
};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::{SelectorIndex, injected_member_names, is_gateway};
use runtime::lock;

use super::shared_state::ControllerState;
use crate::backoff::with_jitter;
use crate::cache::sharing;
use crate::cache::unwatched_pods::{PodListing, list_pods_without_network};
use crate::cli::FeatureToggle;
use crate::context::Context;
use crate::error::Error;
use crate::node_agents::nodes_with_running_agent;
use crate::node_agents::running_pods::{add_pods_to_groups, has_node_placement};
use crate::status::{self, now};

/// Requeue interval for detecting stale member reports.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Shorter requeue interval, used while a pod reports unencrypted flows or has no sidecar. No watch
/// event fires when these problems are resolved.
const FAST_RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of pods whose labels are inspected to diagnose a selector that matches nothing.
const MAX_PODS_FOR_DIAGNOSIS: usize = 100;

pub(super) async fn reconcile(
    object: Arc<GroupMember>,
    state: Arc<ControllerState>,
) -> Result<Action, Error> {
    if object.spec.host.is_some() {
        return host::reconcile(&object, &state).await;
    }
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let (member_namespace, name) = (object.namespace().unwrap_or_default(), object.name_any());
    let context = &state.context;
    let cache = &context.cache;
    let validated = context.validations.for_namespace(cache, &member_namespace);
    let results = validated.borrow_dependent();
    let rejection = results.validation.rejection("GroupMember", &name);
    // Treat the group as missing if it does not allow this namespace. This keeps the GroupMember's
    // status from leaking information about the group.
    let group = results
        .catalog
        .find_referenced_group(&object)
        .map(GroupKey::from_group);
    let group_object = group.and_then(|key| sharing::find_group(cache, key));
    let members = &results.catalog.members;
    let registered = group.and_then(|key| state.member_lists.get(key.namespace, key.name));
    let watched_pods = cache.pods.in_namespace(&member_namespace);
    let agents = nodes_with_running_agent(context);
    let member_pods: Vec<&Pod> = watched_pods
        .iter()
        .map(AsRef::as_ref)
        .filter(|pod| belongs_to_group_member(pod, &name, members))
        .collect();
    let (mut pods, locations): (Vec<MemberPod>, Vec<PodAddresses>) = member_pods
        .iter()
        .filter_map(|pod| {
            let mut view = MemberPod::new(pod)?;
            // Without a member list from the key servers, a ready pod is assumed to be registered.
            // However, the readiness probe covers only the groups that the pod joined at creation.
            // The pod's annotation shows whether this group is one of them.
            view.ready &=
                registered.is_some() || injected_member_names(&pod.metadata).contains(&name);
            // A member on the node has no readiness probe.
            let key = view.pod_name(&member_namespace);
            view.ready &= !view.on_node || context.reports.get_current_failure(&key).is_none();
            let node = view.node.as_deref();
            let node_object = node.and_then(|name| cache.nodes.get_cluster_scoped(name));
            if node_object.is_some_and(|it| is_node_unready(&it)) {
                view.mark_node_unready();
            } else if view.on_node && node.is_some_and(|name| !agents.contains(name)) {
                view.mark_agent_unavailable();
            }
            Some((view, PodAddresses::from_pod(pod)))
        })
        .unzip();
    // Look up the group's policy and ignore validation errors. The GetVpnGroup's status already
    // reports them.
    let group_validation = group.map(|key| {
        (
            context.validations.for_namespace(cache, key.namespace),
            key.name,
        )
    });
    let group_validation = group_validation.as_ref();
    let policy = group_validation
        .and_then(|(validated, name)| validated.borrow_dependent().policies.get(name));
    let identity = crds::pod::identity(&name, &member_namespace);
    let has_registered = registered
        .as_ref()
        .is_some_and(|it| it.contains_key(&identity));
    let is_host = is_gateway(&object)
        || (has_registered
            && object.spec.pod_selector.is_none()
            && cache.pods.get(&member_namespace, &name).is_none());
    let plaintext_warning = policy.and_then(|policy| {
        if is_host {
            return policy_coverage::build_uncovered_host_condition(policy.as_ref().ok()?);
        }
        policy_coverage::build_unencrypted_traffic_condition(
            policy.as_ref().ok()?,
            &object,
            &locations,
        )
    });
    let reports: BTreeMap<_, _> = pods
        .iter()
        .filter_map(|pod| {
            Some((
                pod.uid.clone(),
                context.reports.get(&pod.pod_name(&member_namespace))?,
            ))
        })
        .collect();
    let unwatched = match &object.spec.pod_selector {
        Some(_) => Some(
            context
                .unwatched_pods
                .list_in_namespace(
                    &context.client,
                    &member_namespace,
                    context.arguments.node_agents == FeatureToggle::Enabled,
                )
                .await?,
        ),
        None => None,
    };
    let mut without_sidecar = unwatched.as_ref().map_or_else(Vec::new, |other_pods| {
        // The list goes by the role label, which a member can lose and any pod can have.
        let unlabelled = other_pods.active.iter().filter(|pod| {
            let name = pod.name.as_deref().unwrap_or_default();
            cache.pods.get(&member_namespace, name).is_none()
        });
        let labelled = (watched_pods.iter())
            .filter(|pod| !runs_member(pod) && !uses_host_network(pod) && !is_finished(pod))
            .map(|pod| &pod.metadata);
        uninjected_pod_names(unlabelled.chain(labelled), &name, members)
    });
    let injection = compute_injection_allowed_condition(context, members, &object, &pods);
    let accepted = match (rejection, group_object.as_deref(), policy) {
        (None, Some(group), Some(Ok(policy))) => Some(migration::AcceptedMember {
            context,
            member: &object,
            group,
            policy,
            pods: &member_pods,
        }),
        _ => None,
    };
    let (migration, plugin_policies) = match &accepted {
        Some(accepted) => {
            let others = unwatched.as_ref().map_or(&[][..], |it| &it.active);
            accepted.plan_migration(others, &without_sidecar).await?
        }
        None => (object.migration().cloned(), None),
    };
    // Do not add running pods to the group until the key servers can provide keys. During a
    // migration from plaintext to encryption, also wait until the GroupMember's status records the
    // migration step.
    let has_step = migration.is_none() || object.migration().is_some();
    let is_served = accepted.is_some() && registered.is_some() && has_step;
    if has_node_placement(&object) && is_served && can_inject_pods(&injection) {
        let waiting = without_sidecar;
        without_sidecar =
            add_pods_to_groups(context, &results.catalog, &member_namespace, waiting).await?;
    }
    let mut conditions: Vec<ConditionUpdate> = plaintext_warning.into_iter().collect();
    conditions.extend(
        accepted
            .iter()
            .flat_map(|it| it.build_migration_conditions(migration.as_ref())),
    );
    conditions.extend(plugin_policies);
    conditions.extend(accepted.iter().flat_map(|it| it.build_peer_conditions()));
    let uid = object.uid();
    let certified = uid.is_some_and(|uid| lock(&context.certified_gateways).contains(&uid));
    conditions.extend(gateway::build_gateway_condition(
        &object,
        certified,
        !pods.is_empty(),
    ));
    if let Some(other_pods) = &unwatched
        && pods.is_empty()
        && without_sidecar.is_empty()
    {
        let other_pods = pick_pods_for_selector_diagnosis(&object, other_pods, &watched_pods);
        conditions.extend(selector::build_no_matching_pods_condition(
            &object,
            &other_pods,
        ));
    }
    let has_unjoined_pods = !without_sidecar.is_empty();
    // A pod without a network sends nothing, and nothing that getvpn does would start it.
    if has_unjoined_pods {
        let pending = list_pods_without_network(&context.client, &member_namespace).await?;
        without_sidecar.retain(|name| pending.iter().all(|it| it.name.as_ref() != Some(name)));
    }
    pods.retain(|it| it.node.is_some());
    let inputs = MemberStatusInputs {
        member: &object,
        now: now(),
        rejection,
        group: group_object.as_deref(),
        pods: &pods,
        without_sidecar: &without_sidecar,
        registered: registered.as_deref(),
        reports: &reports,
        sidecar_image: &context.arguments.sidecar_image,
        injection,
    };
    let status = GroupMemberStatus {
        migration,
        traffic: accepted
            .as_ref()
            .filter(|_| !is_host)
            .and_then(|it| it.build_traffic_status())
            .filter(|it| it.reporting + it.silent > 0 || !it.edges.is_empty()),
        exposure: accepted.and_then(|it| it.build_unencrypted_flows_status()),
        ..compute_status_with_conditions(&inputs, conditions)
    };
    write_status(&state, &object, &status).await?;
    let starting = find_condition(&status.conditions, CONDITION_REGISTERED)
        .is_some_and(|it| it.reason == REASON_PODS_STARTING);
    let is_idle =
        !has_unjoined_pods && !starting && status.exposure.is_none() && status.traffic.is_none();
    let interval = status::migration_requeue_delay(object.migration(), status.migration.as_ref());
    Ok(Action::requeue(interval.unwrap_or_else(|| {
        with_jitter(if is_idle {
            RESYNC_INTERVAL
        } else {
            FAST_RESYNC_INTERVAL
        })
    })))
}

async fn write_status(
    state: &ControllerState,
    object: &GroupMember,
    status: &GroupMemberStatus,
) -> Result<(), Error> {
    let previous = object.status.as_ref();
    if status::write_if_changed(&state.context, object, previous, status, "GroupMember").await? {
        let previous = previous.cloned().unwrap_or_default();
        state
            .publish_events(object, build_status_change_events(&previous, status))
            .await;
    }
    Ok(())
}

/// Picks sample pods for diagnosing a selector that matches no active pod.
///
/// Returns a single matching pod if there is one, even if it has terminated. Otherwise returns up
/// to `MAX_PODS_FOR_DIAGNOSIS` pods from the namespace.
fn pick_pods_for_selector_diagnosis(
    member: &GroupMember,
    other_pods: &PodListing,
    watched_pods: &[Arc<Pod>],
) -> Vec<ObjectMeta> {
    let Some(selector) = &member.spec.pod_selector else {
        return Vec::new();
    };
    let watched_pods = watched_pods.iter().map(|pod| &pod.metadata);
    let all = other_pods
        .active
        .iter()
        .chain(&other_pods.terminated)
        .chain(watched_pods);
    let matches_selector = |pod: &&ObjectMeta| selector.matches(labels::get_all(pod));
    match all.clone().find(matches_selector) {
        Some(pod) => vec![pod.clone()],
        None => all.take(MAX_PODS_FOR_DIAGNOSIS).cloned().collect(),
    }
}

/// Builds the status condition that says whether sidecar injection is possible for this
/// GroupMember. `pods` lists the pods that already have a sidecar.
fn compute_injection_allowed_condition(
    context: &Context,
    members: &SelectorIndex<'_>,
    member: &GroupMember,
    pods: &[MemberPod],
) -> ConditionUpdate {
    let (member_namespace, name) = (member.namespace().unwrap_or_default(), member.name_any());
    if let Some(released) = migration::check_release(context, member, !pods.is_empty()) {
        return released;
    }
    let in_namespace = context.cache.pods.in_namespace(&member_namespace);
    let host_network =
        count_uninjectable_pods(in_namespace.iter().map(Arc::as_ref), &name, members);
    let namespaces = context.cache.namespaces.as_ref();
    let namespace =
        namespaces.and_then(|namespaces| namespaces.get_cluster_scoped(&member_namespace));
    if let Some(namespace) = &namespace
        && let Some(removed) =
            detect_removed_namespace_label(member, namespace.labels(), !pods.is_empty())
    {
        return removed;
    }
    let quota_conflict = context
        .cache
        .find_quota_conflict(&member_namespace, &member.spec.sidecar.resources);
    build_injection_allowed_condition(&InjectionInputs {
        quota_conflict: quota_conflict.as_deref(),
        on_node: has_node_placement(member),
        node_agents: context.arguments.node_agents == FeatureToggle::Enabled,
        applies_to_pods: member.spec.pod_selector.is_some() || !pods.is_empty() || host_network > 0,
        namespace: namespace.as_ref().map(|namespace| namespace.labels()),
        webhook: context.arguments.webhook == FeatureToggle::Enabled,
        host_network,
        no_tun_device: pods.iter().filter(|pod| pod.no_tun_device).count(),
    })
}
