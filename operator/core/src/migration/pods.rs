//! Migrates a GroupMember's pods under a `between: Members` rule.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crds::feed::{Problem, Report};
use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional, Strict};
use crds::v1alpha1::{
    ExposureReason, FlowDirection, GetVpnGroup, GroupMember, MemberDirection, MigrationStatus,
    OpenConnections, Outsiders,
};
use k8s_openapi::api::core::v1::Pod;

use super::{Controller, Evidence, describe, networks};
use crate::feed::PodState;
use crate::group_member::pods::{has_network, is_going};
use crate::lists::distinct;

/// Minimum number of one-second probe rounds that each pod completes before the migration advances.
const MIN_ROUNDS: u32 = 3;
/// Number of seconds without a probe response after which a peer counts as failed.
const MAX_UNANSWERED: u32 = 8;
/// Age in seconds below which a pod counts as new. An overdue migration step does not wait for new
/// pods.
const NEW_POD_SECONDS: i64 = 15;
/// Maximum age of a usable report. A migrating pod reports every second.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

/// Returns the target migration step for the GroupMember's `direction` and `outsiders` settings.
pub fn goal(group: &GetVpnGroup, member: &GroupMember) -> MigrationStep {
    let step = match member.spec.direction {
        MemberDirection::Inherit => networks::goal(group),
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

/// Returns the `direction` for the pods' configuration. Returns `Inherit` while the spec's
/// direction would put the pods below their current migration step.
pub fn configured_direction(group: &GetVpnGroup, member: &GroupMember) -> MemberDirection {
    match member.migration() {
        Some(status) if status.step.min(Bidirectional) > goal(group, member) => {
            MemberDirection::Inherit
        }
        _ => member.spec.direction,
    }
}

/// Returns whether the GroupMember's pods currently reject connections from outsiders.
pub fn denies_outsiders(member: &GroupMember) -> bool {
    member.spec.outsiders == Outsiders::Deny
        && member.migration().is_none_or(|it| it.step == Strict)
}

/// The observed cluster state that determines a GroupMember's next migration step.
pub struct Observed<'a> {
    pub controller: Controller<'a>,
    pub status: &'a MigrationStatus,
    pub group: &'a GetVpnGroup,
    /// The group's GroupMembers in all allowed namespaces.
    pub members: &'a [&'a GroupMember],
    /// The pods that are members through this GroupMember.
    pub pods: &'a [&'a Pod],
    /// Names of the running pods that the GroupMember selects but that are not members yet.
    pub not_joined: &'a [String],
    /// All pods of the group.
    pub roster: &'a [PodState<'a>],
}

