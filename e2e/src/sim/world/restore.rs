//! Simulates backup and restore of the key servers' disks.

use keyserver_core::server::AdminRequest;

use super::World;
use crate::sim::consensus::LogReplica;
use crate::sim::policy::GROUP_NAME;
use crate::sim::server::{Disk, Server};
use crate::sim::site;

/// The disk and the log of each key server. Empty while there is no usable backup.
pub(super) type Backup = Vec<(Disk, LogReplica)>;

impl World {
    /// Saves all disks, unless a key server is still rebuilding its log.
    pub(super) fn back_up(&mut self) {
        let replicas = self.consensus.replicas.iter().copied();
        if replicas.clone().all(|replica| replica.is_voter) {
            let disks = self.servers.iter().map(|server| server.disk.clone());
            self.backup = disks.zip(replicas).collect();
        }
    }

    /// Restarts `count` key servers from the backup, starting at index `first`.
    pub(super) fn restore(&mut self, first: usize, count: usize) {
        if self.backup.is_empty() {
            return;
        }
        let servers = self.servers.len();
        *match count {
            _ if count == servers => &mut self.coverage.all_restored,
            1 => &mut self.coverage.one_restored,
            _ => &mut self.coverage.two_restored,
        } += 1;
        let restored = (first..first + count).map(|number| number % servers);
        // The restored key servers stop simultaneously, so depose the leader first if it is among
        // them.
        let leader = &mut self.consensus.leader;
        leader.take_if(|leader| restored.clone().any(|number| number == *leader));
        for number in restored {
            let (disk, replica) = self.backup[number].clone();
            self.servers[number].disk = disk;
            self.consensus.restore(number, replica);
            self.restart(number);
        }
    }

    /// Handles the election of a leader that has only the first `length` entries of the log.
    pub(super) fn truncate(&mut self, length: usize) {
        self.trace_event(|| format!("the log continues after entry {length}"));
        self.checker.record_truncation(length);
        // The simulation has only one shared log, so a diverged key server must preserve the
        // removed entries in a snapshot.
        for (server, replica) in self.servers.iter_mut().zip(&self.consensus.replicas) {
            if replica.diverged {
                server.save_snapshot();
            }
        }
        if self
            .backup
            .iter()
            .any(|(_, replica)| replica.stored > length)
        {
            self.backup.clear();
        }
    }

    /// Discards a diverged key server's log and restarts it, so that it joins the restored key
    /// servers.
    pub(super) fn rejoin(&mut self, number: usize) {
        self.trace_event(|| format!("ks-{number} discards its log"));
        self.coverage.diverged += 1;
        self.servers[number].discard_log();
        self.consensus.reset_replica(number);
        self.restart(number);
    }

    /// Resubmits the evictions that every key server has lost, as the operator does. The key
    /// servers must reapply any other lost evictions themselves.
    pub(super) fn resubmit_lost_evictions(&mut self) {
        for site in self.checker.lost_evictions.clone() {
            if !self.servers.iter().any(|server| has_evicted(server, site)) {
                self.send_admin_request(AdminRequest::Evict {
                    group: GROUP_NAME.to_owned(),
                    member: format!("FQDN:{}", site::name(site)),
                });
            }
        }
    }
}

fn has_evicted(server: &Server, site: usize) -> bool {
    let mut evictions = server.core.evictions().into_iter();
    evictions.any(|eviction| eviction.identity.matches_name(&site::name(site)))
}
