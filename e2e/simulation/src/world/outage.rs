//! Scenarios that cover one key server outage and the recovery from it.

use crds::member_config::FailureMode;
use std::time::Duration;

use keyserver_core::server::Role;

use super::World;
use crate::audit::{CheckFailure, Invariant, Violation};
use crate::faults::Fault;
use crate::network::Host;
use crate::policy::random_policy;
use crate::server::Server;
use crate::{Outage, OutageReport};

/// The duration of the outage: three TEK lifetimes.
const OUTAGE_DURATION: Duration = Duration::from_secs(90);
/// The time allowed for a key server to detect that it has lost quorum.
const QUORUM_LOSS_DETECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time allowed for a member that restarts during the outage to get keys.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time allowed for convergence after the outage.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

impl World {
    pub(crate) fn run_outage(seed: u64, outage: Outage) -> Result<OutageReport, Violation> {
        let servers = match outage {
            Outage::TwoOfFive => 5,
            Outage::OneOfTwo => 2,
        };
        let mut world = Self::without_faults(seed, None, servers, 5);
        world.outage_scenario(outage).map_err(|it| world.violation(it))
    }

    fn outage_scenario(&mut self, outage: Outage) -> Result<OutageReport, CheckFailure> {
        let mut policy = random_policy(&mut self.rng, self.scenario);
        // Use long Sender-IDs, because a group with short Sender-IDs cannot reserve any for
        // registrations without a quorum.
        policy.sender_id_bits = 24;
        self.set_up(policy)?;
        self.wait_for_convergence(RECOVERY_TIMEOUT, Duration::from_millis(500))?;
        let rekeys = self.max_generation();
        let end = self.now + OUTAGE_DURATION;
        let minority: Vec<usize> = match (outage, self.consensus.leader) {
            (Outage::OneOfTwo, Some(leader)) => {
                self.inject_fault(Fault::Crash(leader));
                vec![1 - leader]
            }
            _ => {
                let partitioned = [3, 4].map(Host::Server).into_iter();
                self.network.partitioned = partitioned.chain([3, 4].map(Host::Site)).collect();
                vec![3, 4]
            }
        };
        self.run_until(self.now + QUORUM_LOSS_DETECTION_TIMEOUT)?;
        let applied: Vec<usize> =
            minority.iter().map(|index| self.servers[*index].applied).collect();

        // A member that restarts early in the outage gets the existing keys. A member that restarts
        // after they have expired gets none and must retry.
        self.sites[4].restart(FailureMode::FailClosed, self.now);
        self.run_until(self.now + REGISTRATION_TIMEOUT)?;
        let spi = self.sites[4].sealing_spis(self.now);
        if spi.is_empty() || spi != self.sites[3].sealing_spis(self.now) {
            let details = format!(
                "site 4 restarted during the outage and has a missing or wrong outbound SPI: {spi:?}"
            );
            return Err((Invariant::Converges, details));
        }
        while self.now < end {
            self.run_until(self.now + Duration::from_secs(1))?;
            self.check_minority(&minority, &applied)?;
        }
        self.sites[3].restart(FailureMode::FailClosed, self.now);
        self.run_until(self.now + REGISTRATION_TIMEOUT)?;
        let registered = self.coverage.get("registrations without a quorum");
        let rekeys = self.max_generation() - rekeys;

        self.clear_faults();
        let outage_end = self.now;
        self.wait_for_convergence(RECOVERY_TIMEOUT, Duration::from_millis(500))?;
        let recovery_time = self.now - outage_end;
        self.check_steady_state()?;
        Ok(OutageReport { rekeys, registered, recovery_time })
    }

    /// Returns the highest rekey generation on any key server.
    fn max_generation(&self) -> u64 {
        let all = self.servers.iter();
        let statuses = all.filter_map(|server| server.group_status(self.now));
        statuses.map(|status| status.generation).max().unwrap_or(0)
    }

    /// Checks that the key servers in `minority` report `NoQuorum` and apply no entries, and that
    /// there is at most one primary.
    fn check_minority(&self, minority: &[usize], applied: &[usize]) -> Result<(), CheckFailure> {
        for (index, applied) in minority.iter().zip(applied) {
            let server = &self.servers[*index];
            if *server.core.role() != Role::NoQuorum || server.applied != *applied {
                let role = server.core.role();
                let details = format!(
                    "key server {index} has no quorum but applied entries or kept its role (role: {role:?})"
                );
                return Err((Invariant::KeyCommitted, details));
            }
        }
        let is_primary = |server: &&Server| server.up && *server.core.role() == Role::Primary;
        match self.servers.iter().filter(is_primary).count() {
            0 | 1 => Ok(()),
            count => Err((
                Invariant::OneOutcome,
                format!("{count} key servers are primary at the same time"),
            )),
        }
    }
}
