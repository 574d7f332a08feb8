//! A simulated member host: the member state machine, its packet path and a model of the kernel's
//! packet filtering.

use crds::member_config::{FailureMode, MemberDirection};
use crds::pair_keys::{Owner, PeerKey};
use gm_core::esp::pair_keys::PrivateKey;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use etherparse::PacketBuilder;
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
use gm_core::member::{
    GdoiIdentities, GroupMember, GroupSettings, Protocol, RetryTiming, TrafficPlan,
};
use gm_core::sad::{
    CounterRegistry, Inbound, InstalledDataPlane, Outbound, OutboundOutcome, OuterHeader,
    PacketSink, PeerTable, QueueCount, Route, SendOutcome,
};
use gm_core::spd::Selector;
use gm_sidecar_member::datapath::CipherProvider;

use super::clock::Clock;
use super::credentials::{WildcardPsk, issue_certificate};
use super::nat::Nat;
use super::policy::{GROUP_ID, SECOND_GROUP_ID};
use super::scenario::Scenario;
use super::server;

/// MTU of every link.
const LINK_MTU: u16 = 1500;
/// The number of per-sender replay windows that a member keeps.
const MAX_REPLAY_WINDOWS: usize = 256;

/// Shared, because the selection runs a benchmark.
static CIPHERS: LazyLock<CipherProvider> = LazyLock::new(CipherProvider::select_fastest);

/// Returns the IP address and IKE port of a site's member.
pub(super) fn address(site: usize) -> SocketAddr {
    SocketAddr::from(([10, 1, u8::try_from(site).unwrap_or(u8::MAX), 2], 848))
}

/// Returns the source address of a site's application traffic.
fn application_address(site: usize, scenario: Scenario) -> IpAddr {
    if scenario.ipv6 { [0xfd00, site as u16, 0, 0, 0, 0, 0, 2].into() } else { address(site).ip() }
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
    scenario: Scenario,
    pub(super) nat: Option<Nat>,
    /// Whether the member's clock has jumped or stopped, and the member has not noticed yet.
    pub(super) clock_jumped: bool,
    /// Whether the member was seen in sync with the primary, and no fault has affected it since.
    pub(super) healthy: bool,
    /// Whether the member is between an old and a new access list.
    pub(super) is_switching_rules: bool,
    pub(super) in_sync_since: Option<Instant>,
    /// The Sender-ID of the latest registration with each group.
    pub(super) sender_ids: BTreeMap<u32, Option<u32>>,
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
    /// The SPI and activation time of each key that is ever used for sending.
    activations: Vec<(u32, Instant)>,
    registry: CounterRegistry,
    /// Empty until the first SA with pair keys.
    peers: PeerTable,
    outbound: Outbound,
    inbound: Inbound,
    generation: u64,
}

/// A carrier that collects the packets sent by the packet path.
#[derive(Default)]
struct PacketCollector(Vec<(u8, Vec<u8>)>);

impl PacketSink for PacketCollector {
    fn send(&mut self, route: &Route, burst: &[u8], segment: usize) -> SendOutcome {
        let packets = burst.chunks(segment.max(1));
        self.0.extend(packets.map(|packet| (route.traffic_class, packet.to_vec())));
        SendOutcome::Sent
    }

    fn reply(&mut self, _: &[u8]) {}
}

/// All counters start at 1. Random starts would hide a reused Sender-ID or counter from `NonceOnce`.
fn new_counter_registry() -> CounterRegistry {
    CounterRegistry::new(|_| {})
}

impl Site {
    pub(super) fn new(
        number: usize,
        servers: usize,
        scenario: Scenario,
        mode: FailureMode,
        now: Instant,
    ) -> Self {
        Self {
            number,
            servers,
            scenario,
            nat: (scenario.nat && number > 1).then(Nat::default),
            clock_jumped: false,
            healthy: false,
            is_switching_rules: false,
            in_sync_since: None,
            sender_ids: BTreeMap::new(),
            incarnation: 0,
            member: member(number, servers, scenario, mode, now),
            clock: Clock::new(now),
            frozen_until: None,
            stuck_at: None,
            control_plane_blocked: false,
            unknown_spi: None,
            inbound_counts: (0, 0),
            plan: TrafficPlan::for_unregistered_member(mode == FailureMode::FailClosed, Vec::new()),
            installed: InstalledDataPlane::empty(LINK_MTU),
            activations: Vec::new(),
            peers: PeerTable::default(),
            registry: new_counter_registry(),
            outbound: Outbound::new(Arc::default(), 1),
            inbound: Inbound::new(MAX_REPLAY_WINDOWS),
            generation: 0,
        }
    }

