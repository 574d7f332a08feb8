//! The member's side of GSA_AUTH and childless IKE_AUTH (RFC 9838 §2.3.1, §2.3.3). The member
//! proves its identity and checks that the key server is authorized.

use crate::exchange::authentication::{AuthContext, AuthenticationError, Credentials, Transcript};
use crate::exchange::key_schedule::Role;
use crate::exchange::payloads::Payloads;
use crate::wire::{
    Authentication, ExchangeType, Identification, Notify, NotifyType, Payload, SecurityAssociation,
};

use super::registration::parse_registration_response;
use super::state::{AuthenticatedSa, IkeSaWithKeys, PendingRequest, State};
use super::{
    Config, Event, ExchangeContext, IkeSaPurpose, Initiator, InitiatorError,
    RegistrationParameters, RegistrationRejection,
};

impl Initiator {
    /// Sends the GSA_AUTH or childless IKE_AUTH request.
    pub(super) fn send_auth_request(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut sa: Box<IkeSaWithKeys>,
    ) -> Result<(), InitiatorError> {
        let local_identity = &self.config.identity;
        let auth_context = AuthContext {
            schedule: &sa.schedule,
            transcript: &sa.transcript,
            message_id: self.request_ids.peek_next_id(),
        };
        let mut payloads = vec![Payload::IdentificationInitiator(local_identity.clone())];
        let authentication = match &self.config.credentials {
            Credentials::PreSharedKey(key) => {
                auth_context.create_shared_key_auth(Role::Initiator, local_identity, key)
            }
            Credentials::Certificate(credentials) => {
                let (certificates, authentication) = auth_context
                    .create_certificate_auth(
                        Role::Initiator,
                        local_identity,
                        credentials,
                        &sa.peer.hashes,
                    )
                    .map_err(InitiatorError::Authentication)?;
                payloads.extend(certificates);
                payloads.push(Payload::CertificateRequest(credentials.build_certificate_request()));
                authentication
            }
        };
        payloads.push(Payload::Authentication(authentication));
        let exchange = match &self.config.purpose {
            IkeSaPurpose::Registration(parameters) => {
                if !sa.schedule.suite().key_wrap {
                    return Err(InitiatorError::NoProposalChosen);
                }
                let is_getvpn = sa.peer.is_getvpn;
                payloads.extend(build_registration_payloads(&self.config, parameters, is_getvpn));
                ExchangeType::GSA_AUTH
            }
            IkeSaPurpose::ChildlessAuthentication => {
                if !sa.peer.childless {
                    return Err(InitiatorError::InvalidPayloads(
                        "the peer does not support childless IKE_AUTH",
                    ));
                }
                ExchangeType::IKE_AUTH
            }
        };
        self.send_request(cx, &mut sa, exchange, &payloads)?;
        self.state = State::Authenticating(sa);
        Ok(())
    }

    /// Handles the GSA_AUTH or IKE_AUTH response.
    pub(super) fn handle_auth_response(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut sa: Box<IkeSaWithKeys>,
        message_id: u32,
        response: Payloads,
    ) {
        if response.authentication.is_none()
            && let Some(notify) = response.find_error_notify()
        {
            return self.close_with_error(match notify.notify_type {
                NotifyType::AUTHENTICATION_FAILED => InitiatorError::RejectedByPeer,
                other => InitiatorError::ErrorNotify(other),
            });
        }
        let identity = match self.authenticate_key_server(&sa, message_id, &response) {
            Ok(identity) => identity,
            Err(error) => {
                // Send AUTHENTICATION_FAILED to the key server once, without waiting for a response
                // (RFC 7296 §2.21.2).
                let payloads = [Payload::from_notify_type(NotifyType::AUTHENTICATION_FAILED)];
                let _ = self.send_request(cx, &mut sa, ExchangeType::INFORMATIONAL, &payloads);
                return self.close_with_error(InitiatorError::Authentication(error));
            }
        };
        sa.transcript = Transcript::default();
        let authenticated_sa =
            Box::new(AuthenticatedSa { ike_sa_with_keys: *sa, identity, registered: false });
        match &self.config.purpose {
            IkeSaPurpose::ChildlessAuthentication => {
                self.events
                    .push_back(Event::Authenticated { peer: authenticated_sa.identity.clone() });
                self.state = State::Established(authenticated_sa, PendingRequest::Idle);
            }
            IkeSaPurpose::Registration(parameters) => {
                let parameters = parameters.clone();
                self.handle_registration_response(cx, authenticated_sa, &parameters, response);
            }
        }
    }

