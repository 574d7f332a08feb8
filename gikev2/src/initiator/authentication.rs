//! The member's side of GSA_AUTH and childless IKE_AUTH: authenticates the member and verifies that
//! the key server is authorized (RFC 9838 §2.3.1, §2.3.3).

use crate::exchange::authentication::{AuthenticationError, Credentials, Proofs, Transcript};
use crate::exchange::key_schedule::Role;
use crate::exchange::payloads::Payloads;
use crate::wire::{
    Authentication, ExchangeType, Identification, Notify, NotifyType, Payload, SecurityAssociation,
};

use super::registration::unwrap_registration;
use super::state::{Keyed, Pending, Secured, State};
use super::{
    Config, Event, Initiator, InitiatorError, Purpose, Refusal, RegistrationParameters, Turn,
};

impl Initiator {
    /// Sends the GSA_AUTH or childless IKE_AUTH request.
    pub(super) fn send_authentication(
        &mut self,
        turn: &mut Turn<'_>,
        mut keyed: Box<Keyed>,
    ) -> Result<(), InitiatorError> {
        let own = &self.config.identity;
        let proofs = Proofs {
            schedule: &keyed.schedule,
            transcript: &keyed.transcript,
            message_id: self.own_requests.next(),
        };
        let mut payloads = vec![Payload::IdentificationInitiator(own.clone())];
        let authentication = match &self.config.credentials {
            Credentials::PreSharedKey(key) => proofs.prove_shared_key(Role::Initiator, own, key),
            Credentials::Certificate(credentials) => {
                let (certificates, authentication) = proofs
                    .prove_certificate(Role::Initiator, own, credentials, &keyed.peer.hashes)
                    .map_err(InitiatorError::Authentication)?;
                payloads.extend(certificates);
                payloads.push(Payload::CertificateRequest(
                    credentials.certificate_request(),
                ));
                authentication
            }
        };
        payloads.push(Payload::Authentication(authentication));
        let exchange = match &self.config.purpose {
            Purpose::Registration(parameters) => {
                if !keyed.schedule.suite().key_wrap {
                    return Err(InitiatorError::NoProposalChosen);
                }
                let ours = keyed.peer.ours;
                payloads.extend(registration_payloads(&self.config, parameters, ours));
                ExchangeType::GSA_AUTH
            }
            Purpose::ChildlessAuthentication => {
                if !keyed.peer.childless {
                    return Err(InitiatorError::PayloadSet(
                        "the peer does not support childless IKE_AUTH",
                    ));
                }
                ExchangeType::IKE_AUTH
            }
        };
        self.send_request(turn, &mut keyed, exchange, &payloads)?;
        self.state = State::Authenticating(keyed);
        Ok(())
    }

    /// Handles the GSA_AUTH or IKE_AUTH response.
    pub(super) fn handle_authentication_answer(
        &mut self,
        turn: &mut Turn<'_>,
        mut keyed: Box<Keyed>,
        message_id: u32,
        answer: Payloads,
    ) {
        if answer.authentication.is_none()
            && let Some(notify) = answer.error()
        {
            return self.fail(match notify.notify_type {
                NotifyType::AUTHENTICATION_FAILED => InitiatorError::RefusedByPeer,
                other => InitiatorError::Notified(other),
            });
        }
        let identity = match self.authenticate(&keyed, message_id, &answer) {
            Ok(identity) => identity,
            Err(error) => {
                // Notify the key server once, without waiting for a response (RFC 7296 §2.21.2).
                let payloads = [Payload::notification(NotifyType::AUTHENTICATION_FAILED)];
                let _ = self.send_request(turn, &mut keyed, ExchangeType::INFORMATIONAL, &payloads);
                return self.fail(InitiatorError::Authentication(error));
            }
        };
        keyed.transcript = Transcript::default();
        let secured = Box::new(Secured {
            keyed: *keyed,
            identity,
            registered: false,
        });
        match &self.config.purpose {
            Purpose::ChildlessAuthentication => {
                self.events.push_back(Event::Authenticated {
                    peer: secured.identity.clone(),
                });
                self.state = State::Established(secured, Pending::Nothing);
            }
            Purpose::Registration(parameters) => {
                let parameters = parameters.clone();
                self.conclude_registration(turn, secured, &parameters, answer);
            }
        }
    }

