//! Tests that the responder rejects invalid messages from a malicious initiator that holds valid
//! keys.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::crypto::digest::sha256;
use crate::crypto::key_exchange::PendingKeyExchange;
use crate::exchange::authentication::{PreSharedKeys, Proofs, Transcript};
use crate::exchange::key_schedule::{KeySchedule, Opening, Role};
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal::{self, IkeProposal, KeyExchangeChoice};
use crate::exchange::protect::Opened;
use crate::exchange::reassembly::Reassembly;
use crate::wire::message::write_clear;
use crate::wire::payload::Chain;
use crate::wire::{
    Authentication, AuthenticationMethod, Delete, ExchangeType, Flags, Header, Identification,
    IkeSpi, KeyExchange, KeyExchangeMethod, Message, Nonce, Notify, NotifyType, Payload,
    PayloadType, SecurityAssociation,
};
use crate::{Entropy, Secret};

use super::{Config, Event, Refusal, RejectReason, Responder};

struct Counter(u64);

impl Entropy for Counter {
    fn fill(&mut self, out: &mut [u8]) {
        for chunk in out.chunks_mut(32) {
            self.0 += 1;
            chunk.copy_from_slice(&sha256(&[&self.0.to_be_bytes()])[..chunk.len()]);
        }
    }
}

struct One(Secret);

impl PreSharedKeys for One {
    fn key(&self, _: &Identification) -> Option<&Secret> {
        Some(&self.0)
    }
}

const SPI: IkeSpi = IkeSpi([3; 8]);

struct Hostile {
    now: Instant,
    responder: Responder,
    responder_spi: IkeSpi,
    schedule: KeySchedule,
    transcript: Transcript,
    entropy: Counter,
}

impl Hostile {
    /// Creates an initiator that has completed a non-hybrid IKE_SA_INIT and is ready to
    /// authenticate.
    fn new() -> Self {
        let (now, mut entropy) = (Instant::now(), Counter(0));
        let mut config = Config::new(Identification::fqdn("ks-0.keyserver.getvpn"));
        config.pre_shared_keys = Some(Box::new(One(Secret::new(vec![7; 32]))));
        let mut responder = Responder::new(config, now, &mut entropy);
        let pending = PendingKeyExchange::new(KeyExchangeMethod::CURVE25519, &mut entropy)
            .expect("a supported method");
        let proposals = proposal::offer(&[IkeProposal::with(KeyExchangeChoice::X25519)], false);
        let payloads = [
            Payload::SecurityAssociation(SecurityAssociation {
                proposals: proposals.clone(),
            }),
            Payload::KeyExchange(KeyExchange {
                method: pending.method(),
                data: pending.public_value().to_vec(),
            }),
            Payload::Nonce(Nonce(vec![5; 32])),
        ];
        let request = write_clear(
            &header(IkeSpi::ZERO, ExchangeType::IKE_SA_INIT, 0),
            &payloads,
        )
        .expect("a message");
        responder.handle_datagram(now, 0, local(), remote(), &request, &mut entropy);
        let response = responder.poll_transmit().expect("a response").payload;
        let message = Message::parse(&response).expect("parses");
        let responder_spi = message.header.responder_spi;
        let answer = Payloads::sort(message.clear).expect("sorted");
        let theirs = answer.key_exchange.expect("KE");
        let shared = pending.finish(&theirs.data).expect("a secret");
        let chosen = answer.security_association.expect("SA").proposals;
        let suite = proposal::chosen(&proposals, &chosen).expect("a suite");
        let opening = Opening {
            initiator_spi: SPI,
            responder_spi,
            initiator_nonce: vec![5; 32],
            responder_nonce: answer.nonce.expect("nonce").0,
        };
        let schedule =
            KeySchedule::new(Role::Initiator, suite, opening, &shared).expect("supported");
        let transcript = Transcript { request, response };
        Self {
            now,
            responder,
            responder_spi,
            schedule,
            transcript,
            entropy,
        }
    }

    /// Sends `chain` in a correctly encrypted request and returns the decrypted response, if any.
    fn say(&mut self, exchange: ExchangeType, message_id: u32, chain: &Chain) -> Option<Payloads> {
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
        self.answer(exchange, message_id)
    }

