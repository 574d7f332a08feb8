//! Test harness with one member and GDOI key servers, connected by a link without delay.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crds::member_config::FailureMode;
use gdoi::crypto::{DigestEncoding, HashAlgorithm};
use gdoi::push::sender::{self, PushMessage};
use gdoi::responder::{self, Event, PreSharedKeys, Responder};
use gdoi::wire::{Delete, ExchangeType, GroupPolicy, Header, KeyDownload, NotifyType, TekPolicy};
use gikev2::exchange::authentication::Credentials;
use gikev2::wire::{Identification, RekeySpi};
use gikev2::{Secret, Transmit};
use gm_core::member::traffic_plan::FlowAction;
use gm_core::member::{
    GdoiIdentities, GroupMember, GroupReport, GroupSettings, MemberEventKind, Protocol,
};
use test_support::SeededEntropy;

use super::group;
use crate::world::{member_address, server_address, settings};

const KEY: &[u8] = b"a pre-shared key for the tests..";

struct SinglePsk(Secret);

impl PreSharedKeys for SinglePsk {
    fn key(&self, _: IpAddr) -> Option<&Secret> {
        Some(&self.0)
    }
}

pub(super) fn key_server(key: &[u8]) -> Option<Responder> {
    let keys = Box::new(SinglePsk(Secret::from_slice(key)));
    Some(Responder::new(responder::Config::new(keys)))
}

pub(super) struct World {
    pub(super) now: Instant,
    entropy: SeededEntropy,
    pub(super) member: GroupMember,
    /// The key servers. `None` represents a server that is down.
    pub(super) servers: Vec<Option<Responder>>,
    pub(super) policy: GroupPolicy,
    pub(super) rejection: Option<NotifyType>,
    /// Sequence number of the last GROUPKEY-PUSH.
    pub(super) sequence: u32,
    /// A GROUPKEY-PUSH to deliver just before the next registration's keys.
    pub(super) racing_push: Option<Vec<u8>>,
    /// Number of Sender-IDs granted so far.
    pub(super) granted: u32,
    pub(super) events: Vec<MemberEventKind>,
    pub(super) acknowledgements: Vec<Transmit>,
}

fn key_download(policy: &GroupPolicy) -> KeyDownload {
    let key = |tek: &TekPolicy| {
        let mut keys = group::tek_keys(tek.spi);
        let (encryption, integrity) = tek.transform.key_lengths();
        keys.encryption = Secret::from_slice(&keys.encryption.as_bytes()[..encryption]);
        keys.integrity = (integrity > 0).then(|| Secret::new(vec![1; integrity]));
        keys
    };
    KeyDownload {
        kek: policy.kek.as_ref().map(|it| group::kek_keys(it.spi, true)),
        teks: policy.teks.iter().map(key).collect(),
        sender_ids: None,
    }
}

impl World {
    pub(super) fn new(mode: FailureMode) -> Self {
        let now = Instant::now();
        let settings = GroupSettings {
            protocol: Protocol::Gdoi(GdoiIdentities {
                group: Identification::from_group_id(7),
                member: None,
                key_servers: Vec::new(),
            }),
            credentials: Credentials::PreSharedKey(Secret::from_slice(KEY)),
            ..settings(7, 2)
        };
        Self {
            now,
            entropy: SeededEntropy::new(1),
            member: GroupMember::new(vec![settings], mode, Vec::new(), now),
            servers: vec![key_server(KEY), key_server(KEY)],
            policy: group::policy(),
            rejection: None,
            sequence: 0,
            racing_push: None,
            granted: 0,
            events: Vec::new(),
            acknowledgements: Vec::new(),
        }
    }

    pub(super) fn registered() -> Self {
        let mut world = Self::new(FailureMode::FailClosed);
        world.run(1);
        assert!(world.status().registered, "{:?}", world.events);
        world
    }

    pub(super) fn status(&self) -> GroupReport {
        self.member.status(self.now).remove(0)
    }

    /// Returns the SPIs currently used for sending.
    pub(super) fn outbound_spis(&self) -> Vec<u32> {
        let all = self.member.build_data_plane().associations.into_iter();
        all.filter(|sa| (sa.activate_at..sa.stop_sending_at).contains(&self.now))
            .map(|sa| sa.spi.0)
            .collect()
    }

