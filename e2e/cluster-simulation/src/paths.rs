//! Blocks encrypted packets between nodes, and checks the lists of problems against what fails.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crds::v1alpha1::Problem;
use operator_core::health;
use operator_core::link::REASON_PROBES_LOST;

use crate::manifests::NODES;
use crate::pod::Phase;
use crate::{FAULTS_END, Invariant, TICK, Violation, World, faults};

/// Time in which a failing flow must show in its client's list, in seconds.
const DETECTION_SECONDS: u64 = 60;
/// The same if other faults keep reports from the operator or its status from the API server.
const MAX_GREEN_SECONDS: u64 = 120;
/// A flow that has sent nothing for this long has stopped failing.
const FLOW_GAP_SECONDS: u64 = 15;
/// Time in which a repaired path leaves the list.
const RECOVERY_SECONDS: u64 = 45;

#[derive(Default)]
pub(crate) struct Paths {
    /// The two nodes between which a firewall drops ESP, and until when.
    firewall: Option<([usize; 2], Instant)>,
    /// The first and the last lost packet since the last that arrived, by sender and receiver.
    failing: BTreeMap<(usize, usize), (Instant, Instant)>,
    /// The last time at which a fault kept the operator from knowing or writing the truth.
    disturbed_at: Option<Instant>,
}

impl World {
    pub(crate) fn is_blocked(&self, one: usize, other: usize) -> bool {
        let mut nodes = [one, other].map(|pod| self.pods[pod].node);
        nodes.sort_unstable();
        self.paths.firewall.is_some_and(|(blocked, until)| blocked == nodes && self.cx.now < until)
    }

    /// Records an encrypted packet and its response.
    pub(crate) fn record_exchange(&mut self, one: usize, other: usize) {
        for (own, peer) in [(one, other), (other, one)] {
            self.paths.failing.remove(&(own, peer));
            let address = self.pods[peer].address;
            self.pods[own].member.iter_mut().for_each(|member| _ = member.heard.insert(address));
        }
    }

    pub(crate) fn record_failure(&mut self, from: usize, to: usize) {
        let now = self.cx.now;
        self.paths.failing.entry((from, to)).or_insert((now, now)).1 = now;
    }

    /// Even seeds have no other fault, so that their times are exact.
    pub(crate) fn run_paths(&mut self, seed: u64) -> Result<(), Violation> {
        self.protect_all()?;
        let mut faults = (seed % 2 == 1).then(|| faults::Schedule::new(&mut self.cx));
        let end = self.cx.now + 2 * FAULTS_END;
        while self.cx.now < end {
            let pause = Duration::from_secs(2 * RECOVERY_SECONDS);
            if self.paths.firewall.is_none_or(|(_, until)| self.cx.now > until + pause) {
                let mut nodes = [(); 2].map(|()| self.cx.rng.usize(..=NODES));
                nodes.sort_unstable();
                self.cx.record("a firewall drops encrypted packets", format_args!("{nodes:?}"));
                self.paths.firewall = Some((nodes, self.cx.after(10.0, 200.0)));
            }
            faults.iter_mut().for_each(|faults| faults.inject(self));
            self.tick(TICK)?;
        }
        Ok(())
    }

    fn list_problems(&self, namespace: usize) -> Vec<Problem> {
        let member = self.cx.api.group_member(self.namespaces[namespace].name);
        member.map_or_else(Vec::new, |member| health::read(member, self.cx.clock().seconds()))
    }

    /// Returns whether no fault has kept the operator or a member from being up to date.
    pub(crate) fn is_calm_for(&self, seconds: u64) -> bool {
        self.paths.disturbed_at.is_none_or(|at| self.cx.has_passed(at, seconds))
    }

    pub(crate) fn check_problems(&mut self) {
        let now = self.cx.now;
        self.paths.failing.retain(|(from, to), (_, last)| {
            !self.cx.has_passed(*last, FLOW_GAP_SECONDS)
                && [from, to].iter().all(|pod| self.pods[**pod].phase == Phase::Running)
        });
        let is_settled = self.has_settled_leader()
            && self.list_running().into_iter().all(|index| {
                let pod = &self.pods[index];
                pod.member.is_none() || (self.has_fresh_feed(pod) && pod.is_member_ready(now))
            });
        if !is_settled {
            self.paths.disturbed_at = Some(now);
        }
        for ((from, to), (first, _)) in self.paths.failing.clone() {
            let namespace = self.pods[from].namespace;
            let [client, server] = [from, to].map(|pod| self.pods[pod].name.name.clone());
            if self.cx.has_passed(first, DETECTION_SECONDS)
                && self.is_calm_for(DETECTION_SECONDS)
                && self.is_migrated(namespace)
                && self.is_blocked(from, to)
            {
                self.cx.record("a dead path is checked", "");
                if self
                    .list_problems(namespace)
                    .iter()
                    .all(|problem| problem.reason != REASON_PROBES_LOST)
                {
                    self.cx.fail(
                        Invariant::GreenMeansWorking,
                        format!("{client} cannot reach {server}"),
                    );
                }
            }
            // Without a leader or an API server, the commands say that instead.
            if self.cx.has_passed(first, MAX_GREEN_SECONDS)
                && self.has_settled_leader()
                && self.is_migrated(namespace)
                && !self.list_problems(namespace).iter().any(Problem::needs_attention)
            {
                self.cx.fail(
                    Invariant::GreenMeansWorking,
                    format!("{client} has long failed to reach {server}"),
                );
            }
        }
        let is_open = self
            .paths
            .firewall
            .is_none_or(|(_, until)| self.cx.has_passed(until, RECOVERY_SECONDS));
        if is_open && self.is_calm_for(RECOVERY_SECONDS) {
            for namespace in &self.namespaces {
                let member = self.cx.api.group_member(namespace.name);
                let mut problems = member
                    .into_iter()
                    .flat_map(|member| health::Subject::from(member).stored_problems());
                if let Some(problem) =
                    problems.find(|problem| problem.reason == REASON_PROBES_LOST).cloned()
                {
                    self.cx.fail(Invariant::OpenPathsRaiseNoAlarm, problem.message);
                }
            }
        }
    }
}
