//! The simulation's invariants and their checker, which observes every commit, every datagram and
//! every key that a member installs.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use crds::policy::GroupPolicy;
use gikev2::Transmit;
use gikev2::crypto::digest::sha256;
use gikev2::exchange::datagram::strip_non_esp_marker;
use gikev2::rekey::RESET_MESSAGE_ID;
use gm_core::DataPlane;
use gm_core::data_plane::SecurityAssociation;
use gm_core::esp::Algorithm;
use keyserver_core::log_time::LogTime;
use keyserver_core::outcome::Outcome;
use keyserver_core::state::command::{Action, Command, Rekey};

use super::policy::{GROUP_ID, matches_deny_rule};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// A key and nonce pair is never used for two different ciphertexts, whether in ESP packets,
    /// rekeys or IKE SAs.
    NonceOnce,
    /// For each key, a Sender-ID belongs to only one incarnation of one member.
    SenderIdOnce,
    /// Each Message ID of a Rekey SA is used for only one message.
    MessageIdOnce,
    /// Every transmitted rekey is byte-identical to a committed rekey.
    CommitBeforeWire,
    /// Every key that a member holds has been committed.
    KeyCommitted,
    /// Applying a command has the same outcome on every key server.
    OneOutcome,
    /// Only packets that match an explicit deny rule are sent unencrypted.
    NoPlaintext,
    /// No packet is sealed with an expired key.
    KeyInItsTime,
    /// An evicted member holds no key created after its eviction, even if key servers lose their data.
    EvictedHoldsNothingNew,
    /// Once all faults have ended, every member soon sends with the same key, and every key server
    /// has the same state.
    Converges,
    /// Once the group has recovered from all faults, no packet is lost.
    NothingLost,
    /// During faults, no packet is lost between two healthy members. See `world::health`.
    DeliveryDuringFaults,
    /// A member accepts each packet at most once, and never a corrupted one.
    AcceptedOnce,
    /// An admin request gets a response, and a success means that the change is committed.
    TruthfulResponse,
}

/// An invariant violation found by the simulation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}, {:.3} s: {rule:?}: {how}", at.as_secs_f64())]
pub struct Violation {
    /// The seed that reproduces the violation.
    pub seed: u64,
    pub rule: Invariant,
    /// The simulated time since the start of the run.
    pub at: Duration,
    pub how: String,
}

/// A violated invariant and a description. The simulation adds the seed and time to form a
/// `Violation`.
pub(super) type CheckFailure = (Invariant, String);

/// The tolerance for [`Invariant::KeyInItsTime`], needed because a member counts a key's lifetime
/// from when it received the key.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(8);

/// The length of an IKE header in bytes.
const IKE_HEADER_LEN: usize = 28;
/// The Encrypted and Encrypted Fragment payload types (RFC 7296 §3.14, RFC 7383 §2.5).
const SK: u8 = 46;
const SKF: u8 = 53;
/// The exchange type of GSA_REKEY (RFC 9838 §6).
pub(super) const GSA_REKEY: u8 = 41;

type Digest = [u8; 32];

/// The SPI and first bytes of a traffic key. The SPI alone is ambiguous, because restored key
/// servers may reuse it for a new key.
type KeyId = (u32, [u8; 16]);

/// The holder of a Sender-ID: a site index and that site's restart count.
type Incarnation = (usize, u32);

#[derive(Clone, Copy)]
struct CommittedKey {
    /// The sequence number of the commit that added the key.
    introduced: usize,
    /// The key's expiry in log time.
    expires: LogTime,
    /// The latest simulated instant that the key's expiry has ever mapped to. Key servers estimate
    /// a total outage from their wall clocks, so slow clocks extend a key's lifetime.
    latest_expiry: Instant,
    /// The time for which clocks were suspended since the commit. Members may use the key that much longer.
    suspended_for: Duration,
    group_id: u32,
}

