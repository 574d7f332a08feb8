//! A member's state for one Rekey SA. Incoming messages are authenticated here before their
//! contents are parsed.

use std::time::{Duration, Instant};

use crate::crypto::digest::sha256;
use crate::crypto::public_key::PublicKey;
use crate::exchange::encrypted::encode_authenticated_bytes;
use crate::exchange::protect;
use crate::keys::group::RekeySaKeys;
use crate::wire::payload::PayloadChain;
use crate::wire::{Header, Message, ProtectedPayload, RekeySpi};

use super::RekeyError;
use super::reassembly::{DecryptedRekey, RekeyReassembly};

/// Minimum interval between acknowledgements of the same message.
const MIN_ACK_INTERVAL: Duration = Duration::from_millis(50);

/// A Rekey SA with its keys, anti-replay state and reassembly buffer.
pub(super) struct RekeySa {
    pub(super) spi: RekeySpi,
    pub(super) keys: RekeySaKeys,
    /// DER AlgorithmIdentifier that every AUTH payload must carry.
    pub(super) algorithm_identifier: Vec<u8>,
    pub(super) auth_key: PublicKey,
    /// The key server's next signature verification key, announced ahead of a rotation. A rekey is
    /// accepted if this key or `auth_key` verifies its signature.
    pub(super) next_auth_key: Option<PublicKey>,
    /// The lowest acceptable Message ID, or `None` if the IDs are exhausted.
    pub(super) next_message_id: Option<u32>,
    /// The time at which the SA expires.
    pub(super) expires_at: Instant,
    /// The time at which this SA stops accepting new rekeys. Set when the SA is replaced or
    /// deleted. A retired SA still recognizes retransmissions of its last rekey.
    pub(super) retires_at: Option<Instant>,
    last_message: Option<LastAuthenticatedRekey>,
    reassembly: RekeyReassembly,
}

/// A record of the last authentic message, used to recognize retransmissions.
struct LastAuthenticatedRekey {
    message_id: u32,
    /// SHA-256 hashes of the message's datagrams.
    digests: Vec<[u8; 32]>,
    /// When the member last acknowledged this rekey, or `None` if the member rejected it.
    ///
    /// A rejected rekey must never be acknowledged. The key server would wrongly assume that the
    /// member has the new keys.
    acknowledged_at: Option<Instant>,
}

/// A rekey with a valid signature from the key server.
pub(super) struct AuthenticatedRekey {
    pub(super) message_id: u32,
    pub(super) chain: PayloadChain,
    /// Whether this is the first rekey since the key server rotated its signing key. If so, the
    /// SA's `auth_key` is now the new public key.
    pub(super) new_signer: bool,
}

/// The result of authenticating a GSA_REKEY datagram.
pub(super) enum AuthOutcome {
    Authentic(AuthenticatedRekey),
    Incomplete,
    Duplicate { message_id: u32, acknowledge: bool },
}

impl RekeySa {
    pub(super) fn new(
        spi: RekeySpi,
        keys: RekeySaKeys,
        algorithm_identifier: Vec<u8>,
        auth_key: PublicKey,
        first_message_id: u32,
        expires_at: Instant,
    ) -> Self {
        Self {
            spi,
            keys,
            algorithm_identifier,
            auth_key,
            next_auth_key: None,
            next_message_id: Some(first_message_id),
            expires_at,
            retires_at: None,
            last_message: None,
            reassembly: RekeyReassembly::default(),
        }
    }

    /// Keeps the anti-replay state when the member receives a Rekey SA that it already has.
    /// `earlier` is the copy being replaced.
    pub(super) fn inherit_replay_state(&mut self, earlier: Self) {
        self.next_message_id = match (self.next_message_id, earlier.next_message_id) {
            (Some(current), Some(previous)) => Some(current.max(previous)),
            _ => None,
        };
        self.last_message = earlier.last_message;
    }

    /// Marks the last authenticated rekey as applied and acknowledged. Retransmissions of that
    /// rekey are then acknowledged too.
    pub(super) fn mark_last_rekey_acknowledged(&mut self, now: Instant) {
        if let Some(last) = &mut self.last_message {
            last.acknowledged_at = Some(now);
        }
    }

