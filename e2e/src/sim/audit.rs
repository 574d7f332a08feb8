//! The rules, and a judge who sees everything: what is committed, what is on the wire, what members install.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crds::policy::GroupPolicy;
use gikev2::crypto::digest::sha256;
use gikev2::rekey::RESET_MESSAGE_ID;
use gm_core::DataPlane;
use gm_core::data_plane::SecurityAssociation;
use keyserver_core::log_time::LogTime;
use keyserver_core::outcome::Outcome;
use keyserver_core::state::command::{Action, Command, Rekey};

use super::policy::denies;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// One key and nonce, one ciphertext: of packets, of rekeys, of IKE SAs.
    NonceOnce,
    /// One Sender-ID under one key, one life of one member.
    SenderIdOnce,
    /// One Message ID of a Rekey SA, one message.
    MessageIdOnce,
    /// A rekey on the wire is a committed one, octet by octet.
    CommitBeforeWire,
    /// A key that a member holds was committed.
    KeyCommitted,
    /// Every key server comes to the same outcome of a command.
    OneOutcome,
    /// Nothing leaves unencrypted but what an explicit deny of the policy names.
    NothingInClear,
    /// No packet is sealed with a key that has ended.
    KeyInItsTime,
    /// A member that was evicted holds no key that came afterwards.
    EvictedHoldsNothingNew,
    /// After all faults every member sends with the same key.
    Converges,
    /// After all faults no packet is lost.
    NothingLost,
}

/// A rule was broken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}, {:.3} s: {rule:?}: {how}", at.as_secs_f64())]
pub struct Violation {
    /// The seed of the world.
    pub seed: u64,
    pub rule: Rule,
    /// When, since the start of the world.
    pub at: Duration,
    pub how: String,
}

/// What the judge reports: the world adds seed and time.
pub(super) type Broken = (Rule, String);

/// Tolerance of [`Rule::KeyInItsTime`]: a member counts a key's life from when the message reached it.
const LATE: Duration = Duration::from_secs(8);

/// Octets of an IKE header.
const IKE_HEADER: usize = 28;
/// Payload types: encrypted, encrypted fragment (RFC 7296 §3.14, RFC 7383 §2.5).
const SK: u8 = 46;
const SKF: u8 = 53;
/// The exchange type of GSA_REKEY (RFC 9838 §6).
pub(super) const GSA_REKEY: u8 = 41;

type Digest = [u8; 32];

/// The SPI and the first bytes of a traffic key. Restored key servers may give a new key the SPI of an old one.
type KeyId = (u32, [u8; 16]);

/// Who may hold a Sender-ID: a site in one of its lives.
type Life = (usize, u32);

#[derive(Clone, Copy)]
struct Key {
    /// Number of the commit that added it.
    introduced: usize,
    /// When it ends, by the group's time.
    ends: LogTime,
    /// The latest instant that this ever was. When no key server ran, their wall clocks say how much time has passed, and
    /// clocks that are slow give keys a longer life.
    end: Instant,
}

#[derive(Default)]
pub(super) struct Audit {
    /// What the administrator wants.
    pub(super) policy: Option<GroupPolicy>,
    /// For how long all key servers stood still: whoever hears from them afterwards uses keys for so much longer.
    pub(super) stood_still: Duration,
    packets: HashMap<(KeyId, u64), Digest>,
    messages: HashMap<([u8; 16], u8, u64), Digest>,
    senders: HashMap<(KeyId, u32), Life>,
    rekeys: BTreeMap<([u8; 16], u32), BTreeSet<Digest>>,
    keys: HashMap<KeyId, Key>,
    /// The key that each site last installed for an SPI.
    held: HashMap<(usize, u32), KeyId>,
    /// Commits so far, including those that a restore removed from the log.
    commits: usize,
    /// For each evicted site, the log index and the commit number of its eviction.
    evicted: BTreeMap<usize, (usize, usize)>,
    /// Evicted sites whose eviction a restore removed from the log.
    pub(super) lost_evictions: BTreeSet<usize>,
    outcomes: Vec<Outcome>,
}

