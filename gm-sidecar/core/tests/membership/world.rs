//! Discrete-event test harness with one member, several key servers and a simulated network.

use crds::member_config::{FailureMode, MemberDirection};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use test_support::SeededEntropy;
use test_support::SinglePsk;

use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::identity::IdentityPattern;
use gikev2::exchange::proposal::IkeProposal;
use gikev2::initiator::NatTraversal;
use gikev2::rekey;
use gikev2::responder::{self, RegistrationRejection, Responder};
use gikev2::wire::{IdType, Identification, NotifyType, Proposal};
use gikev2::{Secret, Transmit};
use gm_core::member::{
    GroupMember, GroupReport, GroupSettings, MemberEvent, MemberEventKind, Protocol, RetryTiming,
};
use gm_core::sad::QueueCount;

use super::group::Group;

const MEMBER: &str = "m-1.member.getvpn";
const KEY: &[u8] = b"a pre-shared key for the tests..";
/// One-way network delay.
const NETWORK_DELAY: Duration = Duration::from_millis(5);

pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    /// Whether the server sends and receives datagrams.
    pub(crate) up: bool,
    pub(crate) rejection: Option<RegistrationRejection>,
    /// Number of datagrams that the server received while up.
    pub(crate) received: u32,
    responder: Responder,
}

struct InFlightPacket {
    to_server: bool,
    source: SocketAddr,
    destination: SocketAddr,
    payload: Vec<u8>,
}

pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) start: Instant,
    /// The member's wall clock, in seconds of UNIX time.
    pub(crate) wall_clock: u64,
    pub(crate) entropy: SeededEntropy,
    pub(crate) member: GroupMember,
    pub(crate) servers: Vec<Server>,
    pub(crate) groups: Vec<Group>,
    pub(crate) events: Vec<MemberEventKind>,
    /// Start time and key server of each registration attempt.
    pub(crate) attempts: Vec<(Instant, SocketAddr)>,
    /// Identities of the members that left the group.
    pub(crate) left: Vec<Identification>,
    pub(crate) leave_reasons: Vec<NotifyType>,
    /// Whether the member's `handle_timeout` runs only at its requested deadlines, as in
    /// production. Otherwise it runs on every event.
    pub(crate) exact_timers: bool,
    /// The member's source address for registrations.
    pub(crate) own_address: SocketAddr,
    /// The member's address after NAT, if NAT is simulated.
    pub(crate) nat_address: Option<SocketAddr>,
    /// Send time and destination of each NAT keepalive.
    pub(crate) keep_alives: Vec<(Instant, SocketAddr)>,
    /// Exchange types of the member's requests. Only meaningful for ports other than 4500.
    pub(crate) requests: Vec<u8>,
    /// The capabilities (SAg) in the last registration.
    pub(crate) capabilities: Vec<Proposal>,
    /// The SPIs that each registration reported as nearly exhausted.
    pub(crate) reported_spis: Vec<Vec<u32>>,
    /// The IKE SA of the last registration at the first key server.
    ike_sa: Option<responder::IkeSaHandle>,
    /// Number of in-band rekeys that the member acknowledged.
    pub(crate) confirmed_inband: u32,
    /// Delay of responses to pseudotime queries.
    pub(crate) time_response_delay: Duration,
    /// The acknowledgement key from the last registration.
    acknowledgement_key: Option<Secret>,
    /// The rekey acknowledgements that the member sent.
    pub(crate) acknowledgements: Vec<Vec<u8>>,
    in_flight: BTreeMap<(Instant, u64), InFlightPacket>,
    serial: u64,
}

pub(crate) fn member_address() -> SocketAddr {
    SocketAddr::from(([10, 1, 0, 2], 848))
}

pub(crate) fn server_address(index: u8) -> SocketAddr {
    SocketAddr::from(([172, 20, index, 2], 848))
}

