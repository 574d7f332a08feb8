//! Decides whether the group has converged, and which members must exchange packets during faults.
//!
//! A member becomes healthy when it is in sync with the primary. `docs/explanation/simulation.md`
//! lists the events after which it is no longer healthy. Update that list when you add one.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crds::admin::status::TrafficKeyState;
use gikev2::rekey::COLD_START_ACTIVATION_DELAY;
use keyserver_core::gdoi_policy::derive_kek_spi;
use keyserver_core::state::command::{Rekey, RekeyReason};

use super::{PACKET_DELIVERY_TIMEOUT, World};

/// The maximum pseudotime skew of a member that is in sync, in milliseconds.
const MAX_PSEUDOTIME_SKEW_MS: u64 = 1_000;
/// The same for GDOI, which rounds lifetimes up to whole seconds.
const MAX_GDOI_EXPIRY_ERROR: Duration = Duration::from_millis(1_400);
/// The time for which a member must be in sync to become healthy. It covers one activation delay.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The traffic keys of all groups.
#[derive(Default)]
pub(super) struct PrimaryKeys {
    current: BTreeSet<u32>,
    staged: BTreeSet<u32>,
    /// The ID and pseudotime of each group, and the time at which it was read.
    pseudotimes: Vec<(u32, u64, Instant)>,
    /// The SPI and expiry time of the newest key of each SA.
    last_expiries: Vec<(u32, Instant)>,
    /// The SPI of each current key, and the time at which its successor activates.
    rollovers: Vec<(u32, Instant)>,
    /// The time at which the first SA runs out of keys.
    exhausted_at: Option<Instant>,
    /// Whether an SA has no current key, as after a reset.
    pub(super) await_activation: bool,
}

impl PrimaryKeys {
    /// Returns whether some SA has no key for a packet that is sent now.
    fn is_exhausted(&self, now: Instant) -> bool {
        self.exhausted_at.is_none_or(|at| at <= now + 3 * PACKET_DELIVERY_TIMEOUT)
    }
}

impl World {
    /// Records the keys that a key server has in its state.
    pub(super) fn read_keys(&self, server: usize) -> PrimaryKeys {
        let server = &self.servers[server];
        let mut keys = PrimaryKeys::default();
        let time = server.core.cluster_time(server.local_time(self.now));
        let groups = server.core.state().groups().iter();
        keys.pseudotimes =
            groups.map(|(id, group)| (*id, group.pseudotime_ms(time), self.now)).collect();
        for policy in &self.policies {
            let Some(status) = server.core.group_status(server.local_time(self.now), &policy.name)
            else {
                continue;
            };
            let end = self.now + Duration::from_millis(status.keys_left_ms.unwrap_or(0));
            keys.exhausted_at = Some(keys.exhausted_at.map_or(end, |other| other.min(end)));
            let has_current = |name: &String| {
                status.traffic_keys.iter().any(|it| {
                    it.security_association == *name && it.state == TrafficKeyState::Current
                })
            };
            let mut staged =
                status.traffic_keys.iter().filter(|it| it.state == TrafficKeyState::Staged);
            keys.await_activation |= staged.any(|it| !has_current(&it.security_association));
            for key in &status.traffic_keys {
                let spi = u32::from_str_radix(&key.spi, 16).ok();
                let successors = status.traffic_keys.iter().filter(|it| {
                    it.security_association == key.security_association && it.number > key.number
                });
                let rollover =
                    successors.map(|it| self.now + Duration::from_millis(it.activates_in_ms)).min();
                if key.state == TrafficKeyState::Current {
                    keys.rollovers.extend(spi.zip(rollover));
                }
                if rollover.is_none() && key.state != TrafficKeyState::Retiring {
                    keys.last_expiries.extend(
                        spi.map(|spi| {
                            (spi, self.now + Duration::from_millis(key.lifetime_left_ms))
                        }),
                    );
                }
                match key.state {
                    TrafficKeyState::Current => keys.current.extend(spi),
                    TrafficKeyState::Staged => keys.staged.extend(spi),
                    TrafficKeyState::Retiring => {}
                }
            }
        }
        keys
    }

