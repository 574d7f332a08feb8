//! Mutual authentication on the key server in GSA_AUTH and childless IKE_AUTH (RFC 9838 §2.3.1,
//! RFC 6023).
//!
//! Every failure produces the same AUTHENTICATION_FAILED response. An unknown identity takes as
//! much work as a wrong key.

use crate::exchange::authentication::{AuthenticationError, Proofs, Transcript};
use crate::exchange::key_schedule::Role;
use crate::exchange::payloads::Payloads;
use crate::wire::{Authentication, ExchangeType, Header, Identification, NotifyType, Payload};

use super::ike_sa::{IkeSa, State};
use super::{Arrival, Event, Fate, IkeSaHandle, RejectReason, Responder, Turn};

impl Responder {
    pub(super) fn handle_authentication(
        &mut self,
        turn: &mut Turn<'_>,
        sa: &mut IkeSa,
        arrival: Arrival,
        header: &Header,
        request: Payloads,
    ) -> Fate {
        let registering = header.exchange == ExchangeType::GSA_AUTH;
        let Some(identity) = request.initiator.clone() else {
            let reason = RejectReason::PayloadSet("no IDi");
            return self.refuse_request(turn, sa, arrival, header, reason);
        };
        if registering && request.group.is_none() {
            let reason = RejectReason::PayloadSet("GSA_AUTH without IDg");
            return self.refuse_request(turn, sa, arrival, header, reason);
        }
        let proof = match self.authenticate(sa, header, &identity, &request) {
            Ok(proof) => proof,
            Err(error) => {
                let refusal = Payload::notification(NotifyType::AUTHENTICATION_FAILED);
                let fate = self.answer(sa, arrival, header, &[refusal]);
                let reason = RejectReason::Authentication(error);
                self.report(arrival.remote, Some(identity), reason);
                self.end(turn, sa);
                return fate;
            }
        };
        sa.identity = Some(identity.clone());
        sa.transcript = Transcript::default();
        let most = self.config.limits.ike_sas_per_peer;
        if let Some(oldest) = self.peers.insert(&identity, sa.serial, most) {
            self.forget(oldest);
        }
        if registering {
            return self.ask_owner(turn, sa, header, request, proof);
        }
        sa.state = State::Established;
        sa.deadline = turn.now + self.config.limits.childless_idle;
        let mut answer = proof;
        if request.security_association.is_some() || request.traffic_selectors {
            // The peer also requested a Child SA, which is not supported. Reject the Child SA but
            // keep the IKE SA (RFC 7296 §1.2).
            answer.push(Payload::notification(NotifyType::NO_PROPOSAL_CHOSEN));
        }
        let ike_sa = IkeSaHandle(sa.serial);
        self.events.push_back(Event::Authenticated {
            ike_sa,
            identity,
            remote: arrival.remote,
        });
        self.answer(sa, arrival, header, &answer)
    }

    /// Verifies the peer's AUTH payload and returns the local IDr, CERT and AUTH payloads.
    fn authenticate(
        &self,
        sa: &mut IkeSa,
        header: &Header,
        identity: &Identification,
        request: &Payloads,
    ) -> Result<Vec<Payload>, AuthenticationError> {
        let authentication = request
            .authentication
            .as_ref()
            .ok_or(AuthenticationError::Missing)?;
        let proofs = Proofs {
            schedule: &sa.schedule,
            transcript: &sa.transcript,
            message_id: header.message_id,
        };
        let own = &self.config.identity;
        let mut answer = vec![Payload::IdentificationResponder(own.clone())];
        let not_accepted = || AuthenticationError::Method(authentication.method());
        let proof = match authentication {
            Authentication::SharedKey(mic) => {
                let keys = self.config.pre_shared_keys.as_ref();
                let known = keys.ok_or_else(not_accepted)?.key(identity);
                let key = known.unwrap_or(&self.decoy);
                let claimed = (identity, request.reserved);
                let verified = proofs.verify_shared_key(Role::Initiator, claimed, key, mic);
                // Reject an unknown identity only after verification, so that it takes as long as a
                // wrong key.
                let key = known.ok_or(AuthenticationError::UnknownIdentity)?;
                verified?;
                proofs.prove_shared_key(Role::Responder, own, key)
            }
            Authentication::Signature { .. } => {
                let credentials = self.config.certificate.as_ref().ok_or_else(not_accepted)?;
                let (anchors, time) = (&credentials.trust_anchors, self.unix_time);
                let certificate =
                    proofs.verify_certificate(Role::Initiator, identity, request, anchors, time)?;
                let (certificates, proof) =
                    proofs.prove_certificate(Role::Responder, own, credentials, &sa.peer.hashes)?;
                answer.extend(certificates);
                sa.certificate = Some(certificate);
                proof
            }
            Authentication::Other { .. } => return Err(not_accepted()),
        };
        answer.push(Payload::Authentication(proof));
        Ok(answer)
    }
}
