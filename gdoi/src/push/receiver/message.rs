//! Processing of a received PUSH (RFC 6407 §4). The member verifies the signature, parses the
//! content and then applies all changes atomically.

use std::time::Instant;

use gikev2::crypto::digest::sha256;
use gikev2::wire::{RekeySpi, Spi};

use super::{Held, Receiver};
use crate::group_keys::{self, Extent};
use crate::push::{PushError, SIGNED, acknowledgement};
use crate::wire::{
    Delete, End, ExchangeType, GroupPolicy, HEADER_LENGTH, Header, KeyDownload, PayloadType,
    Payloads, Traffic,
};

/// Result of successfully processing a PUSH datagram.
#[derive(Debug)]
pub enum Received {
    /// A new, authenticated PUSH that the caller must apply.
    Accepted(Box<Accepted>),
    /// A retransmission of the last PUSH under its KEK. No state changes.
    Duplicate {
        /// Acknowledgement to resend, in the same way as for an [`AcceptedPush`].
        acknowledgement: Option<Vec<u8>>,
    },
}

/// An authenticated and fully validated PUSH.
#[derive(Debug)]
pub struct Accepted {
    /// SPI of the KEK that encrypted the message.
    pub spi: RekeySpi,
    /// Sequence number of the message.
    pub sequence: u32,
    /// Group policy, which may repeat unchanged SAs. `None` if the message only deletes SAs.
    pub policy: Option<GroupPolicy>,
    /// Keys for the TEKs in `policy`. A TEK without keys must already be known to the member.
    pub keys: KeyDownload,
    /// SPI of the new KEK, which is already installed in the [`Receiver`].
    pub new_kek: Option<RekeySpi>,
    /// SAs to delete.
    pub deletes: Deletes,
    /// Acknowledgement, without the non-ESP marker. Send it within 5 seconds to the source of the
    /// PUSH, from the address that received the PUSH.
    pub acknowledgement: Option<Vec<u8>>,
}

/// SAs named in Delete payloads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deletes {
    /// TEKs to delete after the deactivation delay.
    pub teks: Vec<Spi>,
    /// Whether all TEKs are to be deleted.
    pub all_teks: bool,
    /// Whether all KEKs are now deleted. If so, the member must register again after a random
    /// delay.
    pub no_kek: bool,
}

impl Receiver {
    /// Processes a GROUPKEY-PUSH message whose non-ESP marker has been removed.
    ///
    /// # Errors
    /// [`PushError`] if the message is rejected. The receiver is unchanged unless the variant
    /// documents otherwise.
    pub fn handle(&mut self, now: Instant, message: &[u8]) -> Result<Received, PushError> {
        let header = Header::parse(message).map_err(|_| PushError::Header)?;
        if header.exchange != ExchangeType::GROUPKEY_PUSH || !header.is_encrypted() {
            return Err(PushError::Header);
        }
        let index = self
            .position(header.cookies.spi())
            .ok_or(PushError::UnknownSpi)?;
        let held = self.keks.get_mut(index).ok_or(PushError::UnknownSpi)?;
        if let Some((number, applied)) = held.applied
            && applied == sha256(&[message])
        {
            return Ok(Received::Duplicate {
                acknowledgement: self.acknowledge(index, number),
            });
        }
        if held.deleted || held.is_over(now) {
            return Err(PushError::UnknownSpi);
        }
        let encrypted = message.get(HEADER_LENGTH..).unwrap_or_default();
        let decrypted = held.kek.key.decrypt(&held.kek.iv, encrypted);
        let octets = decrypted.ok_or(PushError::Malformed)?;
        let payloads = Payloads::parse(header.next_payload, &octets, HEADER_LENGTH, End::Padded)
            .map_err(|_| PushError::Malformed)?;
        let number = held.verify(&header, message.len(), &payloads)?;
        // The signature is valid, so consume the sequence number even if the content is rejected
        // below.
        held.last = Some(number);
        let content = self.read(now, index, &payloads);
        let content = content.inspect_err(|_| self.refused = Traffic::named_in(&payloads))?;
        Ok(Received::Accepted(Box::new(
            self.apply(now, index, number, message, content),
        )))
    }