    pub(super) fn update_health(&mut self) {
        let leader = self.acting_leader();
        if let Some(leader) = leader {
            self.primary_keys = self.read_keys(leader);
        }
        let exhausted = self.primary_keys.is_exhausted(self.now);
        for number in 0..self.sites.len() {
            let site = &self.sites[number];
            let is_active =
                site.is_control_plane_active(self.now) && !self.checker.is_evicted(number);
            let in_sync = is_active
                && !exhausted
                && self.has_primary_time(number, &self.primary_keys)
                && match leader {
                    Some(leader) => {
                        site.healthy
                            || self.sync_problem(number, leader, &self.primary_keys).is_none()
                    }
                    None => {
                        site.healthy && self.primary_keys.staged.is_subset(&site.spis().collect())
                    }
                };
            if !in_sync
                || *self.sites[number].in_sync_since.get_or_insert(self.now) + SETTLE_TIME
                    <= self.now
            {
                self.set_healthy(number, in_sync);
            }
        }
    }

    /// Exempts the members for which a rekey that `server` has just applied cannot be lossless.
    pub(super) fn update_health_after_rekey(&mut self, server: usize, rekey: &Rekey) {
        let reason = rekey.reason;
        let after = self.read_keys(server);
        let before = std::mem::replace(&mut self.primary_keys, after);
        let is_reset = reason == RekeyReason::Epoch;
        let overlaps_reset = is_reset
            && self
                .last_reset
                .replace(self.now)
                .is_some_and(|at| self.now < at + COLD_START_ACTIVATION_DELAY);
        let keys_expire_first =
            is_reset && before.exhausted_at < Some(self.now + COLD_START_ACTIVATION_DELAY);
        for site in 0..self.sites.len() {
            let must_register = self.scenario.uses_gdoi(site)
                && (is_reset
                    || !rekey.rescheduled.is_empty()
                    || matches!(reason, RekeyReason::Eviction | RekeyReason::Policy));
            let is_addressed = is_reset || self.is_registered(site, server);
            if before.await_activation
                || overlaps_reset
                || keys_expire_first
                || must_register
                || !is_addressed
            {
                self.set_healthy(site, false);
            }
        }
    }

    /// Returns whether the key server knows the member's latest registrations.
    fn is_registered(&self, site: usize, server: usize) -> bool {
        // A delayed registration can replace a newer one. A GDOI member cannot notice that, but it
        // still gets rekeys and its Sender-ID stays reserved.
        let accepts_any_registration = self.scenario.uses_gdoi(site);
        let site = &self.sites[site];
        let groups = self.servers[server].core.state().groups();
        groups.iter().all(|(id, group)| {
            let member =
                group.members.find_by_name(&site.identity()).filter(|it| it.epoch == group.epoch);
            member.is_some_and(|it| {
                accepts_any_registration
                    || site.sender_ids.get(id) == Some(&it.sender_ids.first().copied())
            })
        })
    }

    fn has_current_rekey_sas(&self, site: usize, server: usize) -> bool {
        let state = self.servers[server].core.state();
        self.sites[site].member.memberships().iter().all(|membership| {
            let sa = state.group(membership.group_id()).and_then(|it| it.rekey_sa.as_ref());
            membership.rekey_spi()
                == sa.map(|sa| {
                    if self.scenario.uses_gdoi(site) {
                        derive_kek_spi(sa.spi)
                    } else {
                        sa.spi.into()
                    }
                })
        })
    }

    pub(super) fn set_healthy(&mut self, site: usize, healthy: bool) {
        if std::mem::replace(&mut self.sites[site].healthy, healthy) != healthy {
            self.trace_event(|| format!("site {site} healthy: {healthy}"));
        }
        self.sites[site].in_sync_since.take_if(|_| !healthy);
        if !healthy && !self.expect_no_loss {
            self.expected_packets.retain(|_, (from, to, _)| *from != site && *to != site);
        }
    }