#[derive(Default)]
pub(super) struct InvariantChecker {
    /// The policy that the administrator configured.
    pub(super) policy: Option<GroupPolicy>,
    /// The packets that each member has accepted.
    accepted: HashSet<(Incarnation, u64)>,
    packets: HashMap<(KeyId, u64), Digest>,
    messages: HashMap<([u8; 16], u8, u64), Digest>,
    senders: HashMap<(KeyId, u32), Incarnation>,
    rekeys: BTreeMap<([u8; 16], u32), BTreeSet<Digest>>,
    keys: HashMap<KeyId, CommittedKey>,
    /// The key that each site last installed for a group and SPI.
    installed_keys: HashMap<(usize, u32, u32), KeyId>,
    /// The same for pair keys, whose rules also take the flows of other groups.
    installed_pair_keys: HashMap<(usize, u32), KeyId>,
    /// Commits so far, including those that a restore removed from the log.
    commits: usize,
    /// For each evicted site, the log index and the commit number of its eviction.
    evicted: BTreeMap<usize, (usize, usize)>,
    /// Evicted sites whose eviction a restore removed from the log.
    pub(super) lost_evictions: BTreeSet<usize>,
    /// For each site that was evicted when key servers lost their data, the commits until then.
    evicted_before_loss: BTreeMap<usize, usize>,
    outcomes: Vec<Outcome>,
}

impl InvariantChecker {
    /// Records that a key server applied the entry at `index`, and returns whether it was the first
    /// to do so. `to_instant` converts log time to simulated time.
    pub(super) fn record_applied(
        &mut self,
        index: usize,
        command: &Command,
        outcome: &Outcome,
        now: Instant,
        to_instant: impl Fn(LogTime) -> Instant,
    ) -> Result<bool, CheckFailure> {
        if let Some(known) = self.outcomes.get(index) {
            if known != outcome {
                let details = format!(
                    "log entry {index} had outcome {known:?} on one key server but {outcome:?} on another"
                );
                return Err((Invariant::OneOutcome, details));
            }
            return Ok(false);
        }
        self.commits += 1;
        self.outcomes.push(outcome.clone());
        for key in self.keys.values_mut().filter(|key| key.expires > command.time) {
            key.latest_expiry = key.latest_expiry.max(to_instant(key.expires));
        }
        if let (Action::Rekey(rekey), Outcome::Rekeyed { .. }) = (&command.action, outcome) {
            self.record_rekey(index, rekey, now, to_instant)?;
        }
        Ok(true)
    }

    pub(super) fn record_suspension(&mut self, duration: Duration) {
        self.keys.values_mut().for_each(|key| key.suspended_for += duration);
    }

    pub(super) fn check_accepted(
        &mut self,
        receiver: Incarnation,
        number: u64,
        corrupted: bool,
    ) -> Result<(), CheckFailure> {
        if corrupted || !self.accepted.insert((receiver, number)) {
            let details = format!(
                "site {} accepted a corrupted or repeated copy of packet {number}",
                receiver.0
            );
            return Err((Invariant::AcceptedOnce, details));
        }
        Ok(())
    }

    /// Records that restored key servers continue the log after its first `length` entries.
    pub(super) fn record_truncation(&mut self, length: usize) {
        self.outcomes.truncate(length);
        let lost = self.evicted.extract_if(.., |_, (index, _)| *index >= length);
        self.lost_evictions.extend(lost.map(|(site, _)| site));
    }

    /// Records a recovery from lost data, which must not readmit any evicted site for a moment.
    pub(super) fn record_recovery(&mut self) {
        let sites = self.evicted.keys().chain(&self.lost_evictions);
        self.evicted_before_loss = sites.map(|site| (*site, self.commits)).collect();
    }

    /// Records a restore from snapshots, which is unannounced and may readmit an evicted site.
    pub(super) fn record_restore(&mut self) {
        self.evicted_before_loss.clear();
    }

