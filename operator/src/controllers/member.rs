//! GroupMember controller: writes the status, and makes running pods join.

mod deletion;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use operator_core::cluster::View;
use operator_core::cluster::member::{MemberInputs, plan_host, plan_member};
use operator_core::feed::MembershipTopic;
use operator_core::member_status::events::build_status_change_events;
use operator_core::migration;
use operator_core::objects::labels;
use operator_core::resources::deletion::{is_in_effect, should_leave};
use operator_core::resources::group_sharing::{GroupKey, is_cross_namespace};
use operator_core::resources::host;
use operator_core::traffic::ledgers::Ledgers;
use runtime::lock;

use super::shared_state::ControllerState;
use crate::backoff::with_jitter;
use crate::cache::shared_index::Reader;
use crate::catch_up;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::by_name;
use crate::node_agents::add_pods_to_groups;
use crate::{host_records, status};

/// Maximum age of the plugin policies that a waiting migration reports.
const MAX_PLUGIN_POLICY_AGE: Duration = Duration::from_secs(2);
/// Delay before a change of the finalizers is repeated, if it has met a conflict.
const FINALIZER_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for noticing that a host has become silent, which causes no event.
const HOST_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Several times what it takes to read the state of a pod.
const TURN_FOR_EACH_POD: Duration = Duration::from_micros(3);

pub(super) async fn reconcile(
    member: Arc<GroupMember>,
    state: Arc<ControllerState>,
    reader: Arc<Reader>,
) -> Result<Action, Error> {
    if member.spec.host.is_some() {
        return reconcile_host(&member, &state, &reader).await;
    }
    let context = &state.context;
    if deletion::update_finalizer(context, &member).await? {
        return Ok(Action::requeue(FINALIZER_RETRY_INTERVAL));
    }
    if !is_in_effect(&member.metadata) {
        return Ok(Action::await_change());
    }
    wait_for_turn(&state, &member).await;
    let plugin_policies = &context.cache.plugin_policies;
    let replan = |joined| decide(&member, &state, &reader, joined, plan_member);
    let mut plan = replan(&[]);
    let mut joined = Vec::new();
    if !plan.joining.is_empty() && still_exists(context, &member).await? {
        joined = add_pods_to_groups(
            context,
            &member.namespace().unwrap_or_default(),
            plan.joining.clone(),
        )
        .await?;
    }
    if plan.may_begin {
        plugin_policies.refresh(MAX_PLUGIN_POLICY_AGE).await?;
    }
    if plan.may_begin || !joined.is_empty() {
        plan = replan(&joined);
    }
    if plan.advances {
        // A policy may have been created together with the request to encrypt.
        if plan.may_begin {
            plugin_policies.refresh(Duration::ZERO).await?;
        }
        catch_up_with_pods(context, &member).await?;
        catch_up::check_skipped_nodes(context, &member.namespace().unwrap_or_default()).await?;
        plan = replan(&joined);
    }
    write_status(&state, &member, &plan.status, plan.resync_interval).await
}

/// Each decision about a migration reads the state of every pod of the group. Migrations therefore
/// take turns, so that hundreds of them together get slower instead of taking a whole CPU.
async fn wait_for_turn(state: &ControllerState, member: &GroupMember) {
    if member.migration().is_none_or(|migration| migration.from.is_none()) {
        return;
    }
    let key = GroupKey::from_member(member);
    let pods = state.context.with_topic(key, |topic| topic.map_or(0, MembershipTopic::pod_count));
    let _turn = state.migration_turn.lock().await;
    tokio::time::sleep(TURN_FOR_EACH_POD * u32::try_from(pods).unwrap_or(u32::MAX)).await;
}

/// The group's controller evicts a removed host.
async fn reconcile_host(
    member: &GroupMember,
    state: &ControllerState,
    reader: &Reader,
) -> Result<Action, Error> {
    if host::current_name(member).is_some() {
        let status = decide(member, state, reader, &[], plan_host);
        return write_status(state, member, &status, HOST_POLL_INTERVAL).await;
    }
    // The host's certificates end with the CA of its group.
    let key = GroupKey::from_member(member);
    let is_group_gone = reader.read(|view| {
        view.is_listed(key.namespace) && (is_cross_namespace(member) || view.group(key).is_none())
    });
    if is_group_gone || host::status(member).is_none() {
        host_records::forget_retired(&state.context, member).await?;
    }
    Ok(Action::requeue(HOST_POLL_INTERVAL))
}

fn decide<T>(
    member: &GroupMember,
    state: &ControllerState,
    reader: &Reader,
    joined: &[String],
    plan: fn(&View<'_>, &MemberInputs<'_>, &mut Ledgers) -> T,
) -> T {
    let context = &state.context;
    let key = GroupKey::from_member(member);
    let registered = state.member_lists.get(key.namespace, key.name);
    let quota_conflict = context.cache.find_quota_conflict(
        &member.namespace().unwrap_or_default(),
        &member.spec.sidecar.resources,
    );
    let is_certified =
        member.uid().is_some_and(|uid| lock(&context.certified_gateways).contains(&uid));
    let peers = if should_leave(member) {
        context.cache.members.list(|peer| GroupKey::from_member(peer) == key)
    } else {
        Vec::new()
    };
    reader.read(|view| {
        context.with_topic(key, |topic| {
            let inputs = MemberInputs {
                member,
                topic,
                registered: registered.as_deref(),
                quota_conflict: quota_conflict.as_deref(),
                is_certified,
                joined,
                peers: &peers.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
            };
            plan(view, &inputs, &mut lock(&context.traffic).ledgers)
        })
    })
}

/// `unprotect` lets pods join again just after it has deleted their GroupMember, and the watch of
/// pods can be faster than that of GroupMembers.
async fn still_exists(context: &Context, member: &GroupMember) -> Result<bool, Error> {
    let namespace = member.namespace().unwrap_or_default();
    let api = Api::<GroupMember>::namespaced(context.client.clone(), &namespace);
    let listed = api.list_metadata(&by_name(&member.name_any())).await;
    let listed = listed.api_context(|| format!("list the GroupMembers of {namespace}"))?;
    Ok(listed.iter().any(|current| current.uid() == member.uid()))
}

/// Waits until the index has every scheduled pod that `member` selects.
pub(super) async fn catch_up_with_pods(
    context: &Context,
    member: &GroupMember,
) -> Result<(), Error> {
    let Some(selector) = &member.spec.pod_selector else {
        return Ok(());
    };
    let namespace = member.namespace().unwrap_or_default();
    let selector = labels::format_pod_selector(selector);
    catch_up::wait_for_pods(context, Some(&namespace), &selector).await
}

async fn write_status(
    state: &ControllerState,
    member: &GroupMember,
    status: &GroupMemberStatus,
    resync_interval: Duration,
) -> Result<Action, Error> {
    let previous = member.status.as_ref();
    if status::write_if_changed(&state.context, member, previous, status, "GroupMember").await? {
        let previous = previous.cloned().unwrap_or_default();
        state.publish_events(member, build_status_change_events(&previous, status)).await;
    }
    let delay = if status.leaving == member.leaving() {
        migration::requeue_delay(member.migration(), status.migration.as_ref(), &status::now())
    } else {
        Some(migration::NEXT_STEP_DELAY)
    };
    Ok(Action::requeue(delay.unwrap_or_else(|| with_jitter(resync_interval))))
}
