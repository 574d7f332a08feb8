//! Tests that the responder rejects invalid messages from a malicious initiator that holds valid
//! keys.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{CounterEntropy, SinglePsk};
use crate::Secret;
use crate::crypto::key_exchange::PendingKeyExchange;
use crate::exchange::authentication::{AuthContext, Transcript};
use crate::exchange::key_schedule::{KeySchedule, Role, SaInitParams};
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal::{self, IkeProposal, KeyExchangeChoice};
use crate::exchange::protect::DecryptOutcome;
use crate::exchange::reassembly::ReassemblyBuffer;
use crate::wire::message::write_unencrypted;
use crate::wire::payload::PayloadChain;
use crate::wire::{
    Authentication, AuthenticationMethod, Delete, ExchangeType, Flags, Header, Identification,
    IkeSpi, KeyExchange, KeyExchangeMethod, Message, Nonce, Notify, NotifyType, Payload,
    PayloadType, SecurityAssociation,
};

use crate::responder::{Config, Event, RegistrationRejection, RejectReason, Responder};

const SPI: IkeSpi = IkeSpi([3; 8]);

struct HostileInitiator {
    now: Instant,
    responder: Responder,
    responder_spi: IkeSpi,
    schedule: KeySchedule,
    transcript: Transcript,
    entropy: CounterEntropy,
}

impl HostileInitiator {
    /// Creates an initiator that has completed a non-hybrid IKE_SA_INIT and is ready to
    /// authenticate.
    fn new() -> Self {
        let now = Instant::now();
        let mut entropy = CounterEntropy(0);
        let mut config = Config::new(Identification::from_fqdn("ks-0.keyserver.getvpn"));
        config.pre_shared_keys = Some(Box::new(SinglePsk(Secret::new(vec![7; 32]))));
        let mut responder = Responder::new(config, now, &mut entropy);
        let pending = PendingKeyExchange::new(KeyExchangeMethod::CURVE25519, &mut entropy)
            .expect("a supported method");
        let proposals = proposal::build_offer(
            &[IkeProposal::from_key_exchange(KeyExchangeChoice::X25519)],
            false,
        );
        let payloads = [
            Payload::SecurityAssociation(SecurityAssociation { proposals: proposals.clone() }),
            Payload::KeyExchange(KeyExchange {
                method: pending.method(),
                data: pending.public_value().to_vec(),
            }),
            Payload::Nonce(Nonce(vec![5; 32])),
        ];
        let request =
            write_unencrypted(&header(IkeSpi::ZERO, ExchangeType::IKE_SA_INIT, 0), &payloads)
                .expect("a message");
        responder.handle_datagram(now, 0, local(), remote(), &request, &mut entropy);
        let response = responder.poll_transmit().expect("a response").payload;
        let message = Message::parse(&response).expect("parses");
        let responder_spi = message.header.responder_spi;
        let response_payloads = Payloads::group_by_type(message.unencrypted).expect("sorted");
        let peer_ke = response_payloads.key_exchange.expect("KE");
        let shared = pending.compute_shared_secret(&peer_ke.data).expect("a secret");
        let chosen = response_payloads.security_association.expect("SA").proposals;
        let suite = proposal::validate_chosen_proposal(&proposals, &chosen).expect("a suite");
        let init_params = SaInitParams {
            initiator_spi: SPI,
            responder_spi,
            initiator_nonce: vec![5; 32],
            responder_nonce: response_payloads.nonce.expect("nonce").0,
        };
        let schedule =
            KeySchedule::new(Role::Initiator, suite, init_params, &shared).expect("supported");
        let transcript = Transcript { request, response };
        Self { now, responder, responder_spi, schedule, transcript, entropy }
    }

    /// Sends `chain` in a correctly encrypted request and returns the decrypted response, if any.
    fn send_request(
        &mut self,
        exchange: ExchangeType,
        message_id: u32,
        chain: &PayloadChain,
    ) -> Option<Payloads> {
        let header = header(self.responder_spi, exchange, message_id);
        let datagrams = self.schedule.seal(&header, chain, None).expect("short");
        for datagram in datagrams {
            self.responder.handle_datagram(
                self.now,
                0,
                local(),
                remote(),
                &datagram,
                &mut self.entropy,
            );
        }
        self.recv_response(exchange, message_id)
    }

