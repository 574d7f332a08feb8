//! A member's state for one Rekey SA. Incoming messages are authenticated here before their
//! contents are parsed.

use std::time::{Duration, Instant};

use crate::crypto::digest::sha256;
use crate::crypto::public_key::PublicKey;
use crate::exchange::encrypted::authenticated_octets;
use crate::exchange::protect;
use crate::keys::group::RekeySaKeys;
use crate::wire::payload::Chain;
use crate::wire::{Header, Message, Protected, RekeySpi};

use super::RekeyError;
use super::reassembly::{Incomplete, Opening};

/// Minimum interval between acknowledgements of the same message.
const ACKNOWLEDGEMENT_PAUSE: Duration = Duration::from_millis(50);

/// A Rekey SA with its keys, anti-replay state and reassembly buffer.
pub(super) struct RekeySa {
    pub(super) spi: RekeySpi,
    pub(super) keys: RekeySaKeys,
    /// DER AlgorithmIdentifier that every AUTH payload must carry.
    pub(super) algorithm_identifier: Vec<u8>,
    pub(super) auth_key: PublicKey,
    /// The announced successor of `auth_key`. Its signatures are already accepted.
    pub(super) next_auth_key: Option<PublicKey>,
    /// The lowest acceptable Message ID, or `None` if the IDs are exhausted.
    pub(super) next_message_id: Option<u32>,
    /// The time at which the SA expires.
    pub(super) expires: Instant,
    /// The time from which this replaced or deleted SA rejects new messages. Retransmissions of its
    /// last message are still recognized.
    pub(super) retires: Option<Instant>,
    last: Option<Last>,
    incomplete: Incomplete,
}

/// A record of the last authentic message, used to recognize retransmissions.
struct Last {
    message_id: u32,
    /// SHA-256 hashes of the message's datagrams.
    digests: Vec<[u8; 32]>,
    /// The time of the latest acknowledgement. `None` if the message was not applied, so that the
    /// member does not report itself as up to date.
    acknowledged: Option<Instant>,
}

/// A rekey with a valid signature from the key server.
pub(super) struct Authentic {
    pub(super) message_id: u32,
    pub(super) chain: Chain,
    /// Whether this is the first message signed by the announced next key, which now becomes the
    /// SA's `auth_key`.
    pub(super) new_signer: bool,
}