    fn record_rekey(
        &mut self,
        index: usize,
        rekey: &Rekey,
        now: Instant,
        to_instant: impl Fn(LogTime) -> Instant,
    ) -> Result<(), CheckFailure> {
        for key in &rekey.traffic_keys {
            // Ignore empty keys, which a key reset uses only to skip SPIs.
            let Some(bytes) = key.keying_material.as_bytes().first_chunk() else {
                continue;
            };
            let new = CommittedKey {
                introduced: self.commits,
                suspended_for: Duration::ZERO,
                group_id: rekey.group_id,
                expires: key.ends,
                latest_expiry: to_instant(key.ends).max(now),
            };
            self.keys.insert((key.spi.0, *bytes), new);
        }
        for key in &rekey.rescheduled {
            let end = to_instant(key.ends).max(now);
            for (_, known) in self.keys.iter_mut().filter(|(id, _)| id.0 == key.spi.0) {
                known.expires = key.ends;
                known.latest_expiry = known.latest_expiry.max(end);
            }
        }
        let Some(message) = &rekey.message else {
            return Ok(());
        };
        let digests: BTreeSet<Digest> =
            message.datagrams.iter().map(|datagram| sha256(&[datagram])).collect();
        let message_id = message.datagrams.first().map_or(0, |it| read_u32(it, 20));
        let known = self.rekeys.entry((message.spi.0, message_id)).or_default();
        // Restoring the same snapshot twice reuses the reset Message ID. This is allowed because
        // that message's IV depends on its content.
        if !known.is_empty() && *known != digests && message_id != RESET_MESSAGE_ID {
            let details = format!("entry {index}: Message ID {message_id} was used before");
            return Err((Invariant::MessageIdOnce, details));
        }
        known.extend(digests);
        Ok(())
    }

    /// Records an entry that a split-brain key server treats as committed in its own log.
    pub(super) fn record_forked_entry(
        &mut self,
        index: usize,
        command: &Command,
        outcome: &Outcome,
        now: Instant,
    ) -> Result<(), CheckFailure> {
        match (&command.action, outcome) {
            (Action::Rekey(rekey), Outcome::Rekeyed { .. }) => {
                self.record_rekey(index, rekey, now, |_| now + Duration::from_secs(3600))
            }
            _ => Ok(()),
        }
    }

    /// Records that `site` is evicted as of the entry at `index`. Returns whether the eviction is
    /// new.
    pub(super) fn record_eviction(&mut self, site: usize, index: usize) -> bool {
        let new = !self.is_evicted(site);
        self.evicted.entry(site).or_insert((index, self.commits));
        self.lost_evictions.remove(&site);
        new
    }

    /// Returns whether the eviction of `site` is committed.
    pub(super) fn is_evicted(&self, site: usize) -> bool {
        self.evicted.contains_key(&site)
    }

    /// Returns whether the key of `association` was created after `site` was evicted.
    pub(super) fn is_key_after_eviction(
        &self,
        site: usize,
        association: &SecurityAssociation,
    ) -> bool {
        let key = self.keys.get(&key_id(association));
        let evicted_at = self.evicted.get(&site).map(|(_, commit)| commit);
        key.zip(evicted_at.or(self.evicted_before_loss.get(&site)))
            .is_some_and(|(key, commit)| key.group_id == GROUP_ID && key.introduced > *commit)
    }

    /// Checks an outgoing IKE message: a rekey must be committed, and its nonce must not be reused.
    pub(super) fn check_ike_datagram(&mut self, datagram: &Transmit) -> Result<(), CheckFailure> {
        let bytes = strip_non_esp_marker(datagram.local, datagram.remote, &datagram.payload)
            .unwrap_or_default();
        self.check_ike_message(bytes)
    }

    pub(super) fn check_ike_message(&mut self, bytes: &[u8]) -> Result<(), CheckFailure> {
        let Some((header, rest)) = bytes.split_at_checked(IKE_HEADER_LEN) else {
            return Ok(());
        };
        let spis: [u8; 16] = std::array::from_fn(|at| header[at]);
        let first = header[16];
        let exchange = header[18];
        let flags = header[19];
        if exchange == GSA_REKEY {
            let message_id = read_u32(header, 20);
            let committed = self
                .rekeys
                .get(&(spis, message_id))
                .is_some_and(|digests| digests.contains(&sha256(&[bytes])));
            if !committed {
                let details = format!("rekey {message_id} was sent but matches no committed rekey");
                return Err((Invariant::CommitBeforeWire, details));
            }
        }
        if exchange == gdoi::wire::ExchangeType::GROUPKEY_PUSH.0 {
            let digest = sha256(&[bytes]);
            if !self.rekeys.values().any(|digests| digests.contains(&digest)) {
                return Err((
                    Invariant::CommitBeforeWire,
                    "a GDOI rekey matches no committed rekey".to_owned(),
                ));
            }
        }
        let iv_offset = match first {
            SK => 4,
            SKF => 8,
            _ => return Ok(()),
        };
        let Some(iv) = rest.get(iv_offset..).and_then(<[u8]>::first_chunk) else {
            return Ok(());
        };
        let iv = u64::from_be_bytes(*iv);
        let digest = sha256(&[bytes]);
        let nonce = (spis, flags & 0b0000_1000, iv);
        if let Some(known) = self.messages.insert(nonce, digest)
            && known != digest
        {
            let details = format!("IKE message of exchange type {exchange} reuses nonce {iv:016x}");
            return Err((Invariant::NonceOnce, details));
        }
        Ok(())
    }

