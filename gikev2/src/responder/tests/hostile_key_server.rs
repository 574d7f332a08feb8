//! Tests that a member rejects invalid messages from a malicious key server that holds valid keys.

use std::net::SocketAddr;
use std::time::Instant;

use super::{CounterEntropy, SinglePsk};
use crate::Secret;
use crate::exchange::authentication::Credentials;
use crate::exchange::identity::IdentityPattern;
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use crate::exchange::protect::DecryptOutcome;
use crate::exchange::reassembly::ReassemblyBuffer;
use crate::initiator::{self, IkeSaPurpose, Initiator, RegistrationParameters};
use crate::wire::private::PrivateUseMode;
use crate::wire::{
    AddressRange, Attribute, DataSaPolicy, EncryptionId, ExchangeType, GroupSecurityAssociation,
    GroupWidePolicy, IdType, Identification, Message, Notify, NotifyType, Payload, Proposal,
    ProtocolId, SaPolicy, SequenceNumbersId, Spi, TrafficSelector, Transform,
};

use crate::responder::ike_sa::IkeSa;
use crate::responder::{
    Config, Event, RegistrationHandle, RegistrationResponse, RegistrationResponseKeys, Responder,
};

pub(super) const SPI: Spi = Spi(0x1234);

/// A test-controlled key server connected to one member.
pub(super) struct HostileKeyServer {
    pub(super) now: Instant,
    responder: Responder,
    pub(super) member: Initiator,
    entropy: CounterEntropy,
    /// The member's decrypted messages, with their exchange types.
    pub(super) member_messages: Vec<(ExchangeType, Payloads)>,
}

fn local() -> SocketAddr {
    SocketAddr::from(([172, 20, 0, 2], 848))
}

fn remote() -> SocketAddr {
    SocketAddr::from(([10, 1, 0, 2], 848))
}

impl HostileKeyServer {
    fn new(configure: impl FnOnce(&mut Config)) -> Self {
        let now = Instant::now();
        let mut entropy = CounterEntropy(0);
        let key = || Secret::new(vec![7; 32]);
        let mut config = Config::new(Identification::from_fqdn("ks-0.keyserver.getvpn"));
        config.pre_shared_keys = Some(Box::new(SinglePsk(key())));
        configure(&mut config);
        let responder = Responder::new(config, now, &mut entropy);
        let mut config = initiator::Config::new(
            Identification::from_fqdn("m-1.member.getvpn"),
            Credentials::PreSharedKey(key()),
            vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
            IkeSaPurpose::Registration(RegistrationParameters {
                group: Identification::from_group_id(1234),
                capabilities: Vec::new(),
                sender_ids: Some(1),
                supports_rekey_acks: true,
                used_traffic_keys: Vec::new(),
            }),
        );
        config.proposals = vec![IkeProposal::from_key_exchange(KeyExchangeChoice::X25519)];
        config.third_party_capabilities = vec![Proposal::new(1, ProtocolId::ESP, Vec::new())];
        let member = Initiator::new(config, remote(), local(), now, &mut entropy);
        Self { now, responder, member, entropy, member_messages: Vec::new() }
    }

    pub(super) fn sa(&mut self) -> &mut IkeSa {
        self.responder.sas.values_mut().next().expect("the one IKE SA")
    }

    /// Delivers datagrams in both directions until neither side has any to send.
    pub(super) fn run_until_idle(&mut self) {
        loop {
            let mut quiet = true;
            while let Some(sent) = self.member.poll_transmit() {
                quiet = false;
                self.record_member_message(&sent.payload);
                self.responder.handle_datagram(
                    self.now,
                    0,
                    local(),
                    remote(),
                    &sent.payload,
                    &mut self.entropy,
                );
            }
            while let Some(sent) = self.responder.poll_transmit() {
                quiet = false;
                self.send_to_member(&sent.payload);
            }
            if quiet {
                return;
            }
        }
    }

