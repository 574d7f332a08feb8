//! GSA_REKEY processing on a member (RFC 9838 §2.4.1). A message is authenticated, then parsed,
//! then applied atomically.

use std::time::{Duration, Instant};

use crate::Secret;
use crate::crypto::PublicKey;
use crate::exchange::delivery::SaDeletions;
use crate::exchange::payloads::Payloads;
use crate::rekey::content;
use crate::rekey::rekey_sa::{AuthOutcome, AuthenticatedRekey};
use crate::rekey::{RekeyError, acknowledgement};
use crate::wire::{ExchangeType, GroupSecurityAssociation, Header, Message, Notify, RekeySpi, Spi};

use super::Receiver;

/// Margin for network delay and clock skew in the rekey age check. A rekey's maximum age is the
/// time that the key server spends retransmitting it, plus this margin.
const REKEY_AGE_TOLERANCE: Duration = Duration::from_secs(10);

/// The result of processing a GSA_REKEY datagram.
#[derive(Debug)]
pub enum RekeyOutcome {
    /// A new, authentic rekey that the caller should apply.
    Accepted(Box<AcceptedRekey>),
    /// A retransmission of the Rekey SA's last authentic message. No state changes.
    Duplicate {
        /// The encoded acknowledgement, without the non-ESP marker. The caller resends it to the
        /// rekey's source address. Always `None` if the original rekey was rejected.
        acknowledgement: Option<Vec<u8>>,
    },
    /// A fragment of a message that is not complete yet.
    Incomplete,
}

/// An authenticated and validated GSA_REKEY message with its keys unwrapped.
pub struct AcceptedRekey {
    /// The SPI of the Rekey SA that carried the message.
    pub spi: RekeySpi,
    /// The rekey's Message ID.
    pub message_id: u32,
    /// The new policy, or `None` if the message only deletes SAs.
    pub gsa: Option<GroupSecurityAssociation>,
    /// Keying material of each new data SA.
    pub data: Vec<(Spi, Secret)>,
    /// The new Rekey SA, already installed in the [`Receiver`].
    pub new_rekey: Option<RekeySpi>,
    /// The SAs to delete.
    pub deletes: SaDeletions,
    /// The message's Notify payloads.
    pub notifies: Vec<Notify>,
    /// The encoded acknowledgement, without the non-ESP marker. Apply the rekey first, then send
    /// this to the rekey's source address.
    pub acknowledgement: Option<Vec<u8>>,
}

impl std::fmt::Debug for AcceptedRekey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Accepted")
            .field("spi", &self.spi)
            .field("message_id", &self.message_id)
            .field("gsa", &self.gsa)
            .field("new_rekey", &self.new_rekey)
            .field("deletes", &self.deletes)
            .finish_non_exhaustive()
    }
}

impl Receiver {
    /// Processes a GSA_REKEY message without checking its age. `message` excludes the non-ESP
    /// marker.
    ///
    /// # Errors
    ///
    /// See [`Self::handle_rekey_with_age_check`].
    pub fn handle_rekey(
        &mut self,
        now: Instant,
        message: &[u8],
    ) -> Result<RekeyOutcome, RekeyError> {
        self.handle_rekey_with_age_check(now, None, message)
    }

    /// Processes a GSA_REKEY message and rejects it if it is too old. `pseudotime_ms` is the
    /// member's estimate of the group clock. `message` excludes the non-ESP marker.
    ///
    /// # Errors
    ///
    /// [`RekeyError`] if the message is rejected. The receiver is unchanged unless the error
    /// variant says otherwise.
    pub fn handle_rekey_with_age_check(
        &mut self,
        now: Instant,
        pseudotime_ms: Option<u64>,
        message: &[u8],
    ) -> Result<RekeyOutcome, RekeyError> {
        let header = Header::parse(message).map_err(|_| RekeyError::Header)?;
        if header.exchange != ExchangeType::GSA_REKEY || header.flags.is_response() {
            return Err(RekeyError::Header);
        }
        let spi = header.rekey_spi();
        let announced = self.announced_spis.contains(&spi);
        let unknown = || RekeyError::UnknownSpi { announced };
        let index = self.sas.iter().position(|sa| sa.spi == spi);
        let index = index.ok_or_else(unknown)?;
        let parsed = Message::parse(message).map_err(RekeyError::Malformed)?;
        if !parsed.unencrypted.is_empty() {
            return Err(RekeyError::Header);
        }
        let sa = self.sas.get_mut(index).filter(|sa| sa.expires_at > now);
        let sa = sa.ok_or_else(unknown)?;
        match sa.authenticate(now, &parsed, message)? {
            AuthOutcome::Incomplete => Ok(RekeyOutcome::Incomplete),
            AuthOutcome::Duplicate { message_id, acknowledge } => Ok(RekeyOutcome::Duplicate {
                acknowledgement: acknowledge
                    .then(|| self.build_acknowledgement(spi, message_id))
                    .flatten(),
            }),
            AuthOutcome::Authentic(authenticated) => {
                self.apply_rekey(now, pseudotime_ms, index, authenticated)
            }
        }
    }

