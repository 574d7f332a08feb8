//! Decides when a stricter `outgoingPlaintext` takes effect, and whether it holds for every pod
//! (ADR 36).

use std::collections::BTreeSet;

use crds::enrolment::NodeLimitation;
use crds::feed::{
    DroppedFlow, ExposureReason, Flow, FlowDirection, PlaintextReport, TrafficReport,
};
use crds::v1alpha1::{
    BlockedFlows, FailureMode, IpFamily, MigrationStatus, MigrationStep, OutgoingPlaintext,
    Problem, Rehearsal, Severity,
};

use super::migration::{AcceptedMember, is_stuck};
use crate::health::Subject;
use crate::member_status::node_limitations::{REASON_VOLATILE_CNI_DIRECTORY, is_affected};
use crate::migration::REASON_REHEARSAL_PASSED;
use crate::migration::plaintext::{
    CONDITION_PLAINTEXT_FORBIDDEN, REASON_MEMBER_TOO_OLD, REASON_PLAINTEXT_IN_USE,
    REASON_REHEARSING,
};
use crate::migration::pods::{FLOW_REPORT_SECONDS, target_outgoing_plaintext};
use crate::objects::conditions::{ConditionUpdate, is_condition_true};
use crate::objects::list_utils::join_truncated;
use crate::resources::deletion::should_leave;
use crate::resources::strictness::{
    current_outgoing_plaintext, desired_outgoing_plaintext, family_of, knows_pod_networks,
};
use crate::traffic::drops::DropKind;
use crate::workload::Workload;

/// With the default `migration.holdSeconds`, a rehearsal takes five minutes.
const HOLDS_PER_REHEARSAL: u32 = 10;