    /// Returns the key server's decrypted response, if any.
    fn recv_response(&mut self, exchange: ExchangeType, message_id: u32) -> Option<Payloads> {
        let response = self.responder.poll_transmit()?.payload;
        let message = Message::parse(&response).expect("parses");
        assert_eq!((message.header.message_id, message.header.exchange), (message_id, exchange));
        let DecryptOutcome::Complete(chain, _) =
            self.schedule.open(self.now, &message, &mut ReassemblyBuffer::default())
        else {
            panic!("failed to decrypt the response");
        };
        Some(Payloads::group_by_type(chain.parse().expect("parses")).expect("sorted"))
    }

    fn gsa_auth_payloads(&self, message_id: u32) -> Vec<Payload> {
        let identity = Identification::from_fqdn("m-1.member.getvpn");
        let auth_context =
            AuthContext { schedule: &self.schedule, transcript: &self.transcript, message_id };
        let key = Secret::new(vec![7; 32]);
        let authentication = auth_context.create_shared_key_auth(Role::Initiator, &identity, &key);
        vec![
            Payload::IdentificationInitiator(identity),
            Payload::Authentication(authentication),
            Payload::GroupIdentification(Identification::from_group_id(1234)),
        ]
    }

    fn poll_registration_event(&mut self) -> bool {
        matches!(self.responder.poll_event(), Some(Event::Registration { .. }))
    }

    fn expect_rejection(&mut self) -> RejectReason {
        match self.responder.poll_event() {
            Some(Event::Rejected { reason, .. }) => reason,
            other => panic!("{other:?}"),
        }
    }
}

fn local() -> SocketAddr {
    SocketAddr::from(([172, 20, 0, 2], 848))
}

fn remote() -> SocketAddr {
    SocketAddr::from(([10, 1, 0, 2], 848))
}

fn header(responder_spi: IkeSpi, exchange: ExchangeType, message_id: u32) -> Header {
    Header {
        initiator_spi: SPI,
        responder_spi,
        next_payload: PayloadType::NONE,
        exchange,
        flags: Flags::new(true, false),
        message_id,
    }
}

fn chain(payloads: &[Payload]) -> PayloadChain {
    PayloadChain::write(payloads).expect("a chain")
}

fn raw_chain(first: u8, bytes: &[u8]) -> PayloadChain {
    PayloadChain { first: PayloadType(first), bytes: zeroize::Zeroizing::new(bytes.to_vec()) }
}

#[test]
fn drops_authentic_exchanges_in_wrong_state() {
    let mut hostile = HostileInitiator::new();
    let group = Payload::GroupIdentification(Identification::from_group_id(1234));
    let delete = Payload::Delete(Delete::IkeSa);
    for exchange in [34, 36, 37, 40, 41, 42, 43, 44, 99, 240] {
        let message = chain(&[group.clone(), delete.clone()]);
        assert!(
            hostile.send_request(ExchangeType(exchange), 1, &message).is_none(),
            "exchange {exchange}"
        );
    }
    assert!(hostile.responder.poll_event().is_none());
    // The dropped requests changed no state, so GSA_AUTH with the same Message ID is accepted.
    let message = chain(&hostile.gsa_auth_payloads(1));
    assert!(
        hostile.send_request(ExchangeType::GSA_AUTH, 1, &message).is_none(),
        "no response before the caller's decision"
    );
    assert!(hostile.poll_registration_event());
    // Further requests are dropped while the registration awaits the caller's decision.
    let leave =
        chain(&[group, Payload::Notify(Notify::without_data(NotifyType::REGISTRATION_FAILED))]);
    assert!(hostile.send_request(ExchangeType::GSA_REGISTRATION, 2, &leave).is_none());
    assert!(hostile.responder.poll_event().is_none());
}

#[test]
fn drops_authentic_requests_that_skip_message_ids() {
    let mut hostile = HostileInitiator::new();
    for message_id in [2, 3, 1000, u32::MAX] {
        let message = chain(&hostile.gsa_auth_payloads(message_id));
        assert!(hostile.send_request(ExchangeType::GSA_AUTH, message_id, &message).is_none());
    }
    assert!(hostile.responder.poll_event().is_none());
}

#[test]
fn unknown_critical_payload_is_reported_and_closes_half_open_sa() {
    let mut hostile = HostileInitiator::new();
    let response = hostile
        .send_request(ExchangeType::GSA_AUTH, 1, &raw_chain(200, &[0, 0x80, 0, 4]))
        .expect("a response");
    let notify =
        response.find_notify(NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD).expect("the reason");
    assert_eq!(notify.data, [200]);
    assert!(matches!(hostile.expect_rejection(), RejectReason::Malformed(_)));
    let message = chain(&hostile.gsa_auth_payloads(2));
    assert!(hostile.send_request(ExchangeType::GSA_AUTH, 2, &message).is_none());
    assert!(hostile.responder.poll_event().is_none());
}

