//! Keeps the kernel in line with the policy: firewall rules, routes, multicast memberships.
//!
//! A failure never stops the member: what is in force stays, readiness says what is wrong, and the
//! regular check tries again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use gm_core::member::{GroupMember, TrafficPlan};
use gm_core::offenders::Offender;
use runtime::health::Health;
use runtime::{clock, tell};

use crate::control::report::GuardReport;
use crate::guard::{
    Change, ClearSources, Guard, is_bypass, is_drop, is_exposure, is_remembered, is_unmatched,
    keep_addresses,
};
use crate::messages;
use crate::network::{MulticastMirror, Network, NetworkError};

/// Name of the readiness blocker for firewall rules.
const GUARD: &str = "guard";
/// Name of the readiness blocker for routes.
const ROUTES: &str = "routes";

/// How often rules that somebody changed are put back between two regular looks: whoever changes them again and again must
/// not keep the member from everything else.
const MOST_RESTORED: u32 = 100;

/// Examples of packets that match no permit that are remembered, so that each is told once.
const MOST_UNMATCHED: usize = 64;

pub(super) struct Enforcement {
    guard: Guard,
    /// The plan whose firewall rules are in force.
    guarded: Option<TrafficPlan>,
    /// The plan that should be in force.
    wanted: TrafficPlan,
    /// Indices of the protected interfaces.
    pub(super) interfaces: Vec<u32>,
    /// Index of our device.
    tun: u32,
    health: Health,
    pub(super) multicast: MulticastMirror,
    /// The kernel's listing of the rules in force, to notice when somebody changes them.
    listing: Option<String>,
    /// Whether our ports or the operator's place changed since the rules were made.
    pub(super) stale: bool,
    /// How often the rules were put back since the last regular look.
    restored: u32,
    /// Packets counted by rules that have been replaced since.
    counted_before: BTreeMap<String, u64>,
    /// Packets counted by the rules in force when they were last looked at.
    counted_now: BTreeMap<String, u64>,
    /// Source and destination of packets that match no permit although one covers their destination.
    unmatched: BTreeSet<(IpAddr, IpAddr)>,
    /// Who sent unencrypted what a group protects.
    clear: ClearSources,
    /// Whether the last change of the routes succeeded.
    pub(super) routed: bool,
    /// Set when somebody deleted our device: nothing can be encrypted any more.
    pub(super) device_gone: Option<NetworkError>,
}

impl Enforcement {
    /// Takes over `guard`, which has `plan` in force.
    pub(super) fn new(
        guard: Guard,
        plan: TrafficPlan,
        interfaces: &[u32],
        tun: u32,
        health: Health,
    ) -> Self {
        let mut enforcement = Self {
            guard,
            guarded: Some(plan.clone()),
            wanted: plan,
            interfaces: interfaces.to_vec(),
            tun,
            health,
            multicast: MulticastMirror::new(interfaces, tun),
            listing: None,
            stale: false,
            restored: 0,
            counted_before: BTreeMap::new(),
            counted_now: BTreeMap::new(),
            unmatched: BTreeSet::new(),
            clear: ClearSources::default(),
            routed: false,
            device_gone: None,
        };
        if !enforcement.look_at_guard() {
            // An earlier process made them, or somebody removed ours: they are made again with the first plan.
            enforcement.guarded = None;
        }
        enforcement.keep_addresses();
        enforcement
    }

    /// The firewall rules of `member`, and what they counted since start as of the last look at them.
    pub(super) fn report(&self, member: &GroupMember) -> GuardReport {
        let counted = |is_meant: fn(&str) -> bool| {
            let all = self.counted().into_iter();
            all.filter(|(counter, _)| is_meant(counter)).collect()
        };
        let example = |(source, destination): &(_, _)| format!("{source} to {destination}");
        GuardReport {
            installed: self.guarded.is_some(),
            closed: member.is_closed(),
            exposed: member.is_exposed(),
            exposures: counted(is_exposure),
            drops: counted(is_drop),
            bypassed: counted(is_bypass),
            unmatched: counted(is_unmatched),
            unmatched_examples: self.unmatched.iter().map(example).collect(),
        }
    }

    /// Who sent unencrypted what a group protects, as of the last look.
    pub(super) fn clear_offenders(&self) -> &[Offender] {
        self.clear.last()
    }

    fn note_unmatched(&mut self, seen: Vec<(IpAddr, IpAddr)>) {
        for (source, destination) in seen {
            if self.unmatched.len() < MOST_UNMATCHED && self.unmatched.insert((source, destination))
            {
                tell!(&messages::SOURCE_NOT_COVERED, %source, %destination);
            }
        }
    }

    fn counted(&self) -> BTreeMap<String, u64> {
        let mut counted = self.counted_before.clone();
        for (rule, count) in &self.counted_now {
            let total = counted.entry(rule.clone()).or_default();
            *total = total.saturating_add(*count);
        }
        counted
    }

    /// Our ports of registration, where key servers are let in from the next change of the rules on.
    pub(super) fn set_ike_ports(&mut self, ike_ports: Vec<u16>) {
        if self.guard.ike_ports != ike_ports {
            self.guard.ike_ports = ike_ports;
            self.stale = true;
        }
    }

    /// Where we register, for rules that let our mark pass to there alone.
    pub(super) fn set_key_servers(&mut self, key_servers: &[SocketAddr]) {
        let ports = key_servers.iter().map(SocketAddr::port).collect();
        if let Some(known) = &mut self.guard.confined
            && *known != ports
        {
            *known = ports;
            self.stale = true;
        }
    }