    /// Returns whether the traffic plan requires encryption for packets to `destination`.
    pub(super) fn protects(&self, destination: [u8; 4]) -> bool {
        let entries = self.member.build_traffic_plan().entries;
        let mut entries = entries.iter();
        let first = entries.find(|it| it.selector.destination.contains(destination.into()));
        first.is_some_and(|it| matches!(it.treatment, FlowAction::Protect { outbound: true, .. }))
    }

    /// Builds the next GROUPKEY-PUSH, protected by `kek`.
    pub(super) fn build_push(
        &mut self,
        kek: RekeySpi,
        policy: &GroupPolicy,
        deletes: &[Delete],
    ) -> Vec<u8> {
        self.sequence += 1;
        let keys = key_download(policy);
        let message = PushMessage {
            sequence: self.sequence,
            deletes,
            update: (*policy != GroupPolicy::default()).then_some((policy, &keys)),
        };
        let signer = group::signing_key(HashAlgorithm::Sha256, DigestEncoding::DigestInfo);
        sender::build_datagram(&message, &group::kek(kek), &signer, &mut self.entropy)
            .expect("a PUSH")
    }

    /// Delivers a GROUPKEY-PUSH that contains only `teks`, protected by the initial KEK. Returns
    /// the datagram.
    pub(super) fn push(&mut self, teks: Vec<TekPolicy>) -> Vec<u8> {
        let datagram = self.build_push(group::KEK, &policy_with_teks(teks), &[]);
        self.deliver(server_address(0), &datagram);
        datagram
    }

    pub(super) fn deliver(&mut self, from: SocketAddr, datagram: &[u8]) {
        let now = self.now;
        let local = member_address();
        self.member.handle_datagram(now, 0, local, from, datagram, &mut self.entropy);
    }

    pub(super) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        loop {
            self.exchange();
            let due = self.member.poll_timeout().map(|(due, _)| due);
            let Some(due) = due.filter(|due| *due <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(due);
            self.member.handle_timeout(self.now, &mut self.entropy);
        }
    }

    fn exchange(&mut self) {
        loop {
            if let Some((index, remote)) = self.member.poll_connect() {
                let membership = &mut self.member.memberships_mut()[index];
                membership.connect_to_key_server(
                    self.now,
                    member_address(),
                    remote,
                    &mut self.entropy,
                );
            } else if let Some(event) = self.member.poll_event() {
                self.events.push(event.kind);
            } else if let Some(transmit) = self.member.poll_transmit() {
                let header = Header::parse(&transmit.payload).expect("the member sends only GDOI");
                if header.exchange == ExchangeType::GROUPKEY_PUSH_ACK {
                    self.acknowledgements.push(transmit);
                } else {
                    self.serve(&transmit);
                }
            } else {
                return;
            }
        }
    }

    fn serve(&mut self, sent: &Transmit) {
        let index = usize::from(sent.remote != server_address(0));
        let Some(server) = &mut self.servers[index] else {
            return;
        };
        let entropy = &mut self.entropy;
        server.handle_datagram(self.now, sent.remote, sent.local, &sent.payload, entropy);
        let mut arriving = Vec::new();
        while let Some(event) = server.poll_event() {
            let result = match event {
                Event::Registration { handle, .. } if self.rejection.is_some() => {
                    server.reject_registration(handle, self.rejection, entropy)
                }
                Event::Registration { handle, .. } => {
                    server.send_policy(handle, self.policy.clone(), entropy)
                }
                Event::Accepted { handle, .. } => {
                    self.granted += 1;
                    let mut keys = key_download(&self.policy);
                    keys.sender_ids =
                        Some(gdoi::wire::SenderIds { bits: 12, values: vec![self.granted] });
                    arriving.extend(self.racing_push.take());
                    let last = self.sequence - u32::from(!arriving.is_empty());
                    server.send_keys(handle, &keys, last)
                }
                _ => Ok(()),
            };
            result.expect("the key server responds");
        }
        arriving.extend(std::iter::from_fn(|| server.poll_transmit()).map(|it| it.payload));
        for datagram in arriving {
            self.deliver(sent.remote, &datagram);
        }
    }
}

pub(super) fn policy_with_teks(teks: Vec<TekPolicy>) -> GroupPolicy {
    GroupPolicy { teks, ..GroupPolicy::default() }
}