    /// Returns the key server's decrypted response, if any.
    fn answer(&mut self, exchange: ExchangeType, message_id: u32) -> Option<Payloads> {
        let answer = self.responder.poll_transmit()?.payload;
        let message = Message::parse(&answer).expect("parses");
        assert_eq!(
            (message.header.message_id, message.header.exchange),
            (message_id, exchange)
        );
        let Opened::Complete(chain, _) =
            self.schedule
                .open(self.now, &message, &mut Reassembly::default())
        else {
            panic!("failed to decrypt the response");
        };
        Some(Payloads::sort(chain.parse().expect("parses")).expect("sorted"))
    }

    fn gsa_auth(&self, message_id: u32) -> Vec<Payload> {
        let identity = Identification::fqdn("m-1.member.getvpn");
        let proofs = Proofs {
            schedule: &self.schedule,
            transcript: &self.transcript,
            message_id,
        };
        let key = Secret::new(vec![7; 32]);
        let authentication = proofs.prove_shared_key(Role::Initiator, &identity, &key);
        vec![
            Payload::IdentificationInitiator(identity),
            Payload::Authentication(authentication),
            Payload::GroupIdentification(Identification::group(1234)),
        ]
    }

    fn asked(&mut self) -> bool {
        matches!(
            self.responder.poll_event(),
            Some(Event::Registration { .. })
        )
    }

