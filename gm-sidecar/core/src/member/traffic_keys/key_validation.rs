//! Validation of a received SA before it is installed.

use std::time::{Duration, Instant};

use gikev2::wire::{
    DataSaPolicy, Encapsulation as WireEncapsulation, EncryptionId, SequenceNumbersId,
    TransformType,
};
use gikev2::{Entropy, Secret};

use super::schedule::{Announced, KeyTimes};
use super::{AssignedSenderIds, TrafficKey, TrafficKeys, VolumeLifetime};
use crate::data_plane::AntiReplaySettings;
use crate::esp::{Algorithm, Encapsulation, SenderId, SequenceNumbering, Spi};
use crate::ip::Family;
use crate::member::jitter;

/// Lifetime of an SA whose policy specifies no lifetime.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(366 * 24 * 3600);

/// Upper bound for the margin between a key's soft and hard expiry.
const MAX_SOFT_EXPIRY_MARGIN: Duration = Duration::from_secs(90);

/// Minimum time between a key's soft expiry, when the member re-registers, and its hard expiry. A
/// key that is too short-lived for this margin has no soft expiry.
const MIN_SOFT_EXPIRY_MARGIN: Duration = Duration::from_millis(200);

/// The reason that this member cannot use a data SA policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(in crate::member) enum UnusablePolicy {
    #[error("SA {spi}: cipher {cipher} is not supported")]
    Cipher {
        spi: Spi,
        /// Transform ID and key length.
        cipher: String,
    },
    #[error("SA {spi}: the key is missing or has the wrong length")]
    Key { spi: Spi },
    #[error("SA {spi}: the SPI is already installed with a different key")]
    SpiInUse { spi: Spi },
    #[error("the key server assigned Sender-ID {sender_id}, which does not fit into {bits} bits")]
    SenderId {
        sender_id: u32,
        /// The group's Sender-ID width in bits.
        bits: u8,
    },
    #[error(
        "SA {spi}: the width of Sender-IDs changed from {old_bits} to {new_bits} bits, but the key did not"
    )]
    SenderIdWidth { spi: Spi, old_bits: u8, new_bits: u8 },
}

/// The activation and deactivation delays of a group's keys.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::member) struct KeyDelays {
    /// Time from receiving a key to first using it, unless the key's policy specifies its own
    /// delay.
    pub(in crate::member) activation: Duration,
    /// Time between the switch to a new key and the expiry of the old key.
    pub(in crate::member) deactivation: Duration,
}

impl TrafficKeys {
    /// Refuses a known key with another width. Its IVs would overlap those that were used before.
    pub(in crate::member) fn check_sender_id_width(
        &self,
        new: &TrafficKey,
    ) -> Result<(), UnusablePolicy> {
        let known = self.keys().filter(|key| key.secret == new.secret);
        let mut widths = known.filter_map(|key| key.senders.bits.zip(new.senders.bits));
        match widths.find(|(old, new)| old != new) {
            Some((old_bits, new_bits)) => {
                Err(UnusablePolicy::SenderIdWidth { spi: new.spi, old_bits, new_bits })
            }
            None => Ok(()),
        }
    }
}

impl AssignedSenderIds {
    pub(in crate::member) fn new(ids: &[u32], bits: Option<u8>) -> Result<Self, UnusablePolicy> {
        if let Some(bits) = bits.filter(|bits| *bits < 32)
            && let Some(&sender_id) = ids.iter().find(|id| **id >> bits != 0)
        {
            return Err(UnusablePolicy::SenderId { sender_id, bits });
        }
        let ids = ids.iter().copied().map(SenderId).collect();
        Ok(Self { ids, bits })
    }

