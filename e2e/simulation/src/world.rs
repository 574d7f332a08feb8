//! The simulation's complete state and its discrete-event loop.

mod admin;
mod bug_injection;
mod day;
mod event;
mod fault_injection;
mod health;
mod outage;
mod outputs;
mod restore;
pub(super) mod running_group;
mod traffic;

use crds::member_config::FailureMode;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::crypto::digest::sha256;
use gm_core::DataPlane;

use crds::policy::GroupPolicy;
use keyserver_core::server::{AdminRequest, AdminRequestId, Role};

use super::audit::{CheckFailure, Invariant, InvariantChecker, Violation};
use super::consensus::{Connectivity, Consensus};
use super::faults::{Fault, FaultSchedule};
use super::injected_bug::InjectedBug;
use super::network::{Host, InFlightPacket, Network, NetworkFaults, Payload};
use super::policy::{random_policy, second_group_policy};
use super::rng::Rng;
use super::scenario::Scenario;
use super::server::Server;
use super::site::Site;
use super::{Coverage, Report};

/// The time allowed for a group to get its first keys.
const SETUP_DURATION: Duration = Duration::from_secs(20);
/// The duration of the fault injection phase.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(110);
/// The time allowed for convergence after the last fault. It covers a member's maximum registration
/// backoff (30 s), the activation delay after a key reset (20 s) and one registration check (10 s).
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which the group must lose no packets after converging. It exceeds one key lifetime.
const STEADY_STATE_DURATION: Duration = Duration::from_secs(40);
/// The time allowed for a rekey to reach all members when there are no faults.
const REKEY_DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The default interval between a member's application packets.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(400);
/// The interval at which members check their packet counters and key servers check their clocks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed for a packet to arrive when there are no faults.
const PACKET_DELIVERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The time from the start of the simulation until an injected bug is activated.
const BUG_ACTIVATION_DELAY: Duration = Duration::from_secs(55);

/// A callback that receives the time and description of each simulation event.
pub(super) type TraceListener = Box<dyn FnMut(Duration, &str)>;

pub(super) struct World {
    seed: u64,
    scenario: Scenario,
    /// The desired policy of each group.
    policies: Vec<GroupPolicy>,
    /// Admin requests that await a response, by key server and request ID.
    admin_requests: BTreeMap<(usize, AdminRequestId), AdminRequest>,
    /// The traffic keys as the primary last reported them.
    primary_keys: health::PrimaryKeys,
    recovery_time: Duration,
    /// All datagrams so far, if they are being recorded.
    capture: Option<Vec<InFlightPacket>>,
    bug: Option<InjectedBug>,
    start: Instant,
    now: Instant,
    rng: Rng,
    entropy: Rng,
    trace: [u8; 32],
    servers: Vec<Server>,
    consensus: Consensus,
    sites: Vec<Site>,
    network: Network,
    schedule: FaultSchedule,
    backup: restore::Backup,
    checker: InvariantChecker,
    coverage: Coverage,
    /// The interval between a member's application packets.
    traffic_interval: Duration,
    next_traffic: Instant,
    next_poll: Instant,
    packets: u64,
    /// The sender, receiver and deadline of each packet that must still arrive, by sequence number.
    expected_packets: BTreeMap<u64, (usize, usize, Instant)>,
    /// Whether all packets must arrive, not only those between healthy members.
    expect_no_loss: bool,
    /// The time at which the last key reset was committed.
    last_reset: Option<Instant>,
    /// The members whose eviction was requested. Only committed evictions exempt from checks.
    evicted: BTreeSet<usize>,
    committed_evictions: BTreeSet<keyserver_core::server::Eviction>,
    rekey_senders: BTreeMap<([u8; 16], [u8; 4]), usize>,
    known_commands: BTreeSet<[u8; 16]>,
    bug_activated: bool,
    /// The key server that an injected bug has turned into a second primary with its own log.
    split_brain_server: Option<usize>,
    last_plane: Option<DataPlane>,
    pub(super) listener: Option<TraceListener>,
}

