//! What a message says about one SA: checked before anything is installed.

use std::time::{Duration, Instant};

use gikev2::wire::{
    DataSaPolicy, Encapsulation as WireEncapsulation, EncryptionId, SequenceNumbersId,
    TransformType,
};
use gikev2::{Entropy, Secret};

use super::{Senders, TrafficKey, Volume};
use crate::data_plane::AntiReplay;
use crate::esp::{Algorithm, Encapsulation, Numbers, Spi};
use crate::ip::Family;
use crate::member::jitter;

/// End of an SA whose policy states no lifetime.
const UNLIMITED: Duration = Duration::from_secs(366 * 24 * 3600);

/// A successor is missed this long before the end at the latest.
const SOFT_MARGIN: Duration = Duration::from_secs(90);

/// Less time than this is not worth a registration.
const SHORTEST_SOFT_MARGIN: Duration = Duration::from_millis(200);

/// Thousandths of a key's volume at which a key server is told at the earliest, and over how many they are spread.
const SOFT_VOLUME: u64 = 800;
const SOFT_VOLUME_SPREAD: u64 = 100;

/// As the lifetime attribute of IKE has always counted.
const OCTETS_OF_A_KILOBYTE: u64 = 1_024;

/// Why a data policy cannot be used by this member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(in crate::member) enum UnusablePolicy {
    #[error("SA {spi}: cipher {cipher} is not supported")]
    Cipher {
        spi: Spi,
        /// Transform ID and key length.
        cipher: String,
    },
    #[error("SA {spi}: its key is missing or of the wrong length")]
    Key { spi: Spi },
    #[error("SA {spi}: the SPI is in use with another key")]
    SpiInUse { spi: Spi },
    #[error("Sender-ID {sender_id} does not fit into {bits} bits")]
    SenderId {
        sender_id: u32,
        /// Bits of the group.
        bits: u8,
    },
}

/// What a message says about one SA, checked but not installed.
pub(in crate::member) struct Candidate(pub(super) TrafficKey);

/// Delays of a group's keys.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::member) struct Delays {
    /// From receipt to first use, where the key's own policy does not say.
    pub(in crate::member) activation: Duration,
    /// How long before a key's end the others have gone over to the next one.
    pub(in crate::member) deactivation: Duration,
}

impl Candidate {
    /// Checks `policy` with its key. `receipt` is the instant its relative times count from.
    pub(in crate::member) fn new(
        association: u16,
        policy: &DataSaPolicy,
        secret: Option<&Secret>,
        receipt: Instant,
        delays: Delays,
        entropy: &mut dyn Entropy,
    ) -> Result<Self, UnusablePolicy> {
        let spi = Spi(policy.spi.0);
        let algorithm = algorithm(policy, spi)?;
        let secret = secret
            .filter(|secret| secret.len() == algorithm.keying_material_length())
            .ok_or(UnusablePolicy::Key { spi })?;
        let delay = policy
            .activation_delay_ms
            .map_or(delays.activation, |delay| {
                Duration::from_millis(delay.into())
            });
        let lifetime = policy
            .lifetime_seconds
            .map_or(UNLIMITED, |seconds| Duration::from_secs(seconds.into()));
        let expires = receipt + lifetime;
        let window = policy.pseudotime_window_ms.filter(|window| *window != 0);
        let numbers = policy.transform(TransformType::SEQUENCE_NUMBERS);
        let numbers = match numbers.map(|numbers| SequenceNumbersId(numbers.id)) {
            Some(SequenceNumbersId::SEQUENTIAL_32) => Numbers::Sequential,
            _ => Numbers::PerSender,
        };
        Ok(Self(TrafficKey {
            spi,
            association,
            family: Family::of(policy.source.addresses.start()),
            algorithm,
            secret: secret.duplicate(),
            anti_replay: match window {
                Some(window) => AntiReplay::time(Duration::from_millis(window.into())),
                // Senders of third parties may choose their IVs in any order (RFC 6054 §3).
                None if policy.association.is_none() && numbers == Numbers::PerSender => {
                    AntiReplay::NONE
                }
                None => AntiReplay::COUNTER,
            },
            numbers,
            // Without our private attribute there is no ESP in UDP (RFC 9838 §4.4.2).
            encapsulation: match policy.encapsulation {
                Some(WireEncapsulation::Udp) => Encapsulation::Udp,
                Some(WireEncapsulation::Raw) | None => Encapsulation::Raw,
            },
            replaceable: policy.association.is_some(),
            senders: Senders::default(),
            volume: Volume {
                limit: policy
                    .lifetime_kilobytes
                    .map(|kilobytes| kilobytes.saturating_mul(OCTETS_OF_A_KILOBYTE)),
                soft: soft_volume(entropy),
                ..Volume::default()
            },
            received: receipt,
            activate_at: receipt + delay,
            ahead: None,
            starts_epoch: false,
            expires,
            soft: soft_limit(receipt, expires, delays.deactivation, entropy),
            deleted: None,
            retired: None,
            stop_sending_at: expires,
            delete_at: expires,
        }))
    }

    pub(in crate::member) fn spi(&self) -> Spi {
        self.0.spi
    }

    pub(in crate::member) fn activate_at(&self) -> Instant {
        self.0.activate_at
    }
}

/// The part of a key's volume, in thousandths, at which a key server is told: spread over a tenth, so that members that
/// send alike do not ask together.
fn soft_volume(entropy: &mut dyn Entropy) -> u64 {
    let mut random = [0; 1];
    entropy.fill(&mut random);
    SOFT_VOLUME + u64::from(random[0]) * SOFT_VOLUME_SPREAD / 256
}

/// When to act, before `expires`, if nothing has replaced what began at `start`: at nine tenths of
/// the time or [`SOFT_MARGIN`] before the end, spread so that members do not act together. In any case before the others
/// go over to what replaced it, which they do `handover` before the end.
pub(in crate::member) fn soft_limit(
    start: Instant,
    expires: Instant,
    handover: Duration,
    entropy: &mut dyn Entropy,
) -> Option<Instant> {
    let margin = (expires.saturating_duration_since(start) / 10).min(SOFT_MARGIN);
    if margin < SHORTEST_SOFT_MARGIN {
        return None;
    }
    let usual = expires.checked_sub(margin - jitter::up_to(margin / 2, entropy))?;
    let early = expires.checked_sub(handover + margin / 4 + jitter::up_to(margin / 4, entropy));
    Some(
        early
            .filter(|early| *early > start)
            .map_or(usual, |early| early.min(usual)),
    )
}

fn algorithm(policy: &DataSaPolicy, spi: Spi) -> Result<Algorithm, UnusablePolicy> {
    let transform = policy.transform(TransformType::ENCRYPTION);
    let id = transform.map_or(0, |transform| transform.id);
    let bits = transform.and_then(|transform| transform.key_length());
    match (EncryptionId(id), bits) {
        (EncryptionId::AES_GCM_16, Some(128)) => Ok(Algorithm::Aes128Gcm),
        (EncryptionId::AES_GCM_16, Some(256)) => Ok(Algorithm::Aes256Gcm),
        (EncryptionId::CHACHA20_POLY1305, None) => Ok(Algorithm::ChaCha20Poly1305),
        _ => Err(UnusablePolicy::Cipher {
            spi,
            cipher: match bits {
                Some(bits) => format!("{id} with {bits} bits"),
                None => id.to_string(),
            },
        }),
    }
}
