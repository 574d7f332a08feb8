//! Scenarios with a single disruption. Keys are long-lived, so that a scheduled rekey cannot mask a
//! failure to recover.

use crds::member_config::FailureMode;
use std::time::Duration;

use crds::policy::ValidatedPolicy;
use gikev2::rekey::COLD_START_ACTIVATION_DELAY;
use keyserver_core::server::AdminRequest;

use super::World;
use crate::sim::Disruption;
use crate::sim::audit::{CheckFailure, Invariant, Violation};
use crate::sim::faults::Fault;
use crate::sim::policy::encrypt_all_policy;

/// The time that the group runs before the disruption, long enough for the last rekey to be
/// delivered.
const WARM_UP_DURATION: Duration = Duration::from_secs(100);
/// The time allowed for a restarted member to get keys.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time allowed for convergence after the disruption.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

impl World {
    pub(in crate::sim) fn run_event(seed: u64, event: Disruption) -> Result<Duration, Violation> {
        let mut world = Self::without_faults(seed, None, 3, 5);
        world
            .event_scenario(event)
            .map_err(|it| world.violation(it))
    }

    fn event_scenario(&mut self, event: Disruption) -> Result<Duration, CheckFailure> {
        let mut policy = encrypt_all_policy(&mut self.rng);
        self.set_up(policy.clone())?;
        self.run_until(self.now + WARM_UP_DURATION)?;
        self.wait_for_convergence(Duration::ZERO, RECOVERY_TIMEOUT)?;
        let started = match event {
            Disruption::Suspend {
                duration,
                corrected,
            } => {
                self.inject_fault(Fault::Suspend(duration, corrected));
                self.run_until(self.now + duration + Duration::from_secs(5))?;
                let started = self.now;
                self.sites[0].restart(FailureMode::FailClosed, self.now);
                while self.sites[0].sealing_spi(self.now).is_none() {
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
            Disruption::NewEpoch => {
                policy.sender_id_bits = 16;
                self.checker.policy = Some(policy.clone());
                let policy = ValidatedPolicy::try_from(policy)
                    .map_err(|errors| (Invariant::Converges, format!("{errors:?}")))?;
                // From here on every packet must arrive.
                self.expect_no_loss = true;
                if !self.send_admin_request(AdminRequest::PutGroup(Box::new(policy))) {
                    return Err((
                        Invariant::Converges,
                        "no primary accepted the policy update".to_owned(),
                    ));
                }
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