    fn has_primary_time(&self, site: usize, keys: &PrimaryKeys) -> bool {
        if self.scenario.uses_gdoi(site) {
            // GDOI has no pseudotime, so compare the expiry times of keys.
            let lasts_until_rollover = |(spi, rollover): &(u32, Instant)| {
                self.sites[site]
                    .key_expiry(*spi, self.now)
                    .is_none_or(|at| at > *rollover + PACKET_DELIVERY_TIMEOUT)
            };
            return keys.rollovers.iter().all(lasts_until_rollover)
                && keys.last_expiries.iter().all(|(spi, expiry)| {
                    self.sites[site]
                        .key_expiry(*spi, self.now)
                        .is_none_or(|at| at.max(*expiry) - at.min(*expiry) < MAX_GDOI_EXPIRY_ERROR)
                });
        }
        keys.pseudotimes.iter().all(|(id, time, read_at)| {
            let time = time + (self.now - *read_at).as_millis() as u64;
            let estimate = self.sites[site].pseudotime(*id, self.now);
            estimate.is_none_or(|it| it.abs_diff(time) <= MAX_PSEUDOTIME_SKEW_MS)
        })
    }

    fn sync_problem(
        &self,
        number: usize,
        leader: usize,
        keys: &PrimaryKeys,
    ) -> Option<&'static str> {
        let site = &self.sites[number];
        if keys.current.is_empty()
            || keys.await_activation
            || site.sealing_spis(self.now) != keys.current
        {
            Some("does not send with the current keys")
        } else if !keys.staged.is_subset(&site.spis().collect()) {
            Some("is missing a staged key")
        } else if !site.upcoming_spis(self.now).is_subset(&keys.staged) {
            Some("is going to send with a deleted key")
        } else if site.spis().count() != site.spis().collect::<BTreeSet<_>>().len() {
            Some("has two keys with one SPI")
        } else if !self.has_primary_time(number, keys) {
            Some("has a different pseudotime than the key servers")
        } else if !self.is_registered(number, leader) {
            Some("is not registered")
        } else if !self.has_current_rekey_sas(number, leader) {
            Some("has an old Rekey SA")
        } else if site.is_switching_rules {
            Some("is still switching to the new rules")
        } else {
            None
        }
    }

    /// Returns the reason why the groups have not converged, if any.
    pub(super) fn convergence_problem(&self) -> Option<String> {
        let Some(leader) = self.acting_leader() else {
            return Some("there is no primary".to_owned());
        };
        // A pending command may replace all keys, for example after a restore.
        if self.consensus.has_pending_proposals() {
            return Some("a command is not committed yet".to_owned());
        }
        if let Some(site) = self.checker.lost_evictions.first() {
            return Some(format!("the eviction of site {site} is lost"));
        }
        if let Some(request) = self.admin_requests.values().next() {
            return Some(format!("there is no response to {request:?}"));
        }
        let core = &self.servers[leader].core;
        if self.policies.iter().any(|it| core.policy(&it.name) != Some(it)) {
            return Some("the desired policy is not active".to_owned());
        }
        let keys = self.read_keys(leader);
        // Members that have lost an SA's last key agree with a primary that has not replaced it yet.
        if keys.is_exhausted(self.now) {
            return Some("an SA has no key left".to_owned());
        }
        for site in (0..self.sites.len()).filter(|site| !self.checker.is_evicted(*site)) {
            if let Some(problem) = self.sync_problem(site, leader, &keys) {
                return Some(format!("site {site} {problem}"));
            }
        }
        let differs = |number: &usize| {
            Some(*number) != self.split_brain_server
                && self.servers[*number].core.state() != core.state()
        };
        let number = (0..self.servers.len()).find(differs)?;
        Some(format!("key server {number} has a different state than the leader"))
    }
}
