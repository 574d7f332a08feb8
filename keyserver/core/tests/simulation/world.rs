//! A deterministic, seeded simulation. Key servers share an idealised replicated log, members run
//! the real protocol over a simulated network, and the clock jumps from event to event.

mod certificate_auth;
mod entropy;
mod events;
mod group_policy;
mod router;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crds::policy::{GroupPolicy, ValidatedPolicy};
use gikev2::exchange::authentication::PreSharedKeys;
use gikev2::responder::Limits;
use gikev2::wire::Identification;
use gikev2::{Secret, Transmit};
use keyserver_core::audit::{AuditEvent, RejectionCause};
use keyserver_core::election::Verdict;
use keyserver_core::outcome::Outcome;
use keyserver_core::server::{AdminError, AdminRequest, AdminResponse, Config, KeyServer, Role};
use keyserver_core::state::State;
use keyserver_core::state::command::{Action, Command};
use test_support::SeededEntropy;

pub(crate) use certificate_auth::CertificateName;
pub(crate) use entropy::{ed25519_key, rsa_key};
pub(crate) use group_policy::{GROUP, multicast, policy};
pub(crate) use router::Router;
pub(crate) use test_support::member::{GROUP_ID, Member, START_UNIX_MS, shared_key};

/// A single pre-shared key for all members, so that only the group policy decides which members may
/// join.
struct SharedMemberPsk(Secret);

impl PreSharedKeys for SharedMemberPsk {
    fn key(&self, _: &Identification) -> Option<&Secret> {
        Some(&self.0)
    }
}

/// A single pre-shared key for all GDOI routers.
struct SharedRouterPsk(Secret);

impl gdoi::responder::PreSharedKeys for SharedRouterPsk {
    fn key(&self, _: IpAddr) -> Option<&Secret> {
        Some(&self.0)
    }
}

pub(crate) struct Node {
    pub(crate) server: KeyServer,
    pub(crate) up: bool,
    applied: usize,
    /// Whether the key server receives log entries.
    pub(crate) receives_log: bool,
}

pub(crate) struct World {
    pub(crate) now: Instant,
    start: Instant,
    pub(crate) entropy: SeededEntropy,
    pub(crate) nodes: Vec<Node>,
    pub(crate) leader: Option<usize>,
    pub(crate) log: Vec<Vec<u8>>,
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) members: BTreeMap<IpAddr, Member>,
    /// GDOI members, keyed by address.
    pub(crate) routers: BTreeMap<IpAddr, Router>,
    network: VecDeque<Transmit>,
    /// A packet loss hook that returns `true` for datagrams to drop.
    pub(crate) should_drop: Box<dyn FnMut(&Transmit) -> bool>,
    /// Number of further proposals to commit. Proposals are dropped once this reaches zero.
    pub(crate) commit_budget: usize,
    /// Whether to assert continuously that every member can decrypt the traffic of every other
    /// member.
    pub(crate) expects_traffic: bool,
    pub(crate) audit: Vec<AuditEvent>,
    /// Whether the simulation generates a signing key when a key server requests it.
    pub(crate) generates_signing_keys: bool,
    /// Indices of the key servers that were given a generated signing key.
    pub(crate) signing_key_requesters: Vec<usize>,
    pub(crate) rekey_senders: BTreeSet<IpAddr>,
    /// IKE responder limits for key servers that are started from now on.
    pub(crate) limits: Limits,
}

pub(crate) fn server_address(node: usize) -> SocketAddr {
    SocketAddr::from(([172, 20, u8::try_from(node).expect("the node index fits in u8"), 2], 848))
}

impl World {
    /// Creates a simulation with `nodes` key servers. The first key server is the primary.
    pub(crate) fn new(nodes: usize, seed: u64) -> Self {
        let now = Instant::now();
        let mut world = Self {
            now,
            start: now,
            entropy: SeededEntropy::new(seed),
            nodes: Vec::new(),
            leader: None,
            log: Vec::new(),
            outcomes: Vec::new(),
            members: BTreeMap::new(),
            routers: BTreeMap::new(),
            network: VecDeque::new(),
            should_drop: Box::new(|_| false),
            commit_budget: usize::MAX,
            expects_traffic: false,
            audit: Vec::new(),
            generates_signing_keys: true,
            signing_key_requesters: Vec::new(),
            rekey_senders: BTreeSet::new(),
            limits: Limits::default(),
        };
        for node in 0..nodes {
            let server = world.build_key_server(node, State::new());
            world.nodes.push(Node { server, up: true, applied: 0, receives_log: true });
        }
        world.elect(Some(0));
        world
    }

