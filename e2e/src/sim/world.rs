//! The simulation's complete state and its discrete-event loop.

mod bug_injection;
mod day;
mod event;
mod fault_injection;
mod outage;
mod outputs;
mod restore;
mod traffic;

use crds::member_config::FailureMode;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::crypto::digest::sha256;
use gm_core::DataPlane;

use crds::admin::status::TrafficKeyState;
use crds::policy::{GroupPolicy, ValidatedPolicy};
use keyserver_core::server::{AdminRequest, Role};

use super::audit::{Audit, Broken, Rule, Violation};
use super::consensus::{Consensus, Links};
use super::faults::{Fault, Schedule};
use super::injected_bug::Plant;
use super::network::{Flight, Host, Load, Network, Weather};
use super::policy::policy;
use super::rng::Chance;
use super::server::Server;
use super::site::Site;
use super::{Report, Seen};

/// The time allowed for a group to get its first keys.
const SETTING_UP: Duration = Duration::from_secs(20);
/// The duration of the fault injection phase.
const FAULTS: Duration = Duration::from_secs(110);
/// The time allowed for convergence after the last fault. It covers a member's maximum registration
/// backoff, one key lifetime and the delivery of the next key.
const HEALING: Duration = Duration::from_secs(120);
/// The time for which the group must lose no packets after converging. It exceeds one key lifetime.
const QUIET: Duration = Duration::from_secs(40);
/// The time allowed for a rekey to reach all members when there are no faults.
const SETTLING: Duration = Duration::from_secs(5);
/// The default interval between a member's application packets.
const TRAFFIC: Duration = Duration::from_millis(400);
/// The interval at which members check their packet counters and key servers check their clocks.
const LOOK: Duration = Duration::from_secs(1);
/// The time allowed for a packet to arrive when there are no faults.
const ON_ITS_WAY: Duration = Duration::from_millis(500);
/// The maximum pseudotime skew in a converged group, in milliseconds.
const APART_MS: u64 = 1_000;
/// The time from the start of the simulation until an injected bug is activated.
const PLANTED: Duration = Duration::from_secs(55);

/// A callback that receives the time and description of each simulation event.
pub(super) type Listener = Box<dyn FnMut(Duration, &str)>;

pub(super) struct World {
    seed: u64,
    plant: Option<Plant>,
    start: Instant,
    now: Instant,
    chance: Chance,
    entropy: Chance,
    trace: [u8; 32],
    servers: Vec<Server>,
    consensus: Consensus,
    sites: Vec<Site>,
    network: Network,
    schedule: Schedule,
    backup: restore::Backup,
    audit: Audit,
    seen: Seen,
    /// The interval between a member's application packets.
    pause: Duration,
    next_traffic: Instant,
    next_look: Instant,
    packets: u64,
    /// The receiver and deadline of each packet that must still arrive, by sequence number.
    awaited: BTreeMap<u64, (usize, Instant)>,
    /// Whether a lost packet currently counts as a violation.
    quiet: bool,
    /// The members whose eviction was requested. A request may be lost if the leader fails.
    evicted: BTreeSet<usize>,
    rekey_senders: BTreeMap<([u8; 16], [u8; 4]), usize>,
    known_commands: BTreeSet<[u8; 16]>,
    planted: bool,
    /// The key server that an injected bug has turned into a second primary with its own log.
    alone: Option<usize>,
    last_plane: Option<DataPlane>,
    pub(super) listener: Option<Listener>,
}

impl World {
    pub(super) fn new(seed: u64, plant: Option<Plant>) -> Self {
        let mut chance = Chance::new(seed, 1);
        let servers = match plant {
            // These bugs need several key servers, so that one of them can be left with stale
            // state.
            Some(Plant::TwoPrimaries | Plant::RepeatedMessageId | Plant::RolledBackDisk) => 3,
            _ => [1, 2, 3, 3, 3, 5][chance.below(6)],
        };
        let sites = 3 + chance.below(3);
        let mut world = Self::calm(seed, plant, servers, sites);
        let from = world.start + SETTING_UP;
        world.schedule = Schedule::new(&mut chance, from, from + FAULTS, servers, sites);
        world.chance = chance;
        world
    }

    /// Creates a simulation with the given numbers of key servers and members and an empty fault
    /// schedule.
    fn calm(seed: u64, plant: Option<Plant>, servers: usize, sites: usize) -> Self {
        let start = Instant::now();
        let mut entropy = Chance::new(seed, 2);
        Self {
            servers: (0..servers)
                .map(|number| Server::new(number, start, &mut entropy))
                .collect(),
            sites: (0..sites)
                .map(|number| Site::new(number, servers, FailureMode::FailClosed, start))
                .collect(),
            consensus: Consensus::new(servers),
            network: Network::default(),
            audit: Audit::default(),
            seen: Seen::default(),
            pause: TRAFFIC,
            next_traffic: start + TRAFFIC,
            next_look: start + LOOK,
            packets: 0,
            awaited: BTreeMap::new(),
            quiet: false,
            evicted: BTreeSet::new(),
            rekey_senders: BTreeMap::new(),
            known_commands: BTreeSet::new(),
            planted: false,
            alone: None,
            last_plane: None,
            listener: None,
            trace: [0; 32],
            schedule: Schedule::default(),
            backup: Vec::new(),
            seed,
            plant,
            start,
            now: start,
            chance: Chance::new(seed, 1),
            entropy,
        }
    }

