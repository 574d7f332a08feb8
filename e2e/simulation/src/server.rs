//! A simulated host that runs a key server.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crds::admin::status::GroupStatus;
use gikev2::Entropy;
use gikev2::wire::Identification;
use keyserver_core::election::Verdict;
use keyserver_core::log_time::LogTime;
use keyserver_core::outcome::Outcome;
use keyserver_core::server::{Config, Eviction, KeyServer, Role};
use keyserver_core::state::State;
use keyserver_core::state::command::Command;
use runtime::suspend_detection::ClockSnapshot;

use super::clock::{Clock, START_UNIX_MS};
use super::consensus::VoterState;
use super::credentials::{WildcardPsk, issue_certificate};
use super::policy::GROUP_NAME;

/// Returns the IKE address of the key server with index `server`.
pub(super) fn address(server: usize) -> SocketAddr {
    SocketAddr::from(([172, 20, u8::try_from(server).unwrap_or(u8::MAX), 2], 848))
}

/// A key server's persistent state, excluding its log.
#[derive(Clone, Default)]
pub(super) struct Disk {
    /// The number of log entries covered by the last snapshot, and the encoded snapshot.
    snapshot: (usize, Vec<u8>),
    /// The evictions that the key server saved when it discarded its log.
    evictions: Vec<Eviction>,
}

/// A simulated host that runs a key server.
pub(super) struct Server {
    number: usize,
    pub(super) core: KeyServer,
    pub(super) up: bool,
    /// The time until which the key server is frozen and processes neither messages nor timers.
    pub(super) frozen_until: Option<Instant>,
    pub(super) applied: usize,
    pub(super) disk: Disk,
    /// The last Raft term reported to the key server.
    term: u64,
    /// The offset by which the host's wall clock is ahead, in milliseconds.
    pub(super) clock_offset_ms: i64,
    clock: Clock,
    /// The clock readings from the last suspension check.
    clocks: Option<ClockSnapshot>,
    start: Instant,
}

impl Server {
    pub(super) fn new(number: usize, start: Instant, entropy: &mut dyn Entropy) -> Self {
        Self {
            number,
            core: key_server(number, State::new(), start, START_UNIX_MS, entropy),
            up: true,
            frozen_until: None,
            applied: 0,
            disk: Disk::default(),
            term: 0,
            clock_offset_ms: 0,
            clock: Clock::new(start),
            clocks: None,
            start,
        }
    }

    /// Suspends the host and its clocks for `duration`. If `corrected` is set, the wall clock is
    /// corrected on resume.
    pub(super) fn suspend(&mut self, now: Instant, duration: Duration, corrected: bool) {
        if !self.is_running(now) {
            return;
        }
        self.frozen_until = Some(now + duration);
        self.clock.suspend(now, duration);
        if corrected {
            self.clock_offset_ms += i64::try_from(duration.as_millis()).unwrap_or(0);
        }
    }

    /// Ends any suspension or freeze immediately.
    pub(super) fn resume(&mut self, now: Instant) {
        self.frozen_until = None;
        self.clock.resume(now);
    }

    /// Returns the host's monotonic clock reading at simulation time `now`. All times passed to or
    /// from the key server use this clock.
    pub(super) fn local_time(&self, now: Instant) -> Instant {
        self.clock.local_time(now)
    }