#[test]
fn invalid_syntax_is_reported_and_closes_ike_sa() {
    let doubled = |payloads: &[Payload]| chain(&[payloads, &payloads[..1]].concat());
    let sample = HostileInitiator::new().gsa_auth_payloads(1);
    let truncated = {
        let whole = chain(&sample);
        raw_chain(whole.first.0, &whole.bytes[..whole.bytes.len() - 3])
    };
    let oversized =
        raw_chain(PayloadType::IDENTIFICATION_INITIATOR.0, &[0, 0, 0xff, 0xff, 2, 0, 0, 0]);
    let nested = raw_chain(PayloadType::ENCRYPTED.0, &[0; 60]);
    let no_identity = chain(&sample[1..]);
    let no_group = chain(&sample[..2]);
    for message in [doubled(&sample), truncated, oversized, nested, no_identity, no_group] {
        let mut hostile = HostileInitiator::new();
        let response =
            hostile.send_request(ExchangeType::GSA_AUTH, 1, &message).expect("a response");
        assert!(response.has_notify(NotifyType::INVALID_SYNTAX));
        assert!(response.responder.is_none() && response.authentication.is_none());
        hostile.expect_rejection();
        let again = chain(&hostile.gsa_auth_payloads(2));
        assert!(hostile.send_request(ExchangeType::GSA_AUTH, 2, &again).is_none());
        hostile
            .responder
            .handle_timeout(hostile.now + Duration::from_secs(40), &mut hostile.entropy);
        assert_eq!(hostile.responder.ike_sa_counts(), (0, 0));
    }
}

#[test]
fn auth_covers_reserved_id_bytes_as_sent() {
    for (signed_reserved, accepted) in [([1, 2, 3], true), ([0; 3], false)] {
        let mut hostile = HostileInitiator::new();
        let mut payloads = hostile.gsa_auth_payloads(1);
        let auth_context = AuthContext {
            schedule: &hostile.schedule,
            transcript: &hostile.transcript,
            message_id: 1,
        };
        let identity = Identification::from_fqdn("m-1.member.getvpn")
            .encode_body_with_reserved_bytes(signed_reserved);
        let mic = auth_context.compute_psk_auth_data(
            Role::Initiator,
            &identity,
            &Secret::new(vec![7; 32]),
        );
        payloads[1] = Payload::Authentication(Authentication::SharedKey(mic.as_bytes().to_vec()));
        let mut sent = chain(&payloads);
        sent.bytes[5..8].copy_from_slice(&[1, 2, 3]);
        hostile.send_request(ExchangeType::GSA_AUTH, 1, &sent);
        assert_eq!(hostile.poll_registration_event(), accepted, "{signed_reserved:?}");
    }
}

#[test]
fn missing_null_and_unsupported_auth_fail_identically() {
    let sample = HostileInitiator::new().gsa_auth_payloads(1);
    let null = Authentication::Other { method: AuthenticationMethod::NULL, data: vec![0; 32] };
    let rsa = Authentication::Other {
        method: AuthenticationMethod::RSA_DIGITAL_SIGNATURE,
        data: vec![0; 256],
    };
    // The ECDSA authentication methods of RFC 4754.
    let [p256, p384, p521] = [9, 10, 11].map(|method| Authentication::Other {
        method: AuthenticationMethod(method),
        data: vec![0; 64],
    });
    let unsigned =
        Authentication::Signature { algorithm_identifier: vec![0x30, 0], signature: Vec::new() };
    let wrong = Authentication::SharedKey(vec![0; 32]);
    let empty = Authentication::SharedKey(Vec::new());
    let mut responses = Vec::new();
    for auth in [
        None,
        Some(null),
        Some(rsa),
        Some(p256),
        Some(p384),
        Some(p521),
        Some(unsigned),
        Some(wrong),
        Some(empty),
    ] {
        let mut hostile = HostileInitiator::new();
        let mut payloads = vec![sample[0].clone(), sample[2].clone()];
        payloads.extend(auth.map(Payload::Authentication));
        let response =
            hostile.send_request(ExchangeType::GSA_AUTH, 1, &chain(&payloads)).expect("a response");
        assert!(matches!(hostile.expect_rejection(), RejectReason::Authentication(_)));
        assert!(
            hostile.responder.poll_event().is_none(),
            "no registration event after failed authentication"
        );
        assert!(response.responder.is_none() && response.certificates.is_empty());
        responses.push(response.notifies);
    }
    let failed = vec![Notify::without_data(NotifyType::AUTHENTICATION_FAILED)];
    assert!(responses.iter().all(|response| *response == failed));
}