    pub(super) fn send_to_member(&mut self, datagram: &[u8]) {
        self.member.handle_datagram(self.now, 0, remote(), local(), datagram, &mut self.entropy);
    }

    /// Decrypts and records a datagram sent by the member.
    fn record_member_message(&mut self, datagram: &[u8]) {
        let message = Message::parse(datagram).expect("parses");
        if message.protected.is_none() {
            return;
        }
        let now = self.now;
        let opened = self.sa().schedule.open(now, &message, &mut ReassemblyBuffer::default());
        let DecryptOutcome::Complete(chain, _) = opened else {
            panic!("failed to decrypt the member's message");
        };
        let payloads = Payloads::group_by_type(chain.parse().expect("parses")).expect("sorted");
        self.member_messages.push((message.header.exchange, payloads));
    }

    fn expect_registration(&mut self) -> RegistrationHandle {
        self.run_until_idle();
        match self.responder.poll_event() {
            Some(Event::Registration { handle, .. }) => handle,
            other => panic!("{other:?}"),
        }
    }

    fn accept(
        &mut self,
        handle: RegistrationHandle,
        grant: RegistrationResponse,
    ) -> Option<initiator::Event> {
        self.responder.accept(self.now, handle, grant, &mut self.entropy).expect("an open request");
        self.run_until_idle();
        self.member.poll_event()
    }

    /// Creates a key server whose member is registered with a group that has one data SA.
    pub(super) fn with_registered_member() -> Self {
        let mut server = Self::new(|_| {});
        let handle = server.expect_registration();
        let event = server.accept(handle, grant());
        assert!(matches!(event, Some(initiator::Event::Registered(_))));
        server
    }
}

fn grant() -> RegistrationResponse {
    RegistrationResponse {
        gsa: gsa(),
        keys: RegistrationResponseKeys {
            data: vec![(SPI, Secret::new(vec![5; 36]))],
            ..RegistrationResponseKeys::default()
        },
        registration_id: 77,
    }
}

pub(super) fn gsa() -> GroupSecurityAssociation {
    let any = TrafficSelector::from_addresses(AddressRange::ANY_V4);
    let transforms = vec![
        Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
        Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
    ];
    let mut policy = DataSaPolicy::new_esp(SPI, any, any, transforms);
    policy.lifetime_seconds = Some(60);
    GroupSecurityAssociation { policies: vec![SaPolicy::Data(policy)], group_wide: None }
}

pub(super) fn data_policy(gsa: &mut GroupSecurityAssociation) -> &mut DataSaPolicy {
    match gsa.policies.last_mut() {
        Some(SaPolicy::Data(policy)) => policy,
        other => panic!("{other:?}"),
    }
}

#[test]
fn member_rejects_transport_mode_and_notifies_key_server() {
    for transport in [true, false] {
        let mut server = HostileKeyServer::new(|_| {});
        let handle = server.expect_registration();
        if let crate::responder::ike_sa::State::AwaitingDecision(pending) = &mut server.sa().state
            && transport
        {
            let notify = Notify::without_data(NotifyType::USE_TRANSPORT_MODE);
            pending.auth_payloads.push(Payload::Notify(notify));
        }
        server.member_messages.clear();
        let event = server.accept(handle, grant());
        if !transport {
            // Without USE_TRANSPORT_MODE, the SAs default to tunnel mode.
            assert!(matches!(event, Some(initiator::Event::Registered(_))));
            assert!(server.member_messages.is_empty());
            continue;
        }
        match event {
            Some(initiator::Event::RegistrationUnusable(reason)) => assert_eq!(
                reason,
                "the data SAs are in transport mode, but only tunnel mode is supported"
            ),
            other => panic!("{other:?}"),
        }
        let (exchange, request) =
            server.member_messages.last().expect("a request to leave the group");
        assert_eq!(*exchange, ExchangeType::GSA_REGISTRATION);
        assert_eq!(request.group, Some(Identification::from_group_id(1234)));
        assert!(request.has_notify(NotifyType::NO_PROPOSAL_CHOSEN));
    }
}

