//! Member side of GROUPKEY-PUSH. Tracks a group's KEKs and uses them to decrypt incoming rekeys.

mod message;

use std::time::{Duration, Instant};

use gikev2::wire::{Identification, RekeySpi};

use super::{Kek, PushError};
use crate::crypto::{HashAlgorithm, VerifyingKey};
use crate::registration::Registration;
use crate::wire::{Header, KekKeys, KekPolicy, TekSelector};

pub use message::{AcceptedPush, DeletedSas, PushOutcome};

/// Maximum number of KEKs kept at once. This covers the active KEK, its successor and recently
/// replaced KEKs.
const MAX_KEKS: usize = 4;

/// How long a KEK stays in memory after it expires or the key server deletes it. The member still
/// needs it to acknowledge late retransmissions of a rekey.
const EXPIRED_KEK_RETENTION: Duration = Duration::from_secs(60);

/// Receiver of rekey (GROUPKEY-PUSH) messages for one group. Holds the group's KEKs.
pub struct Receiver {
    /// Known KEKs, oldest first.
    keks: Vec<KekState>,
    /// Member identity sent in acknowledgements.
    identity: Identification,
    /// Traffic selectors from the last rekey that passed authentication but could not be applied.
    /// The member must not send matching traffic in plaintext.
    rejected_selectors: Vec<TekSelector>,
}

/// A member's position in the sequence of rekeys: the SPI of its newest KEK, and the sequence
/// number of the last rekey encrypted with that KEK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LatestRekeyId(pub RekeySpi, Option<u32>);

/// A KEK with its signature key, lifetime and replay state.
struct KekState {
    kek: Kek,
    signature_hash: HashAlgorithm,
    signature_key: VerifyingKey,
    ack_requested: bool,
    /// Sequence number of the latest rekey that used this KEK, if any.
    last_sequence: Option<u32>,
    /// Sequence number and SHA-256 hash of the last applied rekey. Used to recognize and
    /// acknowledge retransmissions.
    last_applied: Option<(u32, [u8; 32])>,
    /// Expiry time of the KEK. Deleting a KEK makes it expire immediately.
    expires_at: Instant,
    /// Whether the key server deleted this KEK. New rekeys that use a deleted KEK are rejected.
    deleted: bool,
}

impl KekState {
    /// Creates the state for a new KEK. If `keys` has no signature verification key, uses
    /// `fallback_key`.
    fn new(
        now: Instant,
        policy: &KekPolicy,
        keys: &KekKeys,
        fallback_key: Option<&VerifyingKey>,
    ) -> Result<Self, &'static str> {
        let kek = Kek::new(keys.spi, &keys.iv_and_key).ok_or("invalid KEK length")?;
        let signature_key = match (&keys.signature_key, fallback_key) {
            (Some(der), _) => VerifyingKey::from_spki(der).map_err(
                |_| "invalid rekey signature key: expected an RSA key of 2048 bits or more",
            )?,
            (None, Some(fallback_key)) => fallback_key.clone(),
            (None, None) => return Err("the public key for verifying rekey signatures is missing"),
        };
        Ok(Self {
            kek,
            signature_hash: policy.signature_hash,
            signature_key,
            ack_requested: policy.ack_requested,
            last_sequence: None,
            last_applied: None,
            expires_at: now + Duration::from_secs(policy.lifetime_seconds.into()),
            deleted: false,
        })
    }

    fn is_retention_period_over(&self, now: Instant) -> bool {
        now >= self.expires_at + EXPIRED_KEK_RETENTION
    }
}

impl Receiver {
    /// Creates a receiver from a completed registration. Returns `None` if the group has no KEK.
    ///
    /// # Errors
    /// [`PushError::Setup`] if the KEK is unusable.
    pub fn from_registration(
        now: Instant,
        registration: &Registration,
    ) -> Result<Option<Self>, PushError> {
        let mut receiver = Self {
            keks: Vec::new(),
            identity: Identification::from_ip_address(registration.address),
            rejected_selectors: Vec::new(),
        };
        receiver.apply_registration(now, registration)?;
        Ok((!receiver.keks.is_empty()).then_some(receiver))
    }