/// The result of authenticating a GSA_REKEY datagram.
pub(super) enum Step {
    Authentic(Authentic),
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
        expires: Instant,
    ) -> Self {
        Self {
            spi,
            keys,
            algorithm_identifier,
            auth_key,
            next_auth_key: None,
            next_message_id: Some(first_message_id),
            expires,
            retires: None,
            last: None,
            incomplete: Incomplete::default(),
        }
    }

    /// Carries over the anti-replay state from an earlier instance of the same Rekey SA.
    pub(super) fn continue_from(&mut self, earlier: Self) {
        self.next_message_id = match (self.next_message_id, earlier.next_message_id) {
            (Some(ours), Some(theirs)) => Some(ours.max(theirs)),
            _ => None,
        };
        self.last = earlier.last;
    }

    /// Marks the last authentic message as applied and acknowledged, so that its retransmissions
    /// are acknowledged too.
    pub(super) fn acknowledge_last(&mut self, now: Instant) {
        if let Some(last) = &mut self.last {
            last.acknowledged = Some(now);
        }
    }

    /// Rolls back the acceptance of the last message, `message_id`, so that a retransmission is
    /// evaluated again.
    pub(super) fn take_back(&mut self, message_id: u32) {
        self.next_message_id = Some(message_id);
        self.last = None;
    }

    /// Authenticates a datagram with a cheap replay check, then the ICV, then the signature. The
    /// Message ID only advances once all three pass.
    pub(super) fn authenticate(
        &mut self,
        now: Instant,
        message: &Message<'_>,
        octets: &[u8],
    ) -> Result<Step, RekeyError> {
        let header = message.header;
        let message_id = header.message_id;
        let digest = sha256(&[octets]);
        if let Some(last) = &mut self.last
            && last.message_id == message_id
            && last.digests.contains(&digest)
        {
            let due = last
                .acknowledged
                .is_some_and(|at| now.saturating_duration_since(at) >= ACKNOWLEDGEMENT_PAUSE);
            let acknowledge = due && protect::asks_for_answer(message);
            if acknowledge {
                last.acknowledged = Some(now);
            }
            return Ok(Step::Duplicate {
                message_id,
                acknowledge,
            });
        }
        let expected = self.next_message_id.ok_or(RekeyError::Replayed {
            message_id,
            expected: u32::MAX,
        })?;
        if message_id < expected {
            return Err(RekeyError::Replayed {
                message_id,
                expected,
            });
        }
        if self.retires.is_some_and(|retires| retires <= now) {
            return Err(RekeyError::UnknownSpi { announced: false });
        }
        let Some((chain, flags, digests)) = self.open(now, message, digest)? else {
            return Ok(Step::Incomplete);
        };
        let new_signer = self.verify(&header, flags, &chain)?;
        if new_signer && let Some(key) = self.next_auth_key.take() {
            self.auth_key = key;
        }
        self.next_message_id = message_id.checked_add(1);
        self.incomplete.forget_until(message_id);
        self.last = Some(Last {
            message_id,
            digests,
            acknowledged: None,
        });
        Ok(Step::Authentic(Authentic {
            message_id,
            chain,
            new_signer,
        }))
    }

    /// Verifies the ICV, decrypts the message and reassembles fragments.
    fn open(
        &mut self,
        now: Instant,
        message: &Message<'_>,
        digest: [u8; 32],
    ) -> Result<Option<Opening>, RekeyError> {
        let key = self.keys.encryption();
        match &message.protected {
            None => Err(RekeyError::Header),
            Some(Protected::Whole(payload)) => {
                let chain = payload.open(key).map_err(|_| RekeyError::Integrity)?;
                Ok(Some((chain, payload.flags, vec![digest])))
            }
            Some(Protected::Fragment(fragment)) => {
                let message_id = message.header.message_id;
                self.incomplete
                    .collect(now, message_id, fragment, digest, key)
            }
        }
    }

    /// Verifies the AUTH signature over the reassembled message (RFC 9838 §2.4.1.1). Returns `true`
    /// if it was signed by the announced next key, and `false` for the current key.
    fn verify(&self, header: &Header, flags: u8, chain: &Chain) -> Result<bool, RekeyError> {
        let unsigned = || RekeyError::Signature("no AUTH payload with a digital signature");
        let range = chain.signature_range().map_err(RekeyError::Malformed)?;
        let range = range.ok_or_else(unsigned)?;
        // The ASN.1 Length and AlgorithmIdentifier fields precede the signature value.
        let identifier = &self.algorithm_identifier;
        let announced = chain.octets.get(..range.start).unwrap_or_default();
        let length = u8::try_from(identifier.len()).unwrap_or(u8::MAX);
        let fits = announced
            .strip_suffix(identifier.as_slice())
            .and_then(<[u8]>::last)
            == Some(&length);
        if !fits {
            return Err(RekeyError::Signature(
                "the signature algorithm differs from the one received at registration",
            ));
        }
        let mut zeroed = chain.clone();
        let field = zeroed.octets.get_mut(range).ok_or_else(unsigned)?;
        let signature = field.to_vec();
        field.fill(0);
        let octets = authenticated_octets(header, flags, &zeroed)
            .map_err(|_| RekeyError::Signature("the message is too long to be signed"))?;
        let signed_by = |key: &PublicKey| key.verify(identifier, &octets, &signature).is_ok();
        if signed_by(&self.auth_key) {
            Ok(false)
        } else if self.next_auth_key.as_ref().is_some_and(signed_by) {
            Ok(true)
        } else {
            Err(RekeyError::Signature(
                "verification with the AUTH_KEY failed",
            ))
        }
    }

    /// Discards incomplete messages whose reassembly has timed out.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.incomplete.handle_timeout(now);
    }

    /// Returns the earliest reassembly deadline.
    pub(super) fn reassembly_deadline(&self) -> Option<Instant> {
        self.incomplete.deadline()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Secret;
    use crate::crypto::aead::AeadAlgorithm;
    use crate::crypto::signature::SignatureAlgorithm;
    use crate::exchange::encrypted::seal_fragment;
    use crate::exchange::reassembly::MAXIMUM_OCTETS;
    use crate::rekey::reassembly::MOST_SETS;
    use crate::wire::fragment::FragmentNumber;
    use crate::wire::{EncryptionId, ExchangeType, Flags, Header, PayloadType};

    const SPI: RekeySpi = RekeySpi([7; 16]);

    fn rekey_sa(now: Instant) -> RekeySa {
        let cipher = AeadAlgorithm::from_id(EncryptionId::AES_GCM_16, Some(256)).expect("a cipher");
        let keys = RekeySaKeys::new(cipher, &Secret::new(vec![1; 68])).expect("the right length");
        let mut spki = vec![
            0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
        ];
        spki.extend([9; 32]);
        let auth_key = PublicKey::from_spki(&spki).expect("a key");
        let algorithm = SignatureAlgorithm::Ed25519.algorithm_identifier().to_vec();
        RekeySa::new(
            SPI,
            keys,
            algorithm,
            auth_key,
            0,
            now + Duration::from_secs(3600),
        )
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
        seal_fragment(
            &header,
            sa.keys.encryption(),
            iv,
            PayloadType::DELETE,
            position,
            &part,
        )
        .expect("fits")
    }

    #[test]
    fn a_member_with_the_kek_cannot_fill_our_memory_with_fragments() {
        let now = Instant::now();
        let mut sa = rekey_sa(now);
        for message_id in 0..200 {
            for number in 1..20 {
                let octets = fragment(&sa, message_id, number, 128, 1000);
                let message = Message::parse(&octets).expect("parses");
                let _ = sa.authenticate(now, &message, &octets);
                let (sets, octets) = sa.incomplete.size();
                assert!(sets <= MOST_SETS && octets <= MOST_SETS * MAXIMUM_OCTETS);
            }
        }
        assert!(sa.reassembly_deadline().is_some());
        sa.handle_timeout(now + Duration::from_secs(60));
        assert_eq!(sa.incomplete.size(), (0, 0));
        assert_eq!(sa.reassembly_deadline(), None);
    }

    #[test]
    fn a_fragment_that_does_not_verify_is_not_kept() {
        let now = Instant::now();
        let mut sa = rekey_sa(now);
        let mut octets = fragment(&sa, 3, 1, 2, 100);
        octets[60] ^= 1;
        let message = Message::parse(&octets).expect("parses");
        assert_eq!(
            sa.authenticate(now, &message, &octets).err(),
            Some(RekeyError::Integrity)
        );
        assert_eq!(sa.incomplete.size(), (0, 0));
    }
}
