//! Processes the outputs of key servers and members: datagrams, proposed commands and keys to
//! install.

use std::time::Instant;

use gm_core::DataPlane;
use gm_core::member::MemberEventKind;
use keyserver_core::audit::AuditEvent;
use keyserver_core::election::Verdict;
use keyserver_core::outcome::Outcome;
use keyserver_core::state::command::{Action, Command};

use super::World;
use crate::audit::{CheckFailure, GSA_REKEY, Invariant};
use crate::consensus::ConsensusEvent;
use crate::credentials::signing_key;
use crate::injected_bug::InjectedBug;
use crate::network::{Host, Payload};
use crate::server;
use crate::site;

impl World {
    /// Processes the outputs of all hosts until none remain, without advancing time.
    pub(super) fn run_until_idle(&mut self) -> Result<(), CheckFailure> {
        loop {
            let mut idle = true;
            for number in 0..self.servers.len() {
                if self.servers[number].is_running(self.now) {
                    idle &= !self.drain_server_outputs(number)?;
                }
            }
            for number in 0..self.sites.len() {
                if self.sites[number].is_running(self.now) {
                    idle &= !self.drain_site_outputs(number)?;
                }
            }
            if idle {
                return Ok(());
            }
        }
    }

    /// Delivers a consensus event to the affected key server.
    pub(super) fn handle_consensus_event(&mut self, event: ConsensusEvent) {
        match event {
            ConsensusEvent::RoleChanged(number, role, term) => {
                // Skip a frozen key server. It receives an up-to-date role when it resumes.
                if self.servers[number].is_running(self.now)
                    && self.split_brain_server != Some(number)
                {
                    self.trace_event(|| format!("ks-{number} becomes {role:?} of term {term}"));
                    self.hash_event("role", format!("{number} {role:?}").as_bytes());
                    let verdict = match self.bug {
                        Some(InjectedBug::RolledBackDisk) => Verdict::KeepKeys,
                        _ => self.consensus.verdict,
                    };
                    self.servers[number].set_role(
                        self.now,
                        role,
                        (term, verdict),
                        &mut self.entropy,
                    );
                }
            }
            ConsensusEvent::Truncated(length) => self.truncate(length),
            ConsensusEvent::Diverged(number) => self.rejoin(number),
            ConsensusEvent::ProposalFailed(number, key) => {
                let now = self.servers[number].local_time(self.now);
                let core = &mut self.servers[number].core;
                core.handle_proposal_failed(now, &key);
            }
        }
    }

    fn drain_server_outputs(&mut self, number: usize) -> Result<bool, CheckFailure> {
        let mut progress = self.apply_committed(number)?;
        progress |= self.notify_replicated(number);
        while let Some(datagram) = self.servers[number].core.poll_transmit() {
            progress = true;
            self.checker.check_ike_datagram(&datagram)?;
            self.count_rekey(number, &datagram.payload);
            self.hash_event("server", &datagram.payload.len().to_be_bytes());
            for to in 0..self.sites.len() {
                let mut memberships = self.sites[to].member.memberships().iter();
                let is_receiver = site::address(to).ip() == datagram.remote.ip()
                    || memberships.any(|it| it.rekey_multicast_address() == Some(datagram.remote));
                if is_receiver
                    && !self.send(
                        Host::Server(number),
                        Host::Site(to),
                        Payload::Ike(datagram.clone()),
                    )
                {
                    self.set_healthy(to, false);
                }
            }
        }
        while let Some(proposal) = self.servers[number].core.poll_proposal() {
            progress = true;
            self.propose(number, &proposal.command)?;
        }
        while let Some(event) = self.servers[number].core.poll_audit_event() {
            progress = true;
            if let AuditEvent::RegisteredWithoutQuorum { identity, .. } = &event {
                self.coverage.record("registrations without a quorum");
                self.trace_event(|| format!("ks-{number} registers {identity} without a quorum"));
            }
            match event {
                AuditEvent::KeysReset { .. } => self.coverage.record("keys reset"),
                AuditEvent::EvictionReapplied { .. } => {
                    self.coverage.record("lost evictions repeated")
                }
                _ => {}
            }
            if let AuditEvent::SigningKeyNeeded { group_id, group, algorithm } = event {
                let key = signing_key(algorithm, &mut self.entropy);
                let now = self.servers[number].local_time(self.now);
                let core = &mut self.servers[number].core;
                // Ignore the error, because the key server rejects a signing key that it no longer
                // needs.
                let _ =
                    core.handle_generated_signing_key(now, group_id, group, key, &mut self.entropy);
            }
        }
        self.check_admin_responses(number)?;
        Ok(progress)
    }

