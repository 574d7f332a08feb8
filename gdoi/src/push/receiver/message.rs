//! Processing of received GROUPKEY-PUSH messages (RFC 6407 §4). The member verifies the signature,
//! parses the content and then applies all changes atomically.

use std::time::Instant;

use gikev2::crypto::digest::sha256;
use gikev2::wire::{RekeySpi, Spi};

use super::{KekState, Receiver};
use crate::group_keys::{self, KeyDownloadKind};
use crate::push::{PushError, SIGNATURE_PREFIX, acknowledgement};
use crate::wire::{
    Delete, ExchangeType, GroupPolicy, HEADER_LENGTH, Header, KeyDownload, PayloadType, Payloads,
    TekSelector, TrailingBytes,
};

/// Result of successfully processing a GROUPKEY-PUSH datagram.
#[derive(Debug)]
pub enum PushOutcome {
    /// A new, authenticated rekey that the caller must apply.
    Accepted(Box<AcceptedPush>),
    /// A retransmission of a rekey that was already applied. The receiver's state is unchanged.
    Duplicate {
        /// Acknowledgement to send again. See [`AcceptedPush`] for how to send it.
        acknowledgement: Option<Vec<u8>>,
    },
}

/// An authenticated and fully validated GROUPKEY-PUSH message.
#[derive(Debug)]
pub struct AcceptedPush {
    /// SPI of the KEK that encrypted the message.
    pub spi: RekeySpi,
    /// Sequence number of the message.
    pub sequence: u32,
    /// The group policy in the rekey. It can include unchanged SAs. Absent if the rekey only
    /// deletes SAs.
    pub policy: Option<GroupPolicy>,
    /// Key material for the policy's TEKs. The key server can omit keys that the member already
    /// holds, but must send every new key.
    pub keys: KeyDownload,
    /// SPI of the new KEK, which is already installed in the [`Receiver`].
    pub new_kek: Option<RekeySpi>,
    /// SAs to delete.
    pub deletes: DeletedSas,
    /// Acknowledgement that the caller must send within 5 seconds. Send it to the rekey's source
    /// address, from the local address that received the rekey. The bytes do not include the
    /// non-ESP marker.
    pub acknowledgement: Option<Vec<u8>>,
}

/// SAs named in Delete payloads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeletedSas {
    /// SPIs of the TEKs to delete. Members first keep them for a grace period, the deactivation
    /// delay in the group's policy.
    pub teks: Vec<Spi>,
    /// Whether all TEKs are to be deleted.
    pub all_teks: bool,
    /// Whether the rekey left the member without a KEK. If so, the member must register again after
    /// a random delay.
    pub no_kek: bool,
}

impl Receiver {
    /// Processes a rekey (GROUPKEY-PUSH) message. The caller must strip the non-ESP marker first.
    ///
    /// # Errors
    /// [`PushError`] if the message is rejected. A rejected message advances the sequence number
    /// only if its signature is valid. It never changes the keys.
    pub fn handle_message(
        &mut self,
        now: Instant,
        message: &[u8],
    ) -> Result<PushOutcome, PushError> {
        let header = Header::parse(message).map_err(|_| PushError::Header)?;
        if header.exchange != ExchangeType::GROUPKEY_PUSH || !header.is_encrypted() {
            return Err(PushError::Header);
        }
        let index = self.kek_index(header.cookies.spi()).ok_or(PushError::UnknownSpi)?;
        let state = self.keks.get_mut(index).ok_or(PushError::UnknownSpi)?;
        if let Some((sequence, applied)) = state.last_applied
            && applied == sha256(&[message])
        {
            return Ok(PushOutcome::Duplicate {
                acknowledgement: self.build_acknowledgement(index, sequence),
            });
        }
        if state.deleted || state.is_retention_period_over(now) {
            return Err(PushError::UnknownSpi);
        }
        let encrypted = message.get(HEADER_LENGTH..).unwrap_or_default();
        let decrypted = state.kek.key.decrypt(&state.kek.iv, encrypted);
        let bytes = decrypted.ok_or(PushError::Malformed)?;
        let payloads =
            Payloads::parse(header.next_payload, &bytes, HEADER_LENGTH, TrailingBytes::Padding)
                .map_err(|_| PushError::Malformed)?;
        let sequence = state.verify_rekey(&header, message.len(), &payloads)?;
        // Record the sequence number for replay detection now, because the signature is valid. Do
        // so even if the content is rejected below.
        state.last_sequence = Some(sequence);
        let content = self.parse_rekey_content(now, index, &payloads);
        let content = content
            .inspect_err(|_| self.rejected_selectors = TekSelector::from_payloads(&payloads))?;
        Ok(PushOutcome::Accepted(Box::new(
            self.apply_rekey(now, index, sequence, message, content),
        )))
    }

