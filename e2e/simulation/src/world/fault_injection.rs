//! Applies faults to the simulation.

use crds::member_config::FailureMode;
use gm_core::esp::Spi;
use gm_core::member::SaUsage;
use keyserver_core::server::{AdminRequest, Role};

use super::World;
use crate::credentials::signing_key;
use crate::faults::Fault;
use crate::injected_bug::InjectedBug;
use crate::network::{Host, NetworkFaults};
use crate::policy::{GROUP_NAME, LIFETIME_KILOBYTES, change_policy};
use crate::server::Disk;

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
                    forge_per_mille: self.rng.next_u64() % 100,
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
                    self.coverage.record("key servers restarted");
                    self.restart(number);
                }
            }
            Fault::LoseDisk(number) => {
                self.coverage.record("disks lost");
                self.consensus.reset_replica(number);
                self.servers[number].disk = Disk::default();
                self.restart(number);
            }
            Fault::RemoveServer(number) => {
                if self.consensus.remove(number) {
                    self.coverage.record("key servers removed");
                    self.backup.clear();
                    (self.servers[number].up, self.servers[number].disk) = (false, Disk::default());
                }
            }
            Fault::SuspendMember(number, duration) => {
                if self.sites[number].is_running(self.now) {
                    self.coverage.record("members suspended");
                    self.checker.record_suspension(duration);
                    self.inject_fault(Fault::FreezeMember(number, duration));
                    self.sites[number].clock.suspend(self.now, duration);
                    self.sites[number].clock_jumped = true;
                }
            }
            Fault::UseVolume(number) => {
                if self.sites[number].is_running(self.now) {
                    self.coverage.record("volume limits reached");
                    if self.primary_keys.await_activation {
                        self.set_healthy(number, false);
                    }
                    let site = &mut self.sites[number];
                    let usage = SaUsage { packets: 1, bytes: LIFETIME_KILOBYTES * 990 };
                    let used: Vec<_> = site
                        .sealing_spis(self.now)
                        .into_iter()
                        .map(|spi| (Spi(spi), usage))
                        .collect();
                    let now = site.clock.local_time(self.now);
                    site.member.memberships_mut()[0].check_volume_limits(now, &used);
                }
            }
            Fault::ChangePolicy => {
                self.coverage.record("policy changes");
                change_policy(&mut self.policies[0], &mut self.rng, self.scenario);
            }
            Fault::RotateSigningKey => {
                let request = AdminRequest::ImportSigningKey {
                    group: GROUP_NAME.to_owned(),
                    label: GROUP_NAME.to_owned(),
                    private_key: signing_key(self.policies[0].rekey.signature, &mut self.entropy),
                    overwrite: true,
                };
                let accepted = self.send_admin_request(request);
                self.coverage.add("signing key rotations", accepted);
            }
            Fault::Backup => self.back_up(),
            Fault::Restore { first, count } => self.restore(first, count),
            Fault::FreezeServer(number, duration) => {
                let until = &mut self.servers[number].frozen_until;
                *until = Some(self.now + duration).max(*until);
            }
            Fault::Suspend(duration, corrected) => {
                self.coverage.record("all key servers suspended");
                (0..self.sites.len()).for_each(|site| self.set_healthy(site, false));
                self.checker.record_suspension(duration);
                for server in &mut self.servers {
                    server.suspend(self.now, duration, corrected);
                }
            }
            Fault::ClockJump(number, milliseconds) => {
                self.coverage.record("wall clocks set");
                self.servers[number].clock_offset_ms = milliseconds;
            }
            Fault::RestartMember(number) => {
                self.coverage.record("members restarted");
                let mode = match self.bug {
                    Some(InjectedBug::OpenMember) => FailureMode::FailOpen,
                    _ => FailureMode::FailClosed,
                };
                self.set_healthy(number, false);
                self.sites[number].restart(mode, self.now);
            }
            Fault::FreezeMember(number, duration) => {
                self.set_healthy(number, false);
                let until = &mut self.sites[number].frozen_until;
                *until = Some(self.now + duration).max(*until);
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
                let member = self.sites[number].identity();
                let request = AdminRequest::Evict { group: GROUP_NAME.to_owned(), member };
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

    /// Restarts a key server from its disk. It loses its leadership and learns the current leader.
    pub(super) fn restart(&mut self, number: usize) {
        self.servers[number].restart(self.now, &mut self.entropy);
        self.admin_requests.retain(|(server, _), _| *server != number);
        let diverged = self.consensus.replicas[number].diverged;
        let role = match self.consensus.leader.filter(|_| !diverged) {
            Some(leader) if leader == number => {
                self.consensus.leader = None;
                Role::NoQuorum
            }
            Some(leader) => Role::Secondary { primary: Some(format!("ks-{leader}")) },
            None => Role::NoQuorum,
        };
        self.servers[number].set_role(
            self.now,
            role,
            (self.consensus.term, self.consensus.verdict),
            &mut self.entropy,
        );
    }
}