#[test]
fn sends_third_party_capabilities_to_third_party_key_server() {
    for is_getvpn in [true, false] {
        let mut server = HostileKeyServer::new(|config| config.private_extensions = is_getvpn);
        server.expect_registration();
        let (_, request) = server.member_messages.last().expect("GSA_AUTH");
        assert_eq!(request.security_association.is_none(), is_getvpn);
    }
}

#[test]
fn lifetime_is_optional_without_rekey_sa() {
    for lifetime in [None, Some(0)] {
        let mut server = HostileKeyServer::new(|_| {});
        let handle = server.expect_registration();
        let mut grant = grant();
        data_policy(&mut grant.gsa).lifetime_seconds = lifetime;
        match server.accept(handle, grant) {
            Some(initiator::Event::Registered(registration)) if lifetime.is_none() => {
                assert_eq!(registration.data.len(), 1);
            }
            Some(initiator::Event::RegistrationUnusable("a data SA has no lifetime"))
                if lifetime == Some(0) => {}
            other => panic!("{lifetime:?}: {other:?}"),
        }
    }
}

/// Returns a GSA with getvpn private attributes, plus attributes that reuse getvpn type numbers in
/// a different format.
fn gsa_with_private_attributes() -> GroupSecurityAssociation {
    let mut gsa = gsa();
    let policy = data_policy(&mut gsa);
    policy.activation_delay_ms = Some(5);
    policy.association = Some(3);
    policy.pseudotime_window_ms = Some(100);
    policy.lifetime_kilobytes = Some(9);
    policy.unknown = vec![Attribute::Short { attribute_type: 16387, value: 1 }];
    gsa.group_wide = Some(GroupWidePolicy {
        pseudotime_ms: Some(1),
        policy_revision: Some(2),
        rekey_span_seconds: Some(3),
        unknown: vec![Attribute::Long { attribute_type: 16386, value: vec![1, 2, 3] }],
        ..GroupWidePolicy::default()
    });
    gsa
}

#[test]
fn private_extensions_are_disabled_without_vendor_id() {
    let mut server = HostileKeyServer::new(|config| config.private_extensions = false);
    let handle = server.expect_registration();
    let (exchange, request) = server.member_messages.last().expect("GSA_AUTH");
    assert_eq!(*exchange, ExchangeType::GSA_AUTH);
    assert!(request.notifies.iter().all(|it| it.notify_type.0 < 40960));
    assert!(request.has_notify(NotifyType::GROUP_SENDER));
    // Simulate a third-party key server that uses the same private-use numbers for other purposes
    // and sends them to every member.
    server.sa().peer.is_getvpn = true;
    if let crate::responder::ike_sa::State::AwaitingDecision(pending) = &mut server.sa().state {
        pending.supports_rekey_acks = true;
    }
    let grant = RegistrationResponse { gsa: gsa_with_private_attributes(), ..grant() };
    let registration = match server.accept(handle, grant) {
        Some(initiator::Event::Registered(registration)) => registration,
        other => panic!("{other:?}"),
    };
    assert_eq!(registration.registration_id, None);
    assert_eq!(registration.private, PrivateUseMode::ThirdParty);
    let mut received = registration.gsa.clone();
    assert!(
        !data_policy(&mut received).unknown.is_empty(),
        "the private attributes should be received as unknown"
    );
    let stripped = received.without_private_attributes();
    assert_eq!(stripped.policies, gsa().policies);
    assert_eq!(stripped.group_wide, Some(GroupWidePolicy::default()));
    let mut received = registration.gsa;
    let policy = data_policy(&mut received);
    assert_eq!((policy.activation_delay_ms, policy.association), (None, None));
    assert_eq!((policy.pseudotime_window_ms, policy.lifetime_kilobytes), (None, None));
    let group_wide = received.group_wide.expect("a GW policy");
    assert_eq!((group_wide.pseudotime_ms, group_wide.policy_revision), (None, None));
}