    /// Parses and validates an authenticated rekey message without changing any state.
    fn parse_rekey_content(
        &self,
        now: Instant,
        index: usize,
        payloads: &Payloads<'_>,
    ) -> Result<PushContent, PushError> {
        payloads.check_allowed_payload_types(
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
            .iter_by_type(PayloadType::DELETE)
            .map(Delete::parse)
            .collect::<Result<_, _>>()?;
        let policy = payloads.find_at_most_one(PayloadType::SECURITY_ASSOCIATION)?;
        let policy = policy.as_ref().map(GroupPolicy::parse).transpose()?;
        let keys = payloads.find_at_most_one(PayloadType::KEY_DOWNLOAD)?;
        let keys = keys.as_ref().map(KeyDownload::parse).transpose()?;
        let keys = keys.unwrap_or_default();
        let empty_policy = GroupPolicy::default();
        group_keys::validate_key_download(
            policy.as_ref().unwrap_or(&empty_policy),
            &keys,
            KeyDownloadKind::Incremental,
        )
        .map_err(PushError::Content)?;
        let new_kek = match policy.as_ref().and_then(|policy| policy.kek.as_ref()) {
            None => None,
            Some(kek) => match (self.kek_index(kek.spi), &keys.kek) {
                (Some(known), Some(keys)) => {
                    let known = self.keks.get(known);
                    if !known.is_some_and(|known| known.kek.has_iv_and_key(&keys.iv_and_key)) {
                        return Err(PushError::Content(
                            "the rekey reuses an existing KEK's SPI with different key material",
                        ));
                    }
                    None
                }
                (Some(_), None) => None,
                (None, None) => return Err(PushError::Content("the new KEK has no key material")),
                (None, Some(keys)) => {
                    let inherited = self.keks.get(index).map(|state| &state.signature_key);
                    Some(KekState::new(now, kek, keys, inherited).map_err(PushError::Content)?)
                }
            },
        };
        Ok(PushContent { deletes, policy, keys, new_kek })
    }

    /// Applies a validated rekey to the KEK list. This step cannot fail.
    fn apply_rekey(
        &mut self,
        now: Instant,
        index: usize,
        sequence: u32,
        message: &[u8],
        content: PushContent,
    ) -> AcceptedPush {
        // Build the acknowledgement while `index` is still valid. Installing a new KEK can remove
        // the oldest entry of `self.keks`, which shifts the others.
        let acknowledgement = self.build_acknowledgement(index, sequence);
        let spi = self.keks.get_mut(index).map(|state| {
            state.last_applied = Some((sequence, sha256(&[message])));
            state.kek.spi
        });
        let mut deletes = DeletedSas::default();
        for delete in content.deletes {
            match delete {
                Delete::Teks(spis) => {
                    deletes.all_teks |= spis.contains(&Spi::ZERO);
                    deletes.teks.extend(spis);
                }
                Delete::Keks(spis) => self
                    .keks
                    .iter_mut()
                    .filter(|state| spis.contains(&state.kek.spi) || spis.contains(&RekeySpi::ZERO))
                    .for_each(|state| {
                        state.deleted = true;
                        state.expires_at = state.expires_at.min(now);
                    }),
                Delete::Associations(_) => {}
            }
        }
        let installed = content.new_kek.as_ref().map(|state| state.kek.spi);
        if let Some(new) = content.new_kek {
            self.install_kek(new);
        }
        deletes.no_kek = self.active_kek().is_none();
        AcceptedPush {
            spi: spi.unwrap_or(RekeySpi::ZERO),
            sequence,
            policy: content.policy,
            keys: content.keys,
            new_kek: installed,
            deletes,
            acknowledgement,
        }
    }

    fn build_acknowledgement(&self, index: usize, sequence: u32) -> Option<Vec<u8>> {
        let state = self.keks.get(index).filter(|state| state.ack_requested)?;
        acknowledgement::build(&state.kek, sequence, &self.identity).ok()
    }
}

/// Validated content of an authenticated GROUPKEY-PUSH message.
struct PushContent {
    deletes: Vec<Delete>,
    policy: Option<GroupPolicy>,
    keys: KeyDownload,
    new_kek: Option<KekState>,
}

impl KekState {
    /// Checks a rekey message for replay and verifies its signature. Returns the sequence number.
    fn verify_rekey(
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
        let sequence = payloads.sequence_number().map_err(|_| PushError::Malformed)?;
        if let Some(last) = self.last_sequence.filter(|last| sequence <= *last) {
            return Err(PushError::Replayed { sequence, last });
        }
        let bytes = payloads.as_bytes();
        let signed = bytes.len().saturating_sub(signature.bytes.len());
        let signed = bytes.get(..signed).unwrap_or_default();
        // The signature covers the ISAKMP header's length field. RFC 6407 §4 does not specify
        // whether the signed length includes the padding, so try both lengths.
        let lengths = [HEADER_LENGTH.saturating_add(bytes.len()), length];
        let valid = lengths.into_iter().any(|length| {
            header.to_bytes(length).is_ok_and(|header| {
                let parts: [&[u8]; 3] = [SIGNATURE_PREFIX, &header, signed];
                self.signature_key.verify(self.signature_hash, &parts, signature.body())
            })
        });
        valid.then_some(sequence).ok_or(PushError::Signature)
    }
}
