//! Applies faults to the simulation.

use crds::member_config::FailureMode;
use keyserver_core::server::{AdminRequest, Role};

use super::World;
use crate::sim::faults::Fault;
use crate::sim::injected_bug::InjectedBug;
use crate::sim::network::{Host, NetworkFaults};
use crate::sim::policy::GROUP_NAME;
use crate::sim::server::Disk;
use crate::sim::site;

impl World {
    pub(super) fn inject_fault(&mut self, fault: Fault) {
        self.trace_event(|| format!("{fault:?}"));
        self.hash_event("fault", format!("{fault:?}").as_bytes());
        match fault {
            Fault::DegradeNetwork => {
                self.network.faults = NetworkFaults {
                    loss_per_mille: self.rng.next_u64() % 300,
                    duplicate_per_mille: self.rng.next_u64() % 200,
                    delay_per_mille: self.rng.next_u64() % 400,
                    max_delay: self.rng.millis_between(10, 3_000),
                };
            }
            Fault::RepairNetwork => self.network.faults = NetworkFaults::default(),
            Fault::Partition => {
                self.network.partitioned = (0..self.servers.len())
                    .map(Host::Server)
                    .chain((0..self.sites.len()).map(Host::Site))
                    .filter(|_| self.rng.chance_per_mille(400))
                    .collect();
            }
            Fault::HealPartition => self.network.partitioned.clear(),
            Fault::BlockLink(from, to) => {
                self.network.blocked_links.insert((from, to));
            }
            Fault::UnblockLink(from, to) => {
                self.network.blocked_links.remove(&(from, to));
            }
            Fault::Crash(number) => self.servers[number].up = false,
            Fault::Restart(number) => {
                if !self.servers[number].up {
                    self.coverage.restarts += 1;
                    self.restart(number);
                }
            }
            Fault::LoseDisk(number) => {
                // Lose only one disk at a time, and only if the other key servers still form a
                // quorum. A larger loss would require a restore.
                let all_vote = self
                    .consensus
                    .replicas
                    .iter()
                    .all(|replica| replica.is_voter);
                if self.servers.len() >= 3 && all_vote {
                    self.coverage.disks_lost += 1;
                    self.consensus.reset_replica(number);
                    self.servers[number].disk = Disk::default();
                    self.restart(number);
                }
            }
            Fault::Backup => self.back_up(),
            Fault::Restore { first, count } => self.restore(first, count),
            Fault::FreezeServer(number, duration) => {
                self.servers[number].frozen_until = Some(self.now + duration);
            }
            Fault::Suspend(duration, corrected) => {
                self.coverage.suspensions += 1;
                self.checker.suspended_for += duration;
                for server in &mut self.servers {
                    server.suspend(self.now, duration, corrected);
                }
            }
            Fault::ClockJump(number, milliseconds) => {
                // Never move the clock backwards. Key servers derive the length of a total outage
                // from their wall clocks, so setting a clock back during one extends key lifetimes
                // by that amount. This is a documented limitation.
                let ahead = &mut self.servers[number].clock_offset_ms;
                *ahead = milliseconds.max(*ahead);
            }
            Fault::RestartMember(number) => {
                self.coverage.member_restarts += 1;
                let mode = match self.bug {
                    Some(InjectedBug::OpenMember) => FailureMode::FailOpen,
                    _ => FailureMode::FailClosed,
                };
                self.sites[number].restart(mode, self.now);
            }
            Fault::FreezeMember(number, duration) => {
                self.sites[number].frozen_until = Some(self.now + duration);
            }
            Fault::Rekey { replace } => {
                let request = AdminRequest::Rekey {
                    group: GROUP_NAME.to_owned(),
                    replace,
                    key_encryption_key: self.rng.chance_per_mille(300),
                };
                self.send_admin_request(request);
            }
            Fault::Evict(number) => {
                let member = site::name(number);
                let request = AdminRequest::Evict {
                    group: GROUP_NAME.to_owned(),
                    member,
                };
                // Keep at least two members in the group, so that they can exchange traffic.
                if self.evicted.len() + 3 <= self.sites.len()
                    && !self.evicted.contains(&number)
                    && self.send_admin_request(request)
                {
                    self.evicted.insert(number);
                }
            }
        }
    }

    /// Sends an admin request to the primary and returns whether it was accepted.
    pub(super) fn send_admin_request(&mut self, request: AdminRequest) -> bool {
        let Some(leader) = self.acting_leader() else {
            return false;
        };
        let now = self.servers[leader].local_time(self.now);
        let core = &mut self.servers[leader].core;
        core.handle_admin_request(now, request, &mut self.entropy)
            .is_ok()
    }

    /// Restarts a key server from its disk. It loses its leadership and learns the current leader.
    pub(super) fn restart(&mut self, number: usize) {
        self.servers[number].restart(self.now, &mut self.entropy);
        let diverged = self.consensus.replicas[number].diverged;
        let role = match self.consensus.leader.filter(|_| !diverged) {
            Some(leader) if leader == number => {
                self.consensus.leader = None;
                Role::NoQuorum
            }
            Some(leader) => Role::Secondary {
                primary: Some(format!("ks-{leader}")),
            },
            None => Role::NoQuorum,
        };
        self.servers[number].set_role(self.now, role, self.consensus.term, &mut self.entropy);
    }
}