    /// Notifies a key server once all its reachable peers have stored the log index that it is
    /// waiting for. Returns whether it was notified.
    fn notify_replicated(&mut self, number: usize) -> bool {
        let Some(index) = self.servers[number].core.pending_replication_index() else {
            return false;
        };
        let links = self.links();
        let replicas = self.consensus.replicas.iter().enumerate();
        let replicated = replicas
            .filter(|(other, _)| *other != number && links[number][*other])
            .all(|(_, replica)| replica.stored as u64 >= index);
        if replicated {
            let now = self.servers[number].local_time(self.now);
            let core = &mut self.servers[number].core;
            core.update_replicated_index(now, index, &mut self.entropy);
        }
        replicated
    }

    fn propose(&mut self, number: usize, command: &Command) -> Result<(), CheckFailure> {
        if self.split_brain_server == Some(number) {
            let server = &mut self.servers[number];
            let index = server.applied;
            let outcome = server.apply(self.now, command, &mut self.entropy);
            if self.bug == Some(InjectedBug::RepeatedMessageId) {
                // The split-brain key server treats this entry as committed, so record it as
                // committed in the checker too.
                let fork = 1_000_000 + index;
                self.checker.record_forked_entry(fork, command, &outcome, self.now)?;
            }
            return Ok(());
        }
        if let (Some(InjectedBug::WireBeforeCommit), Action::Rekey(rekey)) =
            (self.bug, &command.action)
        {
            for datagram in rekey.message.iter().flat_map(|message| &message.datagrams) {
                self.checker.check_ike_message(datagram)?;
            }
        }
        if let Ok(bytes) = command.encode() {
            let proposer = (number, self.servers[number].voter_state().primary_term);
            self.consensus.propose(self.now, proposer, command.key, bytes, &mut self.rng);
        }
        Ok(())
    }

    fn count_rekey(&mut self, number: usize, bytes: &[u8]) {
        let (Some(spis), Some(message), Some(&GSA_REKEY)) = (
            bytes.first_chunk::<16>(),
            bytes.get(20..24).and_then(|bytes| bytes.try_into().ok()),
            bytes.get(18),
        ) else {
            return;
        };
        let first = *self.rekey_senders.entry((*spis, message)).or_insert(number);
        self.coverage.add("rekeys resent by another key server", first != number);
    }

    /// Applies the entries that a key server knows are committed. Returns whether there were any.
    fn apply_committed(&mut self, number: usize) -> Result<bool, CheckFailure> {
        let mut progress = false;
        let lags = self.bug == Some(InjectedBug::LaggingServer)
            && number == 1
            && self.consensus.leader != Some(1);
        while !lags
            && self.split_brain_server != Some(number)
            && self.servers[number].applied < self.consensus.replicas[number].committed
        {
            let index = self.servers[number].applied;
            let Some(bytes) = self.consensus.log.get(index) else {
                break;
            };
            let command = Command::decode(bytes)
                .map_err(|error| (Invariant::OneOutcome, format!("entry {index}: {error}")))?;
            let outcome = self.servers[number].apply(self.now, &command, &mut self.entropy);
            let server = &self.servers[number];
            let now = self.now;
            let first = self.checker.record_applied(index, &command, &outcome, now, |time| {
                server.log_time_to_instant(now, time)
            })?;
            if first {
                self.coverage.record("commands committed");
                self.coverage
                    .add("commands committed twice", !self.known_commands.insert(command.key.0));
                self.hash_event("commit", &command.key.0);
                self.trace_event(|| {
                    let mut action = format!("{:?}", command.action);
                    action.truncate(600);
                    format!(
                        "commit {index} of {} at {:?}: {action} -> {outcome:?}",
                        command.proposer, command.time
                    )
                });
                if let (Action::Rekey(rekey), Outcome::Rekeyed { .. }) = (&command.action, &outcome)
                {
                    self.update_health_after_rekey(number, rekey);
                }
                if matches!(command.action, Action::Rekey(_)) {
                    self.committed_evictions.extend(self.servers[number].core.evictions());
                }
                let groups = self.servers[number].core.state().groups().values();
                for identity in groups.flat_map(|group| group.members.evicted_identities()) {
                    let mut sites = 0..self.sites.len();
                    if let Some(site) =
                        sites.find(|site| identity.matches_name(&self.sites[*site].identity()))
                    {
                        self.coverage.add("evictions", self.checker.record_eviction(site, index));
                    }
                }
            }
            if self.rng.chance_per_mille(50) {
                self.servers[number].save_snapshot();
            }
            progress = true;
        }
        Ok(progress)
    }