impl Audit {
    /// Records that a key server applied the entry at `index`, and returns whether it was the first to do so. `life_left`
    /// converts a time of the log.
    pub(super) fn applied(
        &mut self,
        index: usize,
        command: &Command,
        outcome: &Outcome,
        now: Instant,
        life_left: impl Fn(LogTime) -> Instant,
    ) -> Result<bool, Broken> {
        if let Some(known) = self.outcomes.get(index) {
            if known != outcome {
                let how =
                    format!("entry {index}: {known:?} at one key server, {outcome:?} at another");
                return Err((Rule::OneOutcome, how));
            }
            return Ok(false);
        }
        self.commits += 1;
        self.outcomes.push(outcome.clone());
        for key in self.keys.values_mut() {
            key.end = key.end.max(life_left(key.ends));
        }
        if let (Action::Rekey(rekey), Outcome::Rekeyed { .. }) = (&command.action, outcome) {
            self.rekeyed(index, rekey, now, life_left)?;
        }
        Ok(true)
    }

    /// Records that restored key servers continue the log after its first `length` entries.
    pub(super) fn truncated(&mut self, length: usize) {
        self.outcomes.truncate(length);
        let lost = self
            .evicted
            .extract_if(.., |_, (index, _)| *index >= length);
        self.lost_evictions.extend(lost.map(|(site, _)| site));
    }

    fn rekeyed(
        &mut self,
        index: usize,
        rekey: &Rekey,
        now: Instant,
        life_left: impl Fn(LogTime) -> Instant,
    ) -> Result<(), Broken> {
        for key in &rekey.traffic_keys {
            // A reset skips SPIs with empty keys.
            let Some(bytes) = key.keying_material.as_bytes().first_chunk() else {
                continue;
            };
            let new = Key {
                introduced: self.commits,
                ends: key.ends,
                end: life_left(key.ends).max(now),
            };
            self.keys.insert((key.spi.0, *bytes), new);
        }
        for key in &rekey.rescheduled {
            let end = life_left(key.ends).max(now);
            for (_, known) in self.keys.iter_mut().filter(|(id, _)| id.0 == key.spi.0) {
                known.ends = key.ends;
                known.end = known.end.max(end);
            }
        }
        let Some(message) = &rekey.message else {
            return Ok(());
        };
        let digests: BTreeSet<Digest> = message
            .datagrams
            .iter()
            .map(|datagram| sha256(&[datagram]))
            .collect();
        let number = message.datagrams.first().map_or(0, |it| word(it, 20));
        let known = self.rekeys.entry((message.spi.0, number)).or_default();
        // A second restore of one snapshot repeats the reset message, whose IV depends on its content.
        if !known.is_empty() && *known != digests && number != RESET_MESSAGE_ID {
            let how = format!("entry {index}: Message ID {number} was used before");
            return Err((Rule::MessageIdOnce, how));
        }
        known.extend(digests);
        Ok(())
    }

    /// A key server that goes on alone takes an entry of its own for committed.
    pub(super) fn forked(
        &mut self,
        index: usize,
        command: &Command,
        outcome: &Outcome,
        now: Instant,
    ) -> Result<(), Broken> {
        match (&command.action, outcome) {
            (Action::Rekey(rekey), Outcome::Rekeyed { .. }) => {
                self.rekeyed(index, rekey, now, |_| now + Duration::from_secs(3600))
            }
            _ => Ok(()),
        }
    }

    /// Records that `site` is evicted after the entry at `index`. Returns whether it was not before.
    pub(super) fn evicted(&mut self, site: usize, index: usize) -> bool {
        let new = !self.is_evicted(site);
        self.evicted.entry(site).or_insert((index, self.commits));
        self.lost_evictions.remove(&site);
        new
    }

    /// Whether the eviction of a site is committed.
    pub(super) fn is_evicted(&self, site: usize) -> bool {
        self.evicted.contains_key(&site)
    }

    /// Whether a key came after the eviction of a site.
    pub(super) fn is_newer(&self, site: usize, association: &SecurityAssociation) -> bool {
        let key = self.keys.get(&key_id(association));
        key.zip(self.evicted.get(&site))
            .is_some_and(|(key, (_, commit))| key.introduced > *commit)
    }