/// The reason of the condition, and its message.
type Obstacle = (&'static str, String);

pub(super) struct PlaintextStatus {
    /// The next `status.outgoingPlaintext`.
    pub(super) limit: OutgoingPlaintext,
    pub(super) condition: Option<ConditionUpdate>,
}

/// Fails if there are any `names`, which follow the `message`.
fn check(
    reason: &'static str,
    message: &str,
    names: impl IntoIterator<Item = String>,
) -> Result<(), Obstacle> {
    match join_truncated(names.into_iter().collect::<BTreeSet<_>>()) {
        Some(names) => Err((reason, format!("{message}: {names}"))),
        None => Ok(()),
    }
}

impl AcceptedMember<'_> {
    /// `migration` is the next `status.migration`.
    pub(super) fn plan_outgoing_plaintext(
        &self,
        migration: Option<&MigrationStatus>,
    ) -> PlaintextStatus {
        let target = if self.is_released() {
            OutgoingPlaintext::Allow
        } else {
            target_outgoing_plaintext(self.group, self.member)
        };
        let current = current_outgoing_plaintext(self.member);
        let encrypts = migration.is_none_or(|status| status.step >= MigrationStep::Bidirectional);
        let rehearsal = if target <= current {
            Ok(())
        } else if !encrypts {
            Err((REASON_REHEARSING, "waiting for the pods to encrypt".to_owned()))
        } else if self.member.migration().is_none() {
            // The pods are new, or had the limit from an earlier GroupMember.
            Ok(())
        } else {
            self.check_rehearsal(target)
        };
        let limit = if rehearsal.is_ok() { target } else { current };
        let is_requested = desired_outgoing_plaintext(self.group, self.member)
            > OutgoingPlaintext::Allow
            && self.is_for_pods()
            && !should_leave(self.member);
        let condition = is_requested.then(|| {
            match rehearsal.and_then(|()| self.check_guarantee(limit, migration)) {
                Ok(()) => build_true_condition(limit, limit > self.member.spec.outgoing_plaintext),
                Err((reason, message)) => {
                    ConditionUpdate::new(CONDITION_PLAINTEXT_FORBIDDEN, false, reason, message)
                }
            }
        });
        PlaintextStatus { limit, condition }
    }

    /// Returns the pods that can send, each with its latest report.
    fn list_reports(&self) -> Vec<(&Workload, Option<&TrafficReport>)> {
        let pods = self.pods.iter().copied().filter(|pod| pod.is_active());
        pods.map(|pod| (pod, self.pod_state(pod).and_then(|state| Some(state.report?.0)))).collect()
    }

    fn name_pods(&self, predicate: impl Fn(Option<&TrafficReport>) -> bool) -> Vec<String> {
        let reports = self.list_reports().into_iter();
        reports.filter(|(_, report)| predicate(*report)).map(|(pod, _)| pod.describe()).collect()
    }

    fn check_versions(&self) -> Result<(), Obstacle> {
        let old = self.name_pods(|report| report.is_some_and(|report| report.plaintext.is_none()));
        check(REASON_MEMBER_TOO_OLD, "these members are too old to limit their plaintext", old)
    }

    fn check_rehearsal(&self, target: OutgoingPlaintext) -> Result<(), Obstacle> {
        self.check_versions()?;
        let is_rehearsal = self.member.spec.rehearsal == Rehearsal::Enabled;
        if self.member.spec.active_plaintext == BlockedFlows::Cut && !is_rehearsal {
            return Ok(());
        }
        let reports = self.list_reports();
        let mut blocked = Vec::new();
        for (pod, report) in &reports {
            let plaintext = report.iter().flat_map(|report| &report.plaintext);
            let flows = plaintext.flat_map(|plaintext| &plaintext.blocked);
            blocked.extend(flows.map(|flow| describe_flow(pod, flow)));
        }
        check(REASON_PLAINTEXT_IN_USE, "it would drop these flows", blocked)?;
        let has = |report: Option<&TrafficReport>, test: &dyn Fn(&PlaintextReport) -> bool| {
            report.is_some_and(|report| report.plaintext.as_deref().is_some_and(test))
        };
        let overflowing = self.name_pods(|report| has(report, &|report| report.is_incomplete));
        check(REASON_PLAINTEXT_IN_USE, "these pods have too many flows to list", overflowing)?;
        // A pod whose other GroupMember is stricter has nothing left to rehearse.
        let is_known = |report: &PlaintextReport| report.rehearsed.max(report.enforced) >= target;
        let silent = self.name_pods(|report| !has(report, &is_known));
        check(REASON_REHEARSING, "waiting for the flows of", silent)?;

        let hold = self.group.spec.migration.as_ref().map_or(0, |spec| spec.hold_seconds);
        let hold = hold.max(FLOW_REPORT_SECONDS).unsigned_abs();
        // Unlike a step of a migration, the limit is not rolled back when it drops a rare flow.
        let seconds = hold.saturating_mul(HOLDS_PER_REHEARSAL).min(PlaintextReport::RECENT_SECONDS);
        let seconds = seconds.max(hold);
        let observed = reports.iter().filter_map(|(pod, _)| {
            let (report, age) = self.pod_state(pod)?.report?;
            // A member reports at once if a flow appears.
            Some(u64::from(report.observed_seconds) + age.as_secs())
        });
        if observed.max().is_some_and(|observed| observed < seconds.into()) {
            let message = format!(
                "watching the flows of a pod for {seconds} s; `activePlaintext: Cut` skips this"
            );
            return Err((REASON_REHEARSING, message));
        }
        if is_rehearsal {
            let message = "the rehearsal found no flow that it would drop".to_owned();
            return Err((REASON_REHEARSAL_PASSED, message));
        }
        Ok(())
    }

    /// Checks that nothing lets a pod send plaintext in spite of `limit`.
    fn check_guarantee(
        &self,
        limit: OutgoingPlaintext,
        migration: Option<&MigrationStatus>,
    ) -> Result<(), Obstacle> {
        let fail = |reason, message: &str| Err((reason, message.to_owned()));
        if !self.has_member_to_member_rule() {
            return fail("NoRuleBetweenMembers", "add a rule with `between: Members` to the group");
        }
        if limit == OutgoingPlaintext::Allow
            || migration.is_some_and(|status| status.step == MigrationStep::InboundOnly)
        {
            return fail("NotEncrypting", "the pods send plaintext to members too");
        }
        if migration.is_some_and(|status| !status.held_back.is_empty()) {
            return fail(
                REASON_REHEARSING,
                "waiting for other namespaces; see the condition Migrated",
            );
        }
        if self.member.spec.failure_mode == FailureMode::FailOpen {
            return fail("FailOpen", "with `failureMode: FailOpen`, a pod starts with plaintext");
        }
        self.check_versions()?;
        // The status of a pod may lag, and one that is being deleted can run for hours.
        let may_run = |pod: &&&Workload| {
            pod.node.is_some()
                && !(pod.is_finished
                    || pod.uses_host_network
                    || is_stuck(self.view, self.member, pod))
        };
        let running = self.unjoined.iter().chain(self.terminating).filter(may_run);
        check(REASON_REHEARSING, "these pods have no member", running.map(|pod| pod.describe()))?;
        let volatile = self.pods.iter().filter(|pod| {
            let report = self.view.report(&pod.uid).filter(|_| pod.counts_as_member());
            is_affected(pod, report, NodeLimitation::VolatileCniDirectory)
        });
        let message = "until they restart once, a reboot lets these pods send plaintext";
        check(REASON_VOLATILE_CNI_DIRECTORY, message, volatile.map(|pod| pod.describe()))?;

        // A pod that starts later has the limit from its first packet, before its first report.
        let conditions = self.member.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let was_confirmed = is_condition_true(conditions, CONDITION_PLAINTEXT_FORBIDDEN)
            && limit <= current_outgoing_plaintext(self.member);
        let is_behind = |pod: &&&Workload| match self.pod_state(pod).and_then(|state| state.report)
        {
            Some((report, _)) => report.plaintext.iter().all(|report| report.enforced < limit),
            None => !was_confirmed,
        };
        let behind = self.pods.iter().filter(may_run).filter(is_behind);
        let names = behind.map(|pod| pod.describe());
        check(REASON_REHEARSING, "waiting for the confirmation of", names)?;
        if was_confirmed { Ok(()) } else { self.check_earlier_servers(migration) }
    }

    /// A server keeps responding with plaintext on a connection from before the migration, until its
    /// roster says that the caller encrypts. A migration skips silent members, so this must not.
    fn check_earlier_servers(&self, migration: Option<&MigrationStatus>) -> Result<(), Obstacle> {
        let earlier = self.pods.iter().filter(|pod| {
            pod.member.is_adopted
                || migration.is_some_and(|status| pod.created.as_ref() <= Some(&status.since_time))
        });
        let states = earlier.filter_map(|pod| self.pod_state(pod));
        let Some(announced) = states.map(|state| state.step_since.max(state.addresses_since)).max()
        else {
            return Ok(());
        };
        let roster = self.topic.iter().flat_map(|topic| topic.pod_states(self.view.now.instant));
        let behind = roster.filter(|pod| pod.applied < announced && !pod.is_host);
        let nodes = behind.map(|pod| format!("`{}`", pod.node));
        check(REASON_REHEARSING, "waiting for the group's members on these nodes", nodes)
    }

    pub(super) fn list_plaintext_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut recorder = Subject::from(self.member).recorder(&mut problems);
        let mut dropped = BTreeSet::new();
        let mut unknown = BTreeSet::new();
        for (pod, report) in self.list_reports() {
            let flows = report.iter().flat_map(|report| &report.flows).map(|(flow, _)| flow);
            let refused = flows.filter(|flow| {
                (flow.direction, flow.reason) == (FlowDirection::Outbound, ExposureReason::Refused)
            });
            dropped.extend(refused.map(|flow| describe_flow(pod, flow)));
            unknown.extend(pod.addresses.iter().copied().map(family_of));
        }
        if let Some(flows) = join_truncated(dropped)
            && let Some(kind) = DropKind::find("plaintext_forbidden")
        {
            let message = format!("flows were dropped, because they are not encrypted: {flows}");
            recorder.add(Severity::Note, "PlaintextBlocked", &message, kind.remedy);
        }
        unknown.retain(|family| !knows_pod_networks(self.group, *family));
        let names = unknown.into_iter().map(|family| match family {
            IpFamily::V4 => "IPv4".to_owned(),
            _ => "IPv6".to_owned(),
        });
        if target_outgoing_plaintext(self.group, self.member) == OutgoingPlaintext::AllowPublic
            && let Some(names) = join_truncated(names)
        {
            let message = format!(
                "the cluster's pod networks for {names} are unknown, so `outgoingPlaintext: AllowPublic` allows no such address"
            );
            let remedy = "list all pod networks in the group's `spec.clusterNetworks`, or in the chart value `protect.clusterNetworks`";
            recorder.add_warning("PodNetworksUnknown", &message, remedy);
        }
        problems
    }
}

fn build_true_condition(limit: OutgoingPlaintext, is_minimum: bool) -> ConditionUpdate {
    let message = if limit == OutgoingPlaintext::AllowPublic {
        "the pods open unencrypted connections only to public addresses, and under exceptions"
    } else {
        "the pods open unencrypted connections only under exceptions"
    };
    let source = if is_minimum { ", as the group's `minimum` requires" } else { "" };
    ConditionUpdate::new(
        CONDITION_PLAINTEXT_FORBIDDEN,
        true,
        "Enforced",
        format!("{message}{source}"),
    )
}

/// A tenant can read the result, so it names the peer only by its address.
fn describe_flow(pod: &Workload, flow: &Flow) -> String {
    let mut dropped = DroppedFlow::new("", flow.direction, 0);
    (dropped.protocol, dropped.port) = (flow.protocol, flow.port);
    let port = dropped.describe_port().unwrap_or_else(|| format!("protocol {}", flow.protocol));
    let remark =
        if flow.reason == ExposureReason::Migrating { " (does not encrypt yet)" } else { "" };
    format!("`{}` to `{}` {port}{remark}", pod.owner, flow.peer)
}
