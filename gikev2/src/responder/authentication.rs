//! The key server's side of mutual authentication in GSA_AUTH and childless IKE_AUTH
//! (RFC 9838 §2.3.1, RFC 6023).
//!
//! Every failure produces the same AUTHENTICATION_FAILED response. Rejecting an unknown identity
//! takes as long as rejecting a wrong key.

use crate::exchange::authentication::{AuthContext, AuthenticationError, Transcript};
use crate::exchange::key_schedule::Role;
use crate::exchange::payloads::Payloads;
use crate::wire::{Authentication, ExchangeType, Header, Identification, NotifyType, Payload};

use super::ike_sa::{IkeSa, State};
use super::{
    Event, ExchangeContext, IkeSaHandle, RejectReason, ReplyPath, Responder, SaDisposition,
};

impl Responder {
    pub(super) fn handle_authentication(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        sa: &mut IkeSa,
        reply_path: ReplyPath,
        header: &Header,
        request: Payloads,
    ) -> SaDisposition {
        let registering = header.exchange == ExchangeType::GSA_AUTH;
        let Some(identity) = request.initiator.clone() else {
            let reason = RejectReason::InvalidPayloads("no IDi");
            return self.reject_request(cx, sa, reply_path, header, reason);
        };
        if registering && request.group.is_none() {
            let reason = RejectReason::InvalidPayloads("GSA_AUTH without IDg");
            return self.reject_request(cx, sa, reply_path, header, reason);
        }
        let local_auth = match self.authenticate_peer(sa, header, &identity, &request) {
            Ok(local_auth) => local_auth,
            Err(error) => {
                let rejection = Payload::from_notify_type(NotifyType::AUTHENTICATION_FAILED);
                let disposition = self.send_response(sa, reply_path, header, &[rejection]);
                let reason = RejectReason::Authentication(error);
                self.report_rejection(reply_path.remote, Some(identity), reason);
                self.mark_closed(cx, sa);
                return disposition;
            }
        };
        sa.identity = Some(identity.clone());
        sa.transcript = Transcript::default();
        let max_per_peer = self.config.limits.max_ike_sas_per_peer;
        if let Some(oldest) = self.peers.insert(&identity, sa.serial, max_per_peer) {
            self.remove_sa(oldest);
        }
        if registering {
            return self.emit_registration_request(cx, sa, header, request, local_auth);
        }
        sa.state = State::Established;
        sa.deadline = cx.now + self.config.limits.childless_idle_timeout;
        let mut response = local_auth;
        if request.security_association.is_some() || request.has_traffic_selectors {
            // The peer also requested a Child SA, which is not supported. Reject the Child SA but
            // keep the IKE SA (RFC 7296 §1.2).
            response.push(Payload::from_notify_type(NotifyType::NO_PROPOSAL_CHOSEN));
        }
        let ike_sa = IkeSaHandle(sa.serial);
        self.events.push_back(Event::Authenticated { ike_sa, identity, remote: reply_path.remote });
        self.send_response(sa, reply_path, header, &response)
    }

    /// Verifies the peer's AUTH payload and returns the local IDr, CERT and AUTH payloads.
    fn authenticate_peer(
        &self,
        sa: &mut IkeSa,
        header: &Header,
        identity: &Identification,
        request: &Payloads,
    ) -> Result<Vec<Payload>, AuthenticationError> {
        let authentication = request.authentication.as_ref().ok_or(AuthenticationError::Missing)?;
        let auth_context = AuthContext {
            schedule: &sa.schedule,
            transcript: &sa.transcript,
            message_id: header.message_id,
        };
        let local_identity = &self.config.identity;
        let mut response = vec![Payload::IdentificationResponder(local_identity.clone())];
        let not_accepted = || AuthenticationError::Method(authentication.method());
        let local_auth = match authentication {
            Authentication::SharedKey(mic) => {
                let keys = self.config.pre_shared_keys.as_ref();
                let known = keys.ok_or_else(not_accepted)?.key(identity);
                let key = known.unwrap_or(&self.dummy_psk);
                let claimed = (identity, request.reserved);
                let verified = auth_context.verify_shared_key(Role::Initiator, claimed, key, mic);
                // Reject an unknown identity only after verifying AUTH, so that timing does not
                // reveal whether the identity exists.
                let key = known.ok_or(AuthenticationError::UnknownIdentity)?;
                verified?;
                auth_context.create_shared_key_auth(Role::Responder, local_identity, key)
            }
            Authentication::Signature { .. } => {
                let credentials = self.config.certificate.as_ref().ok_or_else(not_accepted)?;
                let anchors = &credentials.trust_anchors;
                let time = self.unix_time;
                let certificate = auth_context.verify_certificate(
                    Role::Initiator,
                    identity,
                    request,
                    anchors,
                    time,
                )?;
                let (certificates, local_auth) = auth_context.create_certificate_auth(
                    Role::Responder,
                    local_identity,
                    credentials,
                    &sa.peer.hashes,
                )?;
                response.extend(certificates);
                sa.certificate = Some(certificate);
                local_auth
            }
            Authentication::Other { .. } => return Err(not_accepted()),
        };
        response.push(Payload::Authentication(local_auth));
        Ok(response)
    }
}
