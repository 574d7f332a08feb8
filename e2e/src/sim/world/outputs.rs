//! Processes the outputs of key servers and members: datagrams, proposed commands and keys to
//! install.

use std::time::Instant;

use gm_core::DataPlane;
use gm_core::member::MemberEventKind;
use keyserver_core::audit::AuditEvent;
use keyserver_core::server::Role;
use keyserver_core::state::command::{Action, Command};

use super::World;
use crate::sim::audit::{Broken, GSA_REKEY, Rule};
use crate::sim::consensus::News;
use crate::sim::injected_bug::Plant;
use crate::sim::network::{Host, Load};
use crate::sim::policy::GROUP;
use crate::sim::server::{self, ed25519_key};
use crate::sim::site;

impl World {
    /// Processes the outputs of all hosts until none remain, without advancing time.
    pub(super) fn settle(&mut self) -> Result<(), Broken> {
        loop {
            let mut quiet = true;
            for number in 0..self.servers.len() {
                if self.servers[number].acts(self.now) {
                    quiet &= !self.collect_server(number)?;
                }
            }
            for number in 0..self.sites.len() {
                if self.sites[number].acts(self.now) {
                    quiet &= !self.collect_site(number)?;
                }
            }
            if quiet {
                return Ok(());
            }
        }
    }

    /// Delivers a consensus event to the affected key server.
    pub(super) fn tell(&mut self, news: News) {
        match news {
            News::Role(number, role, term) => {
                // Skip a frozen key server. It receives an up-to-date role when it resumes.
                if self.servers[number].acts(self.now) && self.alone != Some(number) {
                    self.say(|| format!("ks-{number} becomes {role:?} of term {term}"));
                    self.note("role", format!("{number} {role:?}").as_bytes());
                    let trusted =
                        self.consensus.witnessed || self.plant == Some(Plant::RolledBackDisk);
                    if role == Role::Primary && !trusted {
                        self.servers[number].core.start_reset();
                    }
                    self.servers[number].tell(self.now, role, term, &mut self.entropy);
                }
            }
            News::Truncated(length) => self.truncate(length),
            News::Diverged(number) => self.rejoin(number),
            News::Failed(number, key) => {
                let now = self.servers[number].shows(self.now);
                let core = &mut self.servers[number].core;
                core.handle_proposal_failed(now, &key);
            }
        }
    }

    fn collect_server(&mut self, number: usize) -> Result<bool, Broken> {
        let mut progress = self.apply(number)?;
        progress |= self.tell_replicated(number);
        while let Some(datagram) = self.servers[number].core.poll_transmit() {
            progress = true;
            self.audit.message(&datagram.payload)?;
            self.count_rekey(number, &datagram.payload);
            if let Some(to) = site::at(datagram.remote.ip(), self.sites.len()) {
                self.note("server", &datagram.payload);
                let message = Load::Message(datagram);
                self.send(Host::Server(number), Host::Site(to), message);
            }
        }
        while let Some(proposal) = self.servers[number].core.poll_proposal() {
            progress = true;
            self.propose(number, &proposal.command)?;
        }
        while let Some(event) = self.servers[number].core.poll_audit() {
            progress = true;
            if let AuditEvent::RegisteredWithoutQuorum { identity, .. } = &event {
                self.seen.without_quorum += 1;
                self.say(|| format!("ks-{number} registers {identity} without a quorum"));
            }
            match event {
                AuditEvent::KeysReset { .. } => self.seen.resets += 1,
                AuditEvent::EvictionRepeated { .. } => self.seen.evictions_repeated += 1,
                _ => {}
            }
            if let AuditEvent::SigningKeyNeeded { group_id, .. } = event {
                let (group, key) = (GROUP.to_owned(), ed25519_key(&mut self.entropy));
                let now = self.servers[number].shows(self.now);
                let core = &mut self.servers[number].core;
                // Ignore the error, because the key server rejects a signing key that it no longer
                // needs.
                let _ = core.handle_signing_key(now, group_id, group, key, &mut self.entropy);
            }
        }
        while self.servers[number].core.poll_admin().is_some() {
            progress = true;
        }
        Ok(progress)
    }

    /// Notifies a key server once all its reachable peers have stored the log index that it is
    /// waiting for. Returns whether it was notified.
    fn tell_replicated(&mut self, number: usize) -> bool {
        let Some(index) = self.servers[number].core.awaits_replication() else {
            return false;
        };
        let links = self.links();
        let copies = self.consensus.copies.iter().enumerate();
        let held = copies
            .filter(|(other, _)| *other != number && links[number][*other])
            .all(|(_, copy)| copy.stored as u64 >= index);
        if held {
            let now = self.servers[number].shows(self.now);
            let core = &mut self.servers[number].core;
            core.handle_replicated(now, index, &mut self.entropy);
        }
        held
    }

    fn propose(&mut self, number: usize, command: &Command) -> Result<(), Broken> {
        if self.alone == Some(number) {
            let server = &mut self.servers[number];
            let index = server.applied;
            let outcome = server.apply(self.now, command, &mut self.entropy);
            if self.plant == Some(Plant::RepeatedMessageId) {
                // The split-brain key server treats this entry as committed, so record it as
                // committed in the checker too.
                let fork = 1_000_000 + index;
                self.audit.forked(fork, command, &outcome, self.now)?;
            }
            return Ok(());
        }
        if let (Some(Plant::WireBeforeCommit), Action::Rekey(rekey)) = (self.plant, &command.action)
        {
            for datagram in rekey.message.iter().flat_map(|message| &message.datagrams) {
                self.audit.message(datagram)?;
            }
        }
        if let Ok(octets) = command.encode() {
            let proposer = (number, self.servers[number].standing().primary_in);
            self.consensus
                .propose(self.now, proposer, command.key, octets, &mut self.chance);
        }
        Ok(())
    }