/// Returns the settings for a group with `servers` key servers.
pub(crate) fn settings(group_id: u32, servers: u8) -> GroupSettings {
    GroupSettings {
        scope: None,
        gdoi_certificate: None,
        group_id,
        protocol: Protocol::GIkev2,
        key_servers: (0..servers).map(server_address).collect(),
        identity: Identification::from_fqdn(MEMBER),
        key_server_identities: vec![IdentityPattern::new(IdType::FQDN, "*.keyserver.getvpn")],
        credentials: Credentials::PreSharedKey(Secret::from_slice(KEY)),
        proposals: IkeProposal::DEFAULT.to_vec(),
        nat_traversal: NatTraversal::Auto,
        bypass: Vec::new(),
        direction: MemberDirection::Inherit,
        queues: QueueCount::ONE,
        timing: RetryTiming::default(),
    }
}

impl World {
    /// Creates a fail-close member of group 7 and `servers` key servers. The group has one active
    /// TEK with a one-hour lifetime.
    pub(crate) fn new(servers: u8) -> Self {
        Self::with_settings(vec![settings(7, servers)], servers)
    }

    /// Creates a member with these group settings, and `servers` key servers.
    pub(crate) fn with_settings(settings: Vec<GroupSettings>, servers: u8) -> Self {
        let now = Instant::now();
        let mut entropy = SeededEntropy::new(1);
        let groups = settings
            .iter()
            .map(|settings| {
                let mut group = Group::new(settings.group_id, now);
                let spi = 0x1000 + settings.group_id * 0x100;
                group.add_tek(spi, now, Duration::from_secs(3600));
                group
            })
            .collect();
        let servers = (0..servers)
            .map(|index| {
                let name = format!("ks-{index}.keyserver.getvpn");
                let mut config = responder::Config::new(Identification::from_fqdn(&name));
                config.pre_shared_keys = Some(Box::new(SinglePsk {
                    identity: Identification::from_fqdn(MEMBER),
                    key: Secret::from_slice(KEY),
                }));
                Server {
                    address: server_address(index),
                    up: true,
                    rejection: None,
                    received: 0,
                    responder: Responder::new(config, now, &mut entropy),
                }
            })
            .collect();
        Self {
            now,
            start: now,
            wall_clock: 1_782_864_000,
            entropy,
            member: GroupMember::new(settings, FailureMode::FailClosed, Vec::new(), now),
            servers,
            groups,
            events: Vec::new(),
            attempts: Vec::new(),
            left: Vec::new(),
            leave_reasons: Vec::new(),
            exact_timers: false,
            own_address: member_address(),
            nat_address: None,
            keep_alives: Vec::new(),
            requests: Vec::new(),
            capabilities: Vec::new(),
            reported_spis: Vec::new(),
            ike_sa: None,
            confirmed_inband: 0,
            time_response_delay: Duration::ZERO,
            acknowledgement_key: None,
            acknowledgements: Vec::new(),
            in_flight: BTreeMap::new(),
            serial: 0,
        }
    }

    /// Creates a simulation in which the member has just registered.
    pub(crate) fn registered(servers: u8) -> Self {
        let mut world = Self::new(servers);
        world.run_until_registered();
        world
    }

    /// Creates a simulation whose key servers also serve a group that the member has not joined.
    pub(crate) fn with_spare_group(servers: u8, group_id: u32) -> Self {
        let mut world = Self::new(servers);
        let mut group = Group::new(group_id, world.now);
        group.add_tek(0x1000 + group_id * 0x100, world.now, Duration::from_secs(3600));
        world.groups.push(group);
        world
    }

    /// Calls [`World::with_spare_group`] and runs until the member has registered.
    pub(crate) fn registered_with_spare_group(servers: u8, group_id: u32) -> Self {
        let mut world = Self::with_spare_group(servers, group_id);
        world.run_until_registered();
        world
    }

    pub(crate) fn run_until_registered(&mut self) {
        let before = self.status().registrations;
        for _ in 0..6000 {
            self.run_for(Duration::from_millis(100));
            if self.status().registrations > before {
                return;
            }
        }
        panic!("no registration within ten minutes: {:?}", self.events);
    }