    /// Injects the scheduled faults, removes them, and checks that the group converges and loses no
    /// more packets.
    pub(super) fn run(self) -> Result<Report, Violation> {
        self.play(Self::story)
    }

    fn play(mut self, story: fn(&mut Self) -> Result<(), Broken>) -> Result<Report, Violation> {
        story(&mut self).map_err(|broken| self.violation(broken))?;
        self.seen.elections = self.consensus.elections;
        self.seen.unknown = self.consensus.unknown;
        Ok(Report {
            trace: self.trace,
            simulated: self.now - self.start,
            seen: self.seen,
        })
    }

    fn violation(&self, (rule, how): Broken) -> Violation {
        Violation {
            seed: self.seed,
            rule,
            at: self.now - self.start,
            how,
        }
    }

    /// Creates the group and runs the simulation while it gets its first keys.
    fn set_up(&mut self, mut policy: GroupPolicy) -> Result<(), Broken> {
        self.audit.policy = Some(policy.clone());
        if self.plant == Some(Plant::WideDeny) {
            // Widen the deny rule, which is the first rule, by removing its port restriction.
            let rule = &mut policy.security_associations[0].rules[0];
            rule.destination_ports.clear();
        }
        let policy = ValidatedPolicy::try_from(policy).map_err(|errors| {
            let how = format!("the simulation's policy failed validation: {errors:?}");
            (Rule::Converges, how)
        })?;
        let ready = self.start + SETTING_UP;
        let mut given = false;
        while self.now < ready {
            given = given || self.ask(AdminRequest::PutGroup(Box::new(policy.clone())));
            self.run_until(self.now + Duration::from_millis(500))?;
        }
        Ok(())
    }

    fn story(&mut self) -> Result<(), Broken> {
        let policy = policy(&mut self.chance);
        self.set_up(policy)?;
        self.run_until(self.start + SETTING_UP + FAULTS)?;
        self.heal();
        self.come_to_order(HEALING, Duration::from_secs(1))?;
        self.stay_in_order()
    }

    /// Runs the simulation until the group has converged, checking every `step`. Fails after
    /// `timeout`.
    fn come_to_order(&mut self, within: Duration, step: Duration) -> Result<(), Broken> {
        let limit = self.now + within;
        while let Some(why) = self.disorder() {
            if self.now >= limit {
                return Err((Rule::Converges, why));
            }
            self.run_until(self.now + step)?;
        }
        Ok(())
    }

    /// Checks that no packet is lost for more than one key lifetime, and that the group is still
    /// converged afterwards.
    fn stay_in_order(&mut self) -> Result<(), Broken> {
        self.quiet = true;
        self.run_until(self.now + QUIET)?;
        self.quiet = false;
        self.run_until(self.now + 2 * ON_ITS_WAY)?;
        // Allow time for a rekey that may be in flight.
        self.come_to_order(SETTLING, Duration::from_millis(500))
    }

    /// Returns the Raft leader if it is running and has assumed the primary role.
    fn acting_leader(&self) -> Option<usize> {
        let leader = self.consensus.leader?;
        let server = &self.servers[leader];
        (server.acts(self.now) && *server.core.role() == Role::Primary).then_some(leader)
    }

    fn heal(&mut self) {
        self.network.weather = Weather::default();
        self.network.apart.clear();
        self.network.cut.clear();
        for number in 0..self.servers.len() {
            self.servers[number].go_on(self.now);
            if !self.servers[number].up {
                self.fault(Fault::Restart(number));
            }
        }
        for site in &mut self.sites {
            site.frozen_until = None;
        }
    }