    fn rejected(&mut self) -> RejectReason {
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

fn chain(payloads: &[Payload]) -> Chain {
    Chain::write(payloads).expect("a chain")
}

fn raw(first: u8, octets: &[u8]) -> Chain {
    Chain {
        first: PayloadType(first),
        octets: zeroize::Zeroizing::new(octets.to_vec()),
    }
}

#[test]
fn exchanges_out_of_order_are_dropped_although_they_verify() {
    let mut hostile = Hostile::new();
    let group = Payload::GroupIdentification(Identification::group(1234));
    let delete = Payload::Delete(Delete::IkeSa);
    for exchange in [34, 36, 37, 40, 41, 42, 43, 44, 99, 240] {
        let message = chain(&[group.clone(), delete.clone()]);
        assert!(
            hostile.say(ExchangeType(exchange), 1, &message).is_none(),
            "exchange {exchange}"
        );
    }
    assert!(hostile.responder.poll_event().is_none());
    // The dropped requests changed no state, so GSA_AUTH with the same Message ID is accepted.
    let message = chain(&hostile.gsa_auth(1));
    assert!(
        hostile.say(ExchangeType::GSA_AUTH, 1, &message).is_none(),
        "no response before the caller's decision"
    );
    assert!(hostile.asked());
    // Further requests are dropped while the registration awaits the caller's decision.
    let leave = chain(&[
        group,
        Payload::Notify(Notify::empty(NotifyType::REGISTRATION_FAILED)),
    ]);
    assert!(
        hostile
            .say(ExchangeType::GSA_REGISTRATION, 2, &leave)
            .is_none()
    );
    assert!(hostile.responder.poll_event().is_none());
}

#[test]
fn message_ids_that_skip_ahead_are_dropped_although_they_verify() {
    let mut hostile = Hostile::new();
    for message_id in [2, 3, 1000, u32::MAX] {
        let message = chain(&hostile.gsa_auth(message_id));
        assert!(
            hostile
                .say(ExchangeType::GSA_AUTH, message_id, &message)
                .is_none()
        );
    }
    assert!(hostile.responder.poll_event().is_none());
}

#[test]
fn an_unknown_critical_payload_inside_is_named_and_ends_an_unproven_ike_sa() {
    let mut hostile = Hostile::new();
    let answer = hostile
        .say(ExchangeType::GSA_AUTH, 1, &raw(200, &[0, 0x80, 0, 4]))
        .expect("a response");
    let notify = answer
        .notify(NotifyType::UNSUPPORTED_CRITICAL_PAYLOAD)
        .expect("the reason");
    assert_eq!(notify.data, [200]);
    assert!(matches!(hostile.rejected(), RejectReason::Malformed(_)));
    let message = chain(&hostile.gsa_auth(2));
    assert!(hostile.say(ExchangeType::GSA_AUTH, 2, &message).is_none());
    assert!(hostile.responder.poll_event().is_none());
}

#[test]
fn bad_syntax_inside_is_told_and_ends_the_ike_sa() {
    let doubled = |payloads: &[Payload]| chain(&[payloads, &payloads[..1]].concat());
    let sample = Hostile::new().gsa_auth(1);
    let truncated = {
        let whole = chain(&sample);
        raw(whole.first.0, &whole.octets[..whole.octets.len() - 3])
    };
    let oversized = raw(
        PayloadType::IDENTIFICATION_INITIATOR.0,
        &[0, 0, 0xff, 0xff, 2, 0, 0, 0],
    );
    let nested = raw(PayloadType::ENCRYPTED.0, &[0; 60]);
    let no_identity = chain(&sample[1..]);
    let no_group = chain(&sample[..2]);
    for message in [
        doubled(&sample),
        truncated,
        oversized,
        nested,
        no_identity,
        no_group,
    ] {
        let mut hostile = Hostile::new();
        let answer = hostile
            .say(ExchangeType::GSA_AUTH, 1, &message)
            .expect("a response");
        assert!(answer.has_notify(NotifyType::INVALID_SYNTAX));
        assert!(answer.responder.is_none() && answer.authentication.is_none());
        hostile.rejected();
        let again = chain(&hostile.gsa_auth(2));
        assert!(hostile.say(ExchangeType::GSA_AUTH, 2, &again).is_none());
        hostile
            .responder
            .handle_timeout(hostile.now + Duration::from_secs(40), &mut hostile.entropy);
        assert_eq!(hostile.responder.ike_sa_counts(), (0, 0));
    }
}

#[test]
fn a_proof_covers_the_reserved_octets_of_the_identity_as_they_were_sent() {
    for (proven, accepted) in [([1, 2, 3], true), ([0; 3], false)] {
        let mut hostile = Hostile::new();
        let mut payloads = hostile.gsa_auth(1);
        let proofs = Proofs {
            schedule: &hostile.schedule,
            transcript: &hostile.transcript,
            message_id: 1,
        };
        let identity = Identification::fqdn("m-1.member.getvpn").body_with(proven);
        let mic = proofs.mic(Role::Initiator, &identity, &Secret::new(vec![7; 32]));
        payloads[1] = Payload::Authentication(Authentication::SharedKey(mic.as_bytes().to_vec()));
        let mut sent = chain(&payloads);
        sent.octets[5..8].copy_from_slice(&[1, 2, 3]);
        hostile.say(ExchangeType::GSA_AUTH, 1, &sent);
        assert_eq!(hostile.asked(), accepted, "{proven:?}");
    }
}

#[test]
fn no_proof_null_proof_and_foreign_proof_are_all_the_same_failure() {
    let sample = Hostile::new().gsa_auth(1);
    let null = Authentication::Other {
        method: AuthenticationMethod::NULL,
        data: vec![0; 32],
    };
    let rsa = Authentication::Other {
        method: AuthenticationMethod::RSA_DIGITAL_SIGNATURE,
        data: vec![0; 256],
    };
    // The ECDSA authentication methods of RFC 4754.
    let [p256, p384, p521] = [9, 10, 11].map(|method| Authentication::Other {
        method: AuthenticationMethod(method),
        data: vec![0; 64],
    });
    let unsigned = Authentication::Signature {
        algorithm_identifier: vec![0x30, 0],
        signature: Vec::new(),
    };
    let wrong = Authentication::SharedKey(vec![0; 32]);
    let empty = Authentication::SharedKey(Vec::new());
    let mut answers = Vec::new();
    for proof in [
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
        let mut hostile = Hostile::new();
        let mut payloads = vec![sample[0].clone(), sample[2].clone()];
        payloads.extend(proof.map(Payload::Authentication));
        let answer = hostile
            .say(ExchangeType::GSA_AUTH, 1, &chain(&payloads))
            .expect("a response");
        assert!(matches!(
            hostile.rejected(),
            RejectReason::Authentication(_)
        ));
        assert!(
            hostile.responder.poll_event().is_none(),
            "no registration event after failed authentication"
        );
        assert!(answer.responder.is_none() && answer.certificates.is_empty());
        answers.push(answer.notifies);
    }
    let failed = vec![Notify::empty(NotifyType::AUTHENTICATION_FAILED)];
    assert!(answers.iter().all(|answer| *answer == failed));
}

#[test]
fn a_proof_of_another_ike_sa_does_not_count() {
    let (mut hostile, other) = (Hostile::new(), {
        let mut other = Hostile::new();
        other.transcript.request.push(0);
        other
    });
    let message = chain(&other.gsa_auth(1));
    let answer = hostile
        .say(ExchangeType::GSA_AUTH, 1, &message)
        .expect("a response");
    assert!(answer.has_notify(NotifyType::AUTHENTICATION_FAILED));
}

#[test]
fn a_refusal_carries_neither_policy_nor_keys() {
    for refusal in [
        Refusal::InvalidGroupId,
        Refusal::AuthorizationFailed,
        Refusal::RegistrationFailed,
        Refusal::NoProposalChosen,
    ] {
        let mut hostile = Hostile::new();
        let message = chain(&hostile.gsa_auth(1));
        assert!(hostile.say(ExchangeType::GSA_AUTH, 1, &message).is_none());
        let Some(Event::Registration { handle, .. }) = hostile.responder.poll_event() else {
            panic!("expected a registration event");
        };
        hostile
            .responder
            .refuse(hostile.now, handle, refusal, &mut hostile.entropy)
            .expect("an open request");
        let answer = hostile
            .answer(ExchangeType::GSA_AUTH, 1)
            .expect("a rejection response");
        assert!(answer.authentication.is_some());
        assert!(answer.has_notify(refusal.notify_type()));
        assert!(answer.policy.is_none() && answer.key_download.is_none());
    }
}

#[test]
fn no_child_sa_comes_of_a_create_child_sa() {
    let mut hostile = Hostile::new();
    let message = chain(&hostile.gsa_auth(1));
    assert!(hostile.say(ExchangeType::GSA_AUTH, 1, &message).is_none());
    let Some(Event::Registration { handle, .. }) = hostile.responder.poll_event() else {
        panic!("expected a registration event");
    };
    let (now, refusal) = (hostile.now, Refusal::RegistrationFailed);
    let refused = hostile
        .responder
        .refuse(now, handle, refusal, &mut hostile.entropy);
    assert_eq!(refused, Ok(()));
    hostile
        .answer(ExchangeType::GSA_AUTH, 1)
        .expect("a rejection response");
    let wanted = chain(&[
        Payload::SecurityAssociation(SecurityAssociation {
            proposals: proposal::offer(&[IkeProposal::with(KeyExchangeChoice::X25519)], false),
        }),
        Payload::Nonce(Nonce(vec![6; 32])),
    ]);
    for message_id in [2, 3] {
        let answer = hostile
            .say(ExchangeType::CREATE_CHILD_SA, message_id, &wanted)
            .expect("a response");
        assert_eq!(
            answer.notifies,
            [Notify::empty(NotifyType::NO_ADDITIONAL_SAS)]
        );
        assert!(answer.security_association.is_none() && answer.nonce.is_none());
        assert!(answer.key_exchange.is_none() && !answer.traffic_selectors);
    }
    assert_eq!(hostile.responder.ike_sa_counts(), (1, 0));
}

#[test]
fn a_group_may_be_named_by_an_address_a_domain_or_a_mail_address() {
    for group in [
        Identification::address([239, 1, 2, 3].into()),
        Identification::address([0xff0e, 0, 0, 0, 0, 0, 0, 1].into()),
        Identification::fqdn("voice.example.org"),
        Identification::mail("voice@example.org"),
    ] {
        let mut hostile = Hostile::new();
        let mut payloads = hostile.gsa_auth(1);
        payloads[2] = Payload::GroupIdentification(group.clone());
        assert!(
            hostile
                .say(ExchangeType::GSA_AUTH, 1, &chain(&payloads))
                .is_none()
        );
        match hostile.responder.poll_event() {
            Some(Event::Registration { request, .. }) => assert_eq!(request.group, group),
            other => panic!("{other:?}"),
        }
    }
}
