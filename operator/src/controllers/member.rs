//! GroupMember controller: reports the state of the selected pods in the status.

mod migration;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use operator_core::conditions::{Finding, find};
use operator_core::group_member::coverage::{self, Place};
use operator_core::group_member::events::notices;
use operator_core::group_member::gateway;
use operator_core::group_member::pods::{MemberPod, is_concerned, outsiders, without_sidecar};
use operator_core::group_member::selector;
use operator_core::group_member::status::{Facts, PODS_STARTING, REGISTERED, status_with};
use operator_core::injection::{Circumstances, admits_pods, allowed};
use operator_core::labels;
use operator_core::selection::{Selectors, belongs};
use operator_core::sharing::GroupKey;
use runtime::lock;

use super::shared_state::Worker;
use crate::backoff::about;
use crate::cli::Switch;
use crate::context::Context;
use crate::error::Error;
use crate::node_agents::running_nodes;
use crate::node_agents::running_pods::{is_on_node, join};
use crate::sharing;
use crate::status::{self, now};
use crate::unwatched_pods::Pods;

/// Requeue interval for detecting stale member reports.
const PERIOD: Duration = Duration::from_secs(300);
/// Requeue interval while pods report flows or lack a sidecar, because no watch event signals the
/// end of either.
const SOON: Duration = Duration::from_secs(60);

/// Maximum number of pods whose labels are inspected to diagnose a selector that matches nothing.
const MOST_NEIGHBOURS: usize = 100;

pub(super) async fn reconcile(
    object: Arc<GroupMember>,
    worker: Arc<Worker>,
) -> Result<Action, Error> {
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let (own, name) = (object.namespace().unwrap_or_default(), object.name_any());
    let context = &worker.context;
    let stores = &context.stores;
    let judged = context.judgements.within(stores, &own);
    let findings = judged.borrow_dependent();
    let rejection = findings.judgement.rejection("GroupMember", &name);
    // Resolve the group only if it allows this namespace, so that the status leaks nothing about
    // other groups.
    let group = findings.catalog.group_of(&object).map(GroupKey::of);
    let group_object = group.and_then(|key| sharing::group(stores, key));
    let members = &findings.catalog.members;
    let registered = group.and_then(|key| worker.observations.get(key.namespace, key.name));
    let marked = stores.pods.within(&own);
    let agents = running_nodes(context);
    let concerned: Vec<&Pod> = marked
        .iter()
        .map(AsRef::as_ref)
        .filter(|pod| is_concerned(pod, &name, members))
        .collect();
    let (pods, places): (Vec<MemberPod>, Vec<Place>) = concerned
        .iter()
        .filter_map(|pod| {
            let mut view = MemberPod::new(pod)?;
            // A pod's readiness probe covers only the groups it was created with, not groups that
            // it joined later.
            view.ready &= registered.is_some() || belongs(pod, &name);
            if view.on_node
                && view
                    .node
                    .as_ref()
                    .is_some_and(|node| !agents.contains(node))
            {
                view.lose_agent();
            }
            Some((view, Place::of(pod)))
        })
        .unzip();
    // If the group has no policy, the group's own status reports the reason.
    let of_group = group.map(|key| (context.judgements.within(stores, key.namespace), key.name));
    let of_group = of_group.as_ref();
    let policy = of_group.and_then(|(judged, name)| judged.borrow_dependent().policies.get(name));
    let in_clear =
        policy.and_then(|policy| coverage::finding(policy.as_ref().ok()?, &object, &places));
    let reports: BTreeMap<_, _> = pods
        .iter()
        .filter_map(|pod| Some((pod.uid.clone(), context.reports.of_pod(&own, pod)?)))
        .collect();
    let unmarked = match &object.spec.pod_selector {
        Some(_) => Some(
            context
                .unmarked
                .within(
                    &context.client,
                    &own,
                    context.arguments.node_agents == Switch::Enabled,
                )
                .await?,
        ),
        None => None,
    };
    let mut without_sidecar = unmarked.as_ref().map_or_else(Vec::new, |there| {
        without_sidecar(&there.alive, &name, members)
    });
    let injection = injection(context, members, &object, &pods);
    let accepted = match (rejection, group_object.as_deref(), policy) {
        (None, Some(group), Some(Ok(policy))) => Some(migration::Accepted {
            context,
            member: &object,
            group,
            policy,
            pods: &concerned,
        }),
        _ => None,
    };
    let migration = match &accepted {
        Some(accepted) => accepted.migration(&without_sidecar).await?,
        None => object.migration().cloned(),
    };
    // Let running pods join only after keys are available and the first migration step is stored.
    let has_step = migration.is_none() || object.migration().is_some();
    let is_served = accepted.is_some() && registered.is_some() && has_step;
    if is_on_node(&object) && is_served && admits_pods(&injection) {
        let waiting = without_sidecar;
        without_sidecar = join(context, &findings.catalog, &own, waiting).await?;
    }
    let mut noticed: Vec<Finding> = in_clear.into_iter().collect();
    noticed.extend(
        accepted
            .iter()
            .flat_map(|it| it.conditions(migration.as_ref())),
    );
    let uid = object.uid();
    let certified = uid.is_some_and(|uid| lock(&context.gateways).contains(&uid));
    noticed.extend(gateway::finding(&object, certified, !pods.is_empty()));
    if let Some(there) = &unmarked
        && pods.is_empty()
        && without_sidecar.is_empty()
    {
        let there = neighbours(&object, there, &marked);
        noticed.extend(selector::finding(&object, &there));
    }
    let facts = Facts {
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
        exposure: accepted.and_then(|it| it.exposure()),
        ..status_with(&facts, noticed)
    };
    let before = object.status.as_ref();
    if status::write(context, &*object, before, &status, "GroupMember").await? {
        let before = before.cloned().unwrap_or_default();
        worker.emit(&*object, notices(&before, &status)).await;
    }
    let starting =
        find(&status.conditions, REGISTERED).is_some_and(|it| it.reason == PODS_STARTING);
    let resting = without_sidecar.is_empty() && !starting && status.exposure.is_none();
    let interval = status::migration_interval(object.migration(), status.migration.as_ref());
    Ok(Action::requeue(interval.unwrap_or_else(|| {
        about(if resting { PERIOD } else { SOON })
    })))
}

