//! A simulated member host: the member state machine, its packet path and a model of the kernel's
//! packet filtering.

use crds::member_config::{FailureMode, MemberDirection};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::IkeProposal;
use gikev2::initiator::NatTraversal;
use gikev2::wire::{IdType, Identification};
use gm_core::DataPlane;
use gm_core::drop_reason::DropReason;
use gm_core::esp::Encapsulation;
use gm_core::ip::header::Header;
use gm_core::ip::virtio::VirtioHeader;
use gm_core::member::traffic_plan::FlowAction;
use gm_core::member::{GroupMember, GroupSettings, RetryTiming, TrafficPlan};
use gm_core::sad::{
    CounterRegistry, Inbound, InstalledDataPlane, Outbound, OutboundOutcome, OuterHeader,
    PacketSink, QueueCount, Route, SendOutcome,
};
use gm_core::spd::Selector;
use gm_sidecar::datapath::CipherProvider;

use super::clock::Clock;
use super::policy::GROUP_ID;
use super::server;

/// MTU of every link.
const LINK_MTU: u16 = 1500;
/// The number of per-sender replay windows that a member keeps.
const MAX_REPLAY_WINDOWS: usize = 256;

/// Returns the IP address and IKE port of a site's member.
pub(super) fn address(site: usize) -> SocketAddr {
    SocketAddr::from(([10, 1, u8::try_from(site).unwrap_or(u8::MAX), 2], 848))
}

/// Returns the index in `0..sites` of the site with address `ip`.
pub(super) fn find_by_ip(ip: IpAddr, sites: usize) -> Option<usize> {
    (0..sites).find(|site| address(*site).ip() == ip)
}

/// Returns the FQDN identity of a site's member.
pub(super) fn name(site: usize) -> String {
    format!("m-{site}.member.getvpn")
}

/// The result of passing an application packet through the firewall and the packet path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transmission {
    /// The packet was encrypted into these ESP packets, each paired with its traffic class.
    Sealed(Vec<(u8, Vec<u8>)>),
    /// The packet is sent unencrypted.
    Plaintext(Vec<u8>),
    Dropped,
}

/// A simulated host that runs a member.
pub(super) struct Site {
    number: usize,
    servers: usize,
    /// The number of times the member process has restarted.
    pub(super) incarnation: u32,
    pub(super) member: GroupMember,
    /// The host's local clock. All times passed to or from the member and its packet path use this
    /// clock.
    pub(super) clock: Clock,
    pub(super) frozen_until: Option<Instant>,
    /// If set, the packet path's clock is stuck at this time and no new keys are installed.
    pub(super) stuck_at: Option<Instant>,
    /// Whether the member is cut off from the control plane.
    pub(super) control_plane_blocked: bool,
    /// The SPI, source and destination of the last received ESP packet with an unknown SPI.
    pub(super) unknown_spi: Option<(gm_core::esp::Spi, IpAddr, IpAddr)>,
    /// The number of packets rejected by time-based anti-replay, and the number accepted.
    pub(super) inbound_counts: (u64, u64),
    plan: TrafficPlan,
    installed: InstalledDataPlane,
    registry: CounterRegistry,
    outbound: Outbound,
    inbound: Inbound,
    generation: u64,
    provider: CipherProvider,
}

/// A carrier that collects the packets sent by the packet path.
#[derive(Default)]
struct PacketCollector(Vec<(u8, Vec<u8>)>);

impl PacketSink for PacketCollector {
    fn send(&mut self, route: &Route, burst: &[u8], segment: usize) -> SendOutcome {
        let packets = burst.chunks(segment.max(1));
        self.0
            .extend(packets.map(|packet| (route.traffic_class, packet.to_vec())));
        SendOutcome::Sent
    }

    fn reply(&mut self, _: &[u8]) {}
}

impl Site {
    pub(super) fn new(number: usize, servers: usize, mode: FailureMode, now: Instant) -> Self {
        Self {
            number,
            servers,
            incarnation: 0,
            member: member(number, servers, mode, now),
            clock: Clock::new(now),
            frozen_until: None,
            stuck_at: None,
            control_plane_blocked: false,
            unknown_spi: None,
            inbound_counts: (0, 0),
            plan: TrafficPlan::for_unregistered_member(mode == FailureMode::FailClosed, Vec::new()),
            installed: InstalledDataPlane::empty(LINK_MTU),
            registry: CounterRegistry::default(),
            outbound: Outbound::new(Arc::default(), 1),
            inbound: Inbound::new(MAX_REPLAY_WINDOWS),
            generation: 0,
            provider: CipherProvider::select_fastest(),
        }
    }

