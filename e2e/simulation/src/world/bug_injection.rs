//! Activates an [`InjectedBug`] at its scheduled time.

use crds::member_config::FailureMode;
use keyserver_core::election::Verdict;
use keyserver_core::server::Role;

use super::{BUG_ACTIVATION_DELAY, World};
use crate::audit::CheckFailure;
use crate::faults::Fault;
use crate::injected_bug::InjectedBug;

impl World {
    /// Activates the injected bug, if any, once the activation delay has passed.
    pub(super) fn inject_bug(&mut self) -> Result<(), CheckFailure> {
        let Some(bug) = self.bug.filter(|_| self.now >= self.start + BUG_ACTIVATION_DELAY) else {
            return Ok(());
        };
        match bug {
            InjectedBug::EvictedKeepsKeys => return self.leak_keys_to_evicted(),
            InjectedBug::NeedsPrimary
            | InjectedBug::NoReplayCheck
            | InjectedBug::EarlyResponse
            | InjectedBug::LaggingServer
            | InjectedBug::SlowRecovery
            | InjectedBug::LosingMember
            | InjectedBug::WideDeny
            | InjectedBug::WireBeforeCommit => {}
            _ if self.bug_activated => {}
            InjectedBug::RestoredMember
            | InjectedBug::StoppedClock
            | InjectedBug::SharedSenderId => {
                let with_keys: Vec<usize> = (0..self.sites.len())
                    .filter(|site| self.sites[*site].is_running(self.now))
                    .filter(|site| !self.sites[*site].sealing_spis(self.now).is_empty())
                    .collect();
                let [target, other, ..] = with_keys.as_slice() else {
                    return Ok(());
                };
                self.bug_activated = true;
                match bug {
                    InjectedBug::RestoredMember => self.sites[*target].restore_snapshot(),
                    InjectedBug::StoppedClock => self.sites[*target].stuck_at = Some(self.now),
                    _ => {
                        let plane = self.sites[*other].member.build_data_plane();
                        self.sites[*target].install_plane(&plane);
                        let incarnation = self.sites[*target].incarnation;
                        self.checker.check_installed_keys(*target, incarnation, &plane)?;
                    }
                }
            }
            InjectedBug::AdmitsBeforeEvictions if self.checker.is_evicted(0) => {
                self.bug_activated = true;
                (0..self.servers.len())
                    .for_each(|number| self.inject_fault(Fault::LoseDisk(number)));
                self.inject_fault(Fault::RestartMember(0));
            }
            InjectedBug::AdmitsBeforeEvictions => self.inject_fault(Fault::Evict(0)),
            InjectedBug::DeafMember => {
                self.bug_activated = true;
                self.sites[0].control_plane_blocked = true;
            }
            InjectedBug::OpenMember => {
                self.bug_activated = true;
                self.sites[0].restart(FailureMode::FailOpen, self.now);
            }
            InjectedBug::TwoPrimaries | InjectedBug::RepeatedMessageId => {
                let leader = self.consensus.leader;
                let other = (0..self.servers.len()).find(|target| {
                    Some(*target) != leader
                        && self.servers[*target].is_running(self.now)
                        && self.servers[*target].applied > 0
                });
                if let (Some(_), Some(other)) = (leader, other) {
                    self.bug_activated = true;
                    self.split_brain_server = Some(other);
                    self.servers[other].set_role(
                        self.now,
                        Role::Primary,
                        (0, Verdict::KeepKeys),
                        &mut self.entropy,
                    );
                }
            }
            InjectedBug::RolledBackDisk => {
                self.bug_activated = true;
                self.restore(0, self.servers.len());
            }
        }
        Ok(())
    }

    /// Simulates leaking another member's keys to an evicted member.
    fn leak_keys_to_evicted(&mut self) -> Result<(), CheckFailure> {
        if !self.bug_activated {
            let before = self.evicted.len();
            self.inject_fault(Fault::Evict(0));
            self.bug_activated = self.evicted.len() > before;
        }
        let Some(mut plane) = self.last_plane.take() else {
            return Ok(());
        };
        let mut requested = self.evicted.iter().copied();
        let Some(evicted) = requested.find(|site| self.checker.is_evicted(*site)) else {
            return Ok(());
        };
        // Keep only keys created after the eviction, because the member holds the earlier keys
        // legitimately.
        plane
            .associations
            .retain(|association| self.checker.is_key_after_eviction(evicted, association));
        let incarnation = self.sites[evicted].incarnation;
        self.checker.check_installed_keys(evicted, incarnation, &plane)
    }
}
