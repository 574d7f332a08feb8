//! Simulates backup and restore of the key servers' disks.

use super::World;
use crate::consensus::LogReplica;
use crate::server::Disk;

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
        self.coverage.record(match count {
            _ if count == servers => "all key servers restored",
            1 => "one key server restored",
            _ => "two key servers restored",
        });
        self.checker.record_restore();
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
        if length == 0 {
            (0..self.sites.len()).for_each(|site| self.set_healthy(site, false));
        }
        // The simulation has only one shared log, so a diverged key server must preserve the
        // removed entries in a snapshot.
        for (server, replica) in self.servers.iter_mut().zip(&self.consensus.replicas) {
            if replica.diverged {
                server.save_snapshot();
            }
        }
        if self.backup.iter().any(|(_, replica)| replica.stored > length) {
            self.backup.clear();
        }
    }

    /// Discards a diverged key server's log and restarts it, so that it joins the restored key
    /// servers.
    pub(super) fn rejoin(&mut self, number: usize) {
        self.trace_event(|| format!("ks-{number} discards its log"));
        self.coverage.record("logs discarded");
        self.servers[number].discard_log();
        self.consensus.reset_replica(number);
        self.restart(number);
    }

    /// Recovers from the survivor with the longest log if a majority has lost its data. If there is
    /// no survivor, the key servers bootstrap a new cluster.
    pub(super) fn recover_lost_majority(&mut self) {
        let replicas = &self.consensus.replicas;
        let survivors = (0..replicas.len()).filter(|it| replicas[*it].is_voter);
        let all_running = self.servers.iter().all(|it| it.is_running(self.now));
        if survivors.clone().count() * 2 > self.consensus.size() || !all_running {
            return;
        }
        let survivor = survivors.max_by_key(|it| replicas[*it].stored);
        self.trace_event(|| format!("recovery from {survivor:?}"));
        self.coverage
            .record(survivor.map_or("all disks lost", |_| "recoveries from one key server"));
        self.backup.clear();
        let voter = survivor.unwrap_or(0);
        self.checker.record_recovery();
        let evictions = self.recorded_evictions();
        if !evictions.is_empty() {
            self.coverage.record(
                survivor
                    .map_or("all disks lost after an eviction", |_| "recoveries with evictions"),
            );
        }
        match survivor {
            Some(_) => self.servers[voter].save_evictions(evictions),
            None => self.rejoin(voter),
        }
        for (number, replica) in self.consensus.replicas.iter_mut().enumerate() {
            (replica.is_voter, replica.removed) = (number == voter, number != voter);
        }
        self.restart(voter);
    }
}