    fn build_key_server(&mut self, node: usize, state: State) -> KeyServer {
        let identity = Identification::from_fqdn(&format!("ks-{node}.keyserver.getvpn"));
        let mut responder = gikev2::responder::Config::new(identity);
        responder.limits = self.limits;
        responder.pre_shared_keys = Some(Box::new(SharedMemberPsk(shared_key())));
        let config = Config {
            name: format!("ks-{node}"),
            addresses: vec![server_address(node).ip()],
            port: 848,
            fragment_size: 1_200,
            enforce_certificate_expiry: true,
            responder,
        };
        let unix_ms = self.unix_ms();
        let mut server = KeyServer::new(config, state, self.now, unix_ms, &mut self.entropy);
        server.enable_gdoi(Box::new(SharedRouterPsk(shared_key())));
        server
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        START_UNIX_MS
            + u64::try_from((self.now - self.start).as_millis())
                .expect("the elapsed milliseconds fit in u64")
    }

    /// Adds a key server that has an empty state and does not receive the log yet. Returns its
    /// index.
    pub(crate) fn add_key_server(&mut self) -> usize {
        let number = self.nodes.len();
        let server = self.build_key_server(number, State::new());
        self.nodes.push(Node { server, up: true, applied: 0, receives_log: false });
        let leader = self.leader;
        self.elect(leader);
        number
    }

    /// Makes `leader` the primary. With `None`, all key servers lose the quorum.
    pub(crate) fn elect(&mut self, leader: Option<usize>) {
        self.leader = leader;
        for index in 0..self.nodes.len() {
            let role = match leader {
                Some(leader) if leader == index => Role::Primary,
                Some(leader) => Role::Secondary { primary: Some(format!("ks-{leader}")) },
                None => Role::NoQuorum,
            };
            let node = &mut self.nodes[index];
            if node.up {
                node.server.handle_role_update(
                    self.now,
                    role,
                    Verdict::KeepKeys,
                    &mut self.entropy,
                );
            }
        }
    }

    /// Partitions `nodes` from the cluster, so that they receive no log entries and have no quorum.
    pub(crate) fn partition(&mut self, nodes: &[usize]) {
        for index in nodes {
            let node = &mut self.nodes[*index];
            node.receives_log = false;
            let server = &mut node.server;
            server.handle_role_update(
                self.now,
                Role::NoQuorum,
                Verdict::KeepKeys,
                &mut self.entropy,
            );
        }
    }