    /// Where the operator answers from, which is let in from the next change of the rules on.
    pub(super) fn set_operator(&mut self, operator: Option<SocketAddr>) {
        if self.guard.operator != operator {
            self.guard.operator = operator;
            self.stale = true;
        }
    }

    /// Whether the active firewall rules hold back all that those of `plan` would, so that these can wait for more changes.
    pub(super) fn holds_back(&self, plan: &TrafficPlan) -> bool {
        let in_force = self.guarded.as_ref();
        in_force.is_some_and(|in_force| in_force.may_outlast(plan))
    }

    /// Whether flows that are encrypted now may go unencrypted under `plan`.
    pub(super) fn loosens(&self, plan: &TrafficPlan) -> bool {
        self.wanted.loosens(plan)
    }

    /// Reads the counters of the firewall rules, and the rules themselves only when these remember something new; `false`
    /// when they are gone.
    pub(super) fn count(&mut self) -> bool {
        let counted = match self.guard.counters() {
            Ok(counted) => counted,
            Err(error) => {
                tracing::debug!(%error, "cannot read the counters of the firewall rules alone");
                return self.look_at_guard();
            }
        };
        if counted.is_empty() {
            return false;
        }
        let remembered = |counters: &BTreeMap<String, u64>| -> u64 {
            let remembered = counters
                .iter()
                .filter(|(counter, _)| is_remembered(counter));
            remembered.map(|(_, packets)| packets).sum()
        };
        let news = remembered(&counted) != remembered(&self.counted_now);
        self.counted_now = counted;
        !news || self.look_at_guard()
    }

    /// Looks at the firewall rules in the kernel; `false` when they are gone or not those we made.
    pub(super) fn look_at_guard(&mut self) -> bool {
        match self.guard.inspect() {
            Ok(Some(inspection)) => {
                self.counted_now = inspection.counters;
                self.note_unmatched(inspection.unmatched);
                self.clear.note(clock::now(), &inspection.clear);
                match &self.listing {
                    Some(known) => *known == inspection.rules,
                    // Somebody may have emptied the table since we filled it: that is not what to compare with later.
                    None if inspection.verdicts != self.guard.verdicts(&self.wanted) => false,
                    None => {
                        self.listing = Some(inspection.rules);
                        true
                    }
                }
            }
            Ok(None) => false,
            Err(error) => {
                tracing::warn!(%error, "cannot check the firewall rules");
                true
            }
        }
    }

    /// Replaces the firewall rules when the plan or the rekey groups changed.
    pub(super) fn set_guard(&mut self, plan: TrafficPlan, rekey_groups: &[SocketAddr]) {
        let unchanged = self.guarded.as_ref() == Some(&plan);
        self.wanted = plan;
        if unchanged && !self.stale && self.guard.rekey_groups == rekey_groups {
            return;
        }
        self.guard.rekey_groups = rekey_groups.to_vec();
        self.count();
        self.install_guard();
    }

    /// Puts the firewall rules back when somebody changed them. It looks at them first, unless the kernel `said` that they
    /// are gone: until they are back, routes alone hold anything back.
    pub(super) fn restore_guard(&mut self, said: Option<Change>) {
        if said == Some(Change::Translation) {
            self.keep_addresses();
            return;
        }
        let gone = said == Some(Change::Removed);
        if self.restored < MOST_RESTORED && (gone || !self.look_at_guard()) {
            self.restored += 1;
            tell!(&messages::GUARD_ALTERED);
            self.guarded = None;
            self.install_guard();
            self.keep_addresses();
        }
    }

    /// Keeps others from giving encrypted packets another address.
    fn keep_addresses(&self) {
        if let Err(error) = keep_addresses(&self.guard.member, self.guard.mark) {
            tracing::warn!(%error, "cannot exempt encrypted packets from address translation; their receivers may drop them");
        }
    }

    /// Installs the firewall rules. Count those before first: their counters go with them. The kernel tells of this change
    /// as of every other, and they are looked at then.
    fn install_guard(&mut self) {
        match self.guard.install(&self.wanted) {
            Ok(()) => {
                self.counted_before = self.counted();
                self.counted_now.clear();
                self.stale = false;
                self.listing = None;
                self.guarded = Some(self.wanted.clone());
                self.health.unblock(GUARD);
                tracing::info!(closed = self.wanted.closed, "firewall rules active");
            }
            Err(error) => {
                tell!(&messages::GUARD_FAILED, %error);
                self.health.block(GUARD, error.to_string());
            }
        }
    }

    /// Leads the plan's traffic into the device.
    pub(super) async fn set_routes(&mut self, plan: &TrafficPlan, network: &mut Network) {
        self.multicast.set_policy(plan);
        let applied = network.apply(plan, self.tun).await;
        self.routed = applied.is_ok();
        match applied {
            Ok(()) => self.health.unblock(ROUTES),
            Err(error) => {
                tell!(&messages::ROUTES_FAILED, %error);
                self.health.block(ROUTES, error.to_string());
                if matches!(error, NetworkError::DeviceGone(_)) {
                    self.device_gone = Some(error);
                }
            }
        }
        self.multicast.update();
    }

    /// Looks at the counters of the firewall rules, and with `whole` at all of them, and puts them back when somebody
    /// changed them.
    pub(super) fn verify_guard(&mut self, whole: bool) {
        self.restored = 0;
        if whole || !self.count() {
            self.restore_guard(None);
            self.keep_addresses();
        }
        if self.guarded.as_ref() != Some(&self.wanted) {
            self.install_guard();
        }
    }

    /// Adapts the routes to what the host is now.
    pub(super) async fn verify_routes(&mut self, network: &mut Network) {
        let plan = self.wanted.clone();
        self.set_routes(&plan, network).await;
    }
}
