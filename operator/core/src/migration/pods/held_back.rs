//! Holds back the traffic with single namespaces, so that their problems do not stop a migration.
//!
//! Each held-back namespace takes the steps `InboundOnly` and `InboundOptional` by itself.

use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional};
use crds::v1alpha1::{HeldBackNamespace, MigrationStatus, OnFailure};

use super::problems::{Findings, Problems};
use super::{FLOW_REPORT_SECONDS, MemberMigrationInputs, OwnPods};
use crate::objects::list_utils::counted;

/// Time for which a step waits for other namespaces, in seconds.
const HOLD_BACK_DELAY_SECONDS: i64 = 15;
/// Maximum length of `status.migration.heldBack`. More problems hold the whole GroupMember.
const MAX_HELD_BACK: usize = 100;
/// Maximum length of a cause, in characters.
const MAX_CAUSE_LEN: usize = 2000;
/// Number of namespaces whose problems a status message describes.
const MAX_DESCRIBED: usize = 2;

impl MemberMigrationInputs<'_> {
    pub(super) fn is_overdue_for_other_namespaces(&self, findings: &Findings<'_>) -> bool {
        self.seconds_in_step() > HOLD_BACK_DELAY_SECONDS
            && self.status.held_back.len() + self.new_namespaces(findings).count() <= MAX_HELD_BACK
    }

    fn describe_cause(&self, problems: &Problems, step: MigrationStep) -> Option<String> {
        let breakage = self.describe_breakage(problems, step).filter(|_| step < Bidirectional);
        let cause = breakage.or_else(|| problems.describe_unconfirmed())?;
        Some(cause.chars().take(MAX_CAUSE_LEN).collect())
    }

    /// Returns the namespaces that have problems and are not held back.
    fn new_namespaces<'f>(
        &self,
        findings: &'f Findings<'_>,
    ) -> impl Iterator<Item = (&'f str, &'f Problems)> {
        let all = findings.others.iter().map(|(name, it)| (*name, it));
        all.filter(|(name, _)| self.status.held_back.iter().all(|it| it.namespace != *name))
    }

    pub(super) fn describe_other_namespaces(&self, findings: &Findings<'_>) -> Option<String> {
        let step = self.status.step;
        summarize(self.new_namespaces(findings).filter_map(|(name, problems)| {
            // A first probe is still on its way.
            let pending = || {
                problems
                    .describe_pending_probes()
                    .filter(|_| step < Bidirectional && !self.is_rehearsal)
            };
            let cause = self.describe_cause(problems, step).or_else(pending)?;
            Some(format!("namespace `{name}`: {cause}"))
        }))
    }

    /// Adds the namespaces whose traffic the step of `next` would drop, or does drop.
    pub(super) fn hold_back_new_namespaces(
        &self,
        next: &mut MigrationStatus,
        findings: &Findings<'_>,
    ) {
        let step = self.status.step;
        for (name, problems) in self.new_namespaces(findings) {
            let is_due = next.step > step || problems.describe_failure().is_some();
            if let cause @ Some(_) = self.describe_cause(problems, step)
                && is_due
                && step < Bidirectional
                && next.held_back.len() < MAX_HELD_BACK
            {
                next.held_back.push(self.build_entry(name, step, cause));
            }
        }
    }

    /// Moves each held-back namespace by at most one step.
    pub(super) fn follow_held_back(
        &self,
        own: &OwnPods<'_>,
        findings: &Findings<'_>,
    ) -> Vec<HeldBackNamespace> {
        let spec = self.controller.spec;
        let none = Problems::default();
        let may_roll_back =
            spec.on_failure == OnFailure::RollBack && self.status.from == Some(InboundOnly);
        // A new leader has no reports yet, which must not look like a solved problem.
        let is_observed = own.states.len() == own.uids.len()
            && self.describe_pods_without_probes(own).is_none()
            && !self.is_turning_off();
        let follow = |held: &HeldBackNamespace| {
            let name = held.namespace.as_str();
            let problems = findings.others.get(name).unwrap_or(&none);
            let cause = self.describe_cause(problems, held.step);
            let seconds = self.controller.now.0.as_second() - held.since_time.0.as_second();
            let is_quiet_for = |wait: i32| cause.is_none() && seconds > wait.into();
            match held.step {
                InboundOptional if may_roll_back && problems.describe_failure().is_some() => {
                    Some(self.build_entry(name, InboundOnly, cause))
                }
                _ if !is_observed => Some(held.clone()),
                _ if cause.is_some() != held.cause.is_some() => {
                    Some(self.build_entry(name, held.step, cause))
                }
                InboundOnly if is_quiet_for(FLOW_REPORT_SECONDS) => {
                    Some(self.build_entry(name, InboundOptional, None))
                }
                InboundOptional if is_quiet_for(spec.hold_seconds.max(FLOW_REPORT_SECONDS)) => None,
                _ => Some(HeldBackNamespace { cause, ..held.clone() }),
            }
        };
        self.status.held_back.iter().filter_map(follow).collect()
    }

    fn build_entry(
        &self,
        namespace: &str,
        step: MigrationStep,
        cause: Option<String>,
    ) -> HeldBackNamespace {
        HeldBackNamespace {
            namespace: namespace.to_owned(),
            step,
            since_time: self.controller.now.clone(),
            cause,
        }
    }
}

pub(super) fn describe(held_back: &[HeldBackNamespace]) -> Option<String> {
    summarize(held_back.iter().map(|it| {
        let cause = it.cause.as_deref().unwrap_or("watching the traffic");
        format!("traffic with namespace `{}` is held back at {:?}: {cause}", it.namespace, it.step)
    }))
}

fn summarize(mut messages: impl Iterator<Item = String>) -> Option<String> {
    let first = messages.by_ref().take(MAX_DESCRIBED);
    let text = first.reduce(|all, it| format!("{all}; {it}"))?;
    Some(match messages.count() {
        0 => text,
        more => format!("{text}; and {}", counted(more, "more namespace", "more namespaces")),
    })
}
