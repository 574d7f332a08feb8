//! Responder side of mutual authentication in main mode messages 5 and 6.

use gikev2::crypto::PeerCertificate;
use gikev2::wire::Identification;

use super::association::AuthState;
use super::{ExchangeContext, RejectReason, ReplyPath, Responder};
use crate::crypto::Iv;
use crate::phase1::AuthMethod;
use crate::phase1::keys::Role;
use crate::phase1::main_mode::{build_psk_auth, verify_psk_auth};
use crate::wire::{ExchangeType, Header};

/// Result of successfully verifying main mode message 5.
pub(super) struct AuthenticatedPeer {
    pub(super) identity: Identification,
    pub(super) certificate: Option<PeerCertificate>,
    /// Main mode message 6, ready to send.
    pub(super) response: Vec<u8>,
    /// Last ciphertext block of main mode.
    pub(super) last_block: Iv,
}

impl Responder {
    /// Authenticates the member from main mode message 5 and builds message 6.
    pub(super) fn authenticate_member(
        &self,
        cx: &mut ExchangeContext<'_>,
        reply_path: ReplyPath,
        auth_state: &mut AuthState,
        header: &Header,
        message: &[u8],
    ) -> Result<AuthenticatedPeer, RejectReason> {
        match auth_state.method {
            AuthMethod::PreSharedKey => {
                self.authenticate_with_psk(reply_path, auth_state, header, message)
            }
            AuthMethod::Signature => {
                self.authenticate_with_certificate(cx, auth_state, header, message)
            }
        }
    }

    fn authenticate_with_psk(
        &self,
        reply_path: ReplyPath,
        auth_state: &AuthState,
        header: &Header,
        message: &[u8],
    ) -> Result<AuthenticatedPeer, RejectReason> {
        let keys = &auth_state.keys;
        let transcript = &auth_state.transcript;
        let iv = auth_state.iv;
        // Treat parse errors as authentication failures. With a wrong pre-shared key, the message
        // decrypts to garbage.
        let verified = verify_psk_auth(keys, Role::Initiator, transcript, iv, header, message);
        let verified = verified.ok().flatten();
        let (claimed, last_block) = verified.ok_or(RejectReason::Authentication)?;
        let address = reply_path.remote.ip().to_canonical();
        let identity = if self.config.pre_shared_keys.allows_identity(address, &claimed) {
            claimed
        } else if auth_state.behind_nat {
            // The member is behind a NAT, so use its public address as its identity. The pre-shared
            // key was looked up by that address, so the key proves only the address. Trusting the
            // member's ID payload would allow impersonation.
            Identification::from_ip_address(address)
        } else {
            return Err(RejectReason::Identity);
        };
        let local_identity = self.config.identity.clone();
        let local_identity = local_identity.unwrap_or_else(|| {
            Identification::from_ip_address(reply_path.local.ip().to_canonical())
        });
        let response =
            build_psk_auth(keys, Role::Responder, transcript, &local_identity, last_block);
        let (response, last_block) = response.map_err(|_| RejectReason::Authentication)?;
        Ok(AuthenticatedPeer { identity, certificate: None, response, last_block })
    }

    /// Verifies the member's certificate and signature. Signs the response (main mode message 6)
    /// only if both are valid.
    fn authenticate_with_certificate(
        &self,
        cx: &mut ExchangeContext<'_>,
        auth_state: &mut AuthState,
        header: &Header,
        message: &[u8],
    ) -> Result<AuthenticatedPeer, RejectReason> {
        let credentials = self.config.certificate.as_ref();
        let credentials = credentials.ok_or(RejectReason::NoCertificate)?;
        let keys = &auth_state.keys;
        let transcript = &auth_state.transcript;
        let decrypted = keys.protection.decrypt_message(header, auth_state.iv, message);
        let decrypted = decrypted.ok_or(RejectReason::Authentication)?;
        let payloads = decrypted.parse_payloads()?;
        let remaining = auth_state.chain_validations_left.checked_sub(1);
        auth_state.chain_validations_left = remaining.ok_or(RejectReason::ExchangeLimit)?;
        let (identity, certificate) = credentials
            .verify_peer_auth(keys, Role::Initiator, transcript, &payloads, self.unix_time)
            .map_err(RejectReason::Certificate)?;
        let exchange = ExchangeType::MAIN_MODE;
        let (response, last_block) = credentials
            .build_auth_payloads(keys, Role::Responder, transcript, cx.entropy)
            .and_then(|chain| {
                keys.protection.encrypt_message(exchange, 0, decrypted.next_iv, &chain)
            })
            .map_err(|_| RejectReason::NoCertificate)?;
        Ok(AuthenticatedPeer { identity, certificate: Some(certificate), response, last_block })
    }
}