impl World {
    pub(super) fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let mut rng = Rng::new(seed, 1);
        let servers = match bug {
            // These bugs need several key servers, so that one of them can be left with stale
            // state.
            Some(
                InjectedBug::TwoPrimaries
                | InjectedBug::RepeatedMessageId
                | InjectedBug::RolledBackDisk,
            ) => 3,
            _ => [1, 2, 3, 3, 3, 5][rng.below(6)],
        };
        let sites = 3 + rng.below(3);
        let mut world = Self::with_scenario(seed, bug, servers, sites, Scenario::random(&mut rng));
        for site in &mut world.sites {
            site.clock.rate = 999_900 + rng.next_u64() % 200;
        }
        let from = world.start + SETUP_DURATION;
        world.schedule =
            FaultSchedule::new(&mut rng, from, from + FAULT_PHASE_DURATION, servers, sites);
        world.rng = rng;
        world
    }

    /// Creates a simulation with the given numbers of key servers and members and an empty fault
    /// schedule.
    fn without_faults(seed: u64, bug: Option<InjectedBug>, servers: usize, sites: usize) -> Self {
        Self::with_scenario(seed, bug, servers, sites, Scenario::default())
    }

    fn with_scenario(
        seed: u64,
        bug: Option<InjectedBug>,
        servers: usize,
        sites: usize,
        scenario: Scenario,
    ) -> Self {
        let start = Instant::now();
        let mut entropy = Rng::new(seed, 2);
        Self {
            servers: (0..servers).map(|number| Server::new(number, start, &mut entropy)).collect(),
            sites: (0..sites)
                .map(|number| Site::new(number, servers, scenario, FailureMode::FailClosed, start))
                .collect(),
            consensus: Consensus::new(servers),
            network: Network::default(),
            checker: InvariantChecker::default(),
            coverage: Coverage::default(),
            traffic_interval: TRAFFIC_INTERVAL,
            next_traffic: start + TRAFFIC_INTERVAL,
            next_poll: start + POLL_INTERVAL,
            packets: 0,
            expected_packets: BTreeMap::new(),
            expect_no_loss: false,
            last_reset: None,
            evicted: BTreeSet::new(),
            committed_evictions: BTreeSet::new(),
            rekey_senders: BTreeMap::new(),
            known_commands: BTreeSet::new(),
            bug_activated: false,
            split_brain_server: None,
            last_plane: None,
            listener: None,
            trace: [0; 32],
            schedule: FaultSchedule::default(),
            backup: Vec::new(),
            scenario,
            policies: Vec::new(),
            admin_requests: BTreeMap::new(),
            primary_keys: health::PrimaryKeys::default(),
            recovery_time: Duration::ZERO,
            capture: None,
            seed,
            bug,
            start,
            now: start,
            rng: Rng::new(seed, 1),
            entropy,
        }
    }

    /// Injects the scheduled faults, removes them, and checks that the group converges and loses no
    /// more packets.
    pub(super) fn run(self) -> Result<Report, Violation> {
        self.run_scenario(Self::random_fault_scenario)
    }

    fn run_scenario(
        mut self,
        scenario: fn(&mut Self) -> Result<(), CheckFailure>,
    ) -> Result<Report, Violation> {
        scenario(&mut self).map_err(|failure| self.violation(failure))?;
        self.coverage.add("elections", self.consensus.elections);
        self.coverage.add("commits reported as failed", self.consensus.unacknowledged_commits);
        for (feature, enabled) in self.scenario.features() {
            self.coverage.add(feature, enabled);
        }
        Ok(Report {
            trace: self.trace,
            recovery_time: self.recovery_time,
            simulated: self.now - self.start,
            coverage: self.coverage,
        })
    }

    fn violation(&self, (rule, details): CheckFailure) -> Violation {
        Violation { seed: self.seed, rule, at: self.now - self.start, how: details }
    }

    /// Creates the group and runs the simulation while it gets its first keys.
    fn set_up(&mut self, mut policy: GroupPolicy) -> Result<(), CheckFailure> {
        self.checker.policy = Some(policy.clone());
        if self.bug == Some(InjectedBug::WideDeny) {
            // Widen the deny rule, which is the first rule, by removing its port restriction.
            let rule = &mut policy.security_associations[0].rules[0];
            rule.destination_ports.clear();
        }
        let second = self.scenario.two_groups.then(|| second_group_policy(&policy));
        self.policies = [policy].into_iter().chain(second).collect();
        self.run_until(self.start + SETUP_DURATION)
    }

    fn random_fault_scenario(&mut self) -> Result<(), CheckFailure> {
        let scenario = self.scenario;
        let policy = random_policy(&mut self.rng, scenario);
        self.trace_event(|| format!("{scenario:?} {policy:?}"));
        self.set_up(policy)?;
        self.run_until(self.start + SETUP_DURATION + FAULT_PHASE_DURATION)?;
        self.clear_faults();
        let faults_ended = self.now;
        if self.bug == Some(InjectedBug::SlowRecovery) {
            self.inject_fault(Fault::FreezeMember(0, RECOVERY_TIMEOUT + POLL_INTERVAL));
        }
        self.wait_for_convergence(RECOVERY_TIMEOUT, Duration::from_secs(1))?;
        self.recovery_time = self.now - faults_ended;
        self.check_steady_state()
    }

    /// Runs the simulation until the group has converged, checking every `step`. Fails after
    /// `timeout`.
    fn wait_for_convergence(
        &mut self,
        timeout: Duration,
        step: Duration,
    ) -> Result<(), CheckFailure> {
        let deadline = self.now + timeout;
        while let Some(reason) = self.convergence_problem() {
            if self.now >= deadline {
                return Err((Invariant::Converges, reason));
            }
            self.run_until(self.now + step)?;
        }
        Ok(())
    }

    /// Checks that no packet is lost for more than one key lifetime, and that the group is still
    /// converged afterwards.
    fn check_steady_state(&mut self) -> Result<(), CheckFailure> {
        self.expect_no_loss = true;
        self.run_until(self.now + STEADY_STATE_DURATION)?;
        self.expect_no_loss = false;
        self.run_until(self.now + 2 * PACKET_DELIVERY_TIMEOUT)?;
        // Allow time for a rekey that may be in flight.
        self.wait_for_convergence(REKEY_DELIVERY_TIMEOUT, Duration::from_millis(500))
    }

    /// Returns the Raft leader if it is running and has assumed the primary role.
    fn acting_leader(&self) -> Option<usize> {
        let leader = self.consensus.leader?;
        let server = &self.servers[leader];
        (server.is_running(self.now) && *server.core.role() == Role::Primary).then_some(leader)
    }

    fn clear_faults(&mut self) {
        self.network.faults = NetworkFaults::default();
        self.network.partitioned.clear();
        self.network.blocked_links.clear();
        for number in 0..self.servers.len() {
            self.servers[number].resume(self.now);
            if !self.servers[number].up {
                self.inject_fault(Fault::Restart(number));
            }
        }
        for site in &mut self.sites {
            site.frozen_until = None;
            site.clock.resume(self.now);
        }
    }

    fn links(&self) -> Connectivity {
        let all = || 0..self.servers.len();
        let is_running = |one: usize| self.servers[one].is_running(self.now);
        let reachable = |from, to| self.network.is_reachable(Host::Server(from), Host::Server(to));
        let bidirectional =
            |one, other| one == other || (reachable(one, other) && reachable(other, one));
        let linked = |one, other| is_running(one) && is_running(other) && bidirectional(one, other);
        all().map(|one| all().map(|other| linked(one, other)).collect()).collect()
    }

    /// Sends a datagram, and returns whether it will arrive once, intact and promptly.
    fn send(&mut self, from: Host, to: Host, payload: Payload) -> bool {
        let packet = InFlightPacket { from, to, payload, corrupted: false };
        if let Some(capture) = &mut self.capture {
            capture.push(packet.clone());
        }
        self.network.send(self.now, packet, &mut self.rng, &mut self.coverage)
    }

    fn run_until(&mut self, end: Instant) -> Result<(), CheckFailure> {
        loop {
            self.run_until_idle()?;
            let due = self.next_deadline().filter(|due| *due <= end);
            let Some(due) = due else {
                self.now = self.now.max(end);
                return self.run_until_idle();
            };
            // Always advance by at least 1 µs, so that a timer that keeps firing at the same
            // instant cannot stall the simulation.
            self.now = due.max(self.now + Duration::from_micros(1));
            self.process_due_events()?;
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        let servers = self.servers.iter().filter_map(|it| it.next_deadline(self.now));
        let sites = self.sites.iter().filter_map(|it| it.next_deadline(self.now));
        servers
            .chain(sites)
            .chain(self.network.next_deadline())
            .chain(self.consensus.next_deadline())
            .chain(self.schedule.next_deadline())
            .chain([self.next_traffic, self.next_poll])
            .min()
    }

    /// Processes all faults, deliveries and timers that are due at the current time.
    fn process_due_events(&mut self) -> Result<(), CheckFailure> {
        while let Some(fault) = self.schedule.pop_due(self.now) {
            self.inject_fault(fault);
        }
        self.inject_bug()?;
        let links = self.links();
        let voter_states = self.servers.iter().map(Server::voter_state).collect();
        for event in self.consensus.advance(self.now, links, voter_states, &mut self.rng) {
            self.handle_consensus_event(event);
        }
        while let Some(packet) = self.network.pop_arrived(self.now) {
            self.deliver(packet)?;
        }
        for server in &mut self.servers {
            if server.is_running(self.now) {
                let now = server.local_time(self.now);
                server.core.handle_timeout(now, &mut self.entropy);
            }
        }
        for site in &mut self.sites {
            if site.is_control_plane_active(self.now) {
                let now = site.clock.local_time(self.now);
                if std::mem::take(&mut site.clock_jumped) {
                    site.member.handle_suspension(now);
                }
                site.member.handle_timeout(now, &mut self.entropy);
            }
        }
        if self.next_traffic <= self.now {
            self.next_traffic = self.now + self.traffic_interval;
            self.update_health();
            self.send_traffic()?;
        }
        if self.next_poll <= self.now {
            self.next_poll = self.now + POLL_INTERVAL;
            for server in self.servers.iter_mut().filter(|it| it.is_running(self.now)) {
                server.check_for_suspension(self.now, &mut self.entropy);
            }
            for site in self.sites.iter_mut().filter(|it| it.is_control_plane_active(self.now)) {
                let now = site.clock.local_time(self.now);
                site.member.memberships_mut()[0].check_volume_limits(now, &[]);
            }
            self.administer();
            for site in self.sites.iter_mut().filter(|site| site.is_control_plane_active(self.now))
            {
                let (rejected, accepted) = site.inbound_counts;
                let now = site.clock.local_time(self.now);
                site.member.check_clock_skew(now, rejected, accepted, &mut self.entropy);
            }
        }
        self.check_overdue_packets()
    }

    fn hash_event(&mut self, kind: &str, bytes: &[u8]) {
        let at = (self.now - self.start).as_micros().to_be_bytes();
        self.trace = sha256(&[&self.trace, &at, kind.as_bytes(), bytes]);
    }

    fn trace_event(&mut self, describe: impl FnOnce() -> String) {
        if let Some(listener) = &mut self.listener {
            listener(self.now - self.start, &describe());
        }
    }
}
