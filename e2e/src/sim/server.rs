//! A simulated machine with a key server.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crds::admin::status::GroupStatus;
use gikev2::exchange::authentication::PreSharedKeys;
use gikev2::wire::Identification;
use gikev2::{Entropy, Secret};
use keyserver_core::log_time::LogTime;
use keyserver_core::outcome::Outcome;
use keyserver_core::secret::SecretBytes;
use keyserver_core::server::{Config, Eviction, KeyServer, Role};
use keyserver_core::state::State;
use keyserver_core::state::command::Command;
use runtime::standstill::Clocks;

use super::consensus::Standing;
use super::policy::GROUP;

/// 2026-07-01 00:00 UTC.
const UNIX_MS: u64 = 1_782_864_000_000;

/// One key for every member: who is authorised is the group's decision.
struct AnyMember(Secret);

impl PreSharedKeys for AnyMember {
    fn key(&self, _: &Identification) -> Option<&Secret> {
        Some(&self.0)
    }
}

pub(super) fn shared_key() -> Secret {
    Secret::from_slice(b"a pre-shared key of the simulation")
}

/// Address of a key server.
pub(super) fn address(server: usize) -> SocketAddr {
    SocketAddr::from(([172, 20, u8::try_from(server).unwrap_or(u8::MAX), 2], 848))
}

/// What a key server stores besides its log.
#[derive(Clone, Default)]
pub(super) struct Disk {
    /// The last snapshot, and how many entries it holds.
    snapshot: (usize, Vec<u8>),
    /// Evictions that it knew when it discarded its log.
    evictions: Vec<Eviction>,
}

/// A machine with a key server.
pub(super) struct Server {
    number: usize,
    pub(super) core: KeyServer,
    pub(super) up: bool,
    /// Frozen until then: it neither hears nor acts.
    pub(super) frozen_until: Option<Instant>,
    pub(super) applied: usize,
    pub(super) disk: Disk,
    /// The term that it last heard of.
    term: u64,
    /// Milliseconds its wall clock is ahead.
    pub(super) clock_ahead: u64,
    /// When its machine stood still, and for how long: its clocks went on from where they stood.
    pauses: Vec<(Instant, Duration)>,
    /// What its clocks showed at the last look.
    clocks: Option<Clocks>,
    start: Instant,
}

impl Server {
    pub(super) fn new(number: usize, start: Instant, entropy: &mut dyn Entropy) -> Self {
        Self {
            number,
            core: key_server(number, State::new(), start, UNIX_MS, entropy),
            up: true,
            frozen_until: None,
            applied: 0,
            disk: Disk::default(),
            term: 0,
            clock_ahead: 0,
            pauses: Vec::new(),
            clocks: None,
            start,
        }
    }

    /// Its machine stands still from now on, and its clocks with it. With `corrected` its wall clock is set right afterwards.
    pub(super) fn stand_still(&mut self, now: Instant, time: Duration, corrected: bool) {
        if !self.acts(now) {
            return;
        }
        self.frozen_until = Some(now + time);
        self.pauses.push((now, time));
        if corrected {
            self.clock_ahead += u64::try_from(time.as_millis()).unwrap_or(0);
        }
    }

    /// Goes on at once, if it stands still or is frozen.
    pub(super) fn go_on(&mut self, now: Instant) {
        self.frozen_until = None;
        if let Some((from, time)) = self.pauses.last_mut() {
            *time = now.saturating_duration_since(*from).min(*time);
        }
    }

    /// What its monotonic clock shows: every time that it is told or tells is of this clock.
    pub(super) fn shows(&self, now: Instant) -> Instant {
        let stood = |(from, time): &(Instant, Duration)| {
            let since = now.saturating_duration_since(*from);
            since.min(*time)
        };
        now - self.pauses.iter().map(stood).sum::<Duration>()
    }