    /// Reconnects all partitioned key servers.
    pub(crate) fn heal_partition(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.receives_log = true);
        let leader = self.leader;
        self.elect(leader);
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].up = false;
    }

    /// Restarts a stopped key server from a snapshot of its applied state. The key server then
    /// catches up from the log.
    pub(crate) fn restart(&mut self, node: usize) {
        let snapshot = self.nodes[node].server.encode_snapshot().expect("a snapshot");
        let state = State::decode(&snapshot).expect("a snapshot can be read");
        assert_eq!(&state, self.nodes[node].server.state());
        let server = self.build_key_server(node, state);
        self.nodes[node].server = server;
        self.nodes[node].up = true;
        let leader = self.leader;
        self.elect(leader);
    }

    pub(crate) fn primary(&mut self) -> &mut KeyServer {
        let leader = self.leader.expect("a primary");
        &mut self.nodes[leader].server
    }

    pub(crate) fn status(&mut self) -> crds::admin::status::GroupStatus {
        let now = self.now;
        self.primary().group_status(now, GROUP).expect("the group")
    }

    /// Returns the group name and the cause of the last rejected registration.
    pub(crate) fn last_rejection(&self) -> Option<(&str, RejectionCause)> {
        self.audit.iter().rev().find_map(|event| match event {
            AuditEvent::RegistrationDenied { group, cause, .. } => Some((group.as_str(), *cause)),
            _ => None,
        })
    }

    /// Sends an admin request to the primary and waits for the response.
    pub(crate) fn admin(&mut self, request: AdminRequest) -> Result<AdminResponse, AdminError> {
        let leader = self.leader.expect("a primary");
        let now = self.now;
        let ticket =
            self.nodes[leader].server.handle_admin_request(now, request, &mut self.entropy)?;
        for _ in 0..100 {
            self.settle();
            while let Some((response_ticket, response)) =
                self.nodes[leader].server.poll_admin_response()
            {
                if response_ticket == ticket {
                    return response;
                }
            }
            self.advance(Duration::from_millis(50));
        }
        panic!("timed out waiting for the admin response");
    }

    pub(crate) fn put_policy(&mut self, policy: &GroupPolicy) -> Result<AdminResponse, AdminError> {
        let policy = ValidatedPolicy::try_from(policy.clone()).expect("a valid policy");
        self.admin(AdminRequest::PutGroup(Box::new(policy)))
    }

    /// Adds members `1..=count` and registers them, spread over the key servers.
    pub(crate) fn join(&mut self, count: u8) {
        for number in 1..=count {
            self.add_member(Member::new(number), usize::from(number) % self.nodes.len());
        }
        self.settle();
        assert!(
            self.members.values().all(|member| member.registrations == 1),
            "all members should be registered"
        );
    }

    pub(crate) fn add_member(&mut self, mut member: Member, node: usize) {
        member.register(self.now, server_address(node), &mut self.entropy);
        self.members.insert(member.ip(), member);
    }

    pub(crate) fn add_router(&mut self, mut router: Router, node: usize) {
        router.register(self.now, server_address(node), &mut self.entropy);
        self.routers.insert(router.ip(), router);
    }

    pub(crate) fn router(&mut self, number: u8) -> &mut Router {
        let address = IpAddr::from([10, 99, number, 1]);
        self.routers.get_mut(&address).expect("a router")
    }

    pub(crate) fn register_router(&mut self, number: u8, node: usize) {
        let address = IpAddr::from([10, 99, number, 1]);
        let router = self.routers.get_mut(&address).expect("a router");
        router.register(self.now, server_address(node), &mut self.entropy);
    }

    pub(crate) fn member(&mut self, number: u8) -> &mut Member {
        self.members.get_mut(&IpAddr::from([10, 1, number, 2])).expect("a member")
    }

    pub(crate) fn reregister(&mut self, number: u8, node: usize) {
        let address = IpAddr::from([10, 1, number, 2]);
        let member = self.members.get_mut(&address).expect("a member");
        member.register(self.now, server_address(node), &mut self.entropy);
    }

    /// Commits a command directly to the log, without a proposal from a key server.
    pub(crate) fn commit(&mut self, command: &Command) -> Outcome {
        self.log.push(command.encode().expect("a command"));
        self.apply_log();
        self.outcomes.last().expect("an outcome").clone()
    }

    /// Submits an admin request to a key server without waiting for the response.
    pub(crate) fn submit_admin(&mut self, node: usize, request: AdminRequest) {
        // Ignore errors, because a rejected request shows up in the test's later assertions.
        let _result =
            self.nodes[node].server.handle_admin_request(self.now, request, &mut self.entropy);
    }

    /// Makes one key server act as primary without changing the roles of the other key servers.
    pub(crate) fn force_primary(&mut self, node: usize) {
        self.nodes[node].server.handle_role_update(
            self.now,
            Role::Primary,
            Verdict::KeepKeys,
            &mut self.entropy,
        );
    }

    /// Returns the successfully applied rekeys in the log. A command that was proposed twice counts
    /// once.
    pub(crate) fn rekeys(&self) -> Vec<keyserver_core::state::command::Rekey> {
        let mut seen = BTreeMap::new();
        let mut rekeys = Vec::new();
        for (bytes, outcome) in self.log.iter().zip(&self.outcomes) {
            let command = Command::decode(bytes).expect("a command");
            if let Some(first) = seen.insert(command.key, bytes) {
                assert!(first == bytes, "commands with the same idempotency key must be identical");
            } else if let (Outcome::Rekeyed { .. }, Action::Rekey(rekey)) =
                (outcome, command.action)
            {
                rekeys.push(*rekey);
            }
        }
        rekeys
    }
}
