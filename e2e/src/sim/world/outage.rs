//! Scenarios that cover one key server outage and the recovery from it.

use crds::member_config::FailureMode;
use std::time::Duration;

use keyserver_core::server::Role;

use super::World;
use crate::sim::audit::{Broken, Rule, Violation};
use crate::sim::faults::Fault;
use crate::sim::network::Host;
use crate::sim::policy::policy;
use crate::sim::server::Server;
use crate::sim::{Outage, Survived};

/// The duration of the outage: three TEK lifetimes.
const LASTS: Duration = Duration::from_secs(90);
/// The time allowed for a key server to detect that it has lost quorum.
const NOTICED: Duration = Duration::from_secs(5);
/// The time allowed for a member that restarts during the outage to get keys.
const SERVED: Duration = Duration::from_secs(15);
/// The time allowed for convergence after the outage.
const HEALED: Duration = Duration::from_secs(30);

impl World {
    pub(in crate::sim) fn survive(seed: u64, outage: Outage) -> Result<Survived, Violation> {
        let servers = match outage {
            Outage::TwoOfFive => 5,
            Outage::OneOfTwo => 2,
        };
        let mut world = Self::calm(seed, None, servers, 5);
        world.outlive(outage).map_err(|it| world.violation(it))
    }

    fn outlive(&mut self, outage: Outage) -> Result<Survived, Broken> {
        let mut policy = policy(&mut self.chance);
        // Use long Sender-IDs, because a group with short Sender-IDs cannot reserve any for
        // registrations without a quorum.
        policy.sender_id_bits = 24;
        self.set_up(policy)?;
        self.come_to_order(HEALED, Duration::from_millis(500))?;
        let rekeys = self.rekeys();
        let end = self.now + LASTS;
        let left: Vec<usize> = match (outage, self.consensus.leader) {
            (Outage::OneOfTwo, Some(leader)) => {
                self.fault(Fault::Crash(leader));
                vec![1 - leader]
            }
            _ => {
                let apart = [3, 4].map(Host::Server).into_iter();
                self.network.apart = apart.chain([3, 4].map(Host::Site)).collect();
                vec![3, 4]
            }
        };
        self.run_until(self.now + NOTICED)?;
        let applied: Vec<usize> = left.iter().map(|one| self.servers[*one].applied).collect();

        // A member that restarts early in the outage gets the existing keys. A member that restarts
        // after they have expired gets none and must retry.
        self.sites[4].restart(FailureMode::FailClosed, self.now);
        self.run_until(self.now + SERVED)?;
        let served = self.sites[4].sealing_spi(self.now);
        if served.is_none() || served != self.sites[3].sealing_spi(self.now) {
            let how = format!(
                "site 4 restarted during the outage and has a missing or wrong outbound SPI: {served:?}"
            );
            return Err((Rule::Converges, how));
        }
        while self.now < end {
            self.run_until(self.now + Duration::from_secs(1))?;
            self.check_alone(&left, &applied)?;
        }
        self.sites[3].restart(FailureMode::FailClosed, self.now);
        self.run_until(self.now + SERVED)?;
        let (registered, rekeys) = (self.seen.without_quorum, self.rekeys() - rekeys);

        self.heal();
        let healed = self.now;
        self.come_to_order(HEALED, Duration::from_millis(500))?;
        let healed_after = self.now - healed;
        self.stay_in_order()?;
        Ok(Survived {
            rekeys,
            registered,
            healed_after,
        })
    }

    /// Returns the highest rekey generation on any key server.
    fn rekeys(&self) -> u64 {
        let all = self.servers.iter();
        let statuses = all.filter_map(|server| server.group_status(self.now));
        statuses.map(|status| status.generation).max().unwrap_or(0)
    }

    /// Checks that the key servers in `minority` report `NoQuorum` and apply no entries, and that
    /// there is at most one primary.
    fn check_alone(&self, left: &[usize], applied: &[usize]) -> Result<(), Broken> {
        for (one, applied) in left.iter().zip(applied) {
            let server = &self.servers[*one];
            if *server.core.role() != Role::NoQuorum || server.applied != *applied {
                let role = server.core.role();
                let how = format!(
                    "key server {one} has no quorum but applied entries or kept its role (role: {role:?})"
                );
                return Err((Rule::KeyCommitted, how));
            }
        }
        let leads = |server: &&Server| server.up && *server.core.role() == Role::Primary;
        match self.servers.iter().filter(leads).count() {
            0 | 1 => Ok(()),
            several => Err((
                Rule::OneOutcome,
                format!("{several} key servers are primary at the same time"),
            )),
        }
    }
}