    /// Checks that a packet sent unencrypted matches an explicit deny rule.
    pub(super) fn check_plaintext(&self, packet: &[u8]) -> Result<(), CheckFailure> {
        let denied = self.policy.as_ref().map(|policy| matches_deny_rule(policy, packet));
        if denied == Some(true) {
            return Ok(());
        }
        let details = format!("unencrypted packet matches no deny rule: {}", hex::encode(packet));
        Err((Invariant::NoPlaintext, details))
    }

    /// Checks that an outgoing ESP packet has a unique nonce and uses a committed, unexpired key.
    pub(super) fn check_esp_packet(
        &mut self,
        site: usize,
        group_id: u32,
        packet: &[u8],
        now: Instant,
    ) -> Result<(), CheckFailure> {
        let spi = read_u32(packet, 0);
        let key = self
            .installed_keys
            .get(&(site, group_id, spi))
            .or(self.installed_pair_keys.get(&(site, spi)))
            .copied()
            .unwrap_or_default();
        let iv = u64::from(read_u32(packet, 8)) << 32 | u64::from(read_u32(packet, 12));
        let digest = sha256(&[packet]);
        if let Some(known) = self.packets.insert((key, iv), digest)
            && known != digest
        {
            let details =
                format!("SPI {spi:08x}: nonce {iv:016x} was used for two different packets");
            return Err((Invariant::NonceOnce, details));
        }
        match self.keys.get(&key) {
            None => Err((Invariant::KeyCommitted, format!("SPI {spi:08x} was never committed"))),
            Some(CommittedKey { latest_expiry: end, suspended_for, .. })
                if now > *end + EXPIRY_TOLERANCE + *suspended_for =>
            {
                let late = now.saturating_duration_since(*end).as_secs_f64();
                let details = format!("SPI {spi:08x} was used {late:.1} s after it expired");
                Err((Invariant::KeyInItsTime, details))
            }
            Some(_) => Ok(()),
        }
    }

    /// Checks that the keys a site installs are committed, predate any eviction of the site, and
    /// have unique Sender-IDs.
    pub(super) fn check_installed_keys(
        &mut self,
        site: usize,
        incarnation: u32,
        plane: &DataPlane,
    ) -> Result<(), CheckFailure> {
        for association in &plane.associations {
            let key @ (spi, _) = key_id(association);
            let Some(committed) = self.keys.get(&key) else {
                let details = format!("site {site} holds SPI {spi:08x}, which was never committed");
                return Err((Invariant::KeyCommitted, details));
            };
            self.installed_keys.insert((site, committed.group_id, spi), key);
            if association.key.algorithm() == Algorithm::Aes256GcmPairs {
                self.installed_pair_keys.insert((site, spi), key);
            }
            if self.is_key_after_eviction(site, association) {
                let details = format!(
                    "site {site} holds SPI {spi:08x}, which was created after its eviction"
                );
                return Err((Invariant::EvictedHoldsNothingNew, details));
            }
            for sender in &association.sender_ids {
                let holder = *self.senders.entry((key, sender.0)).or_insert((site, incarnation));
                if holder != (site, incarnation) {
                    let details = format!(
                        "Sender-ID {} under SPI {spi:08x} is held by both incarnation {incarnation} of site {site} and incarnation {} of site {}",
                        sender.0, holder.1, holder.0
                    );
                    return Err((Invariant::SenderIdOnce, details));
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

fn read_u32(packet: &[u8], offset: usize) -> u32 {
    packet
        .get(offset..offset + 4)
        .and_then(|bytes| bytes.try_into().ok())
        .map_or(0, u32::from_be_bytes)
}
