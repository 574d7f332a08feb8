//! The KEKs of a group as a member holds them, and what PUSH messages under them change.

mod message;

use std::time::{Duration, Instant};

use gikev2::wire::{Identification, RekeySpi};

use super::{Kek, PushError};
use crate::crypto::{HashAlgorithm, VerifyingKey};
use crate::registration::Registration;
use crate::wire::{Header, KekKeys, KekPolicy, Traffic};

pub use message::{Accepted, Deletes, Received};

/// KEKs held at a time: the one in force, its successor, and those just replaced.
const MOST_KEKS: usize = 4;

/// How long a KEK that ended is kept: the last rekey under it may be a late copy, and copies want their acknowledgement.
const AFTER_ITS_END: Duration = Duration::from_secs(60);

/// The KEKs of one group.
pub struct Receiver {
    /// Oldest first.
    keks: Vec<Held>,
    /// Who acknowledges.
    identity: Identification,
    /// What the last authentic message that was refused wants protected.
    refused: Vec<Traffic>,
}

/// How far the rekeys of a group have come, as a member knows it: the newest KEK, and the number of its last message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position(RekeySpi, Option<u32>);

/// One KEK, and how far its messages have come.
struct Held {
    kek: Kek,
    signature_hash: HashAlgorithm,
    signature_key: VerifyingKey,
    acknowledged: bool,
    /// Number of the last message, as far as we know of one.
    last: Option<u32>,
    /// Number and hash of the last message that was applied: copies of it are acknowledged again.
    applied: Option<(u32, [u8; 32])>,
    /// End of its lifetime, or when it was deleted.
    end: Instant,
    /// It takes no new messages.
    deleted: bool,
}

impl Held {
    /// A KEK by its policy and keys; `inherited` verifies when the keys do not say what does.
    fn new(
        now: Instant,
        policy: &KekPolicy,
        keys: &KekKeys,
        inherited: Option<&VerifyingKey>,
    ) -> Result<Self, &'static str> {
        let kek = Kek::new(keys.spi, &keys.iv_and_key).ok_or("its key has a wrong length")?;
        let signature_key = match (&keys.signature_key, inherited) {
            (Some(der), _) => VerifyingKey::from_spki(der)
                .map_err(|_| "rekeys must be signed with an RSA key of 2048 bits or more")?,
            (None, Some(inherited)) => inherited.clone(),
            (None, None) => return Err("the key that verifies rekeys is missing"),
        };
        Ok(Self {
            kek,
            signature_hash: policy.signature_hash,
            signature_key,
            acknowledged: policy.acknowledged,
            last: None,
            applied: None,
            end: now + Duration::from_secs(policy.lifetime_seconds.into()),
            deleted: false,
        })
    }

    fn is_over(&self, now: Instant) -> bool {
        now >= self.end + AFTER_ITS_END
    }
}

impl Receiver {
    /// The receiver of the group that `registration` joined; `None` when the group is not rekeyed.
    ///
    /// # Errors
    /// [`PushError::Setup`] when the KEK cannot be used.
    pub fn from_registration(
        now: Instant,
        registration: &Registration,
    ) -> Result<Option<Self>, PushError> {
        let mut receiver = Self {
            keks: Vec::new(),
            identity: Identification::address(registration.address),
            refused: Vec::new(),
        };
        receiver.handle_registration(now, registration)?;
        Ok((!receiver.keks.is_empty()).then_some(receiver))
    }

    /// Takes over a newer registration of the same group. A KEK that is known keeps the number it has reached, and stays deleted: a
    /// registration that raced with a rekey cannot turn it back.
    ///
    /// # Errors
    /// [`PushError::Setup`]; the receiver is unchanged.
    pub fn handle_registration(
        &mut self,
        now: Instant,
        registration: &Registration,
    ) -> Result<(), PushError> {
        let (Some(policy), Some(keys)) = (&registration.policy.kek, &registration.keys.kek) else {
            return Ok(());
        };
        let mut held = Held::new(now, policy, keys, None).map_err(PushError::Setup)?;
        // Zero is before the first message, and some begin to count with it.
        held.last = registration.sequence.filter(|sequence| *sequence > 0);
        if let Some(index) = self.position(held.kek.spi) {
            let known = self.keks.remove(index);
            if known.kek.matches(&keys.iv_and_key) && known.last >= held.last {
                let end = if known.deleted { known.end } else { held.end };
                held = Held { end, ..known };
            }
        }
        self.identity = Identification::address(registration.address);
        self.install(held);
        Ok(())
    }

    /// How far the rekeys have come; `None` without any KEK.
    pub fn progress(&self) -> Option<Position> {
        let newest = self.keks.last()?;
        Some(Position(newest.kek.spi, newest.last))
    }

    /// Whether the KEK of `registration` is held here, with the same key.
    pub fn knows(&self, registration: &Registration) -> bool {
        self.held_for(registration).is_some()
    }

    /// Whether more arrived here than `registration` knows of: a message under its KEK, or a successor of that. When
    /// [`Self::progress`] has changed since the registration was asked for, a rekey has overtaken the answer; else the key
    /// server went back.
    pub fn is_ahead_of(&self, registration: &Registration) -> bool {
        let newest = self.keks.last().map(|held| held.kek.spi);
        self.held_for(registration).is_some_and(|held| {
            held.deleted || newest != Some(held.kek.spi) || held.last > registration.sequence
        })
    }

    fn held_for(&self, registration: &Registration) -> Option<&Held> {
        let keys = registration.keys.kek.as_ref()?;
        let held = self.keks.get(self.position(keys.spi)?)?;
        held.kek.matches(&keys.iv_and_key).then_some(held)
    }

    /// What a message wants protected that [`Self::handle`] has just refused as [`PushError::Unreadable`] or
    /// [`PushError::Content`]: it may not leave unencrypted.
    pub fn take_refused_traffic(&mut self) -> Vec<Traffic> {
        std::mem::take(&mut self.refused)
    }

    fn position(&self, spi: RekeySpi) -> Option<usize> {
        self.keks.iter().position(|held| held.kek.spi == spi)
    }

    fn install(&mut self, held: Held) {
        if self.keks.len() >= MOST_KEKS {
            self.keks.remove(0);
        }
        self.keks.push(held);
    }

    /// Whether a message (without non-ESP marker) names one of our KEKs; for routing among groups.
    pub fn owns(&self, message: &[u8]) -> bool {
        Header::parse(message).is_ok_and(|header| self.position(header.cookies.spi()).is_some())
    }

    /// Forgets KEKs that ended a while ago.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.keks.retain(|held| !held.is_over(now));
    }

    /// When [`Self::handle_timeout`] is due, and why.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let end = self.keks.iter().map(|held| held.end).min()?;
        Some((end + AFTER_ITS_END, "end of a KEK"))
    }

    /// The newest KEK in force, and when it ends: the member must have another one or register again by then.
    pub fn current(&self) -> Option<(RekeySpi, Instant)> {
        let newest = self.keks.iter().rev().find(|held| !held.deleted)?;
        Some((newest.kek.spi, newest.end))
    }
}
