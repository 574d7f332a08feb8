//! GSA_INBAND_REKEY (RFC 9838 §2.4.2): sends new keys over a member's IKE SA. The member
//! acknowledges them with an empty response.

use std::time::Instant;

use crate::Entropy;
use crate::Secret;
use crate::exchange::key_download;
use crate::exchange::policy::{self, GsaExchangeKind};
use crate::keys::wrap::WrapError;
use crate::wire::{
    Delete, ExchangeType, GroupSecurityAssociation, MemberKeyBag, Payload, RekeySpi, Spi,
};

use super::ike_sa::{IkeSa, State};
use super::{ExchangeContext, IkeSaHandle, Responder, SaDisposition};

/// The contents of an in-band rekey for one member.
pub enum InbandRekey {
    /// New SAs.
    Keys {
        /// The policies of the new SAs. Attributes that are specific to registration or multicast
        /// rekey are not allowed (RFC 9838 §5).
        gsa: GroupSecurityAssociation,
        /// Plaintext keying material of the new Rekey SA, if any. The responder encrypts it with
        /// the IKE SA's key-wrapping key (GSK_w).
        rekey: Option<(RekeySpi, Secret)>,
        /// Plaintext keying material of each data SA. The responder encrypts it with the IKE SA's
        /// key-wrapping key (GSK_w).
        data: Vec<(Spi, Secret)>,
    },
    /// SAs to delete.
    Deletes(Vec<Delete>),
}

/// An error sending an in-band rekey.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InbandRekeyError {
    /// The IKE SA cannot carry a rekey. It is closed, it is busy with another exchange, or its peer
    /// is not a group member.
    #[error("cannot send an inband rekey: the IKE SA is closed, busy or has no key wrap algorithm")]
    Unavailable,
    /// The policy or keys are invalid. The string describes why a member would reject them.
    #[error("invalid inband rekey: {0}")]
    Content(&'static str),
    /// A payload cannot be encoded.
    #[error("the inband rekey cannot be encoded")]
    Encoding,
}

impl Responder {
    /// Sends new keys or SA deletions over a member's IKE SA. The message carries no group ID, so
    /// the member must not use this IKE SA for several groups.
    ///
    /// Emits [`super::Event::InbandRekeyed`] when the member responds, or [`super::Event::Closed`]
    /// on timeout.
    ///
    /// # Errors
    ///
    /// [`InbandRekeyError`], in which case nothing was sent.
    pub fn send_inband_rekey(
        &mut self,
        now: Instant,
        ike_sa: IkeSaHandle,
        rekey: &InbandRekey,
        entropy: &mut dyn Entropy,
    ) -> Result<(), InbandRekeyError> {
        let mut sa = self.sas.remove(&ike_sa.0).ok_or(InbandRekeyError::Unavailable)?;
        let outcome =
            self.send_inband_rekey_on_sa(&mut ExchangeContext { now, entropy }, &mut sa, rekey);
        self.reinsert_or_destroy_sa(sa, SaDisposition::Keep);
        outcome
    }

    fn send_inband_rekey_on_sa(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        rekey: &InbandRekey,
    ) -> Result<(), InbandRekeyError> {
        let can_rekey = matches!(sa.state, State::Established) && sa.schedule.suite().key_wrap;
        if !can_rekey || sa.pending_exchange.is_some() {
            return Err(InbandRekeyError::Unavailable);
        }
        let payloads = build_payloads(sa, rekey)?;
        self.send_request(cx, sa, ExchangeType::GSA_INBAND_REKEY, &payloads)
            .ok_or(InbandRekeyError::Encoding)
    }
}

/// Builds the payloads of an in-band rekey. New keys use GSA and KD payloads, and deletions use
/// Delete payloads. Runs the same validation as the receiving member.
fn build_payloads(sa: &IkeSa, rekey: &InbandRekey) -> Result<Vec<Payload>, InbandRekeyError> {
    let (gsa, rekey, data) = match rekey {
        InbandRekey::Deletes(deletes) if deletes.is_empty() => {
            return Err(InbandRekeyError::Content("the list of SAs to delete is empty"));
        }
        InbandRekey::Deletes(deletes) => {
            return Ok(deletes.iter().cloned().map(Payload::Delete).collect());
        }
        InbandRekey::Keys { gsa, rekey, data } => (gsa, rekey, data),
    };
    policy::validate_gsa(gsa, &[], GsaExchangeKind::InbandRekey)
        .map_err(InbandRekeyError::Content)?;
    let default_key = sa.schedule.derive_key_wrap_key().map_err(|_| InbandRekeyError::Encoding)?;
    let encoding = |_: WrapError| InbandRekeyError::Encoding;
    let rekey = match (gsa.rekey_sa_policy(), rekey) {
        (None, None) => None,
        (Some(policy), Some((spi, key))) if policy.spi == *spi => {
            key_download::split_rekey_sa_keys(policy, key).map_err(InbandRekeyError::Content)?;
            let sa_key =
                key_download::wrap_with_default_key(&default_key, 0, key).map_err(encoding)?;
            Some((*spi, vec![sa_key]))
        }
        _ => {
            return Err(InbandRekeyError::Content(
                "the GSA and KD payloads do not describe the same Rekey SA",
            ));
        }
    };
    let data = data.iter().map(|(spi, key)| (*spi, key));
    let keys = key_download::build_key_download(&default_key, rekey, data, MemberKeyBag::default())
        .map_err(encoding)?;
    key_download::unwrap_data_keys(gsa, &keys, &default_key).map_err(InbandRekeyError::Content)?;
    let policy = sa.peer.build_gsa_payload(gsa.clone());
    Ok(vec![policy, Payload::KeyDownload(keys)])
}