    /// Restarts the member process, which loses all its state.
    pub(super) fn restart(&mut self, mode: FailureMode, now: Instant) {
        let (incarnation, clock) = (self.incarnation + 1, self.clock);
        *self = Self::new(self.number, self.servers, mode, clock.local_time(now));
        (self.incarnation, self.clock) = (incarnation, clock);
    }

    /// Returns whether the member is running rather than frozen.
    pub(super) fn is_running(&self, now: Instant) -> bool {
        self.frozen_until.is_none_or(|until| until <= now)
    }

    /// Returns whether the member is running and receives control plane messages.
    pub(super) fn is_control_plane_active(&self, now: Instant) -> bool {
        self.is_running(now) && !self.control_plane_blocked
    }

    /// Returns the simulation time of the member's next wake-up.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        if !self.is_running(now) {
            return self.frozen_until;
        }
        let (due, _) = self
            .member
            .poll_timeout()
            .filter(|_| !self.control_plane_blocked)?;
        Some(self.clock.simulation_time(due))
    }

    /// Installs the state machine's current keys and traffic plan, and returns the new data plane.
    pub(super) fn install(&mut self) -> DataPlane {
        let plane = self.member.build_data_plane();
        self.plan = self.member.build_traffic_plan();
        self.install_plane(&plane);
        plane
    }

    /// Installs the keys and rules of `plane` in the packet path.
    pub(super) fn install_plane(&mut self, plane: &DataPlane) {
        if self.stuck_at.is_some() {
            return;
        }
        self.generation += 1;
        let installed = InstalledDataPlane::new(
            plane,
            self.generation,
            LINK_MTU,
            &mut self.registry,
            &self.provider,
        );
        // Ignore an inconsistent data plane, as the real member does.
        if let Ok(installed) = installed {
            self.installed = installed;
            self.inbound.prune_replay_windows(&self.installed);
        }
    }

    /// Simulates resuming from a snapshot taken before any packet was sent, which resets the packet
    /// counters.
    pub(super) fn restore_snapshot(&mut self) {
        self.registry = CounterRegistry::default();
        let plane = self.member.build_data_plane();
        self.install_plane(&plane);
    }

    /// Returns the SPI that the member currently uses for sending.
    pub(super) fn sealing_spi(&self, now: Instant) -> Option<u32> {
        let now = self.clock.local_time(now);
        let sealing = self
            .installed
            .security_associations()
            .iter()
            .filter(|sa| !sa.senders.is_empty() && sa.can_encrypt_at(now));
        sealing.map(|sa| sa.spi.0).find(|spi| {
            let group = self.installed.find_by_spi(gm_core::esp::Spi(*spi)).first();
            group.is_some_and(|sa| {
                self.installed
                    .outbound_sa(sa.group, sa.association, sa.family, now)
                    .is_some_and(|newest| newest.spi == sa.spi)
            })
        })
    }

    /// Returns the SPIs of all installed keys.
    pub(super) fn spis(&self) -> impl Iterator<Item = u32> {
        self.installed
            .security_associations()
            .iter()
            .map(|sa| sa.spi.0)
    }

    /// Returns the member's estimate of the group's pseudotime in milliseconds.
    pub(super) fn pseudotime(&self, now: Instant) -> Option<u64> {
        self.installed.pseudotime(0, self.clock.local_time(now))
    }

    /// Sends an application packet with sequence number `number` to `port` at site `to`.
    pub(super) fn send(&mut self, now: Instant, to: usize, port: u16, number: u64) -> Transmission {
        let packet = build_packet(self.number, to, port, number);
        if self.plan.closed {
            return Transmission::Dropped;
        }
        match treatment(&self.plan, &packet) {
            Some(FlowAction::Protect { .. }) => {}
            Some(FlowAction::Plaintext) | None => return Transmission::Plaintext(packet),
        }
        let mut frame = VirtioHeader::NO_OFFLOAD.encode().to_vec();
        frame.extend_from_slice(&packet);
        let mut collector = PacketCollector::default();
        let at = self.clock.local_time(self.stuck_at.unwrap_or(now));
        let outcome = self
            .outbound
            .process_packet(&self.installed, at, &mut frame, &mut collector);
        self.outbound.flush(at, &mut collector);
        match outcome {
            OutboundOutcome::Sealed(_) => Transmission::Sealed(collector.0),
            OutboundOutcome::Dropped(DropReason::PolicyPlaintext) => {
                Transmission::Plaintext(packet)
            }
            OutboundOutcome::Dropped(_) | OutboundOutcome::Ignored => Transmission::Dropped,
        }
    }

    /// Processes an ESP packet from site `from`. Returns the sequence number in its payload, or the
    /// drop reason.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        from: usize,
        class: u8,
        mut bytes: Vec<u8>,
    ) -> Result<u64, DropReason> {
        let outer = OuterHeader {
            source: address(from).ip(),
            destination: address(self.number).ip(),
            traffic_class: class,
            encapsulation: Encapsulation::Udp,
        };
        let range = self
            .inbound
            .process_packet(
                &self.installed,
                self.clock.local_time(now),
                &outer,
                &mut bytes,
            )
            .map_err(|rejection| {
                if let (DropReason::UnknownSpi, Some(spi)) = (rejection.reason, rejection.spi) {
                    self.unknown_spi = Some((spi, outer.source, outer.destination));
                }
                if rejection.reason == DropReason::OutsideTimeWindow {
                    self.inbound_counts.0 += 1;
                }
                rejection.reason
            })?;
        self.inbound_counts.1 += 1;
        let inner = bytes.get(range).unwrap_or_default();
        let number = inner.get(SEQUENCE_OFFSET..).and_then(<[u8]>::first_chunk);
        let number = number.ok_or(DropReason::InnerMalformed)?;
        Ok(u64::from_be_bytes(*number))
    }
}