    /// Returns the status of the first group.
    pub(crate) fn status(&self) -> GroupReport {
        self.member.status(self.now).remove(0)
    }

    /// Returns the SPIs of all SAs in the data plane.
    pub(crate) fn spis(&self) -> Vec<u32> {
        let plane = self.member.build_data_plane();
        plane.associations.iter().map(|sa| sa.spi.0).collect()
    }

    /// Returns the SPIs of the keys that the member can currently send with.
    pub(crate) fn outbound_spis(&self) -> Vec<u32> {
        let plane = self.member.build_data_plane();
        let active = plane.associations.iter().filter(|sa| {
            sa.activate_at <= self.now && self.now < sa.stop_sending_at && !sa.sender_ids.is_empty()
        });
        active.map(|sa| sa.spi.0).collect()
    }

    pub(crate) fn set_servers_up(&mut self, up: bool) {
        self.servers.iter_mut().for_each(|server| server.up = up);
    }

    pub(crate) fn has_event(&self, predicate: impl Fn(&MemberEventKind) -> bool) -> bool {
        self.events.iter().any(predicate)
    }

    /// Delivers rekey datagrams to the member from the first key server's address.
    pub(crate) fn deliver_rekey(&mut self, datagrams: &[Vec<u8>]) {
        for datagram in datagrams {
            self.member.handle_datagram(
                self.now,
                self.wall_clock,
                member_address(),
                server_address(0),
                datagram,
                &mut self.entropy,
            );
        }
        self.drain_outputs();
    }

    /// Sends an in-band rekey from the first key server.
    pub(crate) fn rekey_inband(&mut self, rekey: &responder::InbandRekey) {
        let ike_sa = self.ike_sa.expect("a registration");
        self.servers[0]
            .responder
            .send_inband_rekey(self.now, ike_sa, rekey, &mut self.entropy)
            .expect("an established IKE SA");
        self.run_for(4 * NETWORK_DELAY);
    }

