//! A deterministic simulation of a cluster. See `docs/explanation/simulation.md`.
//!
//! The operator's index, feeds and controllers, the agents' relays, and the members' feeds and
//! nftables rules are the production code. Kubernetes, the key servers and the user are models.

mod agent;
mod api;
mod audit;
mod exceptions;
mod faults;
mod git;
mod injected_bug;
mod invariants;
mod kernel;
mod key_server;
mod kubernetes;
mod links;
mod manifests;
mod member;
mod network;
mod operator;
mod paths;
mod pod;
mod policies;
mod settings;
mod stream;
mod strict;
mod traffic;
mod user;
mod webhook;

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use crds::v1alpha1::OutgoingPlaintext;
use fastrand::Rng;
use operator_core::cluster::{Now, Object};

use api::Api;
use key_server::KeyServers;
use kubernetes::Node;
use operator::Operator;
use pod::Pod;
use user::Namespace;

pub use injected_bug::InjectedBug;
pub use invariants::Invariant;
pub use links::run_links;
pub use settings::list_changed_fields;

const TICK: Duration = Duration::from_millis(250);
const FAULTS_END: Duration = Duration::from_secs(420);
/// The time within which everything must work again. It covers the longest fault, and a whole
/// `unprotect` or `protect`.
const RECOVERY_LIMIT: Duration = Duration::from_secs(400);
/// Some runs continue for this long, so that the blocks of former members' addresses end.
const IDLE_TIME: Duration = Duration::from_secs(700);

/// How often each fault and each rare event has occurred.
pub type Coverage = BTreeMap<&'static str, u64>;

#[derive(Debug)]
pub struct Violation {
    pub at: Duration,
    pub invariant: Invariant,
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:?}: {}", self.invariant, self.at, self.detail)
    }
}

/// What every part of the simulation uses.
struct Context {
    started_at: Instant,
    now: Instant,
    rng: Rng,
    api: Api,
    key_servers: KeyServers,
    has_pair_keys: bool,
    /// Whether the group is in Git too. All its namespaces then are, and it has no host.
    is_group_in_git: bool,
    /// Whether a NetworkPolicy has taken effect, so that it must apply from now on.
    must_filter: bool,
    /// The group's limit on outgoing plaintext, if the run is about that.
    limit: Option<OutgoingPlaintext>,
    /// The first half of each pod's address.
    pod_prefix: [u8; 2],
    /// After a key reset, members that register get keys that they may use only from this time.
    keys_activate_at: Instant,
    next_id: u64,
    coverage: Coverage,
    bug: Option<InjectedBug>,
    is_traced: bool,
    violation: Option<Violation>,
}

struct World {
    cx: Context,
    operator: Operator,
    nodes: Vec<Node>,
    /// Includes the host, and the pods that are gone.
    pods: Vec<Pod>,
    namespaces: Vec<Namespace>,
    endpoints: kubernetes::EndpointSlices,
    /// The SecurityAssociation while it is deleted, and when it is applied again.
    deleted_rules: Option<(Object, Instant)>,
    deleted_group: Option<git::DeletedGroup>,
    /// The pods that are killed when a namespace next stops encrypting.
    doomed: Vec<usize>,
    /// A pod that could count plaintext with another pod in scope, that pod, and the Unix time.
    plaintext_in_scope: Vec<(usize, usize, i64)>,
    paths: paths::Paths,
}

/// Runs one seed. With `is_traced`, prints its events.
pub fn run(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    run_with_bug(seed, None, is_traced)
}

/// Like [`run`], but a `bug` also chooses the faults.
pub fn run_with_bug(
    seed: u64,
    bug: Option<InjectedBug>,
    is_traced: bool,
) -> Result<Coverage, Violation> {
    let mut world = World::new(seed, is_traced);
    world.cx.bug = bug;
    world.run_faults()
}

/// Like [`run`], but no plaintext has an excuse. With `has_field`, the group forbids outgoing
/// plaintext. Odd seeds except public addresses, and give the pods such addresses.
pub fn run_strict(seed: u64, has_field: bool, is_traced: bool) -> Result<Coverage, Violation> {
    let is_public = seed % 2 == 1;
    let limit = match has_field {
        false => OutgoingPlaintext::Allow,
        true if is_public => OutgoingPlaintext::AllowPublic,
        true => OutgoingPlaintext::Deny,
    };
    let mut world = World::new(seed, is_traced);
    world.forbid_plaintext(limit, is_public);
    world.run_faults()
}

/// Like [`run`], but with one situation at a time, after which the report's verdict is known.
pub fn run_audit(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    let mut world = World::new(seed, is_traced);
    world.run_audit(seed)?;
    Ok(world.cx.coverage)
}