    /// Restarts the member process, which loses all its state.
    pub(super) fn restart(&mut self, mode: FailureMode, now: Instant) {
        self.clock.resume(now);
        *self = Self {
            incarnation: self.incarnation + 1,
            clock: self.clock.clone(),
            nat: self.nat.take(),
            ..Self::new(self.number, self.servers, self.scenario, mode, self.clock.local_time(now))
        };
    }

    /// Returns the member's identity as an administrator writes it.
    pub(super) fn identity(&self) -> String {
        if self.scenario.uses_gdoi(self.number) {
            format!("Address:{}", address(self.number).ip())
        } else {
            format!("FQDN:{}", host_name(self.number))
        }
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
        let (due, _) = self.member.poll_timeout().filter(|_| !self.control_plane_blocked)?;
        Some(self.clock.simulation_time(now, due))
    }

    /// Installs the state machine's current keys and traffic plan, and returns the new data plane.
    pub(super) fn install(&mut self) -> DataPlane {
        let plane = self.member.build_data_plane();
        self.plan = self.member.build_traffic_plan();
        self.is_switching_rules = plane.groups.iter().any(|it| it.transition_rules.is_some());
        self.install_plane(&plane);
        plane
    }

    /// Installs the keys and rules of `plane` in the packet path.
    pub(super) fn install_plane(&mut self, plane: &DataPlane) {
        if self.stuck_at.is_some() {
            return;
        }
        self.generation += 1;
        let sending = plane.associations.iter().filter(|sa| sa.activate_at < sa.stop_sending_at);
        self.activations = sending.map(|sa| (sa.spi.0, sa.activate_at)).collect();
        let installed = InstalledDataPlane::new(
            plane,
            self.generation,
            LINK_MTU,
            &mut self.registry,
            &*CIPHERS,
        );
        self.installed = installed.expect("the member builds a consistent data plane");
        if self.peers.own_key().is_none() && !plane.pair_associations.is_empty() {
            self.peers = build_roster(self.number, self.scenario);
        }
        self.outbound.update_peers(&self.installed, &self.peers);
        self.inbound.update_peers(&self.installed, &self.peers);
        self.inbound.prune_replay_windows(&self.installed);
    }

    /// Simulates resuming from a snapshot taken before any packet was sent, which resets the packet
    /// counters.
    pub(super) fn restore_snapshot(&mut self) {
        self.registry = new_counter_registry();
        let plane = self.member.build_data_plane();
        self.install_plane(&plane);
    }

    pub(super) fn clear_replay_windows(&mut self) {
        self.inbound = Inbound::new(MAX_REPLAY_WINDOWS);
        if self.peers.own_key().is_some() {
            self.peers = build_roster(self.number, self.scenario);
            self.inbound.update_peers(&self.installed, &self.peers);
        }
    }

    /// Returns the SPIs that the member currently uses for sending.
    pub(super) fn sealing_spis(&self, now: Instant) -> BTreeSet<u32> {
        let now = self.clock.local_time(now);
        let sealing = self
            .installed
            .security_associations()
            .iter()
            .filter(|sa| !sa.senders.is_empty() && sa.can_encrypt_at(now));
        let newest = sealing
            .filter_map(|sa| self.installed.outbound_sa(sa.group, sa.association, sa.family, now));
        newest.map(|sa| sa.spi.0).collect()
    }

    /// Returns the simulation time at which the member deletes a key.
    pub(super) fn key_expiry(&self, spi: u32, now: Instant) -> Option<Instant> {
        let sa = self.installed.find_by_spi(gm_core::esp::Spi(spi)).first()?;
        Some(self.clock.simulation_time(now, sa.delete_at))
    }

    /// Returns the SPIs that the member will start to send with later.
    pub(super) fn upcoming_spis(&self, now: Instant) -> BTreeSet<u32> {
        let now = self.clock.local_time(now);
        self.activations.iter().filter(|(_, at)| *at > now).map(|(spi, _)| *spi).collect()
    }

    /// Returns the SPIs of all installed keys.
    pub(super) fn spis(&self) -> impl Iterator<Item = u32> {
        self.installed.security_associations().iter().map(|sa| sa.spi.0)
    }

    /// Returns the member's estimate of the group's pseudotime in milliseconds.
    pub(super) fn pseudotime(&self, group_id: u32, now: Instant) -> Option<u64> {
        let index = self.member.memberships().iter().position(|it| it.group_id() == group_id)?;
        self.installed.pseudotime(index as u16, self.clock.local_time(now))
    }

