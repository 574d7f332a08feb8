//! Migrates a GroupMember's pods between plaintext and encryption. Applies to groups that encrypt
//! with a `between: Members` rule.

mod held_back;
mod problems;
mod readiness;
mod release;
mod silence;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::TrafficReport;
use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional, Strict};
use crds::v1alpha1::{
    BlockedFlows, ExposureReason, FlowDirection, GetVpnGroup, GroupMember, MemberDirection,
    MigrationStatus, OutgoingPlaintext, Outsiders, WaitingReason,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;

use super::{
    Blocker, Check, MigrationBlockers, MigrationPlanner, format_problem_and_affected_objects,
    is_released, networks, wait_for, wait_if,
};
use crate::feed::PodState;
use crate::link;
use crate::objects::list_utils::sorted_unique;
use crate::resources::deletion::desired_direction;
use crate::resources::filtering::announces_flows;
use crate::resources::strictness::{
    current_outgoing_plaintext, desired_outgoing_plaintext, desired_outsiders,
};
use crate::workload::Workload;
use problems::Findings;

/// Maximum length of `waitingFor` and `failure`. The API server refuses a longer one.
const MAX_MESSAGE_LEN: usize = 8192;
/// Number of connectivity checks that each pod must run before the migration advances. A pod probes
/// its peers once per second.
const MIN_PROBE_ROUNDS: u32 = 3;
/// Time in which every member reads and reports its flows, in seconds.
pub const FLOW_REPORT_SECONDS: i32 = 10;
/// Maximum age of a "new" pod, in seconds.
///
/// Constant pod churn could block a migration step forever. The operator therefore stops waiting
/// for new pods once the step has lasted twice this time.
const NEW_POD_MAX_AGE_SECONDS: i64 = 15;
/// Maximum age of a pod's status report. Older reports are ignored. During a migration, each pod
/// reports every second.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

/// Returns the target migration step for the GroupMember's `direction` and `outsiders` settings.
pub fn target_step(group: &GetVpnGroup, member: &GroupMember) -> MigrationStep {
    let step = match desired_direction(member) {
        MemberDirection::Inherit => networks::target_step(group),
        MemberDirection::InboundOnly => InboundOnly,
        MemberDirection::InboundOptional => InboundOptional,
        MemberDirection::Bidirectional => Bidirectional,
    };
    let is_strict = step == Bidirectional && desired_outsiders(group, member) == Outsiders::Deny;
    if is_strict { Strict } else { step }
}

/// Returns the `direction` for the pods' configuration. This is normally the GroupMember's
/// `spec.direction`.
///
/// Encryption must be turned off gradually, by taking the migration steps in reverse. Until that is
/// done, this function returns `Inherit`, so the pods follow the group's direction.
pub fn direction_for_pod_config(group: &GetVpnGroup, member: &GroupMember) -> MemberDirection {
    match member.migration() {
        Some(status) if status.step.min(Bidirectional) > target_step(group, member) => {
            MemberDirection::Inherit
        }
        _ => desired_direction(member),
    }
}

/// Returns whether the GroupMember's pods currently reject connections from non-members.
pub fn denies_non_members(group: &GetVpnGroup, member: &GroupMember) -> bool {
    desired_outsiders(group, member) == Outsiders::Deny
        && member.migration().is_none_or(|it| it.step == Strict)
}

/// Returns the limit on outgoing plaintext that the pods must reach. Pods that are to send plaintext
/// to members cannot have one.
pub fn target_outgoing_plaintext(group: &GetVpnGroup, member: &GroupMember) -> OutgoingPlaintext {
    if target_step(group, member) == InboundOnly {
        OutgoingPlaintext::Allow
    } else {
        desired_outgoing_plaintext(group, member)
    }
}

/// Returns the limit that the pods enforce now. Without a migration, nothing rehearses it.
pub fn enforced_outgoing_plaintext(group: &GetVpnGroup, member: &GroupMember) -> OutgoingPlaintext {
    let target = target_outgoing_plaintext(group, member);
    match member.migration() {
        Some(_) => target.min(current_outgoing_plaintext(member)),
        None => target,
    }
}

/// The observed cluster state that determines a GroupMember's next migration step.
pub struct MemberMigrationInputs<'a> {
    pub controller: MigrationPlanner<'a>,
    pub status: &'a MigrationStatus,
    pub group: &'a GetVpnGroup,
    /// The group's GroupMembers in all allowed namespaces.
    pub members: &'a [&'a GroupMember],
    /// The member pods of the migrating GroupMember, or its host.
    pub pods: &'a [&'a Workload],
    /// Names of the pods that the GroupMember selects but that are not members yet.
    pub not_joined: &'a [String],
    /// Names of the selected pods that are being deleted, and send plaintext until they stop.
    pub terminating: &'a [String],
    /// Service endpoints of the namespace whose pods are gone. They would get plaintext.
    pub stale_endpoints: &'a BTreeSet<IpAddr>,
    /// All pods of the group.
    pub roster: &'a [PodState<'a>],
    /// Whether an address is that of a member in a linked cluster.
    pub is_linked_member: &'a dyn Fn(IpAddr) -> bool,
    /// Names of the nodes that are not ready.
    pub unready_nodes: &'a BTreeSet<String>,
    /// The NetworkPolicies of the GroupMember's namespace.
    pub network_policies: &'a [&'a NetworkPolicy],
    /// A status message if encryption would bypass a policy of the network plugin.
    pub plugin_policies: Option<&'a str>,
    /// Whether the GroupMember's `spec.rehearsal` is `Enabled`.
    pub is_rehearsal: bool,
    /// The GroupMember's `spec.activeOutsiders`.
    pub active_outsiders: BlockedFlows,
    /// Whether the group's `status.admissions` says that the GroupMember's pods encrypt.
    pub is_recorded: bool,
}

