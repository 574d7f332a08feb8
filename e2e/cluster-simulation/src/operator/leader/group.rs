//! The controller of the GetVpnGroup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus};
use operator_core::cluster::group::GroupMemory;
use operator_core::cluster::group::sync::{PolicySync, Request, SyncOutcome};
use operator_core::cluster::group::{FAST_POLL_INTERVAL, GroupPlanner, KeyServerSet, Requeue};
use operator_core::cluster::groups::{RegisteredMembers, describe_waiting_deletion};
use operator_core::cluster::{Object, ObjectKind, View};
use operator_core::feed::MembershipTopic;
use operator_core::objects::status_writes::needs_precondition;
use serde_json::json;

use super::{GROUP_KEY, Leader, Pass, has_caught_up};
use crate::manifests::{GROUP, SYSTEM, parse};
use crate::operator::Replica;
use crate::{Context, Invariant};

#[derive(Default)]
pub(super) struct GroupController {
    /// `None` while the key servers lack the group.
    pub(super) registered: Option<Arc<RegisteredMembers>>,
    memory: GroupMemory,
    pass: Option<Pass>,
}

impl Leader {
    pub(in crate::operator) fn is_group_due(&self, replica: &Replica, cx: &Context) -> bool {
        replica.group.as_ref().is_some_and(|group| {
            self.group.pass.as_ref().is_none_or(|pass| {
                pass.version != group.metadata.resource_version
                    || pass.is_due(&replica.index, cx.now)
            })
        })
    }

    /// `identities` are those of the registered members.
    pub(in crate::operator) fn reconcile_group(
        &mut self,
        identities: BTreeSet<String>,
        replica: &Replica,
        cx: &mut Context,
    ) {
        let Some(group) = &replica.group else { return };
        let view = replica.index.view(cx.clock());
        let is_current =
            cx.api.group().is_some_and(|stored| stored.metadata.uid == group.metadata.uid);
        let mut delay = FAST_POLL_INTERVAL;
        if is_current
            && group.metadata.deletion_timestamp.is_some()
            && describe_waiting_deletion(&view, group).is_none()
            && replica.members.keys().all(|namespace| has_caught_up(&view, namespace, cx))
        {
            cx.record("a deleted group goes", "");
            cx.api.delete(ObjectKind::Group, SYSTEM, GROUP);
            cx.key_servers.lose_state();
            self.group = GroupController::default();
        } else if is_current && let Some(planner) = GroupPlanner::new(group, view.settings(SYSTEM))
        {
            let before = self.group.registered.clone();
            delay =
                self.group.carry_out(planner, &view, self.feeds.topic(GROUP_KEY), identities, cx);
            if self.group.registered != before {
                self.member_passes.clear();
            }
        }
        self.group.pass = Some(Pass {
            version: group.metadata.resource_version.clone(),
            reads: view.into_reads(),
            requeue_at: cx.now + delay,
        });
    }
}

impl GroupController {
    /// Returns the delay until the next reconciliation.
    fn carry_out(
        &mut self,
        mut planner: GroupPlanner<'_>,
        view: &View<'_>,
        topic: Option<&MembershipTopic>,
        identities: BTreeSet<String>,
        cx: &mut Context,
    ) -> Duration {
        let group = planner.group;
        let memory = &mut self.memory;
        let observed = cx.key_servers.observe();
        let mut set = KeyServerSet { observed, is_queried: true, ..KeyServerSet::default() };
        let desired = planner.plan_policy(view, memory);
        let policy = desired.policy.as_ref();
        let mut sync = PolicySync::new(group, policy, Vec::new(), &mut set.observed, memory);
        let mut synced = SyncOutcome { rows: self.registered.clone(), ..SyncOutcome::default() };
        if send_requests(&mut sync, group, view, topic, cx) {
            sync.finish(&mut synced);
            let stored = set.observed.formation().zip(set.observed.find_group(GROUP));
            synced.rows = stored.map(|_| Arc::new(list_members(identities)));
            synced.evicted = stored.map(|(formation, status)| {
                memory.record_evictions(formation, status, cx.key_servers.evicted.clone())
            });
        } else {
            planner.record_transient_error("the request has timed out".to_owned());
        }
        self.registered.clone_from(&synced.rows);
        let plan = planner.plan_status(view, topic, &desired, &set, synced, memory);
        write_status(group, plan.status, cx);
        match plan.requeue {
            Requeue::After(interval) => interval,
            Requeue::Transient(_) | Requeue::Stalled(_) => FAST_POLL_INTERVAL,
        }
    }
}

/// Returns `false` if a request or its response is lost.
fn send_requests(
    sync: &mut PolicySync<'_>,
    group: &GetVpnGroup,
    view: &View<'_>,
    topic: Option<&MembershipTopic>,
    cx: &mut Context,
) -> bool {
    while let Some(request) = sync.next_request(view, topic) {
        if cx.chance(0.1) {
            return false;
        }
        let servers = &mut cx.key_servers;
        match request {
            Request::ReadPolicy => sync.handle_policy(servers.policy.clone().expect("a group")),
            Request::PutPolicy(policy) => {
                sync.handle_put(Ok(servers.put(*policy)));
                check_evictions(group, cx);
            }
            Request::RestoreEvictions(identities) => {
                servers.evicted.extend(identities);
                cx.record("evictions are restored", "");
            }
            Request::RetireHost(_) => unreachable!("the host keeps its token"),
        }
        if cx.chance(0.1) {
            return false;
        }
    }
    true
}

fn check_evictions(group: &GetVpnGroup, cx: &mut Context) {
    let recorded = group.status.iter().flat_map(|status| &status.evicted);
    let mut recorded = recorded.flat_map(|evicted| &evicted.identities);
    if cx.key_servers.is_open()
        && let Some(admitted) =
            recorded.find(|identity| !cx.key_servers.evicted.contains(*identity))
    {
        cx.fail(Invariant::EvictionsOutliveKeyServers, format!("{admitted} can register"));
    }
}

fn list_members(identities: BTreeSet<String>) -> RegisteredMembers {
    let row: crds::admin::status::MemberRow = parse(json!({
        "identity": "", "registrationId": "", "address": "192.0.2.1:848", "keyServer": "",
        "senderIds": [], "registeredUnixMs": 0, "missedRekeys": 0, "acknowledges": false,
    }));
    identities.into_iter().map(|identity| (identity, row.clone())).collect()
}

fn write_status(seen: &GetVpnGroup, status: GetVpnGroupStatus, cx: &mut Context) {
    let Some(stored) = cx.api.group() else { return };
    if seen.status.as_ref() == Some(&status) || stored.status.as_ref() == Some(&status) {
        return;
    }
    let is_outdated = stored.metadata.resource_version != seen.metadata.resource_version;
    if is_outdated && needs_precondition(&json!(seen.status), &json!(status)) {
        return;
    }
    let admitted: Vec<_> =
        status.admissions.iter().flatten().map(|entry| &entry.namespace).collect();
    let waiting = status.migration.as_ref().and_then(|migration| migration.waiting_for.as_ref());
    cx.trace(format_args!(
        "the group records {admitted:?}; announcements: {:?}; waits for: {waiting:?}",
        status.flow_announcements
    ));
    cx.api.put(Object::Group(Box::new(GetVpnGroup { status: Some(status), ..stored.clone() })));
}