    /// Processes an authenticated registration response and emits the resulting event.
    pub(super) fn conclude_registration(
        &mut self,
        turn: &mut Turn<'_>,
        mut secured: Box<Secured>,
        parameters: &RegistrationParameters,
        answer: Payloads,
    ) {
        let refusal = answer.error().map(|notify| notify.notify_type);
        if let Some(notify_type) = refusal {
            let Some(refusal) = Refusal::from_notify_type(notify_type) else {
                return self.fail(InitiatorError::Notified(notify_type));
            };
            self.state = State::Established(secured, Pending::Nothing);
            return self.events.push_back(Event::Refused(refusal));
        }
        let stated = answer.policy.clone();
        match unwrap_registration(&secured, parameters, answer) {
            Ok(registration) => {
                secured.registered = true;
                self.state = State::Established(secured, Pending::Nothing);
                self.events
                    .push_back(Event::Registered(Box::new(registration)));
            }
            Err(InitiatorError::Keys(rule)) => {
                secured.registered = false;
                self.state = State::Established(secured, Pending::Nothing);
                self.leave(turn.now, &parameters.group, true, turn.entropy);
                self.refused_policy = stated;
                self.events.push_back(Event::Unusable(rule));
            }
            Err(error) => self.fail(error),
        }
    }

    /// Checks that the key server's identity is allowed, then verifies its AUTH payload.
    fn authenticate(
        &self,
        keyed: &Keyed,
        message_id: u32,
        answer: &Payloads,
    ) -> Result<Identification, AuthenticationError> {
        let (Some(identity), Some(authentication)) = (&answer.responder, &answer.authentication)
        else {
            return Err(AuthenticationError::Missing);
        };
        let allowed = &self.config.key_server_identities;
        if !allowed.iter().any(|pattern| pattern.matches(identity)) {
            return Err(AuthenticationError::IdentityNotAllowed);
        }
        let proofs = Proofs {
            schedule: &keyed.schedule,
            transcript: &keyed.transcript,
            message_id,
        };
        match (&self.config.credentials, authentication) {
            (Credentials::PreSharedKey(key), Authentication::SharedKey(mic)) => {
                proofs.verify_shared_key(Role::Responder, (identity, answer.reserved), key, mic)?;
            }
            (Credentials::Certificate(credentials), Authentication::Signature { .. }) => {
                let (anchors, unix_time) = (&credentials.trust_anchors, self.unix_time);
                proofs.verify_certificate(Role::Responder, identity, answer, anchors, unix_time)?;
            }
            (_, other) => return Err(AuthenticationError::Method(other.method())),
        }
        Ok(identity.clone())
    }
}

/// Builds the IDg, SAg and Notify payloads of a registration request.
pub(super) fn registration_payloads(
    config: &Config,
    parameters: &RegistrationParameters,
    ours: bool,
) -> Vec<Payload> {
    let mut payloads = vec![Payload::GroupIdentification(parameters.group.clone())];
    let capabilities = match config.third_party_capabilities.as_slice() {
        others if !ours && !others.is_empty() => others,
        _ => &parameters.capabilities,
    };
    if !capabilities.is_empty() {
        let proposals = capabilities.to_vec();
        payloads.push(Payload::SecurityAssociation(SecurityAssociation {
            proposals,
        }));
    }
    if let Some(sender_ids) = parameters.sender_ids {
        payloads.push(Payload::Notify(Notify::group_sender(sender_ids)));
    }
    if parameters.acknowledges && ours {
        payloads.push(Payload::notification(
            NotifyType::GETVPN_REKEY_ACKNOWLEDGEMENT,
        ));
    }
    if !parameters.used_traffic_keys.is_empty() && ours {
        payloads.push(Payload::Notify(Notify::traffic_keys_used(
            &parameters.used_traffic_keys,
        )));
    }
    payloads
}
