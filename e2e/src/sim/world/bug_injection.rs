//! Activates an [`InjectedBug`] at its scheduled time.

use crds::member_config::FailureMode;
use keyserver_core::server::Role;

use super::{PLANTED, World};
use crate::sim::audit::Broken;
use crate::sim::faults::Fault;
use crate::sim::injected_bug::Plant;

impl World {
    /// Activates the injected bug, if any, once the activation delay has passed.
    pub(super) fn plant(&mut self) -> Result<(), Broken> {
        let Some(plant) = self.plant.filter(|_| self.now >= self.start + PLANTED) else {
            return Ok(());
        };
        match plant {
            Plant::EvictedKeepsKeys => return self.feed_evicted(),
            Plant::LosingMember | Plant::WideDeny | Plant::WireBeforeCommit => {}
            _ if self.planted => {}
            Plant::RestoredMember | Plant::StoppedClock | Plant::SharedSenderId => {
                let with_keys: Vec<usize> = (0..self.sites.len())
                    .filter(|site| self.sites[*site].acts(self.now))
                    .filter(|site| self.sites[*site].sealing_spi(self.now).is_some())
                    .collect();
                let [one, other, ..] = with_keys.as_slice() else {
                    return Ok(());
                };
                self.planted = true;
                match plant {
                    Plant::RestoredMember => self.sites[*one].restore_copy(),
                    Plant::StoppedClock => self.sites[*one].stuck_at = Some(self.now),
                    _ => {
                        let plane = self.sites[*other].member.data_plane();
                        self.sites[*one].install_plane(&plane);
                        let life = self.sites[*one].life;
                        self.audit.installed(*one, life, &plane)?;
                    }
                }
            }
            Plant::DeafMember => {
                self.planted = true;
                self.sites[0].deaf = true;
            }
            Plant::OpenMember => {
                self.planted = true;
                self.sites[0].restart(FailureMode::FailOpen, self.now);
            }
            Plant::TwoPrimaries | Plant::RepeatedMessageId => {
                let leader = self.consensus.leader;
                let other = (0..self.servers.len()).find(|one| {
                    Some(*one) != leader
                        && self.servers[*one].acts(self.now)
                        && self.servers[*one].applied > 0
                });
                if let (Some(_), Some(other)) = (leader, other) {
                    self.planted = true;
                    self.alone = Some(other);
                    self.servers[other].tell(self.now, Role::Primary, 0, &mut self.entropy);
                }
            }
            Plant::RolledBackDisk => {
                self.planted = true;
                self.restore(0, self.servers.len());
            }
        }
        Ok(())
    }

    /// Simulates leaking another member's keys to an evicted member.
    fn feed_evicted(&mut self) -> Result<(), Broken> {
        if !self.planted {
            let before = self.evicted.len();
            self.fault(Fault::Evict(0));
            self.planted = self.evicted.len() > before;
        }
        let Some(mut plane) = self.last_plane.take() else {
            return Ok(());
        };
        let mut asked = self.evicted.iter().copied();
        let Some(evicted) = asked.find(|site| self.audit.is_evicted(*site)) else {
            return Ok(());
        };
        // Keep only keys created after the eviction, because the member holds the earlier keys
        // legitimately.
        plane
            .associations
            .retain(|association| self.audit.is_newer(evicted, association));
        let life = self.sites[evicted].life;
        self.audit.installed(evicted, life, &plane)
    }
}