    /// Returns the reason why the group has not converged, if any. In a converged group, all
    /// members that are not evicted send with the same key.
    fn disorder(&self) -> Option<String> {
        let Some(leader) = self.acting_leader() else {
            return Some("there is no primary".to_owned());
        };
        if let Some(site) = self.audit.lost_evictions.first() {
            return Some(format!("the eviction of site {site} is lost"));
        }
        let status = self.servers[leader].group_status(self.now);
        // Compare members with the primary's pseudotime. Key servers that were suspended
        // resynchronize it from members by the next rekey.
        let mut times = status.as_ref().map(|status| status.pseudotime_ms);
        let mut common = None;
        let keys = || status.iter().flat_map(|status| &status.traffic_keys);
        let spis = |staged: bool| -> BTreeSet<u32> {
            let keys = keys().filter(|key| (key.state == TrafficKeyState::Staged) == staged);
            keys.filter_map(|key| u32::from_str_radix(&key.spi, 16).ok())
                .collect()
        };
        let (staged, begun) = (spis(true), spis(false));
        for (number, site) in self.sites.iter().enumerate() {
            if self.evicted.contains(&number) {
                continue;
            }
            let amiss = |what: &str| Some(format!("site {number} {what}"));
            let Some(spi) = site.sealing_spi(self.now) else {
                return amiss("has no key to send with");
            };
            if *common.get_or_insert(spi) != spi {
                return amiss("sends with a different SPI than the other sites");
            }
            // After a reset, members use their old keys until the new ones activate.
            if !begun.contains(&spi) {
                return amiss("sends with a key that the key servers do not use");
            }
            // A member that missed a rekey lacks staged keys until it re-registers, which it does
            // before they are needed.
            if !staged.is_subset(&site.spis().collect()) {
                return amiss("is missing a staged key");
            }
            // A member that was partitioned learns of a pseudotime jump with the next rekey.
            let pseudotime = site.pseudotime(self.now).unwrap_or(0);
            if times.get_or_insert(pseudotime).abs_diff(pseudotime) > APART_MS {
                return amiss("has a different pseudotime than the key servers");
            }
        }
        let leader = &self.servers[leader];
        let differs = |(number, server): &(usize, &Server)| {
            server.applied == leader.applied
                && Some(*number) != self.alone
                && server.core.state() != leader.core.state()
        };
        let (number, _) = self.servers.iter().enumerate().find(differs)?;
        Some(format!(
            "key server {number} has a different state than the leader"
        ))
    }

    fn links(&self) -> Links {
        let all = || 0..self.servers.len();
        let acts = |one: usize| self.servers[one].acts(self.now);
        let carries = |from, to| self.network.carries(Host::Server(from), Host::Server(to));
        let passes = |one, other| one == other || (carries(one, other) && carries(other, one));
        let linked = |one, other| acts(one) && acts(other) && passes(one, other);
        all()
            .map(|one| all().map(|other| linked(one, other)).collect())
            .collect()
    }

    fn send(&mut self, from: Host, to: Host, load: Load) {
        let flight = Flight { from, to, load };
        self.network
            .send(self.now, flight, &mut self.chance, &mut self.seen);
    }

    fn run_until(&mut self, end: Instant) -> Result<(), Broken> {
        loop {
            self.settle()?;
            let due = self.next_due().filter(|due| *due <= end);
            let Some(due) = due else {
                self.now = self.now.max(end);
                return self.settle();
            };
            // Always advance by at least 1 µs, so that a timer that keeps firing at the same
            // instant cannot stall the simulation.
            self.now = due.max(self.now + Duration::from_micros(1));
            self.happen()?;
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let servers = self.servers.iter().filter_map(|it| it.due(self.now));
        let sites = self.sites.iter().filter_map(|it| it.due(self.now));
        servers
            .chain(sites)
            .chain(self.network.due())
            .chain(self.consensus.due())
            .chain(self.schedule.due())
            .chain([self.next_traffic, self.next_look])
            .min()
    }

    /// Processes all faults, deliveries and timers that are due at the current time.
    fn happen(&mut self) -> Result<(), Broken> {
        while let Some(fault) = self.schedule.next(self.now) {
            self.fault(fault);
        }
        self.plant()?;
        let links = self.links();
        let standings = self.servers.iter().map(Server::standing).collect();
        for news in (self.consensus).advance(self.now, links, standings, &mut self.chance) {
            self.tell(news);
        }
        while let Some(flight) = self.network.arrival(self.now) {
            self.arrive(flight);
        }
        for server in &mut self.servers {
            if server.acts(self.now) {
                let now = server.shows(self.now);
                server.core.handle_timeout(now, &mut self.entropy);
            }
        }
        for site in &mut self.sites {
            if site.hears(self.now) {
                let now = site.clock.shows(self.now);
                site.member.handle_timeout(now, &mut self.entropy);
            }
        }
        if self.next_traffic <= self.now {
            self.next_traffic = self.now + self.pause;
            self.traffic()?;
        }
        if self.next_look <= self.now {
            self.next_look = self.now + LOOK;
            for server in self.servers.iter_mut().filter(|it| it.acts(self.now)) {
                server.look_at_clocks(self.now, &mut self.entropy);
            }
            self.repeat_unknown_evictions();
            for site in self.sites.iter_mut().filter(|site| site.hears(self.now)) {
                let (refused, accepted) = site.arrived;
                let now = site.clock.shows(self.now);
                site.member
                    .observe_packets(now, refused, accepted, &mut self.entropy);
            }
        }
        let mut awaited = self.awaited.iter();
        if let Some((number, (to, _))) = awaited.find(|(_, (_, until))| *until < self.now) {
            let how = format!("packet {number} did not arrive at site {to}");
            return Err((Rule::NothingLost, how));
        }
        Ok(())
    }

    fn note(&mut self, kind: &str, octets: &[u8]) {
        let at = (self.now - self.start).as_micros().to_be_bytes();
        self.trace = sha256(&[&self.trace, &at, kind.as_bytes(), octets]);
    }

    fn say(&mut self, what: impl FnOnce() -> String) {
        if let Some(listener) = &mut self.listener {
            listener(self.now - self.start, &what());
        }
    }
}