/// The GroupMember's pods that the migration waits for.
struct OwnPods<'a> {
    uids: BTreeSet<&'a str>,
    /// The states of those that are on the roster.
    states: Vec<&'a PodState<'a>>,
}

impl MemberMigrationInputs<'_> {
    /// Moves the migration by at most one step and returns the new status.
    pub fn advance(&self) -> MigrationStatus {
        let status = self.status;
        let own = self.select_own_pods();
        let findings = self.collect_findings(&own);
        let mut blockers = self.find_blockers(&own, &findings);
        if !self.is_overdue_for_other_namespaces(&findings) {
            // Most problems go away by themselves, so wait a little for them first.
            let problem = self.describe_other_namespaces(&findings);
            if status.step < self.controller.goal.min(Bidirectional) {
                blockers.ready = blockers.ready.and(wait_for(problem))
            } else {
                blockers.applied = blockers.applied.and(wait_for(problem))
            }
        }
        let held_back = self.follow_held_back(&own, &findings);
        if status.step == self.controller.goal {
            blockers.applied = blockers
                .applied
                .and(wait_for(held_back::describe(&held_back)))
                .and_then(|()| self.check_before_completing());
        }
        let mut next = self.controller.advance_migration(status, || blockers);
        if next.step > InboundOnly {
            next.held_back = held_back;
            self.hold_back_new_namespaces(&mut next, &findings);
            let held_back = held_back::describe(&next.held_back);
            if let (Some(reason), Some(held_back)) = (&mut next.waiting_for, held_back)
                && next.step < self.controller.goal
                && next.waiting_reason != Some(WaitingReason::Paused)
            {
                *reason = format!("{reason}; {held_back}");
            }
        }
        next.unstable_pods = match (status.step, next.step) {
            (InboundOnly, InboundOptional) => self.list_unstable_pods(),
            (_, InboundOptional) => status.unstable_pods.clone(),
            _ => Vec::new(),
        };
        for message in next.waiting_for.iter_mut().chain(&mut next.failure) {
            message.truncate(message.floor_char_boundary(MAX_MESSAGE_LEN));
        }
        next
    }

    fn select_own_pods(&self) -> OwnPods<'_> {
        let is_new = |pod: &Workload| {
            let created = pod.created.as_ref();
            created.is_some_and(|it| {
                self.controller.now.0.as_second() - it.0.as_second() < NEW_POD_MAX_AGE_SECONDS
            })
        };
        let states: HashMap<_, _> = self.roster.iter().map(|it| (it.uid, it)).collect();
        let find_state = |pod: &Workload| states.get(pod.uid.as_str()).copied();
        let running = self.pods.iter().filter(|pod| {
            let is_skipped = find_state(pod).map_or_else(
                || self.is_turning_off() && self.is_on_unready_node(pod),
                |it| self.is_skipped(it),
            );
            pod.is_active() && !is_skipped
        });
        let skips_new = self.is_overdue() && !running.clone().all(|it| is_new(it));
        let running = running.filter(|it| !(skips_new && is_new(it)));
        let uids: BTreeSet<&str> = running.map(|it| it.uid.as_str()).collect();
        let states = self.roster.iter().filter(|it| uids.contains(it.uid));
        OwnPods { states: states.collect(), uids }
    }

    fn find_blockers(&self, own: &OwnPods<'_>, findings: &Findings<'_>) -> MigrationBlockers {
        let ready = match self.status.step {
            InboundOnly => self.check_before_encrypting(own, findings),
            InboundOptional => self.check_before_refusing_plaintext(own, findings),
            Bidirectional | Strict => self.check_before_refusing_outsiders(&own.states),
        };
        let plugin_policies = self
            .plugin_policies
            .filter(|_| self.status.step == InboundOnly && self.controller.goal > InboundOnly);
        // Name what needs a decision even while the members are still starting.
        let not_applied =
            self.describe_unconfirmed_step(own, findings).map(|reason| match plugin_policies {
                Some(policies) => format!("{policies}; {reason}"),
                None => reason,
            });
        MigrationBlockers {
            applied: wait_for(not_applied),
            ready,
            working: wait_for(findings.own.describe_failure())
                .and_then(|()| wait_for(self.describe_newly_unready_pods())),
        }
    }

    fn check_before_refusing_plaintext(&self, own: &OwnPods<'_>, findings: &Findings<'_>) -> Check {
        wait_for(self.describe_breakage(&findings.own, InboundOptional))?;
        wait_for(self.describe_pods_without_probes(own))?;
        wait_for(findings.own.describe_pending_probes())?;
        wait_for(self.describe_stale_endpoints())
    }

    fn check_pods_have_started(&self, own: &OwnPods<'_>) -> Check {
        wait_for(self.describe_pods_without_member())?;
        // The operator may not yet have seen every pod that has just joined the group.
        let is_early = self.seconds_in_step() < MIN_PROBE_ROUNDS.into();
        wait_if(is_early, "waiting for the pods to join")?;
        wait_for(self.describe_pods_without_probes(own))?;
        wait_for(self.describe_terminating_pods_without_keys())
    }

    /// Evaluates the rehearsal, which is the step `InboundOnly`.
    fn check_before_encrypting(&self, own: &OwnPods<'_>, findings: &Findings<'_>) -> Check {
        let duration = self.controller.spec.hold_seconds.max(FLOW_REPORT_SECONDS);
        let reports = own.states.iter().filter_map(|it| it.report);
        let observed = reports.map(|(it, _)| i64::from(it.observed_seconds)).max();
        let is_short = observed.is_some_and(|it| it.min(self.seconds_in_step()) < duration.into());
        let may_drop = findings.has_network_policies
            || announces_flows(self.group)
            || link::list_active(self.group).next().is_some();
        let watching = wait_if(
            is_short && (may_drop || self.is_rehearsal),
            format!("watching the unencrypted traffic for {duration} s"),
        );
        let plugin_policies = self.plugin_policies.map(str::to_owned);
        let breakage = self.describe_breakage(&findings.own, InboundOnly);
        if !self.is_rehearsal {
            wait_for(plugin_policies)?;
            wait_for(self.describe_earlier_migration_in_progress())?;
            wait_for(breakage)?;
            self.check_pods_have_started(own)?;
            wait_for(findings.own.describe_pending_probes())?;
            return watching;
        }
        self.check_pods_have_started(own)?;
        watching?;
        let all = [plugin_policies, breakage, self.describe_other_namespaces(findings)];
        let failures: Vec<_> = all.into_iter().flatten().collect();
        let (reason, message) = if failures.is_empty() {
            let message = "the rehearsal found nothing that encryption would break";
            (WaitingReason::RehearsalPassed, message.to_owned())
        } else {
            (
                WaitingReason::RehearsalFailed,
                format!("the rehearsal failed: {}", failures.join("; ")),
            )
        };
        Err(Blocker { reason: Some(reason), message })
    }

    /// Waits while the condition `Migrated` would be wrong at the last step.
    fn check_before_completing(&self) -> Check {
        if self.is_turning_off() {
            // With that record, the next GroupMember would skip its migration.
            let is_recorded = self.is_recorded && self.status.step == InboundOnly;
            return wait_if(is_recorded, "waiting for the group's status");
        }
        wait_for(self.describe_pods_without_member())?;
        wait_for(format_problem_and_affected_objects(
            "pods that do not encrypt are still terminating",
            self.terminating.iter().map(|name| format!("`{name}`")),
        ))?;
        wait_for(self.describe_stale_endpoints())
    }

    fn describe_pods_without_member(&self) -> Option<String> {
        format_problem_and_affected_objects(
            "pods have no member yet (a sidecar needs a restart)",
            self.not_joined.iter().map(|name| format!("`{name}`")),
        )
    }

    /// They may still serve requests, which encryption would cut off.
    fn describe_terminating_pods_without_keys(&self) -> Option<String> {
        let without_keys = self.roster.iter().filter(|pod| {
            // Every pod loses its report just before it stops.
            let may_lack_keys = match pod.report {
                Some((report, _)) => report.probe_rounds == 0,
                None => pod.is_silent() || !pod.has_probed || !self.is_overdue(),
            };
            pod.is_terminating
                && may_lack_keys
                && !(pod.is_silent() && self.unready_nodes.contains(pod.node))
                && self.pods.iter().any(|own| own.uid == pod.uid)
        });
        // A new leader has no roster until the first member connects.
        let unknown = self.pods.iter().filter(|pod| {
            self.roster.is_empty()
                && pod.is_terminating
                && pod.holds_addresses()
                && !self.is_on_unready_node(pod)
        });
        format_problem_and_affected_objects(
            "waiting for keys",
            without_keys
                .map(|pod| self.display_name(pod))
                .chain(unknown.map(|pod| format!("`{}`", pod.name))),
        )
    }

    fn describe_stale_endpoints(&self) -> Option<String> {
        format_problem_and_affected_objects(
            "Services still list deleted pods; check kube-controller-manager",
            self.stale_endpoints.iter().map(|address| format!("`{address}`")),
        )
    }

    fn describe_pods_without_probes(&self, own: &OwnPods<'_>) -> Option<String> {
        let silent = own.states.iter().filter(|it| it.is_silent());
        let silent = silent.map(|it| self.display_name(it));
        format_problem_and_affected_objects("members do not respond", silent).or_else(|| {
            self.describe_pods_without_matching_report(
                "waiting for keys and probes",
                &own.states,
                |it| it.probe_rounds >= MIN_PROBE_ROUNDS,
            )
        })
    }

    fn seconds_in_step(&self) -> i64 {
        self.controller.seconds_since_step_started(self.status)
    }

    /// An overdue step ignores pods that come and go, because constant churn could block it forever.
    fn is_overdue(&self) -> bool {
        self.seconds_in_step() > 2 * NEW_POD_MAX_AGE_SECONDS
    }

    fn namespace(&self) -> &str {
        self.controller.object.namespace.as_deref().unwrap_or_default()
    }

    /// Formats a pod for a status message. Pods of other namespaces are shown by address, so that
    /// their names do not leak. A silent member is shown with its node.
    fn display_name(&self, pod: &PodState<'_>) -> String {
        let name = match pod.addresses.first() {
            Some(address) if pod.namespace != self.namespace() => format!("`{address}`"),
            _ => format!("`{}`", pod.name),
        };
        match pod.is_silent() {
            true if pod.is_host => format!("{name} (no contact with this host)"),
            true => format!("{name} (no contact with node `{}`)", pod.node),
            false => name,
        }
    }

    /// Checks that each pod has a recent status report that satisfies `predicate`. Returns a
    /// message that lists the pods that fail the check.
    fn describe_pods_without_matching_report(
        &self,
        description: &str,
        pods: &[&PodState<'_>],
        predicate: impl Fn(&TrafficReport) -> bool,
    ) -> Option<String> {
        let unconfirmed = pods.iter().filter(|pod| {
            !pod.report.is_some_and(|(it, age)| age <= MAX_REPORT_AGE && predicate(it))
        });
        format_problem_and_affected_objects(
            description,
            unconfirmed.map(|it| self.display_name(it)),
        )
    }

    fn describe_unconfirmed_step(
        &self,
        own: &OwnPods<'_>,
        findings: &Findings<'_>,
    ) -> Option<String> {
        let step = self.status.step;
        if own.states.len() < own.uids.len()
            || own.states.iter().any(|it| it.step != step.min(Bidirectional))
        {
            return Some("the migration step has not been published to the members yet".to_owned());
        }
        match step {
            Strict => self.describe_pods_without_matching_report(
                problems::UNCONFIRMED,
                &own.states,
                |it| it.denies_outsiders,
            ),
            _ => findings.own.describe_unconfirmed(),
        }
    }

    /// Lists the GroupMembers that are still migrating towards encryption, as
    /// `(namespace, wave, status)`. A wave is a numbered batch of namespaces that migrate together.
    fn members_migrating_to_encryption(
        &self,
    ) -> impl Iterator<Item = (&str, usize, &MigrationStatus)> {
        let members = self.members.iter().filter(|it| !is_released(it));
        members.filter_map(|member| {
            let status = member
                .migration()
                .filter(|it| it.step < target_step(self.group, member).min(Bidirectional))?;
            let namespace = member.metadata.namespace.as_deref()?;
            Some((namespace, self.controller.spec.wave(namespace), status))
        })
    }

    fn describe_earlier_migration_in_progress(&self) -> Option<String> {
        if networks::migration_status(self.group).is_some_and(|it| it.from.is_some()) {
            return Some("the group's CIDR-based rules must migrate first".to_owned());
        }
        let first = self.members_migrating_to_encryption().map(|(_, wave, _)| wave).min()?;
        (first < self.controller.spec.wave(self.namespace()))
            .then(|| format!("wave {first} is not complete"))
    }

    /// Waits until it is safe to block connections from non-members (`outsiders: Deny`).
    fn check_before_refusing_outsiders(&self, own_pods: &[&PodState<'_>]) -> Check {
        if self.active_outsiders == BlockedFlows::Cut {
            return Ok(());
        }
        let hold = self.controller.spec.hold_seconds.unsigned_abs();
        let reports = || own_pods.iter().filter_map(|it| Some(it.report?.0));
        let recent = reports().flat_map(|it| &it.flows).filter(|(flow, idle)| {
            *idle < hold
                && (flow.direction, flow.reason)
                    == (FlowDirection::Inbound, ExposureReason::Outsider)
        });
        let peers = sorted_unique(recent.map(|(flow, _)| format!("`{}`", flow.peer)));
        let is_early = reports().map(|it| it.observed_seconds).max().is_some_and(|it| it < hold);
        let connecting = format_problem_and_affected_objects(
            "outsiders still connect; see `kubectl getvpn exposure --if-strict`",
            peers,
        );
        let blocker = connecting.or_else(|| {
            self.describe_pods_without_matching_report(
                "waiting for a complete list of flows",
                own_pods,
                |report| report.seconds_since_overflow.is_none_or(|seconds| seconds >= hold),
            )
        });
        let hint = "to refuse them without waiting, set `activeOutsiders: Cut`";
        wait_for(blocker.map(|blocker| format!("{blocker}; {hint}")))?;
        wait_if(is_early, format!("watching for outsiders for {hold} s"))
    }
}