    /// Parses and validates an authenticated PUSH without changing any state.
    fn read(
        &self,
        now: Instant,
        index: usize,
        payloads: &Payloads<'_>,
    ) -> Result<Content, PushError> {
        payloads.only(
            &[
                PayloadType::SEQUENCE_NUMBER,
                PayloadType::DELETE,
                PayloadType::SECURITY_ASSOCIATION,
                PayloadType::KEY_DOWNLOAD,
                PayloadType::SIGNATURE,
            ],
            "SEQ, D, SA, KD or SIG",
        )?;
        let deletes = payloads
            .of_type(PayloadType::DELETE)
            .map(Delete::parse)
            .collect::<Result<_, _>>()?;
        let policy = payloads.at_most_one(PayloadType::SECURITY_ASSOCIATION)?;
        let policy = policy.as_ref().map(GroupPolicy::parse).transpose()?;
        let keys = payloads.at_most_one(PayloadType::KEY_DOWNLOAD)?;
        let keys = keys.as_ref().map(KeyDownload::parse).transpose()?;
        let keys = keys.unwrap_or_default();
        let nothing = GroupPolicy::default();
        group_keys::check(policy.as_ref().unwrap_or(&nothing), &keys, Extent::Changes)
            .map_err(PushError::Content)?;
        let new_kek = match policy.as_ref().and_then(|policy| policy.kek.as_ref()) {
            None => None,
            Some(kek) => match (self.position(kek.spi), &keys.kek) {
                (Some(known), Some(keys)) => {
                    let known = self.keks.get(known);
                    if !known.is_some_and(|known| known.kek.matches(&keys.iv_and_key)) {
                        return Err(PushError::Content(
                            "the rekey changes the key of a known KEK",
                        ));
                    }
                    None
                }
                (Some(_), None) => None,
                (None, None) => return Err(PushError::Content("the new KEK has no key packet")),
                (None, Some(keys)) => {
                    let inherited = self.keks.get(index).map(|held| &held.signature_key);
                    Some(Held::new(now, kek, keys, inherited).map_err(PushError::Content)?)
                }
            },
        };
        Ok(Content {
            deletes,
            policy,
            keys,
            new_kek,
        })
    }

    /// Applies a validated PUSH to the KEK list. This step cannot fail.
    fn apply(
        &mut self,
        now: Instant,
        index: usize,
        number: u32,
        message: &[u8],
        content: Content,
    ) -> Accepted {
        // Build the acknowledgement first, because installing a KEK may invalidate `index`.
        let acknowledgement = self.acknowledge(index, number);
        let spi = self.keks.get_mut(index).map(|held| {
            held.applied = Some((number, sha256(&[message])));
            held.kek.spi
        });
        let mut deletes = Deletes::default();
        for delete in content.deletes {
            match delete {
                Delete::Teks(spis) => {
                    deletes.all_teks |= spis.contains(&Spi::ZERO);
                    deletes.teks.extend(spis);
                }
                Delete::Keks(spis) => self
                    .keks
                    .iter_mut()
                    .filter(|held| spis.contains(&held.kek.spi) || spis.contains(&RekeySpi::ZERO))
                    .for_each(|held| {
                        held.deleted = true;
                        held.end = held.end.min(now);
                    }),
                Delete::Associations(_) => {}
            }
        }
        let installed = content.new_kek.as_ref().map(|held| held.kek.spi);
        if let Some(new) = content.new_kek {
            self.install(new);
        }
        deletes.no_kek = self.current().is_none();
        Accepted {
            spi: spi.unwrap_or(RekeySpi::ZERO),
            sequence: number,
            policy: content.policy,
            keys: content.keys,
            new_kek: installed,
            deletes,
            acknowledgement,
        }
    }

    fn acknowledge(&self, index: usize, number: u32) -> Option<Vec<u8>> {
        let held = self.keks.get(index).filter(|held| held.acknowledged)?;
        acknowledgement::build(&held.kek, number, &self.identity).ok()
    }
}

/// Validated content of an authenticated PUSH.
struct Content {
    deletes: Vec<Delete>,
    policy: Option<GroupPolicy>,
    keys: KeyDownload,
    new_kek: Option<Held>,
}

impl Held {
    /// Checks a PUSH for replay, verifies its signature and returns its sequence number.
    fn verify(
        &self,
        header: &Header,
        length: usize,
        payloads: &Payloads<'_>,
    ) -> Result<u32, PushError> {
        let first = payloads.iter().next().map(|payload| payload.payload_type);
        let signature = payloads.iter().last();
        let signature = signature
            .filter(|last| last.payload_type == PayloadType::SIGNATURE)
            .filter(|_| first == Some(PayloadType::SEQUENCE_NUMBER))
            .ok_or(PushError::Malformed)?;
        let number = payloads
            .sequence_number()
            .map_err(|_| PushError::Malformed)?;
        if let Some(last) = self.last.filter(|last| number <= *last) {
            return Err(PushError::Replayed {
                sequence: number,
                last,
            });
        }
        let octets = payloads.octets();
        let signed = octets.len().saturating_sub(signature.octets.len());
        let signed = octets.get(..signed).unwrap_or_default();
        // RFC 6407 §4 does not specify whether the signed header length includes the padding, so
        // try both.
        let lengths = [HEADER_LENGTH.saturating_add(octets.len()), length];
        let valid = lengths.into_iter().any(|length| {
            header.to_bytes(length).is_ok_and(|header| {
                let parts: [&[u8]; 3] = [SIGNED, &header, signed];
                self.signature_key
                    .verifies(self.signature_hash, &parts, signature.body())
            })
        });
        valid.then_some(number).ok_or(PushError::Signature)
    }
}