    /// Processes an authenticated registration response and emits the resulting event.
    pub(super) fn handle_registration_response(
        &mut self,
        cx: &mut ExchangeContext<'_>,
        mut authenticated_sa: Box<AuthenticatedSa>,
        parameters: &RegistrationParameters,
        response: Payloads,
    ) {
        let rejection = response.find_error_notify().map(|notify| notify.notify_type);
        if let Some(notify_type) = rejection {
            let Some(rejection) = RegistrationRejection::from_notify_type(notify_type) else {
                return self.close_with_error(InitiatorError::ErrorNotify(notify_type));
            };
            self.state = State::Established(authenticated_sa, PendingRequest::Idle);
            return self.events.push_back(Event::Rejected(rejection));
        }
        let received_policy = response.policy.clone();
        match parse_registration_response(&authenticated_sa, parameters, response) {
            Ok(registration) => {
                authenticated_sa.registered = true;
                self.state = State::Established(authenticated_sa, PendingRequest::Idle);
                self.events.push_back(Event::Registered(Box::new(registration)));
            }
            Err(InitiatorError::InvalidPolicyOrKeys(reason)) => {
                authenticated_sa.registered = false;
                self.state = State::Established(authenticated_sa, PendingRequest::Idle);
                self.leave_group(cx.now, &parameters.group, true, cx.entropy);
                self.rejected_policy = received_policy;
                self.events.push_back(Event::RegistrationUnusable(reason));
            }
            Err(error) => self.close_with_error(error),
        }
    }

    /// Checks that the key server's identity is allowed, then verifies its AUTH payload.
    fn authenticate_key_server(
        &self,
        sa: &IkeSaWithKeys,
        message_id: u32,
        response: &Payloads,
    ) -> Result<Identification, AuthenticationError> {
        let (Some(identity), Some(authentication)) =
            (&response.responder, &response.authentication)
        else {
            return Err(AuthenticationError::Missing);
        };
        let allowed = &self.config.key_server_identities;
        if !allowed.iter().any(|pattern| pattern.matches(identity)) {
            return Err(AuthenticationError::IdentityNotAllowed);
        }
        let auth_context =
            AuthContext { schedule: &sa.schedule, transcript: &sa.transcript, message_id };
        match (&self.config.credentials, authentication) {
            (Credentials::PreSharedKey(key), Authentication::SharedKey(mic)) => {
                auth_context.verify_shared_key(
                    Role::Responder,
                    (identity, response.reserved),
                    key,
                    mic,
                )?;
            }
            (Credentials::Certificate(credentials), Authentication::Signature { .. }) => {
                let anchors = &credentials.trust_anchors;
                let unix_time = self.unix_time;
                auth_context.verify_certificate(
                    Role::Responder,
                    identity,
                    response,
                    anchors,
                    unix_time,
                )?;
            }
            (_, other) => return Err(AuthenticationError::Method(other.method())),
        }
        Ok(identity.clone())
    }
}

/// Builds the payloads of a registration request: group ID (IDg), supported transforms (SAg) and
/// notifications.
pub(super) fn build_registration_payloads(
    config: &Config,
    parameters: &RegistrationParameters,
    is_getvpn: bool,
) -> Vec<Payload> {
    let mut payloads = vec![Payload::GroupIdentification(parameters.group.clone())];
    let capabilities = match config.third_party_capabilities.as_slice() {
        third_party if !is_getvpn && !third_party.is_empty() => third_party,
        _ => &parameters.capabilities,
    };
    if !capabilities.is_empty() {
        let proposals = capabilities.to_vec();
        payloads.push(Payload::SecurityAssociation(SecurityAssociation { proposals }));
    }
    if let Some(sender_ids) = parameters.sender_ids {
        payloads.push(Payload::Notify(Notify::new_sender_id_request(sender_ids)));
    }
    if parameters.supports_rekey_acks && is_getvpn {
        payloads.push(Payload::from_notify_type(NotifyType::GETVPN_REKEY_ACKNOWLEDGEMENT));
    }
    if !parameters.used_traffic_keys.is_empty() && is_getvpn {
        payloads.push(Payload::Notify(Notify::new_key_usage_report(&parameters.used_traffic_keys)));
    }
    payloads
}