fn member(number: usize, servers: usize, mode: FailureMode, now: Instant) -> GroupMember {
    // Rotate the list so that members prefer different key servers.
    let key_servers = (0..servers)
        .map(|server| server::address((server + number) % servers))
        .collect();
    let settings = GroupSettings {
        gdoi_certificate: None,
        group_id: GROUP_ID,
        protocol: gm_core::member::Protocol::GIkev2,
        key_servers,
        identity: Identification::from_fqdn(&name(number)),
        key_server_identities: vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
        credentials: Credentials::PreSharedKey(server::shared_key()),
        proposals: IkeProposal::DEFAULT.to_vec(),
        nat_traversal: NatTraversal::Auto,
        bypass: Vec::new(),
        direction: MemberDirection::Inherit,
        queues: QueueCount::ONE,
        timing: RetryTiming {
            retry_max: Duration::from_secs(15),
            ..RetryTiming::default()
        },
    };
    GroupMember::new(vec![settings], mode, Vec::new(), now)
}

/// Returns the treatment of the first traffic plan entry that matches `packet`.
fn treatment(plan: &TrafficPlan, packet: &[u8]) -> Option<FlowAction> {
    let header = Header::parse(packet).ok()?;
    let (source_port, destination_port) = header.ports?;
    let matches = |selector: &Selector| {
        selector.source.contains(header.source)
            && selector.destination.contains(header.destination)
            && selector.protocol.is_none_or(|it| it == header.protocol)
            && selector.source_ports.contains(&source_port)
            && selector.destination_ports.contains(&destination_port)
    };
    let entry = plan.entries.iter().find(|entry| matches(&entry.selector))?;
    Some(entry.treatment)
}

/// The offset of the sequence number in an inner packet, right after the IPv4 and UDP headers.
const SEQUENCE_OFFSET: usize = 28;

/// Builds an IPv4 UDP packet whose payload is the sequence number `number`.
fn build_packet(from: usize, to: usize, port: u16, number: u64) -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 36, 0, 0, 0x40, 0, 64, 17, 0, 0];
    for end in [from, to] {
        if let IpAddr::V4(address) = address(end).ip() {
            packet.extend(address.octets());
        }
    }
    let word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], pair[1]]));
    let sum: u32 = packet.chunks(2).map(word).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    let checksum = !((sum & 0xffff) + (sum >> 16)) as u16;
    packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    packet.extend([0x13, 0x88]);
    packet.extend(port.to_be_bytes());
    packet.extend([0, 16, 0, 0]);
    packet.extend(number.to_be_bytes());
    packet
}
