//! Scenarios with a single disruption. Keys are long-lived, so that a scheduled rekey cannot mask a
//! failure to recover.

use crds::member_config::FailureMode;
use std::time::Duration;

use crds::policy::ValidatedPolicy;
use gikev2::rekey::RESET_ACTIVATION_DELAY;
use keyserver_core::server::AdminRequest;

use super::World;
use crate::sim::Event;
use crate::sim::audit::{Broken, Rule, Violation};
use crate::sim::faults::Fault;
use crate::sim::policy::everything;

/// The time that the group runs before the disruption, long enough for the last rekey to be
/// delivered.
const BEFORE: Duration = Duration::from_secs(100);
/// The time allowed for a restarted member to get keys.
const SERVED: Duration = Duration::from_secs(15);
/// The time allowed for convergence after the disruption.
const HEALED: Duration = Duration::from_secs(20);

impl World {
    pub(in crate::sim) fn meet(seed: u64, event: Event) -> Result<Duration, Violation> {
        let mut world = Self::calm(seed, None, 3, 5);
        world.outcome_of(event).map_err(|it| world.violation(it))
    }

    fn outcome_of(&mut self, event: Event) -> Result<Duration, Broken> {
        let mut policy = everything(&mut self.chance);
        self.set_up(policy.clone())?;
        self.run_until(self.now + BEFORE)?;
        self.come_to_order(Duration::ZERO, HEALED)?;
        let began = match event {
            Event::StandStill { time, corrected } => {
                self.fault(Fault::StandStill(time, corrected));
                self.run_until(self.now + time + Duration::from_secs(5))?;
                let began = self.now;
                self.sites[0].restart(FailureMode::FailClosed, self.now);
                while self.sites[0].sealing_spi(self.now).is_none() {
                    if self.now > began + SERVED {
                        return Err((
                            Rule::Converges,
                            "site 0 did not get keys after restarting".to_owned(),
                        ));
                    }
                    self.run_until(self.now + Duration::from_millis(100))?;
                }
                began
            }
            Event::Restore => {
                self.fault(Fault::Backup);
                self.fault(Fault::RestartMember(0));
                self.run_until(self.now + SERVED)?;
                // From here on every packet must arrive.
                self.quiet = true;
                self.fault(Fault::Restore { first: 0, count: 3 });
                let restored = self.now;
                self.run_until(self.now + RESET_ACTIVATION_DELAY + HEALED)?;
                restored
            }
            Event::NewEpoch => {
                policy.sender_id_bits = 16;
                self.audit.policy = Some(policy.clone());
                let policy = ValidatedPolicy::try_from(policy)
                    .map_err(|errors| (Rule::Converges, format!("{errors:?}")))?;
                // From here on every packet must arrive.
                self.quiet = true;
                if !self.ask(AdminRequest::PutGroup(Box::new(policy))) {
                    return Err((
                        Rule::Converges,
                        "no primary accepted the policy update".to_owned(),
                    ));
                }
                let asked = self.now;
                self.run_until(self.now + HEALED)?;
                asked
            }
        };
        self.come_to_order(HEALED, Duration::from_millis(500))?;
        let took = self.now - began;
        self.stay_in_order()?;
        Ok(took)
    }
}