    /// Runs the simulation for `time`.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.drain_outputs();
            let packet = self.in_flight.keys().next().map(|(due, _)| *due);
            let member = self.member.poll_timeout().map(|(due, _)| due);
            let servers = self
                .servers
                .iter()
                .filter_map(|server| server.responder.poll_timeout())
                .map(|(due, _)| due);
            let next = servers.chain(packet).chain(member).min();
            let Some(next) = next.filter(|next| *next <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            while let Some(entry) = self.in_flight.first_entry()
                && entry.key().0 <= self.now
            {
                let packet = entry.remove();
                self.deliver(packet);
                self.drain_outputs();
            }
            for server in &mut self.servers {
                server.responder.handle_timeout(self.now, &mut self.entropy);
            }
            let due = self.member.poll_timeout();
            if !self.exact_timers || due.is_some_and(|(due, _)| due <= self.now) {
                self.member.handle_timeout(self.now, &mut self.entropy);
            }
        }
    }

    fn drain_outputs(&mut self) {
        loop {
            while let Some((index, remote)) = self.member.poll_connect() {
                self.attempts.push((self.now, remote));
                let membership = &mut self.member.memberships_mut()[index];
                membership.connect_to_key_server(
                    self.now,
                    self.own_address,
                    remote,
                    &mut self.entropy,
                );
            }
            while let Some(MemberEvent { kind, .. }) = self.member.poll_event() {
                self.events.push(kind);
            }
            let mut quiet = true;
            while let Some(transmit) = self.member.poll_transmit() {
                quiet = false;
                if transmit.payload == [0xff] {
                    self.keep_alives.push((self.now, transmit.remote));
                }
                if let (Some(exchange), Some(flags)) =
                    (transmit.payload.get(18), transmit.payload.get(19))
                    && flags & 0x20 == 0
                {
                    self.requests.push(*exchange);
                }
                if transmit.payload.get(18) == Some(&240) {
                    self.acknowledgements.push(transmit.payload.clone());
                }
                self.send(true, transmit);
            }
            for index in 0..self.servers.len() {
                while let Some(event) = self.servers[index].responder.poll_event() {
                    quiet = false;
                    self.handle_server_event(index, event);
                }
                while let Some(transmit) = self.servers[index].responder.poll_transmit() {
                    quiet = false;
                    if self.servers[index].up {
                        self.send(false, transmit);
                    }
                }
            }
            if quiet && self.member.poll_connect().is_none() {
                return;
            }
        }
    }

    fn handle_server_event(&mut self, index: usize, event: responder::Event) {
        match event {
            responder::Event::Registration { handle, request } => {
                self.acknowledgement_key = Some(request.acknowledgement_key.clone_secret());
                self.ike_sa = (index == 0).then(|| handle.ike_sa());
                let used = request.used_traffic_keys.iter().map(|spi| spi.0);
                self.reported_spis.push(used.collect());
                self.capabilities = request.capabilities.clone().unwrap_or_default();
                let server = &mut self.servers[index];
                let entropy = &mut self.entropy;
                let group = self
                    .groups
                    .iter_mut()
                    .find(|group| Identification::from_group_id(group.id) == request.group);
                let result = match (server.rejection, group) {
                    (Some(rejection), _) => {
                        server.responder.reject(self.now, handle, rejection, entropy)
                    }
                    (None, Some(group)) => {
                        let grant = group.grant(self.now);
                        server.responder.accept(self.now, handle, grant, entropy)
                    }
                    (None, None) => {
                        let rejection = RegistrationRejection::InvalidGroupId;
                        server.responder.reject(self.now, handle, rejection, entropy)
                    }
                };
                result.expect("an open request");
            }
            responder::Event::Left { identity, reason, .. } => {
                self.left.push(identity);
                self.leave_reasons.push(reason);
            }
            responder::Event::InbandRekeyed { .. } => self.confirmed_inband += 1,
            _ => {}
        }
    }

    fn send(&mut self, to_server: bool, transmit: Transmit) {
        self.send_with_delay(NETWORK_DELAY, to_server, transmit);
    }

    fn send_with_delay(&mut self, delay: Duration, to_server: bool, transmit: Transmit) {
        self.serial += 1;
        let packet = InFlightPacket {
            to_server,
            source: transmit.local,
            destination: transmit.remote,
            payload: transmit.payload,
        };
        self.in_flight.insert((self.now + delay, self.serial), packet);
    }

    fn deliver(&mut self, packet: InFlightPacket) {
        let mut local = packet.destination;
        let mut remote = packet.source;
        if let Some(nat_address) = self.nat_address {
            if packet.to_server {
                remote.set_ip(nat_address.ip());
            } else {
                local.set_ip(member_address().ip());
            }
        }
        if !packet.to_server {
            self.member.handle_datagram(
                self.now,
                self.wall_clock,
                local,
                remote,
                &packet.payload,
                &mut self.entropy,
            );
            return;
        }
        let server = self.servers.iter_mut().find(|server| server.address.ip() == local.ip());
        if let Some(server) = server.filter(|server| server.up) {
            server.received += 1;
            if let Ok(query) = rekey::time::parse(&packet.payload) {
                let key = self.acknowledgement_key.as_ref().expect("a registration");
                // Only the key of the last registration is kept, so checks for other groups get no
                // response.
                if query.rekey_position().is_some() && !query.verify(key) {
                    return;
                }
                assert!(query.verify(key));
                let pseudotime_ms = self.groups[0].pseudotime_ms(self.now);
                let response = Transmit {
                    local,
                    remote,
                    payload: query.build_response(pseudotime_ms, key).expect("a message"),
                };
                self.send_with_delay(self.time_response_delay, false, response);
                return;
            }
            server.responder.handle_datagram(
                self.now,
                0,
                local,
                remote,
                &packet.payload,
                &mut self.entropy,
            );
        }
    }
}