    /// Returns the simulation time of the key server's next wake-up, assuming no further
    /// suspension.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        if !self.is_running(now) {
            return self.frozen_until.filter(|_| self.up);
        }
        let (due, _) = self.core.poll_timeout(self.local_time(now))?;
        Some(self.clock.simulation_time(now, due))
    }

    /// Returns the host's wall-clock time in Unix milliseconds.
    pub(super) fn unix_ms(&self, now: Instant) -> u64 {
        START_UNIX_MS.saturating_add_signed(self.clock_offset_ms)
            + self.uptime(now).as_millis() as u64
    }

    /// Compares the host's clocks with their last readings and reports any detected suspension to
    /// the key server.
    pub(super) fn check_for_suspension(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let uptime = self.uptime(now);
        let clocks = ClockSnapshot {
            monotonic: self.local_time(now),
            wall: Duration::from_millis(self.unix_ms(now)),
            boot: uptime,
        };
        let suspended = clocks.estimate_suspend_duration(&self.clocks.unwrap_or(clocks));
        self.clocks = Some(clocks);
        self.core.handle_clock_jump(clocks.monotonic, suspended, entropy);
    }

    fn uptime(&self, now: Instant) -> Duration {
        self.local_time(now).saturating_duration_since(self.start)
    }

    /// Returns the group's status as reported by this key server.
    pub(super) fn group_status(&self, now: Instant) -> Option<GroupStatus> {
        self.core.group_status(self.local_time(now), GROUP_NAME)
    }

    /// Returns whether the key server is up and not frozen.
    pub(super) fn is_running(&self, now: Instant) -> bool {
        self.up && self.frozen_until.is_none_or(|until| until <= now)
    }

    /// Notifies the key server of its Raft role and term.
    pub(super) fn set_role(
        &mut self,
        now: Instant,
        role: Role,
        (term, verdict): (u64, Verdict),
        entropy: &mut dyn Entropy,
    ) {
        self.term = term;
        self.core.handle_role_update(self.local_time(now), role, verdict, entropy);
    }

    pub(super) fn voter_state(&self) -> VoterState {
        VoterState {
            is_witness: self.core.is_witness(),
            primary_term: (*self.core.role() == Role::Primary).then_some(self.term),
            accepts_commands: self.core.accepts_forwarded_commands(),
            applied: self.applied,
        }
    }

    /// Applies the next committed log entry.
    pub(super) fn apply(
        &mut self,
        now: Instant,
        command: &Command,
        entropy: &mut dyn Entropy,
    ) -> Outcome {
        self.applied += 1;
        let index = u64::try_from(self.applied).unwrap_or(u64::MAX);
        let now = self.local_time(now);
        let outcome = self.core.apply_committed_command(now, index, command, entropy);
        if !self.core.is_restoring_evictions() {
            self.disk.evictions.clear();
        }
        outcome
    }

    pub(super) fn save_snapshot(&mut self) {
        if let Ok(bytes) = self.core.encode_snapshot() {
            self.disk.snapshot = (self.applied, bytes);
        }
    }

    /// Restarts the key server from its last snapshot. Later log entries will be applied again.
    pub(super) fn restart(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.resume(now);
        let (applied, bytes) = &self.disk.snapshot;
        let state = match bytes.as_slice() {
            [] => State::new(),
            bytes => State::decode(bytes).expect("a snapshot can be read"),
        };
        self.applied = *applied;
        let (now, unix_ms) = (self.local_time(now), self.unix_ms(now));
        self.core = key_server(self.number, state, now, unix_ms, entropy);
        self.core.queue_lost_evictions(self.disk.evictions.clone());
        self.clocks = None;
        self.up = true;
    }

    /// Saves the evictions of a request to recover, together with those that the key server knows.
    pub(super) fn save_evictions(&mut self, requested: Vec<Eviction>) {
        self.disk.evictions = [self.core.evictions(), requested].concat();
    }

    /// Erases the key server's disk, keeping only its known evictions.
    pub(super) fn discard_log(&mut self) {
        self.disk = Disk { evictions: self.core.evictions(), ..Disk::default() };
    }

    /// Converts log time `time` to simulation time, taking the last applied command to be at `now`.
    pub(super) fn log_time_to_instant(&self, now: Instant, time: LogTime) -> Instant {
        now + Duration::from_millis(time.millis_since(self.core.state().time()))
    }
}

fn key_server(
    number: usize,
    state: State,
    now: Instant,
    unix_ms: u64,
    entropy: &mut dyn Entropy,
) -> KeyServer {
    let name = format!("ks-{number}.keyserver.getvpn");
    let mut responder = gikev2::responder::Config::new(Identification::from_fqdn(&name));
    responder.pre_shared_keys = Some(Box::new(WildcardPsk::default()));
    responder.certificate = Some(issue_certificate(&name));
    let config = Config {
        name: format!("ks-{number}"),
        addresses: vec![address(number).ip()],
        port: 848,
        fragment_size: 1_200,
        enforce_certificate_expiry: true,
        responder,
    };
    let mut server = KeyServer::new(config, state, now, unix_ms, entropy);
    server.enable_gdoi(Box::new(WildcardPsk::default()));
    server
}