    /// Rolls back the anti-replay state, so that a retransmission of the last rekey is treated as
    /// new. `message_id` is that rekey's Message ID.
    pub(super) fn roll_back_replay_state(&mut self, message_id: u32) {
        self.next_message_id = Some(message_id);
        self.last_message = None;
    }

    /// Authenticates a rekey datagram. Runs the cheap replay check first, then verifies the ICV and
    /// the signature. Advances the expected Message ID only if all checks succeed.
    pub(super) fn authenticate(
        &mut self,
        now: Instant,
        message: &Message<'_>,
        bytes: &[u8],
    ) -> Result<AuthOutcome, RekeyError> {
        let header = message.header;
        let message_id = header.message_id;
        let digest = sha256(&[bytes]);
        if let Some(last) = &mut self.last_message
            && last.message_id == message_id
            && last.digests.contains(&digest)
        {
            let due = last
                .acknowledged_at
                .is_some_and(|at| now.saturating_duration_since(at) >= MIN_ACK_INTERVAL);
            let acknowledge = due && protect::is_unfragmented_or_first_fragment(message);
            if acknowledge {
                last.acknowledged_at = Some(now);
            }
            return Ok(AuthOutcome::Duplicate { message_id, acknowledge });
        }
        let expected =
            self.next_message_id.ok_or(RekeyError::Replayed { message_id, expected: u32::MAX })?;
        if message_id < expected {
            return Err(RekeyError::Replayed { message_id, expected });
        }
        if self.retires_at.is_some_and(|retires_at| retires_at <= now) {
            return Err(RekeyError::UnknownSpi { announced: false });
        }
        let Some((chain, flags, digests)) = self.decrypt_and_reassemble(now, message, digest)?
        else {
            return Ok(AuthOutcome::Incomplete);
        };
        let new_signer = self.verify_signature(&header, flags, &chain)?;
        if new_signer && let Some(key) = self.next_auth_key.take() {
            self.auth_key = key;
        }
        self.next_message_id = message_id.checked_add(1);
        self.reassembly.discard_up_to_message_id(message_id);
        self.last_message =
            Some(LastAuthenticatedRekey { message_id, digests, acknowledged_at: None });
        Ok(AuthOutcome::Authentic(AuthenticatedRekey { message_id, chain, new_signer }))
    }

    /// Verifies the ICV, decrypts the message and reassembles fragments.
    fn decrypt_and_reassemble(
        &mut self,
        now: Instant,
        message: &Message<'_>,
        digest: [u8; 32],
    ) -> Result<Option<DecryptedRekey>, RekeyError> {
        let key = self.keys.encryption_key();
        match &message.protected {
            None => Err(RekeyError::Header),
            Some(ProtectedPayload::Unfragmented(payload)) => {
                let chain = payload.open(key).map_err(|_| RekeyError::Integrity)?;
                Ok(Some((chain, payload.flags, vec![digest])))
            }
            Some(ProtectedPayload::Fragment(fragment)) => {
                let message_id = message.header.message_id;
                self.reassembly.add_fragment(now, message_id, fragment, digest, key)
            }
        }
    }

    /// Verifies the signature of a reassembled rekey (RFC 9838 §2.4.1.1).
    ///
    /// On success, returns whether the key server has rotated its signing key. That is the case if
    /// the signature matches `next_auth_key` instead of `auth_key`.
    fn verify_signature(
        &self,
        header: &Header,
        flags: u8,
        chain: &PayloadChain,
    ) -> Result<bool, RekeyError> {
        let unsigned = || RekeyError::Signature("no AUTH payload with a digital signature");
        let range = chain.signature_range().map_err(RekeyError::Malformed)?;
        let range = range.ok_or_else(unsigned)?;
        // Check the signature algorithm. The AUTH data holds a length byte, the AlgorithmIdentifier
        // and the signature, in that order.
        let identifier = &self.algorithm_identifier;
        let prefix = chain.bytes.get(..range.start).unwrap_or_default();
        let length = u8::try_from(identifier.len()).unwrap_or(u8::MAX);
        let algorithm_matches =
            prefix.strip_suffix(identifier.as_slice()).and_then(<[u8]>::last) == Some(&length);
        if !algorithm_matches {
            return Err(RekeyError::Signature(
                "the signature algorithm differs from the one received at registration",
            ));
        }
        let mut zeroed = chain.clone();
        let field = zeroed.bytes.get_mut(range).ok_or_else(unsigned)?;
        let signature = field.to_vec();
        field.fill(0);
        let bytes = encode_authenticated_bytes(header, flags, &zeroed)
            .map_err(|_| RekeyError::Signature("the message is too long to be verified"))?;
        let signed_by = |key: &PublicKey| key.verify(identifier, &bytes, &signature).is_ok();
        if signed_by(&self.auth_key) {
            Ok(false)
        } else if self.next_auth_key.as_ref().is_some_and(signed_by) {
            Ok(true)
        } else {
            Err(RekeyError::Signature(
                "the rekey's signature does not match the key server's public key",
            ))
        }
    }