    /// Validates an SA policy and its key, which must come from the registration that assigned
    /// these Sender-IDs, or from its rekeys. The activation delay and the lifetime start at
    /// `receipt`.
    pub(in crate::member) fn build_traffic_key(
        &self,
        association: u16,
        policy: &DataSaPolicy,
        secret: Option<&Secret>,
        receipt: Instant,
        delays: KeyDelays,
        entropy: &mut dyn Entropy,
    ) -> Result<TrafficKey, UnusablePolicy> {
        let spi = Spi(policy.spi.0);
        let algorithm = parse_algorithm(policy, spi)?;
        let secret = secret
            .filter(|secret| secret.len() == algorithm.keying_material_length())
            .ok_or(UnusablePolicy::Key { spi })?;
        let delay = policy
            .activation_delay_ms
            .map_or(delays.activation, |delay| Duration::from_millis(delay.into()));
        let lifetime = policy
            .lifetime_seconds
            .map_or(DEFAULT_LIFETIME, |seconds| Duration::from_secs(seconds.into()));
        let expires = receipt + lifetime;
        let window = policy.pseudotime_window_ms.filter(|window| *window != 0);
        let numbering = policy.transform(TransformType::SEQUENCE_NUMBERS);
        let numbering = match numbering.map(|numbering| SequenceNumbersId(numbering.id)) {
            Some(SequenceNumbersId::SEQUENTIAL_32) => SequenceNumbering::Sequential,
            _ => SequenceNumbering::PerSender,
        };
        Ok(TrafficKey {
            spi,
            chain: (association, Family::from_address(policy.source.addresses.start())),
            algorithm,
            secret: secret.clone_secret(),
            anti_replay: match window {
                Some(window) => {
                    AntiReplaySettings::time_and_counter_based(Duration::from_millis(window.into()))
                }
                // The replay window uses each sender's IV as a packet counter. Other
                // implementations can send IVs in any order (RFC 6054 §3), so disable the window
                // for third-party SAs.
                None if policy.association.is_none()
                    && numbering == SequenceNumbering::PerSender =>
                {
                    AntiReplaySettings::NONE
                }
                None => AntiReplaySettings::COUNTER_BASED,
            },
            numbering,
            // Default to raw ESP (RFC 9838 §4.4.2). Only a getvpn-specific attribute can select
            // ESP-in-UDP.
            encapsulation: match policy.encapsulation {
                Some(WireEncapsulation::Udp) => Encapsulation::Udp,
                Some(WireEncapsulation::Raw) | None => Encapsulation::Raw,
            },
            senders: self.clone(),
            volume: VolumeLifetime::new(policy.lifetime_kilobytes, entropy),
            times: KeyTimes::new(Announced {
                activates: receipt + delay,
                expires,
                replaceable: policy.association.is_some(),
            }),
            received: receipt,
            soft_expiry: compute_soft_expiry(receipt, expires, delays.deactivation, entropy),
            starts_epoch: false,
        })
    }
}

/// Computes a key's soft expiry. The member re-registers at that time unless a replacement key has
/// arrived.
///
/// The margin between soft and hard expiry is a tenth of the key's lifetime, capped at
/// [`MAX_SOFT_EXPIRY_MARGIN`]. Jitter keeps members from re-registering together.
///
/// The group switches to the next key at `expires - handover`. If possible, soft expiry comes
/// before that switch.
pub(in crate::member) fn compute_soft_expiry(
    start: Instant,
    expires: Instant,
    handover: Duration,
    entropy: &mut dyn Entropy,
) -> Option<Instant> {
    let margin = (expires.saturating_duration_since(start) / 10).min(MAX_SOFT_EXPIRY_MARGIN);
    if margin < MIN_SOFT_EXPIRY_MARGIN {
        return None;
    }
    let usual = expires.checked_sub(margin - jitter::random_delay(margin / 2, entropy))?;
    let early =
        expires.checked_sub(handover + margin / 4 + jitter::random_delay(margin / 4, entropy));
    Some(early.filter(|early| *early > start).map_or(usual, |early| early.min(usual)))
}

fn parse_algorithm(policy: &DataSaPolicy, spi: Spi) -> Result<Algorithm, UnusablePolicy> {
    let transform = policy.transform(TransformType::ENCRYPTION);
    let id = transform.map_or(0, |transform| transform.id);
    let bits = transform.and_then(|transform| transform.key_length());
    match (EncryptionId(id), bits) {
        (EncryptionId::AES_GCM_16, Some(128)) => Ok(Algorithm::Aes128Gcm),
        (EncryptionId::AES_GCM_16, Some(256)) => Ok(Algorithm::Aes256Gcm),
        (EncryptionId::AES_GCM_16_PAIRS, Some(256)) => Ok(Algorithm::Aes256GcmPairs),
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
