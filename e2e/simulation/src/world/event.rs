//! Scenarios with a single disruption. Keys are long-lived, so that a scheduled rekey cannot mask a
//! failure to recover.

use crds::member_config::FailureMode;
use std::time::Duration;

use gikev2::rekey::COLD_START_ACTIVATION_DELAY;

use super::World;
use crate::audit::{CheckFailure, Invariant, Violation};
use crate::faults::Fault;
use crate::policy::encrypt_all_policy;
use crate::{Disruption, HOUR};

/// The time that the group runs before the disruption, long enough for the last rekey to be
/// delivered.
const WARM_UP_DURATION: Duration = Duration::from_secs(100);
/// The time allowed for a restarted member to get keys.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time allowed for convergence after the disruption.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

impl World {
    pub(crate) fn run_event(seed: u64, event: Disruption) -> Result<Duration, Violation> {
        let mut world = Self::without_faults(seed, None, 3, 5);
        world.event_scenario(event).map_err(|it| world.violation(it))
    }

    fn event_scenario(&mut self, event: Disruption) -> Result<Duration, CheckFailure> {
        let policy = encrypt_all_policy(&mut self.rng);
        self.set_up(policy)?;
        self.run_until(self.now + WARM_UP_DURATION)?;
        self.wait_for_convergence(RECOVERY_TIMEOUT, Duration::from_millis(500))?;
        let started = match event {
            Disruption::Suspend { duration, corrected } => {
                self.inject_fault(Fault::Suspend(duration, corrected));
                self.run_until(self.now + duration + Duration::from_secs(5))?;
                let started = self.now;
                self.sites[0].restart(FailureMode::FailClosed, self.now);
                while self.sites[0].sealing_spis(self.now).is_empty() {
                    if self.now > started + REGISTRATION_TIMEOUT {
                        return Err((
                            Invariant::Converges,
                            "site 0 did not get keys after restarting".to_owned(),
                        ));
                    }
                    self.run_until(self.now + Duration::from_millis(100))?;
                }
                started
            }
            Disruption::Restore => {
                self.inject_fault(Fault::Backup);
                self.inject_fault(Fault::RestartMember(0));
                self.run_until(self.now + REGISTRATION_TIMEOUT)?;
                // From here on every packet must arrive.
                self.expect_no_loss = true;
                self.inject_fault(Fault::Restore { first: 0, count: 3 });
                let restored = self.now;
                self.run_until(self.now + COLD_START_ACTIVATION_DELAY + RECOVERY_TIMEOUT)?;
                restored
            }
            Disruption::TotalOutage => {
                self.expect_no_loss = true;
                // Start the outage at a random point in the key's lifetime.
                let delay = self.rng.duration_between(Duration::ZERO, HOUR);
                self.run_until(self.now + delay)?;
                (0..3).for_each(|server| self.inject_fault(Fault::Crash(server)));
                self.run_until(self.now + HOUR)?;
                self.clear_faults();
                let restarted = self.now;
                self.run_until(self.now + COLD_START_ACTIVATION_DELAY)?;
                restarted
            }
            Disruption::RegistrationAfterEviction { delay } => {
                let evicted_at = self.now;
                self.expect_no_loss = true;
                self.inject_fault(Fault::Evict(4));
                self.run_until(self.now + delay)?;
                for site in [0, 4] {
                    let site = &mut self.sites[site];
                    site.member.memberships_mut()[0]
                        .force_reregistration(site.clock.local_time(self.now), false);
                }
                self.run_until(evicted_at + RECOVERY_TIMEOUT)?;
                assert!(self.checker.is_evicted(4));
                evicted_at
            }
            Disruption::NewEpoch => {
                self.policies[0].sender_id_bits = 16;
                self.expect_no_loss = true;
                let requested_at = self.now;
                self.run_until(self.now + RECOVERY_TIMEOUT)?;
                requested_at
            }
        };
        self.wait_for_convergence(RECOVERY_TIMEOUT, Duration::from_millis(500))?;
        let elapsed = self.now - started;
        self.check_steady_state()?;
        Ok(elapsed)
    }
}