    /// Installs the KEK that the member received by registering.
    ///
    /// A rekey can arrive during the registration. The receiver may then have newer state for the
    /// same KEK, and keeps that state. A deleted KEK stays deleted. The sequence number never
    /// decreases, because a lower number would allow replays.
    ///
    /// # Errors
    /// [`PushError::Setup`] if the KEK is unusable. The receiver is then unchanged.
    pub fn apply_registration(
        &mut self,
        now: Instant,
        registration: &Registration,
    ) -> Result<(), PushError> {
        let (Some(policy), Some(keys)) = (&registration.policy.kek, &registration.keys.kek) else {
            return Ok(());
        };
        let mut state = KekState::new(now, policy, keys, None).map_err(PushError::Setup)?;
        // Treat sequence number 0 as "no rekey yet". Some key servers start counting at 0, and
        // their first rekey would otherwise look like a replay.
        state.last_sequence = registration.sequence.filter(|sequence| *sequence > 0);
        if let Some(index) = self.kek_index(state.kek.spi) {
            let known = self.keks.remove(index);
            if known.kek.has_iv_and_key(&keys.iv_and_key)
                && known.last_sequence >= state.last_sequence
            {
                let expires_at = if known.deleted { known.expires_at } else { state.expires_at };
                state = KekState { expires_at, ..known };
            }
        }
        self.identity = Identification::from_ip_address(registration.address);
        self.install_kek(state);
        Ok(())
    }

    /// Returns the newest KEK's SPI and last sequence number, or `None` if there is no KEK.
    pub fn latest_rekey_id(&self) -> Option<LatestRekeyId> {
        let newest = self.keks.last()?;
        Some(LatestRekeyId(newest.kek.spi, newest.last_sequence))
    }

    /// Returns whether the KEK in `registration` is already installed. Both the SPI and the key
    /// material must match.
    pub fn has_same_kek_as(&self, registration: &Registration) -> bool {
        self.find_matching_kek(registration).is_some()
    }

    /// Returns whether this receiver already has a later rekey or a newer KEK than `registration`.
    ///
    /// A registration can be outdated for two reasons. To distinguish them, call
    /// [`Self::latest_rekey_id`] before and after registering:
    ///
    /// * If the ID changed, a newer rekey arrived before the registration response.
    /// * If the ID is the same, the key server has reverted to older state.
    pub fn is_registration_outdated(&self, registration: &Registration) -> bool {
        let newest = self.keks.last().map(|state| state.kek.spi);
        self.find_matching_kek(registration).is_some_and(|state| {
            state.deleted
                || newest != Some(state.kek.spi)
                || state.last_sequence > registration.sequence
        })
    }

    fn find_matching_kek(&self, registration: &Registration) -> Option<&KekState> {
        let keys = registration.keys.kek.as_ref()?;
        let state = self.keks.get(self.kek_index(keys.spi)?)?;
        state.kek.has_iv_and_key(&keys.iv_and_key).then_some(state)
    }

    /// Takes the selectors of the traffic that the last rejected rekey was meant to encrypt. The
    /// member must not send that traffic in plaintext.
    ///
    /// Call this after [`Self::handle_message`] returns [`PushError::Unreadable`] or
    /// [`PushError::Content`].
    pub fn take_rejected_selectors(&mut self) -> Vec<TekSelector> {
        std::mem::take(&mut self.rejected_selectors)
    }

    fn kek_index(&self, spi: RekeySpi) -> Option<usize> {
        self.keks.iter().position(|state| state.kek.spi == spi)
    }

    fn install_kek(&mut self, state: KekState) {
        if self.keks.len() >= MAX_KEKS {
            self.keks.remove(0);
        }
        self.keks.push(state);
    }

    /// Returns whether the SPI in `message` matches a known KEK. Used to find the group that a
    /// rekey belongs to. The caller must strip the non-ESP marker first.
    pub fn matches_message_spi(&self, message: &[u8]) -> bool {
        Header::parse(message).is_ok_and(|header| self.kek_index(header.cookies.spi()).is_some())
    }

    /// Removes expired and deleted KEKs whose retention period has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.keks.retain(|state| !state.is_retention_period_over(now));
    }

    /// Returns the deadline and name of the next timer. Call [`Self::handle_timeout`] at that
    /// deadline.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let expires_at = self.keks.iter().map(|state| state.expires_at).min()?;
        Some((expires_at + EXPIRED_KEK_RETENTION, "end of a KEK"))
    }

    /// Returns the SPI and expiry time of the newest KEK, ignoring deleted KEKs. Before the KEK
    /// expires, the member must receive a new one or re-register.
    pub fn active_kek(&self) -> Option<(RekeySpi, Instant)> {
        let newest = self.keks.iter().rev().find(|state| !state.deleted)?;
        Some((newest.kek.spi, newest.expires_at))
    }
}
