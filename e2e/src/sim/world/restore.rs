//! Backups of the key servers' disks, and the consequences of restoring them.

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

    /// Starts `count` key servers, counted from `first`, from the backup.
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
        // They stop together, so none starts while another of them still leads.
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
        // The simulation keeps one log. A key server that has applied the removed entries keeps them in a snapshot.
        for (server, copy) in self.servers.iter_mut().zip(&self.consensus.copies) {
            if copy.diverged {
                server.save();
            }
        }
        if self.backup.iter().any(|(_, copy)| copy.stored > length) {
            self.backup.clear();
        }
    }

    /// Makes a key server discard its log and join the restored ones.
    pub(super) fn rejoin(&mut self, number: usize) {
        self.say(|| format!("ks-{number} discards its log"));
        self.seen.diverged += 1;
        self.servers[number].discard_log();
        self.consensus.disk_lost(number);
        self.restart(number);
    }

    /// Repeats the evictions that no key server knows any more, as the operator does. The key servers must repeat all others.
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