    fn count_rekey(&mut self, number: usize, octets: &[u8]) {
        let (Some(spis), Some(message), Some(&GSA_REKEY)) = (
            octets.first_chunk::<16>(),
            octets.get(20..24).and_then(|octets| octets.try_into().ok()),
            octets.get(18),
        ) else {
            return;
        };
        let first = *self.rekey_senders.entry((*spis, message)).or_insert(number);
        self.seen.resent_by_another += u64::from(first != number);
    }

    /// Applies the entries that a key server knows are committed. Returns whether there were any.
    fn apply(&mut self, number: usize) -> Result<bool, Broken> {
        let mut progress = false;
        while self.alone != Some(number)
            && self.servers[number].applied < self.consensus.copies[number].known
        {
            let index = self.servers[number].applied;
            let Some(octets) = self.consensus.log.get(index) else {
                break;
            };
            let command = Command::decode(octets)
                .map_err(|error| (Rule::OneOutcome, format!("entry {index}: {error}")))?;
            let outcome = self.servers[number].apply(self.now, &command, &mut self.entropy);
            let server = &self.servers[number];
            let now = self.now;
            let first = self.audit.applied(index, &command, &outcome, now, |time| {
                server.instant_of(now, time)
            })?;
            if first {
                self.seen.committed += 1;
                self.seen.proposed_twice += u64::from(!self.known_commands.insert(command.key.0));
                self.note("commit", &command.key.0);
                self.say(|| {
                    let mut action = format!("{:?}", command.action);
                    action.truncate(600);
                    format!(
                        "commit {index} of {} at {:?}: {action} -> {outcome:?}",
                        command.proposer, command.time
                    )
                });
                let groups = self.servers[number].core.state().groups().values();
                for identity in groups.flat_map(|group| group.members.evicted()) {
                    let mut sites = 0..self.sites.len();
                    if let Some(site) = sites.find(|site| identity.is_named(&site::name(*site))) {
                        self.seen.evictions += u64::from(self.audit.evicted(site, index));
                    }
                }
            }
            if self.chance.per_mille(50) {
                self.servers[number].save();
            }
            progress = true;
        }
        Ok(progress)
    }

    fn collect_site(&mut self, number: usize) -> Result<bool, Broken> {
        let mut progress = false;
        if self.sites[number].deaf {
            return Ok(false);
        }
        while let Some((index, remote)) = self.sites[number].member.poll_connect() {
            progress = true;
            let (local, site) = (site::address(number), &mut self.sites[number]);
            let now = site.clock.shows(self.now);
            if let Some(membership) = site.member.memberships_mut().get_mut(index) {
                membership.handle_connect(now, local, remote, &mut self.entropy);
            }
        }
        while let Some(event) = self.sites[number].member.poll_event() {
            progress = true;
            self.say(|| format!("site {number}: {:?}", event.kind));
            match event.kind {
                MemberEventKind::Registered { .. } => {
                    self.seen.registrations += 1;
                    self.note("registered", &number.to_be_bytes());
                }
                MemberEventKind::RegistrationFailed { .. } => self.seen.failed_registrations += 1,
                MemberEventKind::RekeyAccepted { .. } => {
                    self.seen.rekeys_accepted += 1;
                    self.note("rekeyed", &number.to_be_bytes());
                }
                _ => {}
            }
        }
        if self.sites[number].member.take_changed() {
            progress = true;
            let plane = self.sites[number].install();
            let life = self.sites[number].life;
            let now = self.sites[number].clock.shows(self.now);
            self.say(|| format!("site {number} installs {}", keys(&plane, now)));
            self.audit.installed(number, life, &plane)?;
            self.last_plane = (!plane.associations.is_empty()).then_some(plane);
        }
        while let Some(datagram) = self.sites[number].member.poll_transmit() {
            progress = true;
            self.audit.message(&datagram.payload)?;
            let servers = 0..self.servers.len();
            let to = { servers }.find(|to| server::address(*to).ip() == datagram.remote.ip());
            if let Some(to) = to {
                self.note("site", &datagram.payload);
                let message = Load::Message(datagram);
                self.send(Host::Site(number), Host::Server(to), message);
            }
        }
        Ok(progress)
    }
}

/// Formats each SA's SPI with its activation, end-of-sending and deletion times, in seconds from
/// `now`.
fn keys(plane: &DataPlane, now: Instant) -> String {
    let from_now = |at: Instant| {
        let later = at.saturating_duration_since(now).as_secs_f64();
        later - now.saturating_duration_since(at).as_secs_f64()
    };
    let keys = plane.associations.iter().map(|sa| {
        let times = [sa.activate_at, sa.stop_sending_at, sa.delete_at];
        let (spi, [from, until, gone]) = (sa.spi.0, times.map(from_now));
        format!("{spi:08x} from {from:.1} until {until:.1}, deleted at {gone:.1}")
    });
    keys.collect::<Vec<_>>().join("; ")
}
