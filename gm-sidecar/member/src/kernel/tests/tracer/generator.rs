//! Generates rules, rosters and packets from few addresses and ports, so that they often meet.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crds::announcements::{AnnouncementSettings, AnnouncementStep};
use crds::feed::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional};
use crds::pod::{HELLO_PORT, PROBE_PORT};
use crds::services::ServiceProtocol;
use fastrand::Rng;
use gm_core::announcements::MAGIC;
use gm_core::ip::flow::SocketPair;
use gm_core::ip::{Family, protocol};
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use gm_feed::{DnatEntry, Peer, ServiceFrontend};
use gm_firewall::Ruleset;
use gm_firewall::layout::Mark;
use gm_firewall::nft::fields::{ACK, RST, SYN};
use gm_firewall::trace::{LAN, Origin, packets};
use ipnet::IpNet;

use crate::test_support::rules::{GROUP, between_members};
use crate::test_support::test_pod::{OWN, address};

/// A UDP Service on port 53, and its only endpoint.
pub(super) const SERVICE: &str = "10.96.0.7";
const ENDPOINT: &str = "10.1.0.2";
const PEERS: [&str; 7] =
    [ENDPOINT, "10.1.0.3", "10.2.0.1", "10.8.0.1", "192.0.2.1", "fd01::1", "fd02::1"];
const NETWORKS: [&str; 5] =
    ["0.0.0.0/0", "10.1.0.0/24", "10.2.0.0/16", "10.7.0.0/24", "10.0.0.0/9"];
const STEPS: [MigrationStep; 4] = [InboundOnly, InboundOptional, Bidirectional, Bidirectional];
const GRE: u8 = 47;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    PodWithRedirect,
    Pod,
    Host,
    Gateway,
}

impl Role {
    pub(super) const ALL: [Self; 4] = [Self::PodWithRedirect, Self::Pod, Self::Host, Self::Gateway];
}

pub(super) struct Generator {
    pub(super) role: Role,
    rng: Rng,
    /// The tracer does not follow TCP's states, so each segment has a connection of its own.
    next_port: u16,
    probed: BTreeSet<(IpAddr, IpAddr)>,
}

fn network(text: &str) -> IpNet {
    text.parse().expect("a network")
}

fn sockets(source: (IpAddr, u16), destination: (IpAddr, u16)) -> SocketPair {
    SocketPair { source: source.into(), destination: destination.into() }
}

fn reset_connection() -> SocketPair {
    sockets((address(OWN), 999), (address("192.0.2.1"), 80))
}

impl Generator {
    pub(super) fn new(role: Role, rng: Rng) -> Self {
        Self { role, rng, next_port: 20_000, probed: BTreeSet::new() }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    fn one_in(&mut self, count: u8) -> bool {
        self.rng.u8(..count) == 0
    }

    fn selector(&mut self) -> Selector {
        let [source, destination] =
            [(); 2].map(|()| AddressRange::from_network(network(self.pick(&NETWORKS))));
        let mut selector = Selector::from_address_ranges(source, destination);
        match self.rng.u8(..4) {
            0 => selector.protocol = Some(protocol::TCP),
            1 => {
                selector.protocol = Some(protocol::UDP);
                selector.destination_ports = 53..=53;
            }
            _ => {}
        }
        selector
    }

    fn plan(&mut self) -> TrafficPlan {
        if self.one_in(8) {
            return TrafficPlan::for_unregistered_member(true, vec![self.selector()]);
        }
        let mut plan = between_members();
        for _ in 0..self.rng.usize(..3) {
            let protect = |outbound, inbound| FlowAction::Protect { outbound, inbound };
            let treatments = [
                FlowAction::Plaintext,
                protect(true, true),
                protect(true, false),
                protect(false, false),
            ];
            let treatment = self.pick(&treatments);
            let entry = KernelPolicyEntry {
                origin: RuleOrigin::Group(GROUP),
                treatment,
                selector: self.selector(),
            };
            plan.entries.insert(self.rng.usize(..=plan.entries.len()), entry);
        }
        if self.one_in(3) {
            let selector = Selector {
                protocol: Some(protocol::UDP),
                source_ports: 80..=80,
                ..self.selector()
            };
            let treatment = FlowAction::Plaintext;
            plan.entries
                .insert(0, KernelPolicyEntry { origin: RuleOrigin::Local, treatment, selector });
        }
        if self.role == Role::PodWithRedirect {
            let group = AddressRange::from_network(network("239.1.0.0/16"));
            let selector = Selector::from_address_ranges(Family::V4.address_range(), group);
            let treatment = FlowAction::Protect { outbound: true, inbound: true };
            plan.entries.push(KernelPolicyEntry {
                origin: RuleOrigin::Group(GROUP),
                treatment,
                selector,
            });
        }
        plan
    }

    pub(super) fn change(&mut self, ruleset: &mut Ruleset) {
        let is_pod = matches!(self.role, Role::Pod | Role::PodWithRedirect);
        let rules = Arc::make_mut(&mut ruleset.rules);
        rules.plan = self.plan();
        rules.firewall.is_pod = is_pod;
        rules.firewall.restrict_mark_to_ports = (is_pod && self.rng.bool()).then(|| [848].into());
        let policies = r#"{"ingress": [{"networks": ["10.1.0.0/24"], "except": ["10.1.0.3/32"]}],
            "egress": [{"ports": [{"protocol": "UDP", "ports": "53-60"}, {"protocol": "TCP"}]}]}"#;
        rules.pod.network_policies =
            self.one_in(3).then(|| Arc::new(serde_json::from_str(policies).expect("policies")));
        let pod = &mut rules.pod;
        pod.step = self.pick(&STEPS);
        pod.inherited_roster = self.rng.bool();
        pod.denies_outsiders = self.one_in(3);
        if is_pod && self.rng.bool() {
            let limit = serde_json::json!({
                "enforced": self.pick(&["AllowPublic", "Deny"]),
                "publicNetworks": ["0.0.0.0/0"], "internalNetworks": ["10.1.0.0/24"],
                "exceptions": [{ "destination": "10.1.0.3/32", "protocol": "UDP" }],
            });
            pod.plaintext_limit = serde_json::from_value(limit).expect("a limit");
        }
        let announcements =
            self.pick(&[None, Some(AnnouncementStep::Listening), Some(AnnouncementStep::Enforced)]);
        pod.announcements = announcements.map(AnnouncementSettings::new);
        pod.hosts.networks = [(network("10.8.0.0/24"), self.pick(&STEPS))].into();
        if !is_pod {
            pod.hosts.own.addresses = vec![network("10.1.0.9/32"), network("fd01::9/128")];
            pod.hosts
                .own
                .addresses
                .extend((self.role == Role::Gateway).then(|| network("10.7.0.0/24")));
            pod.hosts.own.pod_networks = vec![network("10.2.0.0/16")];
            pod.hosts.is_stale = self.one_in(3);
        }
        let endpoint = SocketAddr::new(address(ENDPOINT), 53);
        let frontend = ServiceFrontend {
            family: Family::V4,
            address: Some(address(SERVICE)),
            protocol: ServiceProtocol::Udp,
            port: 53,
        };
        pod.services.reserve(frontend, &[endpoint]);
        pod.services.networks = [network("10.96.0.0/12")].into();
        pod.has_resets = true;

        let elements = &mut ruleset.elements;
        let mut entry = DnatEntry::default();
        entry.slots.push(endpoint);
        entry.serving.insert(endpoint);
        elements.frontends.set(frontend, Some(entry));
        elements.passed = Arc::new([address("10.96.0.10")].into());
        elements.internal = Arc::new([address("10.2.0.1")].into());
        elements.resets = Arc::new([reset_connection()].into());
        for peer in PEERS.into_iter().filter(|peer| *peer != "192.0.2.1") {
            let member = Some(Peer::Member(self.pick(&STEPS)));
            let kind = self.pick(&[None, Some(Peer::Former), Some(Peer::Released), member, member]);
            elements.peers.set(address(peer), kind);
        }
    }