impl Observed<'_> {
    pub fn evidence(&self) -> Evidence {
        // If new pods start continuously, there is never a moment when all pods have finished
        // probing. An overdue step therefore ignores new pods.
        let is_overdue = self.controller.seconds_at_step(self.status) > 2 * NEW_POD_SECONDS;
        let is_new = |pod: &Pod| {
            let created = pod.metadata.creation_timestamp.as_ref();
            created.is_some_and(|it| {
                self.controller.now.0.as_second() - it.0.as_second() < NEW_POD_SECONDS
            })
        };
        let running = self.pods.iter().filter(|it| has_network(it));
        let skips_new = is_overdue && !running.clone().all(|it| is_new(it));
        let running = running.filter(|it| !(skips_new && is_new(it)));
        let uids: BTreeSet<&str> = running
            .filter_map(|it| it.metadata.uid.as_deref())
            .collect();
        let own: Vec<&PodState<'_>> = self
            .roster
            .iter()
            .filter(|it| uids.contains(it.uid))
            .collect();
        let problems = self.problems(&uids);
        let pairs = |what, matches: fn(&Problem) -> bool| {
            describe(
                what,
                problems
                    .iter()
                    .filter(|(_, it)| matches(it))
                    .map(|(pair, _)| pair.clone()),
            )
        };
        let unanswered = "encrypted packets (UDP port 4500 or ESP) do not pass";
        let unprobed = || {
            pairs(unanswered, |it| matches!(it, Problem::Unanswered(2..)))
                .or_else(|| {
                    self.lacking("waiting for keys and probes", &own, |it| {
                        it.probe_rounds >= MIN_ROUNDS
                    })
                })
                .or_else(|| {
                    pairs("waiting for probes", |it| {
                        matches!(it, Problem::Unanswered(_))
                    })
                })
        };
        let not_ready = match self.status.step {
            InboundOnly => {
                let not_joined = self.not_joined.iter().map(|name| format!("`{name}`"));
                let not_adopted = "open connections would break; close them, or set `migration.openConnections: Reset`";
                // A pod that has just joined may be in neither `pods` nor `not_joined`.
                let is_early = self.controller.seconds_at_step(self.status) < MIN_ROUNDS.into();
                let waits = self.controller.spec.open_connections == OpenConnections::Wait;
                describe(
                    "pods have no member yet (a sidecar needs a restart)",
                    not_joined,
                )
                .or_else(|| self.earlier_wave())
                .or_else(|| is_early.then(|| "waiting for the pods to join".to_owned()))
                .or_else(unprobed)
                .or_else(|| {
                    pairs(not_adopted, |it| matches!(it, Problem::NotAdopted { .. }))
                        .filter(|_| waits)
                })
            }
            InboundOptional => unprobed().or_else(|| {
                pairs("packets are still unencrypted", |it| {
                    *it == Problem::Unencrypted
                })
            }),
            Bidirectional | Strict => self.outsiders(&own),
        };
        Evidence {
            not_applied: self.not_applied(&own, uids.len()),
            not_ready,
            failure: pairs(unanswered, |it| {
                matches!(it, Problem::Unanswered(MAX_UNANSWERED..))
            })
            .or_else(|| self.lost_readiness()),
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
    /// their names do not leak.
    fn name(&self, pod: &PodState<'_>) -> String {
        match pod.addresses.first() {
            Some(address) if pod.namespace != self.namespace() => format!("`{address}`"),
            _ => format!("`{}`", pod.name),
        }
    }

    /// Returns a message listing the `pods` that have no recent report satisfying `predicate`.
    fn lacking(
        &self,
        what: &str,
        pods: &[&PodState<'_>],
        is_enough: impl Fn(&Report) -> bool,
    ) -> Option<String> {
        let lacking = pods.iter().filter(|pod| {
            !pod.report
                .is_some_and(|(it, age)| age <= MAX_REPORT_AGE && is_enough(it))
        });
        describe(what, lacking.map(|it| self.name(it)))
    }

    fn not_applied(&self, own: &[&PodState<'_>], expected: usize) -> Option<String> {
        let (step, what) = (self.status.step, "members have not confirmed the step");
        if own.len() < expected || own.iter().any(|it| it.step != step.min(Bidirectional)) {
            return Some("the migration step has not been published on the roster yet".to_owned());
        }
        if step == Strict {
            return self.lacking(what, own, |it| it.denies_outsiders);
        }
        // Pods that joined the roster after the step was published already start with that step.
        let message = own.iter().map(|it| it.step_in).max()?;
        let behind = self
            .roster
            .iter()
            .filter(|it| it.listed_in <= message && it.applied < message && !it.is_terminating);
        describe(what, behind.map(|it| self.name(it)))
    }

    /// Returns the namespace, wave and migration status of each GroupMember that has not yet
    /// reached its target level of encryption.
    fn pending(&self) -> impl Iterator<Item = (&str, usize, &MigrationStatus)> {
        self.members.iter().filter_map(|member| {
            let status = member
                .migration()
                .filter(|it| it.step < goal(self.group, member).min(Bidirectional))?;
            let namespace = member.metadata.namespace.as_deref()?;
            Some((namespace, self.controller.spec.wave(namespace), status))
        })
    }

    fn earlier_wave(&self) -> Option<String> {
        if networks::status(self.group).is_some_and(|it| it.from.is_some()) {
            return Some("the rules with networks migrate first".to_owned());
        }
        let first = self.pending().map(|(_, wave, _)| wave).min()?;
        (first < self.controller.spec.wave(self.namespace()))
            .then(|| format!("wave {first} is not complete"))
    }

    /// Returns the problems between `own_pods` and the peers that they exchange, or are about to
    /// exchange, encrypted traffic with.
    fn problems(&self, own: &BTreeSet<&str>) -> Vec<(String, Problem)> {
        let wave = self.controller.spec.wave(self.namespace());
        let concurrent = self.pending().filter(|(_, other, it)| {
            self.status.step == InboundOnly && *other == wave && it.failure.is_none()
        });
        let concurrent: BTreeSet<&str> = concurrent.map(|(namespace, ..)| namespace).collect();
        let relevant = self.roster.iter().filter(|it| {
            let encrypts =
                own.contains(it.uid) || it.step > InboundOnly || concurrent.contains(it.namespace);
            encrypts && !it.is_terminating && it.report.is_some()
        });
        let by_address: HashMap<&IpAddr, _> = relevant
            .clone()
            .flat_map(|pod| pod.addresses.iter().map(move |it| (it, pod)))
            .collect();
        let mut found = Vec::new();
        for pod in relevant {
            for (address, problem) in pod.report.iter().flat_map(|(it, _)| &it.problems) {
                let Some(peer) = by_address.get(address) else {
                    continue;
                };
                // Each pod probes its peers itself, so a report from another GroupMember's pod must
                // not trigger a rollback.
                let pair = match problem {
                    Problem::NotAdopted { port, service }
                        if own.contains(pod.uid) || own.contains(peer.uid) =>
                    {
                        format!("{} port {port} to {service}", self.name(pod))
                    }
                    _ if own.contains(pod.uid) => {
                        format!("{} with {}", self.name(pod), self.name(peer))
                    }
                    _ => continue,
                };
                found.push((pair, *problem));
            }
        }
        distinct(found)
    }

    fn lost_readiness(&self) -> Option<String> {
        let since = Some(&self.status.since_time);
        let lost = self.pods.iter().filter(|pod| {
            let Some(status) = pod
                .status
                .as_ref()
                .filter(|it| it.start_time.as_ref() < since && !is_going(pod))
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
        describe("pods are no longer ready", distinct(names))
    }

    /// Returns why `outsiders: Deny` might cut off a client.
    fn outsiders(&self, own: &[&PodState<'_>]) -> Option<String> {
        let hold = self.controller.spec.hold_seconds.unsigned_abs();
        let reports = || own.iter().filter_map(|it| Some(it.report?.0));
        let recent = reports().flat_map(|it| &it.flows).filter(|(flow, idle)| {
            *idle < hold
                && (flow.direction, flow.reason)
                    == (FlowDirection::Inbound, ExposureReason::Outsider)
        });
        let peers = distinct(recent.map(|(flow, _)| format!("`{}`", flow.peer)));
        let is_early = reports()
            .map(|it| it.observed_seconds)
            .max()
            .is_some_and(|it| it < hold);
        describe(
            "outsiders still connect; see `kubectl getvpn exposure --if-strict`",
            peers,
        )
        .or_else(|| {
            self.lacking("waiting for a complete list of flows", own, |it| {
                it.seconds_since_overflow.is_none_or(|it| it >= hold)
            })
        })
        .or_else(|| is_early.then(|| format!("watching for outsiders for {hold} s")))
    }
}
