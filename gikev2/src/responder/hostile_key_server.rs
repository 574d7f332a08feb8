//! Tests that a member rejects invalid messages from a malicious key server that holds valid keys.

use std::net::SocketAddr;
use std::time::Instant;

use crate::crypto::digest::sha256;
use crate::exchange::authentication::{Credentials, PreSharedKeys};
use crate::exchange::identity::IdentityPattern;
use crate::exchange::payloads::Payloads;
use crate::exchange::proposal::{IkeProposal, KeyExchangeChoice};
use crate::exchange::protect::Opened;
use crate::exchange::reassembly::Reassembly;
use crate::initiator::{self, Initiator, Purpose, RegistrationParameters};
use crate::wire::private::PrivateUse;
use crate::wire::{
    AddressRange, Attribute, DataSaPolicy, EncryptionId, ExchangeType, GroupSecurityAssociation,
    GroupWidePolicy, IdType, Identification, Message, Notify, NotifyType, Payload, Proposal,
    ProtocolId, SaPolicy, SequenceNumbersId, Spi, TrafficSelector, Transform,
};
use crate::{Entropy, Secret};

use super::ike_sa::IkeSa;
use super::{Config, Event, Grant, GrantKeys, RegistrationHandle, Responder};

pub(super) const SPI: Spi = Spi(0x1234);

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

/// A test-controlled key server connected to one member.
pub(super) struct Hostile {
    pub(super) now: Instant,
    responder: Responder,
    pub(super) member: Initiator,
    entropy: Counter,
    /// The member's decrypted messages, with their exchange types.
    pub(super) said: Vec<(ExchangeType, Payloads)>,
}

fn local() -> SocketAddr {
    SocketAddr::from(([172, 20, 0, 2], 848))
}

fn remote() -> SocketAddr {
    SocketAddr::from(([10, 1, 0, 2], 848))
}

impl Hostile {
    fn new(change: impl FnOnce(&mut Config)) -> Self {
        let (now, mut entropy) = (Instant::now(), Counter(0));
        let key = || Secret::new(vec![7; 32]);
        let mut config = Config::new(Identification::fqdn("ks-0.keyserver.getvpn"));
        config.pre_shared_keys = Some(Box::new(One(key())));
        change(&mut config);
        let responder = Responder::new(config, now, &mut entropy);
        let mut config = initiator::Config::new(
            Identification::fqdn("m-1.member.getvpn"),
            Credentials::PreSharedKey(key()),
            vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
            Purpose::Registration(RegistrationParameters {
                group: Identification::group(1234),
                capabilities: Vec::new(),
                sender_ids: Some(1),
                acknowledges: true,
                used_traffic_keys: Vec::new(),
            }),
        );
        config.proposals = vec![IkeProposal::with(KeyExchangeChoice::X25519)];
        config.third_party_capabilities = vec![Proposal::new(1, ProtocolId::ESP, Vec::new())];
        let member = Initiator::new(config, remote(), local(), now, &mut entropy);
        Self {
            now,
            responder,
            member,
            entropy,
            said: Vec::new(),
        }
    }

    pub(super) fn sa(&mut self) -> &mut IkeSa {
        self.responder
            .sas
            .values_mut()
            .next()
            .expect("the one IKE SA")
    }

    /// Delivers datagrams in both directions until neither side has any to send.
    pub(super) fn carry(&mut self) {
        loop {
            let mut quiet = true;
            while let Some(sent) = self.member.poll_transmit() {
                quiet = false;
                self.listen(&sent.payload);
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
                self.tell(&sent.payload);
            }
            if quiet {
                return;
            }
        }
    }

    pub(super) fn tell(&mut self, datagram: &[u8]) {
        self.member
            .handle_datagram(self.now, 0, remote(), local(), datagram, &mut self.entropy);
    }

    /// Decrypts and records a datagram sent by the member.
    fn listen(&mut self, datagram: &[u8]) {
        let message = Message::parse(datagram).expect("parses");
        if message.protected.is_none() {
            return;
        }
        let now = self.now;
        let opened = self
            .sa()
            .schedule
            .open(now, &message, &mut Reassembly::default());
        let Opened::Complete(chain, _) = opened else {
            panic!("failed to decrypt the member's message");
        };
        let payloads = Payloads::sort(chain.parse().expect("parses")).expect("sorted");
        self.said.push((message.header.exchange, payloads));
    }

    fn asked(&mut self) -> RegistrationHandle {
        self.carry();
        match self.responder.poll_event() {
            Some(Event::Registration { handle, .. }) => handle,
            other => panic!("{other:?}"),
        }
    }

    fn accept(&mut self, handle: RegistrationHandle, grant: Grant) -> Option<initiator::Event> {
        self.responder
            .accept(self.now, handle, grant, &mut self.entropy)
            .expect("an open request");
        self.carry();
        self.member.poll_event()
    }

    /// Creates a key server whose member is registered with a group that has one data SA.
    pub(super) fn registered() -> Self {
        let mut hostile = Self::new(|_| {});
        let handle = hostile.asked();
        let event = hostile.accept(handle, grant());
        assert!(matches!(event, Some(initiator::Event::Registered(_))));
        hostile
    }
}

fn grant() -> Grant {
    Grant {
        gsa: gsa(),
        keys: GrantKeys {
            data: vec![(SPI, Secret::new(vec![5; 36]))],
            ..GrantKeys::default()
        },
        registration_id: 77,
    }
}

pub(super) fn gsa() -> GroupSecurityAssociation {
    let any = TrafficSelector::addresses(AddressRange::ANY_V4);
    let transforms = vec![
        Transform::encryption(EncryptionId::AES_GCM_16, Some(256)),
        Transform::sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
    ];
    let mut policy = DataSaPolicy::esp(SPI, any, any, transforms);
    policy.lifetime_seconds = Some(60);
    GroupSecurityAssociation {
        policies: vec![SaPolicy::Data(policy)],
        group_wide: None,
    }
}