    fn drain_site_outputs(&mut self, number: usize) -> Result<bool, CheckFailure> {
        let mut progress = false;
        if self.sites[number].control_plane_blocked {
            return Ok(false);
        }
        while let Some((index, remote)) = self.sites[number].member.poll_connect() {
            progress = true;
            let local = site::address(number);
            let site = &mut self.sites[number];
            let now = site.clock.local_time(self.now);
            if let Some(membership) = site.member.memberships_mut().get_mut(index) {
                membership.connect_to_key_server(now, local, remote, &mut self.entropy);
            }
        }
        while let Some(event) = self.sites[number].member.poll_event() {
            progress = true;
            self.trace_event(|| {
                format!("site {number}: {:?} in group {}", event.kind, event.group_id)
            });
            match event.kind {
                MemberEventKind::Registered { sender_id, .. } => {
                    self.sites[number].sender_ids.insert(event.group_id, sender_id);
                    self.coverage.record("registrations");
                    self.hash_event("registered", &number.to_be_bytes());
                }
                MemberEventKind::RegistrationFailed { .. } => {
                    self.coverage.record("registrations failed")
                }
                // The primary failed after it committed this rekey, and its successor sends it too late.
                MemberEventKind::RekeyRejected { label: "too_old", .. } => {
                    self.set_healthy(number, false)
                }
                MemberEventKind::RekeyAccepted { .. } => {
                    self.coverage.record("rekeys accepted");
                    self.hash_event("rekeyed", &number.to_be_bytes());
                }
                _ => {}
            }
        }
        if self.sites[number].member.take_changed_flag() {
            progress = true;
            let plane = self.sites[number].install();
            let incarnation = self.sites[number].incarnation;
            let now = self.sites[number].clock.local_time(self.now);
            self.trace_event(|| format!("site {number} installs {}", format_keys(&plane, now)));
            self.checker.check_installed_keys(number, incarnation, &plane)?;
            self.last_plane = (!plane.associations.is_empty()).then_some(plane);
        }
        while let Some(mut datagram) = self.sites[number].member.poll_transmit() {
            progress = true;
            self.checker.check_ike_datagram(&datagram)?;
            let mut servers = 0..self.servers.len();
            let to = servers.find(|to| server::address(*to).ip() == datagram.remote.ip());
            if let Some(to) = to {
                self.hash_event("site", &datagram.payload.len().to_be_bytes());
                if let Some(nat) = &mut self.sites[number].nat {
                    nat.translate_outbound(self.now, &mut datagram);
                }
                if !self.send(Host::Site(number), Host::Server(to), Payload::Ike(datagram)) {
                    self.set_healthy(number, false);
                }
            }
        }
        Ok(progress)
    }
}

/// Formats each SA's SPI with its activation, end-of-sending and deletion times, in seconds from
/// `now`.
fn format_keys(plane: &DataPlane, now: Instant) -> String {
    let from_now = |at: Instant| {
        let later = at.saturating_duration_since(now).as_secs_f64();
        later - now.saturating_duration_since(at).as_secs_f64()
    };
    let keys = plane.associations.iter().map(|sa| {
        let times = [sa.activate_at, sa.stop_sending_at, sa.delete_at];
        let (spi, [from, until, deleted]) = (sa.spi.0, times.map(from_now));
        format!("{spi:08x} from {from:.1} until {until:.1}, deleted at {deleted:.1}")
    });
    keys.collect::<Vec<_>>().join("; ")
}