    /// Sends an application packet with sequence number `number` to `port` at site `to`.
    pub(super) fn send(&mut self, now: Instant, to: usize, port: u16, number: u64) -> Transmission {
        let packet = build_packet(
            [self.number, to].map(|site| application_address(site, self.scenario)),
            port,
            number,
        );
        if self.plan.closed {
            return Transmission::Dropped;
        }
        match treatment(&self.plan, &packet) {
            Some(FlowAction::Protect { .. }) => {}
            Some(FlowAction::Plaintext) | None => return Transmission::Plaintext(packet),
        }
        let mut frame = VirtioHeader::NO_OFFLOAD.encode().to_vec();
        frame.extend_from_slice(&packet);
        self.seal(now, frame)
    }

    /// Passes a frame from the TUN device through the packet path.
    pub(super) fn seal(&mut self, now: Instant, mut frame: Vec<u8>) -> Transmission {
        let mut collector = PacketCollector::default();
        let at = self.clock.local_time(self.stuck_at.unwrap_or(now));
        let outcome = self.outbound.process_packet(&self.installed, at, &mut frame, &mut collector);
        self.outbound.flush(at, &mut collector);
        match outcome {
            OutboundOutcome::Sealed(_) => Transmission::Sealed(collector.0),
            OutboundOutcome::Dropped(DropReason::PolicyPlaintext) => {
                Transmission::Plaintext(frame.split_off(gm_core::ip::virtio::HEADER_LEN))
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
            source: application_address(from, self.scenario),
            destination: application_address(self.number, self.scenario),
            traffic_class: class,
            encapsulation: if self.scenario.raw_esp {
                Encapsulation::Raw
            } else {
                Encapsulation::Udp
            },
        };
        let range = self
            .inbound
            .process_packet(&self.installed, self.clock.local_time(now), &outer, &mut bytes)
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
        let number = inner.last_chunk();
        let number = number.ok_or(DropReason::InnerMalformed)?;
        Ok(u64::from_be_bytes(*number))
    }
}

fn host_name(site: usize) -> String {
    format!("m-{site}.member.getvpn")
}

fn member(
    number: usize,
    servers: usize,
    scenario: Scenario,
    mode: FailureMode,
    now: Instant,
) -> GroupMember {
    // Rotate the list so that members prefer different key servers.
    let key_servers: Vec<_> =
        (0..servers).map(|server| server::address((server + number) % servers)).collect();
    let settings = |group_id| GroupSettings {
        scope: None,
        gdoi_certificate: None,
        group_id,
        protocol: if scenario.uses_gdoi(number) {
            Protocol::Gdoi(GdoiIdentities {
                group: Identification::from_group_id(group_id),
                member: None,
                key_servers: Vec::new(),
            })
        } else {
            Protocol::GIkev2
        },
        key_servers: key_servers.clone(),
        identity: Identification::from_fqdn(&host_name(number)),
        key_server_identities: vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
        credentials: if scenario.certificates && !scenario.uses_gdoi(number) {
            Credentials::Certificate(issue_certificate(&host_name(number)))
        } else {
            Credentials::PreSharedKey(WildcardPsk::default().0)
        },
        proposals: IkeProposal::DEFAULT[usize::from(!scenario.ml_kem)..].to_vec(),
        nat_traversal: NatTraversal::Auto,
        bypass: Vec::new(),
        direction: MemberDirection::Inherit,
        queues: QueueCount::ONE,
        timing: RetryTiming::default(),
    };
    let groups = scenario.two_groups.then_some(SECOND_GROUP_ID).into_iter().chain([GROUP_ID]);
    GroupMember::new(groups.map(settings).collect(), mode, Vec::new(), now)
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

/// Builds a UDP packet whose payload is the sequence number `number`.
fn build_packet(addresses: [IpAddr; 2], port: u16, number: u64) -> Vec<u8> {
    let ip = match addresses {
        [IpAddr::V4(from), IpAddr::V4(to)] => PacketBuilder::ipv4(from.octets(), to.octets(), 64),
        [IpAddr::V6(from), IpAddr::V6(to)] => PacketBuilder::ipv6(from.octets(), to.octets(), 64),
        _ => unreachable!("all sites use one IP version"),
    };
    let mut packet = Vec::new();
    ip.udp(5000, port).write(&mut packet, &number.to_be_bytes()).expect("a small packet");
    packet
}

/// A member keeps its key when it restarts.
fn build_roster(own: usize, scenario: Scenario) -> PeerTable {
    const MAX_SITES: usize = 5;
    let key = |site: usize| PrivateKey::new(&[site as u8 + 1; 32]).expect("a scalar");
    let mut peers = PeerTable::new(key(own));
    for site in 0..MAX_SITES {
        let public = PeerKey::new(Owner(0), key(site).public());
        for group in [GROUP_ID, SECOND_GROUP_ID] {
            peers.set(group, application_address(site, scenario).into(), Some(public));
        }
    }
    peers
}