    /// A datagram of the control plane leaves a host.
    pub(super) fn message(&mut self, octets: &[u8]) -> Result<(), Broken> {
        let Some((header, rest)) = octets.split_at_checked(IKE_HEADER) else {
            return Ok(());
        };
        let spis: [u8; 16] = std::array::from_fn(|at| header[at]);
        let (first, exchange, flags) = (header[16], header[18], header[19]);
        if exchange == GSA_REKEY {
            let number = word(header, 20);
            let committed = self
                .rekeys
                .get(&(spis, number))
                .is_some_and(|digests| digests.contains(&sha256(&[octets])));
            if !committed {
                let how = format!("rekey {number} is on the wire and was not committed so");
                return Err((Rule::CommitBeforeWire, how));
            }
        }
        let place = match first {
            SK => 4,
            SKF => 8,
            _ => return Ok(()),
        };
        let Some(iv) = rest.get(place..).and_then(<[u8]>::first_chunk) else {
            return Ok(());
        };
        let (iv, digest) = (u64::from_be_bytes(*iv), sha256(&[octets]));
        let nonce = (spis, flags & 0b0000_1000, iv);
        if let Some(known) = self.messages.insert(nonce, digest)
            && known != digest
        {
            let how = format!("IKE message of exchange {exchange}: nonce {iv:016x} again");
            return Err((Rule::NonceOnce, how));
        }
        Ok(())
    }

    /// A packet leaves a site unencrypted.
    pub(super) fn clear(&self, packet: &[u8]) -> Result<(), Broken> {
        let denied = self.policy.as_ref().map(|policy| denies(policy, packet));
        if denied == Some(true) {
            return Ok(());
        }
        let how = format!("no deny names this packet: {}", hex::encode(packet));
        Err((Rule::NothingInClear, how))
    }

    /// A sealed packet leaves a site.
    pub(super) fn sealed(
        &mut self,
        site: usize,
        packet: &[u8],
        now: Instant,
    ) -> Result<(), Broken> {
        let spi = word(packet, 0);
        let key = self.held.get(&(site, spi)).copied().unwrap_or_default();
        let iv = u64::from(word(packet, 8)) << 32 | u64::from(word(packet, 12));
        let digest = sha256(&[packet]);
        if let Some(known) = self.packets.insert((key, iv), digest)
            && known != digest
        {
            let how = format!("SPI {spi:08x}: nonce {iv:016x} for two packets");
            return Err((Rule::NonceOnce, how));
        }
        match self.keys.get(&key) {
            None => Err((
                Rule::KeyCommitted,
                format!("SPI {spi:08x} was never committed"),
            )),
            Some(Key { end, .. }) if now > *end + LATE + self.stood_still => {
                let late = now.saturating_duration_since(*end).as_secs_f64();
                let how = format!("SPI {spi:08x} seals {late:.1} s after its end");
                Err((Rule::KeyInItsTime, how))
            }
            Some(_) => Ok(()),
        }
    }

    /// A site installs keys.
    pub(super) fn installed(
        &mut self,
        site: usize,
        life: u32,
        plane: &DataPlane,
    ) -> Result<(), Broken> {
        for association in &plane.associations {
            let key @ (spi, _) = key_id(association);
            self.held.insert((site, spi), key);
            if !self.keys.contains_key(&key) {
                let how = format!("site {site} holds SPI {spi:08x}, which was never committed");
                return Err((Rule::KeyCommitted, how));
            }
            if self.is_newer(site, association) {
                let how =
                    format!("site {site} was evicted and holds SPI {spi:08x}, which is newer");
                return Err((Rule::EvictedHoldsNothingNew, how));
            }
            for sender in &association.sender_ids {
                let holder = *self.senders.entry((key, sender.0)).or_insert((site, life));
                if holder != (site, life) {
                    let how = format!(
                        "Sender-ID {} under SPI {spi:08x}: life {life} of site {site}, and life {} of site {}",
                        sender.0, holder.1, holder.0
                    );
                    return Err((Rule::SenderIdOnce, how));
                }
            }
        }
        Ok(())
    }
}

fn key_id(association: &SecurityAssociation) -> KeyId {
    let bytes = association.key.key().first_chunk();
    (association.spi.0, bytes.copied().unwrap_or_default())
}

fn word(packet: &[u8], at: usize) -> u32 {
    packet
        .get(at..at + 4)
        .and_then(|octets| octets.try_into().ok())
        .map_or(0, u32::from_be_bytes)
}
