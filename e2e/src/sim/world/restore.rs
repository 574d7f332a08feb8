//! Simulates backup and restore of the key servers' disks.

use keyserver_core::server::AdminRequest;

use super::World;
use crate::sim::consensus::Copy;
use crate::sim::policy::GROUP;
use crate::sim::server::{Disk, Server};
use crate::sim::site;

/// The disk and the log of each key server. Empty while there is no usable backup.
pub(super) type Backup = Vec<(Disk, Copy)>;

impl World {
    /// Saves all disks, unless a key server is still rebuilding its log.
    pub(super) fn back_up(&mut self) {
        let copies = self.consensus.copies.iter().copied();
        if copies.clone().all(|copy| copy.votes) {
            let disks = self.servers.iter().map(|server| server.disk.clone());
            self.backup = disks.zip(copies).collect();
        }
    }

    /// Restarts `count` key servers from the backup, starting at index `first`.
    pub(super) fn restore(&mut self, first: usize, count: usize) {
        if self.backup.is_empty() {
            return;
        }
        let servers = self.servers.len();
        *match count {
            _ if count == servers => &mut self.seen.all_restored,
            1 => &mut self.seen.one_restored,
            _ => &mut self.seen.two_restored,
        } += 1;
        let restored = (first..first + count).map(|number| number % servers);
        // The restored key servers stop simultaneously, so depose the leader first if it is among
        // them.
        let leader = &mut self.consensus.leader;
        leader.take_if(|leader| restored.clone().any(|number| number == *leader));
        for number in restored {
            let (disk, copy) = self.backup[number].clone();
            self.servers[number].disk = disk;
            self.consensus.restore(number, copy);
            self.restart(number);
        }
    }

    /// Handles the election of a leader that has only the first `length` entries of the log.
    pub(super) fn truncate(&mut self, length: usize) {
        self.say(|| format!("the log continues after entry {length}"));
        self.audit.truncated(length);
        // The simulation has only one shared log, so a diverged key server must preserve the
        // removed entries in a snapshot.
        for (server, copy) in self.servers.iter_mut().zip(&self.consensus.copies) {
            if copy.diverged {
                server.save();
            }
        }
        if self.backup.iter().any(|(_, copy)| copy.stored > length) {
            self.backup.clear();
        }
    }

    /// Discards a diverged key server's log and restarts it, so that it joins the restored key
    /// servers.
    pub(super) fn rejoin(&mut self, number: usize) {
        self.say(|| format!("ks-{number} discards its log"));
        self.seen.diverged += 1;
        self.servers[number].discard_log();
        self.consensus.disk_lost(number);
        self.restart(number);
    }

    /// Resubmits the evictions that every key server has lost, as the operator does. The key
    /// servers must reapply any other lost evictions themselves.
    pub(super) fn repeat_unknown_evictions(&mut self) {
        for site in self.audit.lost_evictions.clone() {
            if !self.servers.iter().any(|server| has_evicted(server, site)) {
                self.ask(AdminRequest::Evict {
                    group: GROUP.to_owned(),
                    member: format!("FQDN:{}", site::name(site)),
                });
            }
        }
    }
}

fn has_evicted(server: &Server, site: usize) -> bool {
    let mut evictions = server.core.evictions().into_iter();
    evictions.any(|eviction| eviction.identity.is_named(&site::name(site)))
}
