//! Applies faults to the simulation.

use crds::member_config::FailureMode;
use keyserver_core::server::{AdminRequest, Role};

use super::World;
use crate::sim::faults::Fault;
use crate::sim::injected_bug::Plant;
use crate::sim::network::{Host, Weather};
use crate::sim::policy::GROUP;
use crate::sim::server::Disk;
use crate::sim::site;

impl World {
    pub(super) fn fault(&mut self, fault: Fault) {
        self.say(|| format!("{fault:?}"));
        self.note("fault", format!("{fault:?}").as_bytes());
        match fault {
            Fault::Weather => {
                self.network.weather = Weather {
                    lost: self.chance.next() % 300,
                    repeated: self.chance.next() % 200,
                    late: self.chance.next() % 400,
                    delay: self.chance.millis(10, 3_000),
                };
            }
            Fault::Fair => self.network.weather = Weather::default(),
            Fault::Partition => {
                self.network.apart = (0..self.servers.len())
                    .map(Host::Server)
                    .chain((0..self.sites.len()).map(Host::Site))
                    .filter(|_| self.chance.per_mille(400))
                    .collect();
            }
            Fault::Together => self.network.apart.clear(),
            Fault::Cut(one, other) => {
                self.network.cut.insert((one, other));
            }
            Fault::Mend(one, other) => {
                self.network.cut.remove(&(one, other));
            }
            Fault::Crash(number) => self.servers[number].up = false,
            Fault::Restart(number) => {
                if !self.servers[number].up {
                    self.seen.restarts += 1;
                    self.restart(number);
                }
            }
            Fault::LoseDisk(number) => {
                // Lose only one disk at a time, and only if the other key servers still form a
                // quorum. A larger loss would require a restore.
                let all_vote = self.consensus.copies.iter().all(|copy| copy.votes);
                if self.servers.len() >= 3 && all_vote {
                    self.seen.disks_lost += 1;
                    self.consensus.disk_lost(number);
                    self.servers[number].disk = Disk::default();
                    self.restart(number);
                }
            }
            Fault::Backup => self.back_up(),
            Fault::Restore { first, count } => self.restore(first, count),
            Fault::FreezeServer(number, time) => {
                self.servers[number].frozen_until = Some(self.now + time);
            }
            Fault::StandStill(time, corrected) => {
                self.seen.standstills += 1;
                self.audit.stood_still += time;
                for server in &mut self.servers {
                    server.stand_still(self.now, time, corrected);
                }
            }
            Fault::Clock(number, milliseconds) => {
                // Never move the clock backwards. Key servers derive the length of a total outage
                // from their wall clocks, so setting a clock back during one extends key lifetimes
                // by that amount. This is a documented limitation.
                let ahead = &mut self.servers[number].clock_ahead;
                *ahead = milliseconds.max(*ahead);
            }
            Fault::RestartMember(number) => {
                self.seen.member_restarts += 1;
                let mode = match self.plant {
                    Some(Plant::OpenMember) => FailureMode::FailOpen,
                    _ => FailureMode::FailClosed,
                };
                self.sites[number].restart(mode, self.now);
            }
            Fault::FreezeMember(number, time) => {
                self.sites[number].frozen_until = Some(self.now + time);
            }
            Fault::Rekey { replace } => {
                let request = AdminRequest::Rekey {
                    group: GROUP.to_owned(),
                    replace,
                    key_encryption_key: self.chance.per_mille(300),
                };
                self.ask(request);
            }
            Fault::Evict(number) => {
                let member = site::name(number);
                let request = AdminRequest::Evict {
                    group: GROUP.to_owned(),
                    member,
                };
                // Keep at least two members in the group, so that they can exchange traffic.
                if self.evicted.len() + 3 <= self.sites.len()
                    && !self.evicted.contains(&number)
                    && self.ask(request)
                {
                    self.evicted.insert(number);
                }
            }
        }
    }

    /// Sends an admin request to the primary and returns whether it was accepted.
    pub(super) fn ask(&mut self, request: AdminRequest) -> bool {
        let Some(leader) = self.acting_leader() else {
            return false;
        };
        let now = self.servers[leader].shows(self.now);
        let core = &mut self.servers[leader].core;
        core.handle_admin(now, request, &mut self.entropy).is_ok()
    }

    /// Restarts a key server from its disk. It loses its leadership and learns the current leader.
    pub(super) fn restart(&mut self, number: usize) {
        self.servers[number].restart(self.now, &mut self.entropy);
        let diverged = self.consensus.copies[number].diverged;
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
        self.servers[number].tell(self.now, role, self.consensus.term, &mut self.entropy);
    }
}