    /// When it has something to do, if it does not stand still again.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        if !self.acts(now) {
            return self.frozen_until.filter(|_| self.up);
        }
        let (due, _) = self.core.poll_timeout(self.shows(now))?;
        Some(due + (now - self.shows(now)))
    }

    /// Its wall clock, in milliseconds.
    pub(super) fn unix_ms(&self, now: Instant) -> u64 {
        UNIX_MS + self.clock_ahead + self.runs_for(now).as_millis() as u64
    }

    /// Has its key server look at its clocks.
    pub(super) fn look_at_clocks(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let runs_for = self.runs_for(now);
        let clocks = Clocks {
            monotonic: self.shows(now),
            wall: Duration::from_millis(self.unix_ms(now)),
            boot: runs_for,
        };
        let stood = clocks.stood_since(&self.clocks.unwrap_or(clocks));
        self.clocks = Some(clocks);
        self.core
            .handle_standstill(clocks.monotonic, stood, entropy);
    }

    fn runs_for(&self, now: Instant) -> Duration {
        self.shows(now).saturating_duration_since(self.start)
    }

    /// State of the group as it tells it.
    pub(super) fn group_status(&self, now: Instant) -> Option<GroupStatus> {
        self.core.group_status(self.shows(now), GROUP)
    }

    /// Whether it hears and acts.
    pub(super) fn acts(&self, now: Instant) -> bool {
        self.up && self.frozen_until.is_none_or(|until| until <= now)
    }

    /// Tells its key server what it is.
    pub(super) fn tell(&mut self, now: Instant, role: Role, term: u64, entropy: &mut dyn Entropy) {
        self.term = term;
        self.core.handle_role(self.shows(now), role, term, entropy);
    }

    pub(super) fn standing(&self) -> Standing {
        Standing {
            current: self.core.is_current(),
            primary_in: (*self.core.role() == Role::Primary).then_some(self.term),
            accepts_commands: self.core.accepts_commands(),
            applied: self.applied,
        }
    }

    /// Applies the next entry.
    pub(super) fn apply(
        &mut self,
        now: Instant,
        command: &Command,
        entropy: &mut dyn Entropy,
    ) -> Outcome {
        self.applied += 1;
        let index = u64::try_from(self.applied).unwrap_or(u64::MAX);
        let now = self.shows(now);
        let outcome = self.core.handle_committed(now, index, command, entropy);
        if !self.core.is_restoring_evictions() {
            self.disk.evictions.clear();
        }
        outcome
    }

    pub(super) fn save(&mut self) {
        if let Ok(octets) = self.core.snapshot() {
            self.disk.snapshot = (self.applied, octets);
        }
    }

    /// Starts again with what its disk holds; entries after the snapshot are applied once more.
    pub(super) fn restart(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.go_on(now);
        let (applied, octets) = &self.disk.snapshot;
        let state = match octets.as_slice() {
            [] => State::new(),
            octets => State::decode(octets).expect("a snapshot can be read"),
        };
        self.applied = *applied;
        let (now, unix_ms) = (self.shows(now), self.unix_ms(now));
        self.core = key_server(self.number, state, now, unix_ms, entropy);
        self.core.restore_evictions(self.disk.evictions.clone());
        self.clocks = None;
        self.up = true;
    }

    /// Removes everything from its disk except the evictions that it knows.
    pub(super) fn discard_log(&mut self) {
        self.disk = Disk {
            evictions: self.core.evictions(),
            ..Disk::default()
        };
    }

    /// The moment at which replicated time is `time`, counted from the command just applied.
    pub(super) fn instant_of(&self, now: Instant, time: LogTime) -> Instant {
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
    let identity = Identification::fqdn(&format!("ks-{number}.keyserver.getvpn"));
    let mut responder = gikev2::responder::Config::new(identity);
    responder.pre_shared_keys = Some(Box::new(AnyMember(shared_key())));
    let config = Config {
        name: format!("ks-{number}"),
        addresses: vec![address(number).ip()],
        port: 848,
        fragment_size: 1_200,
        ends_with_certificate: true,
        responder,
    };
    KeyServer::new(config, state, now, unix_ms, entropy)
}

/// PKCS#8 DER of a new Ed25519 key (RFC 8410 §7).
pub(super) fn ed25519_key(entropy: &mut dyn Entropy) -> SecretBytes {
    const HEAD: [u8; 16] = [
        0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04,
        0x20,
    ];
    let mut seed = [0; 32];
    entropy.fill(&mut seed);
    SecretBytes::new([HEAD.as_slice(), &seed].concat())
}