#[test]
fn rejects_auth_from_another_ike_sa() {
    let mut hostile = HostileInitiator::new();
    let other = {
        let mut other = HostileInitiator::new();
        other.transcript.request.push(0);
        other
    };
    let message = chain(&other.gsa_auth_payloads(1));
    let response = hostile.send_request(ExchangeType::GSA_AUTH, 1, &message).expect("a response");
    assert!(response.has_notify(NotifyType::AUTHENTICATION_FAILED));
}

#[test]
fn rejection_carries_no_policy_or_keys() {
    for rejection in [
        RegistrationRejection::InvalidGroupId,
        RegistrationRejection::AuthorizationFailed,
        RegistrationRejection::RegistrationFailed,
        RegistrationRejection::NoProposalChosen,
    ] {
        let mut hostile = HostileInitiator::new();
        let message = chain(&hostile.gsa_auth_payloads(1));
        assert!(hostile.send_request(ExchangeType::GSA_AUTH, 1, &message).is_none());
        let Some(Event::Registration { handle, .. }) = hostile.responder.poll_event() else {
            panic!("expected a registration event");
        };
        hostile
            .responder
            .reject(hostile.now, handle, rejection, &mut hostile.entropy)
            .expect("an open request");
        let response =
            hostile.recv_response(ExchangeType::GSA_AUTH, 1).expect("a rejection response");
        assert!(response.authentication.is_some());
        assert!(response.has_notify(rejection.notify_type()));
        assert!(response.policy.is_none() && response.key_download.is_none());
    }
}

#[test]
fn rejects_create_child_sa() {
    let mut hostile = HostileInitiator::new();
    let message = chain(&hostile.gsa_auth_payloads(1));
    assert!(hostile.send_request(ExchangeType::GSA_AUTH, 1, &message).is_none());
    let Some(Event::Registration { handle, .. }) = hostile.responder.poll_event() else {
        panic!("expected a registration event");
    };
    let now = hostile.now;
    let rejection = RegistrationRejection::RegistrationFailed;
    let result = hostile.responder.reject(now, handle, rejection, &mut hostile.entropy);
    assert_eq!(result, Ok(()));
    hostile.recv_response(ExchangeType::GSA_AUTH, 1).expect("a rejection response");
    let request = chain(&[
        Payload::SecurityAssociation(SecurityAssociation {
            proposals: proposal::build_offer(
                &[IkeProposal::from_key_exchange(KeyExchangeChoice::X25519)],
                false,
            ),
        }),
        Payload::Nonce(Nonce(vec![6; 32])),
    ]);
    for message_id in [2, 3] {
        let response = hostile
            .send_request(ExchangeType::CREATE_CHILD_SA, message_id, &request)
            .expect("a response");
        assert_eq!(response.notifies, [Notify::without_data(NotifyType::NO_ADDITIONAL_SAS)]);
        assert!(response.security_association.is_none() && response.nonce.is_none());
        assert!(response.key_exchange.is_none() && !response.has_traffic_selectors);
    }
    assert_eq!(hostile.responder.ike_sa_counts(), (1, 0));
}

#[test]
fn accepts_ip_fqdn_and_email_group_ids() {
    for group in [
        Identification::from_ip_address([239, 1, 2, 3].into()),
        Identification::from_ip_address([0xff0e, 0, 0, 0, 0, 0, 0, 1].into()),
        Identification::from_fqdn("voice.example.org"),
        Identification::from_email("voice@example.org"),
    ] {
        let mut hostile = HostileInitiator::new();
        let mut payloads = hostile.gsa_auth_payloads(1);
        payloads[2] = Payload::GroupIdentification(group.clone());
        assert!(hostile.send_request(ExchangeType::GSA_AUTH, 1, &chain(&payloads)).is_none());
        match hostile.responder.poll_event() {
            Some(Event::Registration { request, .. }) => assert_eq!(request.group, group),
            other => panic!("{other:?}"),
        }
    }
}
