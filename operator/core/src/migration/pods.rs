//! Migrates a GroupMember's pods between plaintext and encryption. Applies to groups that encrypt
//! with a `between: Members` rule.

mod release;
mod silence;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::{MigrationProblem, TrafficReport};
use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional, Strict};
use crds::v1alpha1::{
    ExposureReason, FlowDirection, GetVpnGroup, GroupMember, MemberDirection, MigrationStatus,
    OpenConnections, Outsiders,
};
use k8s_openapi::api::core::v1::Pod;

use super::{
    MigrationBlockers, MigrationPlanner, format_problem_and_affected_objects, is_released, networks,
};
use crate::feed::PodState;
use crate::group_member::pods::{is_active_and_has_ip, is_finished_or_terminating};
use crate::list_utils::sorted_unique;

/// Number of connectivity checks that each pod must run before the migration advances. A pod probes
/// its peers once per second.
const MIN_PROBE_ROUNDS: u32 = 3;
/// Number of seconds without a probe response after which a peer counts as failed.
const PROBE_TIMEOUT_SECONDS: u32 = 8;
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
    let step = match member.spec.direction {
        MemberDirection::Inherit => networks::target_step(group),
        MemberDirection::InboundOnly => InboundOnly,
        MemberDirection::InboundOptional => InboundOptional,
        MemberDirection::Bidirectional => Bidirectional,
    };
    if step == Bidirectional && member.spec.outsiders == Outsiders::Deny {
        Strict
    } else {
        step
    }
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
        _ => member.spec.direction,
    }
}

/// Returns whether the GroupMember's pods currently reject connections from non-members.
pub fn denies_non_members(member: &GroupMember) -> bool {
    member.spec.outsiders == Outsiders::Deny
        && member.migration().is_none_or(|it| it.step == Strict)
}

/// The observed cluster state that determines a GroupMember's next migration step.
pub struct MemberMigrationInputs<'a> {
    pub controller: MigrationPlanner<'a>,
    pub status: &'a MigrationStatus,
    pub group: &'a GetVpnGroup,
    /// The group's GroupMembers in all allowed namespaces.
    pub members: &'a [&'a GroupMember],
    /// The member pods that belong to the migrating GroupMember.
    pub pods: &'a [&'a Pod],
    /// Names of the running pods that the GroupMember selects but that are not members yet.
    pub not_joined: &'a [String],
    /// All pods of the group.
    pub roster: &'a [PodState<'a>],
    /// Names of the nodes that are not ready.
    pub unready_nodes: &'a BTreeSet<String>,
}

