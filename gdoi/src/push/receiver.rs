//! Member side of GROUPKEY-PUSH: tracks a group's KEKs and processes the PUSH messages encrypted
//! with them.

mod message;

use std::time::{Duration, Instant};

use gikev2::wire::{Identification, RekeySpi};

use super::{Kek, PushError};
use crate::crypto::{HashAlgorithm, VerifyingKey};
use crate::registration::Registration;
use crate::wire::{Header, KekKeys, KekPolicy, TekSelector};

pub use message::{AcceptedPush, Deletes, PushOutcome};

/// Maximum number of KEKs kept at once. This covers the active KEK, its successor and recently
/// replaced KEKs.
const MAX_KEKS: usize = 4;

/// Time for which an expired or deleted KEK is kept. Retransmissions of its last rekey may arrive
/// late and must still be acknowledged.
const EXPIRED_KEK_RETENTION: Duration = Duration::from_secs(60);

/// Receiver of PUSH messages for one group. Holds the group's KEKs.
pub struct Receiver {
    /// Known KEKs, oldest first.
    keks: Vec<KekState>,
    /// Member identity sent in acknowledgements.
    identity: Identification,
    /// Traffic that the last authenticated but rejected PUSH requires to be protected.
    rejected_traffic: Vec<TekSelector>,
}

/// A member's position in the rekey sequence: the SPI of the newest KEK and the last sequence
/// number under it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RekeyPosition(RekeySpi, Option<u32>);

/// A KEK with its signature key, lifetime and replay state.
struct KekState {
    kek: Kek,
    signature_hash: HashAlgorithm,
    signature_key: VerifyingKey,
    ack_requested: bool,
    /// Last known sequence number under this KEK, if any.
    last_sequence: Option<u32>,
    /// Sequence number and SHA-256 hash of the last applied PUSH, used to acknowledge its
    /// retransmissions.
    last_applied: Option<(u32, [u8; 32])>,
    /// Time at which the KEK expires or was deleted.
    expires_at: Instant,
    /// Whether the KEK was deleted. New messages under a deleted KEK are rejected.
    deleted: bool,
}

impl KekState {
    /// Creates the state for a KEK from its policy and keys. Uses `inherited` to verify signatures
    /// if `keys` has no signature key.
    fn new(
        now: Instant,
        policy: &KekPolicy,
        keys: &KekKeys,
        inherited: Option<&VerifyingKey>,
    ) -> Result<Self, &'static str> {
        let kek = Kek::new(keys.spi, &keys.iv_and_key).ok_or("invalid KEK length")?;
        let signature_key = match (&keys.signature_key, inherited) {
            (Some(der), _) => VerifyingKey::from_spki(der)
                .map_err(|_| "rekeys must be signed with an RSA key of 2048 bits or more")?,
            (None, Some(inherited)) => inherited.clone(),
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

    fn is_past_retention(&self, now: Instant) -> bool {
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
            identity: Identification::address(registration.address),
            rejected_traffic: Vec::new(),
        };
        receiver.apply_registration(now, registration)?;
        Ok((!receiver.keks.is_empty()).then_some(receiver))
    }

    /// Applies a newer registration for the same group. A known KEK keeps its sequence number and
    /// deleted flag, so a registration that raced with a rekey cannot roll back the replay state.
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
        // Treat sequence number 0 as "no PUSH yet", because some key servers number their first
        // PUSH 0.
        state.last_sequence = registration.sequence.filter(|sequence| *sequence > 0);
        if let Some(index) = self.kek_index(state.kek.spi) {
            let known = self.keks.remove(index);
            if known.kek.matches(&keys.iv_and_key) && known.last_sequence >= state.last_sequence {
                let expires_at = if known.deleted {
                    known.expires_at
                } else {
                    state.expires_at
                };
                state = KekState {
                    expires_at,
                    ..known
                };
            }
        }
        self.identity = Identification::address(registration.address);
        self.install(state);
        Ok(())
    }

    /// Returns the current position in the rekey sequence, or `None` if there is no KEK.
    pub fn progress(&self) -> Option<RekeyPosition> {
        let newest = self.keks.last()?;
        Some(RekeyPosition(newest.kek.spi, newest.last_sequence))
    }

    /// Returns whether the receiver already has the KEK of `registration`, with the same key.
    pub fn has_kek_of(&self, registration: &Registration) -> bool {
        self.find_kek(registration).is_some()
    }

    /// Returns whether the receiver has seen a later PUSH or a newer KEK than `registration`
    /// reflects.
    ///
    /// If so, and [`Self::progress`] has changed since the registration started, a rekey overtook
    /// the registration response. If it has not changed, the key server's state was rolled back.
    pub fn is_ahead_of(&self, registration: &Registration) -> bool {
        let newest = self.keks.last().map(|state| state.kek.spi);
        self.find_kek(registration).is_some_and(|state| {
            state.deleted
                || newest != Some(state.kek.spi)
                || state.last_sequence > registration.sequence
        })
    }

    fn find_kek(&self, registration: &Registration) -> Option<&KekState> {
        let keys = registration.keys.kek.as_ref()?;
        let state = self.keks.get(self.kek_index(keys.spi)?)?;
        state.kek.matches(&keys.iv_and_key).then_some(state)
    }

    /// Takes the traffic selectors of the PUSH that [`Self::handle`] just rejected with
    /// [`PushError::Unreadable`] or [`PushError::Content`]. This traffic must not be sent
    /// unencrypted.
    pub fn take_rejected_traffic(&mut self) -> Vec<TekSelector> {
        std::mem::take(&mut self.rejected_traffic)
    }

    fn kek_index(&self, spi: RekeySpi) -> Option<usize> {
        self.keks.iter().position(|state| state.kek.spi == spi)
    }

    fn install(&mut self, state: KekState) {
        if self.keks.len() >= MAX_KEKS {
            self.keks.remove(0);
        }
        self.keks.push(state);
    }

    /// Returns whether `message` (without the non-ESP marker) has the SPI of one of this receiver's
    /// KEKs. Used to dispatch messages to groups.
    pub fn matches_message(&self, message: &[u8]) -> bool {
        Header::parse(message).is_ok_and(|header| self.kek_index(header.cookies.spi()).is_some())
    }

    /// Removes expired and deleted KEKs whose retention period has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.keks.retain(|state| !state.is_past_retention(now));
    }

    /// Returns when [`Self::handle_timeout`] must next be called, and the name of the timer.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let expires_at = self.keks.iter().map(|state| state.expires_at).min()?;
        Some((expires_at + EXPIRED_KEK_RETENTION, "end of a KEK"))
    }

    /// Returns the SPI and expiry time of the newest KEK that is not deleted. The member must
    /// receive a new KEK or register again before that time.
    pub fn active_kek(&self) -> Option<(RekeySpi, Instant)> {
        let newest = self.keks.iter().rev().find(|state| !state.deleted)?;
        Some((newest.kek.spi, newest.expires_at))
    }
}