/// Samples the namespace's pods to diagnose the GroupMember's selector. Returns one matching pod,
/// even if terminated, or else up to `MAX_SAMPLED_PODS` other pods.
fn neighbours(member: &GroupMember, there: &Pods, marked: &[Arc<Pod>]) -> Vec<ObjectMeta> {
    let Some(selector) = &member.spec.pod_selector else {
        return Vec::new();
    };
    let marked = marked.iter().map(|pod| &pod.metadata);
    let all = there.alive.iter().chain(&there.ended).chain(marked);
    let fits = |pod: &&ObjectMeta| labels::fit(labels::of(pod), &selector.match_labels);
    match all.clone().find(fits) {
        Some(pod) => vec![pod.clone()],
        None => all.take(MOST_NEIGHBOURS).cloned().collect(),
    }
}

/// Returns the condition that reports whether sidecars can be injected into the GroupMember's pods.
/// `pods` are the pods that already have one.
fn injection(
    context: &Context,
    members: &Selectors<'_>,
    member: &GroupMember,
    pods: &[MemberPod],
) -> Finding {
    let (own, name) = (member.namespace().unwrap_or_default(), member.name_any());
    let in_namespace = context.stores.pods.within(&own);
    let host_network = outsiders(in_namespace.iter().map(Arc::as_ref), &name, members);
    let namespaces = context.stores.namespaces.as_ref();
    let namespace = namespaces.and_then(|namespaces| namespaces.get_global(&own));
    allowed(&Circumstances {
        on_node: is_on_node(member),
        node_agents: context.arguments.node_agents == Switch::Enabled,
        about_pods: member.spec.pod_selector.is_some() || !pods.is_empty() || host_network > 0,
        namespace: namespace.as_ref().map(|namespace| namespace.labels()),
        webhook: context.arguments.webhook == Switch::Enabled,
        host_network,
        no_tun_device: pods.iter().filter(|pod| pod.no_tun_device).count(),
    })
}