    /// Discards incomplete messages whose reassembly has timed out.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.reassembly.handle_timeout(now);
    }

    /// Returns the earliest reassembly deadline.
    pub(super) fn reassembly_deadline(&self) -> Option<Instant> {
        self.reassembly.deadline()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secret;
    use crate::crypto::aead::AeadAlgorithm;
    use crate::crypto::signature::SignatureAlgorithm;
    use crate::exchange::encrypted::seal_fragment;
    use crate::exchange::reassembly::MAX_REASSEMBLED_LEN;
    use crate::rekey::reassembly::MAX_CONCURRENT_REASSEMBLIES;
    use crate::wire::fragment::FragmentNumber;
    use crate::wire::{EncryptionId, ExchangeType, Flags, Header, PayloadType};

    const SPI: RekeySpi = RekeySpi([7; 16]);

    fn rekey_sa(now: Instant) -> RekeySa {
        let cipher = AeadAlgorithm::from_id(EncryptionId::AES_GCM_16, Some(256)).expect("a cipher");
        let keys = RekeySaKeys::new(cipher, &Secret::new(vec![1; 68])).expect("the right length");
        let mut spki = vec![0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
        spki.extend([9; 32]);
        let auth_key = PublicKey::from_spki(&spki).expect("a key");
        let algorithm = SignatureAlgorithm::Ed25519.algorithm_identifier().to_vec();
        RekeySa::new(SPI, keys, algorithm, auth_key, 0, now + Duration::from_secs(3600))
    }

    fn fragment(sa: &RekeySa, message_id: u32, number: u16, total: u16, length: usize) -> Vec<u8> {
        let header = Header {
            initiator_spi: SPI.initiator_half(),
            responder_spi: SPI.responder_half(),
            next_payload: PayloadType::NONE,
            exchange: ExchangeType::GSA_REKEY,
            flags: Flags::INITIATOR,
            message_id,
        };
        let mut iv = [0; 8];
        iv[..4].copy_from_slice(&message_id.to_be_bytes());
        iv[4..6].copy_from_slice(&number.to_be_bytes());
        let position = FragmentNumber { number, total };
        let part = vec![0; length];
        seal_fragment(&header, sa.keys.encryption_key(), iv, PayloadType::DELETE, position, &part)
            .expect("fits")
    }

    #[test]
    fn fragment_flood_from_member_uses_bounded_memory() {
        let now = Instant::now();
        let mut sa = rekey_sa(now);
        for message_id in 0..200 {
            for number in 1..20 {
                let bytes = fragment(&sa, message_id, number, 128, 1000);
                let message = Message::parse(&bytes).expect("parses");
                let _ = sa.authenticate(now, &message, &bytes);
                let (sets, bytes) = sa.reassembly.buffer_usage();
                assert!(
                    sets <= MAX_CONCURRENT_REASSEMBLIES
                        && bytes <= MAX_CONCURRENT_REASSEMBLIES * MAX_REASSEMBLED_LEN
                );
            }
        }
        assert!(sa.reassembly_deadline().is_some());
        sa.handle_timeout(now + Duration::from_secs(60));
        assert_eq!(sa.reassembly.buffer_usage(), (0, 0));
        assert_eq!(sa.reassembly_deadline(), None);
    }

    #[test]
    fn discards_fragment_with_invalid_icv() {
        let now = Instant::now();
        let mut sa = rekey_sa(now);
        let mut bytes = fragment(&sa, 3, 1, 2, 100);
        bytes[60] ^= 1;
        let message = Message::parse(&bytes).expect("parses");
        assert_eq!(sa.authenticate(now, &message, &bytes).err(), Some(RekeyError::Integrity));
        assert_eq!(sa.reassembly.buffer_usage(), (0, 0));
    }
}