    /// Returns one packet, or an announcement and its packet.
    pub(super) fn packets(&mut self) -> Vec<(Vec<u8>, Origin<'static>)> {
        let own = address(OWN);
        let application = Origin::Socket(0);
        let peer = address(self.pick(&PEERS));
        let local = if peer.is_ipv4() { own } else { address("fd01::9") };
        let is_forwarded = self.role == Role::Gateway && peer.is_ipv4() && self.rng.bool();
        let local = if is_forwarded { address("10.7.0.6") } else { local };
        let datagram =
            |to: &str, from| packets::udp(sockets((own, from), (address(to), 53)), b"data");
        match self.rng.u8(..40) {
            0 => vec![(datagram(ENDPOINT, 7000), Origin::Translated)],
            1 => vec![(datagram(self.pick(&["10.96.0.10", "10.96.0.11"]), 7001), application)],
            2 if self.role == Role::PodWithRedirect => {
                vec![(datagram(self.pick(&["239.1.1.1", "239.2.2.2"]), 7001), application)]
            }
            3 => vec![(packets::tcp(reset_connection(), &[ACK], 1000), application)],
            4 => {
                let connection = sockets((peer, self.new_port()), (local, 80));
                let announcement =
                    (packets::tcp(connection, &[SYN], MAGIC), Origin::Interface("eth0"));
                vec![announcement, (packets::tcp(connection, &[SYN], 1000), Origin::Decrypted)]
            }
            5 if !is_forwarded => {
                let flow = sockets((local, 7002), (peer, self.pick(&[53, 848])));
                vec![(packets::udp(flow, b"IKE"), Origin::Socket(Mark::own(None).value))]
            }
            6..22 => {
                let origin = if is_forwarded { Origin::Interface(LAN) } else { application };
                vec![(self.packet(local, peer), origin)]
            }
            22..31 => vec![(self.packet(peer, local), Origin::Decrypted)],
            _ => vec![(self.packet(peer, local), Origin::Interface("eth0"))],
        }
    }

    fn new_port(&mut self) -> u16 {
        self.next_port += 1;
        self.next_port
    }

    fn packet(&mut self, source: IpAddr, destination: IpAddr) -> Vec<u8> {
        let ports = [53, 80];
        let flow = sockets((source, self.pick(&ports)), (destination, self.pick(&ports)));
        match self.rng.u8(..16) {
            0 => packets::echo_request(source, destination),
            1 => packets::ip(source, destination, GRE, &[0; 8]),
            2 => packets::port_unreachable(
                source,
                destination,
                &packets::udp(flow.reversed(), b"data"),
            ),
            3 => {
                let payload = self.pick(&[&b""[..], b"probe"]);
                packets::udp(sockets((source, 7003), (destination, HELLO_PORT)), payload)
            }
            // The tracer has no states of TCP, so each connection gets one such packet.
            4 if self.probed.insert((source.min(destination), source.max(destination))) => {
                let flags = self.pick(&[SYN, ACK]);
                packets::tcp(
                    sockets((source, PROBE_PORT), (destination, PROBE_PORT)),
                    &[flags],
                    1000,
                )
            }
            5..8 => {
                let flags = self.pick(&[&[SYN][..], &[SYN], &[ACK], &[SYN, ACK], &[RST]]);
                packets::tcp(sockets((source, self.new_port()), (destination, 80)), flags, 1000)
            }
            _ => packets::udp(flow, b"data"),
        }
    }
}