pub(super) fn data_policy(gsa: &mut GroupSecurityAssociation) -> &mut DataSaPolicy {
    match gsa.policies.last_mut() {
        Some(SaPolicy::Data(policy)) => policy,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_member_joins_no_group_in_transport_mode_and_says_so() {
    for transport in [true, false] {
        let mut hostile = Hostile::new(|_| {});
        let handle = hostile.asked();
        if let super::ike_sa::State::Deciding(deciding) = &mut hostile.sa().state
            && transport
        {
            let notify = Notify::empty(NotifyType::USE_TRANSPORT_MODE);
            deciding.proof.push(Payload::Notify(notify));
        }
        hostile.said.clear();
        let event = hostile.accept(handle, grant());
        if !transport {
            // Without USE_TRANSPORT_MODE, the SAs default to tunnel mode.
            assert!(matches!(event, Some(initiator::Event::Registered(_))));
            assert!(hostile.said.is_empty());
            continue;
        }
        match event {
            Some(initiator::Event::Unusable(rule)) => assert_eq!(
                rule,
                "the data SAs are in transport mode, and only tunnel mode is supported"
            ),
            other => panic!("{other:?}"),
        }
        let (exchange, said) = hostile.said.last().expect("a request to leave the group");
        assert_eq!(*exchange, ExchangeType::GSA_REGISTRATION);
        assert_eq!(said.group, Some(Identification::group(1234)));
        assert!(said.has_notify(NotifyType::NO_PROPOSAL_CHOSEN));
    }
}

#[test]
fn third_party_key_servers_are_told_capabilities_of_their_own() {
    for ours in [true, false] {
        let mut hostile = Hostile::new(|config| config.private_extensions = ours);
        hostile.asked();
        let (_, request) = hostile.said.last().expect("GSA_AUTH");
        assert_eq!(request.security_association.is_none(), ours);
    }
}

#[test]
fn keys_of_a_group_without_a_rekey_sa_may_live_until_they_are_deleted() {
    for lifetime in [None, Some(0)] {
        let mut hostile = Hostile::new(|_| {});
        let handle = hostile.asked();
        let mut grant = grant();
        data_policy(&mut grant.gsa).lifetime_seconds = lifetime;
        match hostile.accept(handle, grant) {
            Some(initiator::Event::Registered(registration)) if lifetime.is_none() => {
                assert_eq!(registration.data.len(), 1);
            }
            Some(initiator::Event::Unusable("a data SA has no lifetime"))
                if lifetime == Some(0) => {}
            other => panic!("{lifetime:?}: {other:?}"),
        }
    }
}

/// Returns a GSA with getvpn private attributes, plus attributes that reuse getvpn type numbers in
/// a different format.
fn with_private_values() -> GroupSecurityAssociation {
    let mut gsa = gsa();
    let policy = data_policy(&mut gsa);
    policy.activation_delay_ms = Some(5);
    policy.association = Some(3);
    policy.pseudotime_window_ms = Some(100);
    policy.lifetime_kilobytes = Some(9);
    policy.unknown = vec![Attribute::Short {
        attribute_type: 16387,
        value: 1,
    }];
    gsa.group_wide = Some(GroupWidePolicy {
        pseudotime_ms: Some(1),
        policy_revision: Some(2),
        rekey_span_seconds: Some(3),
        unknown: vec![Attribute::Long {
            attribute_type: 16386,
            value: vec![1, 2, 3],
        }],
        ..GroupWidePolicy::default()
    });
    gsa
}

#[test]
fn to_a_key_server_without_the_vendor_id_nothing_private_is_said_and_nothing_is_taken_from_it() {
    let mut hostile = Hostile::new(|config| config.private_extensions = false);
    let handle = hostile.asked();
    let (exchange, request) = hostile.said.last().expect("GSA_AUTH");
    assert_eq!(*exchange, ExchangeType::GSA_AUTH);
    assert!(request.notifies.iter().all(|it| it.notify_type.0 < 40960));
    assert!(request.has_notify(NotifyType::GROUP_SENDER));
    // Simulate a third-party key server that uses the same private-use numbers for other purposes
    // and sends them to every member.
    hostile.sa().peer.ours = true;
    if let super::ike_sa::State::Deciding(deciding) = &mut hostile.sa().state {
        deciding.acknowledges = true;
    }
    let grant = Grant {
        gsa: with_private_values(),
        ..grant()
    };
    let registration = match hostile.accept(handle, grant) {
        Some(initiator::Event::Registered(registration)) => registration,
        other => panic!("{other:?}"),
    };
    assert_eq!(registration.registration_id, None);
    assert_eq!(registration.private, PrivateUse::Foreign);
    let mut taken = registration.gsa.clone();
    assert!(
        !data_policy(&mut taken).unknown.is_empty(),
        "the private attributes should be received as unknown"
    );
    let stripped = taken.without_private_attributes();
    assert_eq!(stripped.policies, gsa().policies);
    assert_eq!(stripped.group_wide, Some(GroupWidePolicy::default()));
    let mut taken = registration.gsa;
    let policy = data_policy(&mut taken);
    assert_eq!(
        (policy.activation_delay_ms, policy.association),
        (None, None)
    );
    assert_eq!(
        (policy.pseudotime_window_ms, policy.lifetime_kilobytes),
        (None, None)
    );
    let group_wide = taken.group_wide.expect("a GW policy");
    assert_eq!(
        (group_wide.pseudotime_ms, group_wide.policy_revision),
        (None, None)
    );
}
