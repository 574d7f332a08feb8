//! Responder side of mutual authentication in main mode messages 5 and 6.

use gikev2::crypto::PeerCertificate;
use gikev2::wire::Identification;

use super::association::Unproven;
use super::{Arrival, RejectReason, Responder, Turn};
use crate::crypto::Iv;
use crate::phase1::Method;
use crate::phase1::keys::Role;
use crate::phase1::main_mode::{proof_message, read_proof};
use crate::wire::{ExchangeType, Header};

/// Result of successfully verifying main mode message 5.
pub(super) struct Proven {
    pub(super) identity: Identification,
    pub(super) certificate: Option<PeerCertificate>,
    /// Main mode message 6, ready to send.
    pub(super) answer: Vec<u8>,
    /// Last ciphertext block of main mode.
    pub(super) last: Iv,
}

impl Responder {
    /// Authenticates the member from main mode message 5 and builds message 6.
    pub(super) fn check_proof(
        &self,
        turn: &mut Turn<'_>,
        arrival: Arrival,
        unproven: &mut Unproven,
        header: &Header,
        message: &[u8],
    ) -> Result<Proven, RejectReason> {
        match unproven.method {
            Method::PreSharedKey => self.check_hash(arrival, unproven, header, message),
            Method::Signature => self.check_signature(turn, unproven, header, message),
        }
    }

    fn check_hash(
        &self,
        arrival: Arrival,
        unproven: &Unproven,
        header: &Header,
        message: &[u8],
    ) -> Result<Proven, RejectReason> {
        let (keys, exchanged, iv) = (&unproven.keys, &unproven.exchanged, unproven.iv);
        // A wrong pre-shared key decrypts the message to garbage, so treat parse errors as
        // authentication failures.
        let proven = read_proof(keys, Role::Initiator, exchanged, iv, header, message);
        let proven = proven.ok().flatten();
        let (claimed, last) = proven.ok_or(RejectReason::Authentication)?;
        let address = arrival.remote.ip().to_canonical();
        let identity = if self.config.pre_shared_keys.may_be(address, &claimed) {
            claimed
        } else if unproven.behind_nat {
            // The pre-shared key authenticates only the NAT's address. Trusting the claimed
            // identity would let the member impersonate any other member.
            Identification::address(address)
        } else {
            return Err(RejectReason::Identity);
        };
        let own = self.config.identity.clone();
        let own = own.unwrap_or_else(|| Identification::address(arrival.local.ip().to_canonical()));
        let answer = proof_message(keys, Role::Responder, exchanged, &own, last);
        let (answer, last) = answer.map_err(|_| RejectReason::Authentication)?;
        Ok(Proven {
            identity,
            certificate: None,
            answer,
            last,
        })
    }

    /// Verifies the member's certificate and signature. The key server signs message 6 only after
    /// this succeeds.
    fn check_signature(
        &self,
        turn: &mut Turn<'_>,
        unproven: &mut Unproven,
        header: &Header,
        message: &[u8],
    ) -> Result<Proven, RejectReason> {
        let own = self.config.certificate.as_ref();
        let own = own.ok_or(RejectReason::NoCertificate)?;
        let (keys, exchanged) = (&unproven.keys, &unproven.exchanged);
        let opened = keys.protection.open(header, unproven.iv, message);
        let opened = opened.ok_or(RejectReason::Authentication)?;
        let payloads = opened.payloads()?;
        let left = unproven.chains_left.checked_sub(1);
        unproven.chains_left = left.ok_or(RejectReason::ExchangeLimit)?;
        let (identity, certificate) = own
            .verify(keys, Role::Initiator, exchanged, &payloads, self.unix_time)
            .map_err(RejectReason::Certificate)?;
        let exchange = ExchangeType::MAIN_MODE;
        let (answer, last) = own
            .prove(keys, Role::Responder, exchanged, turn.entropy)
            .and_then(|chain| keys.protection.seal(exchange, 0, opened.next_iv, &chain))
            .map_err(|_| RejectReason::NoCertificate)?;
        Ok(Proven {
            identity,
            certificate: Some(certificate),
            answer,
            last,
        })
    }
}