impl MemberMigrationInputs<'_> {
    pub fn find_blockers(&self) -> MigrationBlockers {
        // Ignore newly created pods once the migration step is overdue. Otherwise constant pod
        // churn could block the migration forever.
        let is_overdue =
            self.controller.seconds_since_step_started(self.status) > 2 * NEW_POD_MAX_AGE_SECONDS;
        let is_new = |pod: &Pod| {
            let created = pod.metadata.creation_timestamp.as_ref();
            created.is_some_and(|it| {
                self.controller.now.0.as_second() - it.0.as_second() < NEW_POD_MAX_AGE_SECONDS
            })
        };
        let states: HashMap<_, _> = self.roster.iter().map(|it| (it.uid, it)).collect();
        let find_state = |pod: &Pod| states.get(pod.metadata.uid.as_deref()?).copied();
        let running = self.pods.iter().filter(|pod| {
            let is_skipped = find_state(pod)
                .map_or_else(|| self.is_on_unready_node(pod), |it| self.is_skipped(it));
            is_active_and_has_ip(pod) && !is_skipped
        });
        let skips_new = is_overdue && !running.clone().all(|it| is_new(it));
        let running = running.filter(|it| !(skips_new && is_new(it)));
        let uids: BTreeSet<&str> = running
            .filter_map(|it| it.metadata.uid.as_deref())
            .collect();
        let own_pods: Vec<&PodState<'_>> = self
            .roster
            .iter()
            .filter(|it| uids.contains(it.uid))
            .collect();
        let problems = self.collect_connectivity_problems(&uids);
        let describe_pairs = |description, matches: fn(&MigrationProblem) -> bool| {
            format_problem_and_affected_objects(
                description,
                problems
                    .iter()
                    .filter(|(_, it)| matches(it))
                    .map(|(pair, _)| pair.clone()),
            )
        };
        let probes_lost = "encrypted packets (UDP port 4500 or ESP) do not pass";
        let probe_blocker = || {
            describe_pairs(probes_lost, |it| {
                matches!(it, MigrationProblem::Unanswered(2..))
            })
            .or_else(|| {
                let silent = own_pods.iter().filter(|it| it.is_silent());
                format_problem_and_affected_objects(
                    "members do not respond",
                    silent.map(|it| self.display_name(it)),
                )
            })
            .or_else(|| {
                self.describe_pods_without_matching_report(
                    "waiting for keys and probes",
                    &own_pods,
                    |it| it.probe_rounds >= MIN_PROBE_ROUNDS,
                )
            })
            .or_else(|| {
                describe_pairs("waiting for probes", |it| {
                    matches!(it, MigrationProblem::Unanswered(_))
                })
            })
        };
        let not_ready = match self.status.step {
            InboundOnly => {
                let not_joined = self.not_joined.iter().map(|name| format!("`{name}`"));
                let not_adopted = "open connections would break; close them, or set `migration.openConnections: Reset`";
                // Wait a few seconds before the pods start to encrypt. The operator may not yet
                // have seen every pod that has just joined the group.
                let is_early = self.controller.seconds_since_step_started(self.status)
                    < MIN_PROBE_ROUNDS.into();
                let waits = self.controller.spec.open_connections == OpenConnections::Wait;
                format_problem_and_affected_objects(
                    "pods have no member yet (a sidecar needs a restart)",
                    not_joined,
                )
                .or_else(|| self.describe_earlier_migration_in_progress())
                .or_else(|| is_early.then(|| "waiting for the pods to join".to_owned()))
                .or_else(probe_blocker)
                .or_else(|| {
                    describe_pairs(not_adopted, |it| {
                        matches!(it, MigrationProblem::NotAdopted { .. })
                    })
                    .filter(|_| waits)
                })
            }
            InboundOptional => probe_blocker().or_else(|| {
                describe_pairs("packets are still unencrypted", |it| {
                    *it == MigrationProblem::Unencrypted
                })
            }),
            Bidirectional | Strict => self.find_strict_mode_blocker(&own_pods),
        };
        MigrationBlockers {
            not_applied: self.describe_unconfirmed_migration_step(&own_pods, uids.len()),
            not_ready,
            failure: describe_pairs(probes_lost, |it| {
                matches!(it, MigrationProblem::Unanswered(PROBE_TIMEOUT_SECONDS..))
            })
            .or_else(|| {
                // The pods of a dead node become unready whether or not they encrypt.
                self.describe_newly_unready_pods(self.pods.iter().copied().filter(|pod| {
                    !self.is_on_unready_node(pod)
                        && !find_state(pod).is_some_and(PodState::is_silent)
                }))
            }),
        }
    }

    fn namespace(&self) -> &str {
        self.controller
            .object
            .namespace
            .as_deref()
            .unwrap_or_default()
    }

    /// Formats a pod for a status message. Pods of other namespaces are shown by address, so that
    /// their names do not leak. A silent member is shown with its node.
    fn display_name(&self, pod: &PodState<'_>) -> String {
        let name = match pod.addresses.first() {
            Some(address) if pod.namespace != self.namespace() => format!("`{address}`"),
            _ => format!("`{}`", pod.name),
        };
        match pod.is_silent() {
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
            !pod.report
                .is_some_and(|(it, age)| age <= MAX_REPORT_AGE && predicate(it))
        });
        format_problem_and_affected_objects(
            description,
            unconfirmed.map(|it| self.display_name(it)),
        )
    }

    fn describe_unconfirmed_migration_step(
        &self,
        own_pods: &[&PodState<'_>],
        expected: usize,
    ) -> Option<String> {
        let (step, description) = (self.status.step, "members have not confirmed the step");
        if own_pods.len() < expected || own_pods.iter().any(|it| it.step != step.min(Bidirectional))
        {
            return Some("the migration step has not been published to the members yet".to_owned());
        }
        if step == Strict {
            return self.describe_pods_without_matching_report(description, own_pods, |it| {
                it.denies_outsiders
            });
        }
        // Find the members that have not acknowledged the update that announced this migration
        // step. Skip pods that joined later, because their initial state already included the step.
        let sequence = own_pods.iter().map(|it| it.step_since).max()?;
        let lagging = self.roster.iter().filter(|it| {
            it.addresses_since <= sequence
                && it.applied < sequence
                && !it.is_terminating
                && !self.is_skipped(it)
        });
        format_problem_and_affected_objects(description, lagging.map(|it| self.display_name(it)))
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
        let first = self
            .members_migrating_to_encryption()
            .map(|(_, wave, _)| wave)
            .min()?;
        (first < self.controller.spec.wave(self.namespace()))
            .then(|| format!("wave {first} is not complete"))
    }

    /// Collects the connectivity problems between this GroupMember's pods (the UIDs in `own_pods`)
    /// and other members. Ignores peers that will still send plaintext after the next migration
    /// step.
    fn collect_connectivity_problems(
        &self,
        own_pods: &BTreeSet<&str>,
    ) -> Vec<(String, MigrationProblem)> {
        let wave = self.controller.spec.wave(self.namespace());
        let concurrent = self
            .members_migrating_to_encryption()
            .filter(|(_, other, it)| {
                self.status.step == InboundOnly && *other == wave && it.failure.is_none()
            });
        let concurrent: BTreeSet<&str> = concurrent.map(|(namespace, ..)| namespace).collect();
        let relevant = self.roster.iter().filter(|it| {
            let encrypts = own_pods.contains(it.uid)
                || it.step > InboundOnly
                || concurrent.contains(it.namespace);
            encrypts && !it.is_terminating && it.report.is_some() && !self.is_skipped(it)
        });
        let by_address: HashMap<&IpAddr, _> = relevant
            .clone()
            .flat_map(|pod| pod.addresses.iter().map(move |it| (it, pod)))
            .collect();
        let mut found = Vec::new();
        for pod in relevant.filter(|it| !it.is_silent()) {
            for (address, problem) in pod.report.iter().flat_map(|(it, _)| &it.problems) {
                let Some(peer) = by_address.get(address) else {
                    continue;
                };
                // Pods probe their peers to test encrypted connectivity, and failed probes can roll
                // back a migration. Unrelated pods must not be able to cause a rollback, so count
                // only the probe failures that this GroupMember's pods report.
                let pair = match problem {
                    MigrationProblem::NotAdopted { port, service }
                        if own_pods.contains(pod.uid) || own_pods.contains(peer.uid) =>
                    {
                        format!("{} port {port} to {service}", self.display_name(pod))
                    }
                    _ if own_pods.contains(pod.uid) => {
                        format!(
                            "{} with {}",
                            self.display_name(pod),
                            self.display_name(peer)
                        )
                    }
                    _ => continue,
                };
                found.push((pair, silence::discount_silence(*problem, peer)));
            }
        }
        sorted_unique(found)
    }

    fn describe_newly_unready_pods<'p>(
        &self,
        pods: impl Iterator<Item = &'p Pod>,
    ) -> Option<String> {
        let since = Some(&self.status.since_time);
        let lost = pods.filter(|pod| {
            let Some(status) = pod
                .status
                .as_ref()
                .filter(|it| it.start_time.as_ref() < since && !is_finished_or_terminating(pod))
            else {
                return false;
            };
            let ready = status
                .conditions
                .iter()
                .flatten()
                .find(|it| it.type_ == "Ready");
            ready.is_some_and(|it| it.status == "False" && it.last_transition_time.as_ref() > since)
        });
        let names = lost.filter_map(|it| Some(format!("`{}`", it.metadata.name.as_ref()?)));
        format_problem_and_affected_objects("pods are no longer ready", sorted_unique(names))
    }

    /// Returns why it is not yet safe to block connections from non-members (`outsiders: Deny`), or
    /// `None` if it is safe.
    fn find_strict_mode_blocker(&self, own_pods: &[&PodState<'_>]) -> Option<String> {
        let hold = self.controller.spec.hold_seconds.unsigned_abs();
        let reports = || own_pods.iter().filter_map(|it| Some(it.report?.0));
        let recent = reports().flat_map(|it| &it.flows).filter(|(flow, idle)| {
            *idle < hold
                && (flow.direction, flow.reason)
                    == (FlowDirection::Inbound, ExposureReason::Outsider)
        });
        let peers = sorted_unique(recent.map(|(flow, _)| format!("`{}`", flow.peer)));
        let is_early = reports()
            .map(|it| it.observed_seconds)
            .max()
            .is_some_and(|it| it < hold);
        format_problem_and_affected_objects(
            "outsiders still connect; see `kubectl getvpn exposure --if-strict`",
            peers,
        )
        .or_else(|| {
            self.describe_pods_without_matching_report(
                "waiting for a complete list of flows",
                own_pods,
                |it| it.seconds_since_overflow.is_none_or(|it| it >= hold),
            )
        })
        .or_else(|| is_early.then(|| format!("watching for outsiders for {hold} s")))
    }
}