    /// Parses an authenticated rekey and applies it only if all of it is valid.
    fn apply_rekey(
        &mut self,
        now: Instant,
        pseudotime_ms: Option<u64>,
        index: usize,
        authenticated: AuthenticatedRekey,
    ) -> Result<RekeyOutcome, RekeyError> {
        let sa = self.sas.get(index).ok_or(RekeyError::Header)?;
        let spi = sa.spi;
        let message_id = authenticated.message_id;
        let new_signer = authenticated.new_signer.then(|| sa.auth_key.clone());
        let path = &self.working_key_path;
        let chain = &authenticated.chain;
        let content = match content::parse(now, sa, path, chain, self.private) {
            Err(error @ (RekeyError::Content(_) | RekeyError::Excluded(_))) => {
                let parsed = Payloads::parse(chain, self.private).ok();
                self.rejected_policy = parsed.and_then(|payloads| payloads.policy);
                return Err(error);
            }
            read => read?,
        };
        if let (Some(gsa), Some(local_ms)) = (&content.gsa, pseudotime_ms)
            && let Err(error) = check_rekey_age(gsa, local_ms)
        {
            // The rekey is too old, but the member's clock may be at fault. Mark the Message ID as
            // unseen, so that a retransmission is accepted once the clock is corrected. A rekey
            // delayed by an attacker still fails the age check.
            if let Some(sa) = self.sas.get_mut(index) {
                sa.roll_back_replay_state(message_id);
            }
            if let Some(auth_key) = new_signer {
                self.set_verification_key(&auth_key);
            }
            return Err(error);
        }

        // Mark the rekey as acknowledged now, while `index` is valid. Installing a new Rekey SA
        // below may shift `self.sas`. The remaining steps cannot fail, so the rekey is certain to
        // be applied.
        if let Some(sa) = self.sas.get_mut(index) {
            sa.mark_last_rekey_acknowledged(now);
        }
        if let Some(gsa) = &content.gsa {
            self.store_next_spis_and_deactivation_delay(gsa);
        }
        if let Some(path) = content.new_path {
            self.working_key_path = path;
        }
        if let Some(auth_key) = content.auth_key.or(new_signer) {
            self.set_verification_key(&auth_key);
        }
        let new_rekey = content.new_rekey_sa.as_ref().map(|sa| sa.spi);
        if let Some(new) = content.new_rekey_sa {
            self.install_rekey_sa(now, new);
        }
        // Before the key server rotates its signing key, it announces the new public key in every
        // policy. Store that key, or clear it if this policy announces none.
        if content.gsa.is_some() {
            for sa in &mut self.sas {
                sa.next_auth_key.clone_from(&content.next_auth_key);
            }
        }
        self.retire_deleted_sas(now, &content.deletes, &content.deleted_rekey_sas);
        let acknowledgement = self.build_acknowledgement(spi, message_id);
        Ok(RekeyOutcome::Accepted(Box::new(AcceptedRekey {
            spi,
            message_id,
            gsa: content.gsa,
            data: content.data,
            new_rekey,
            deletes: content.deletes,
            notifies: content.notifies,
            acknowledgement,
        })))
    }

    /// Sets the signature verification key of all Rekey SAs.
    fn set_verification_key(&mut self, auth_key: &PublicKey) {
        for sa in &mut self.sas {
            sa.auth_key = auth_key.clone();
        }
    }

    fn build_acknowledgement(&self, spi: RekeySpi, message_id: u32) -> Option<Vec<u8>> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        acknowledgement::build(spi, message_id, *registration_id, key).ok()
    }
}

/// Rejects a rekey that is too old. The maximum age is the time that the key server spends
/// retransmitting a rekey, plus a tolerance. `local_ms` is the member's estimate of the group
/// clock.
fn check_rekey_age(gsa: &GroupSecurityAssociation, local_ms: u64) -> Result<(), RekeyError> {
    let Some(group_wide) = &gsa.group_wide else {
        return Ok(());
    };
    let Some(created_ms) = group_wide.pseudotime_ms else {
        return Ok(());
    };
    let span = Duration::from_secs(group_wide.rekey_span_seconds.unwrap_or_default().into());
    let max_age_ms = u64::try_from((span + REKEY_AGE_TOLERANCE).as_millis()).unwrap_or(u64::MAX);
    if local_ms.saturating_sub(created_ms) > max_age_ms {
        return Err(RekeyError::TooOld { created_ms, local_ms, max_age_ms });
    }
    Ok(())
}