/// Like [`run`], but firewalls between the nodes of a protected cluster come and go.
pub fn run_paths(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    let mut world = World::new(seed, is_traced);
    world.run_paths(seed)?;
    Ok(world.cx.coverage)
}

/// Like [`run`], but the members of a protected cluster enforce NetworkPolicies with selectors.
pub fn run_policies(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    let mut world = World::new(seed, is_traced);
    world.run_policies(seed)?;
    Ok(world.cx.coverage)
}

/// Like [`run`], but the user sets and removes each optional field of a protected cluster.
pub fn run_settings(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    let mut world = World::new(seed, is_traced);
    world.run_settings()?;
    Ok(world.cx.coverage)
}

impl World {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut cx = Context::new(seed, is_traced);
        let namespaces = Namespace::create_all(&mut cx);
        let nodes = Node::create_all(&mut cx);
        Self {
            operator: Operator::new(&mut cx),
            endpoints: kubernetes::EndpointSlices::new(cx.now),
            nodes,
            pods: Vec::new(),
            deleted_rules: None,
            deleted_group: None,
            doomed: Vec::new(),
            plaintext_in_scope: Vec::new(),
            paths: paths::Paths::default(),
            namespaces,
            cx,
        }
    }

    fn run_faults(mut self) -> Result<Coverage, Violation> {
        let mut faults = faults::Schedule::new(&mut self.cx);
        while self.cx.elapsed() < FAULTS_END {
            faults.inject(&mut self);
            self.choose_commands();
            self.tick(TICK)?;
        }
        let recovered_by = FAULTS_END + RECOVERY_LIMIT;
        while let Some(problem) = self.find_divergence().or_else(|| self.find_unlimited_namespace())
        {
            if self.cx.elapsed() > recovered_by {
                self.cx.fail(Invariant::Converges, problem);
            }
            (0..8).try_for_each(|_| self.tick(TICK))?;
        }
        if self.cx.chance(0.3) {
            self.cx.record("former members expire", "");
            (0..IDLE_TIME.as_secs()).try_for_each(|_| self.tick(Duration::from_secs(1)))?;
        }
        Ok(self.cx.coverage)
    }

    fn tick(&mut self, duration: Duration) -> Result<(), Violation> {
        self.cx.now += duration;
        if self.cx.is_api_up() {
            if let Some((rules, _)) = self.deleted_rules.take_if(|(_, at)| *at <= self.cx.now) {
                self.cx.api.put(rules);
            }
            self.apply_deleted_group();
            self.run_commands();
            self.run_controllers();
        }
        self.record_exceptions();
        self.run_kubelets();
        self.run_operator();
        self.end_doomed_pods();
        self.run_agents();
        self.run_members();
        self.send_traffic();
        self.check_steps();
        self.check_pruned_pods();
        self.check_services();
        self.check_verdicts();
        self.check_problems();
        self.cx.violation.take().map_or(Ok(()), Err)
    }
}

impl Context {
    fn new(seed: u64, is_traced: bool) -> Self {
        let now = Instant::now();
        let mut rng = Rng::with_seed(seed);
        Self {
            started_at: now,
            now,
            has_pair_keys: rng.bool(),
            is_group_in_git: seed.is_multiple_of(5),
            must_filter: false,
            limit: None,
            pod_prefix: [10, 1],
            rng,
            api: Api::new(now),
            key_servers: KeyServers::default(),
            keys_activate_at: now,
            next_id: 0,
            coverage: Coverage::new(),
            bug: None,
            is_traced,
            violation: None,
        }
    }

    fn elapsed(&self) -> Duration {
        self.now - self.started_at
    }

    fn clock(&self) -> Now {
        Now { instant: self.now, since_epoch: Duration::from_secs(1_800_000_000) + self.elapsed() }
    }

    fn is_api_up(&self) -> bool {
        self.now >= self.api.down_until
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.rng.f64() < probability
    }

    /// Returns a time between `min` and `max` seconds from now.
    fn after(&mut self, min: f64, max: f64) -> Instant {
        self.now + Duration::from_secs_f64(min + self.rng.f64() * (max - min))
    }

    fn has_passed(&self, since: Instant, seconds: u64) -> bool {
        self.now >= since + Duration::from_secs(seconds)
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn record(&mut self, event: &'static str, detail: impl fmt::Display) {
        self.count(event);
        self.trace(format_args!("{event} {detail}"));
    }

    fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    fn pod_network(&self) -> String {
        let [first, second] = self.pod_prefix;
        format!("{first}.{second}.0.0/16")
    }

    fn trace(&self, event: impl fmt::Display) {
        if self.is_traced {
            println!("{:>8.2}  {event}", self.elapsed().as_secs_f64());
        }
    }

    fn fail(&mut self, invariant: Invariant, detail: String) {
        let at = self.elapsed();
        self.violation.get_or_insert(Violation { at, invariant, detail });
    }
}
