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
    Change, ClearSources, Guard, has_legacy_nat, is_bypass, is_drop, is_exposure, is_remembered,
    is_unmatched, keep_addresses,
};
use crate::messages;
use crate::network::{MulticastMirror, Network, NetworkError};

/// Name of the readiness blocker for firewall rules.
const GUARD: &str = "guard";
/// Name of the readiness blocker for firewall rules that could not be verified.
const UNVERIFIED: &str = "guard verification";
/// Name of the readiness blocker for interfaces that protect nothing.
const INTERFACES: &str = "interfaces";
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
    /// Whether the rules or the host's NAT could not be checked, so that the next regular check must be a full one.
    unverified: bool,
    /// The addresses of the protected interfaces.
    addresses: Vec<IpAddr>,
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
            unverified: false,
            addresses: Vec::new(),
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
        enforcement.follow_nat();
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

    /// Returns whether the firewall rules apply to `interface`.
    pub(super) fn protects(&self, interface: &String) -> bool {
        self.guard.interfaces.contains(interface)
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
                self.report_unverified(&error);
                true
            }
        }
    }

    /// Makes the member unready until a full check of the rules succeeds.
    fn report_unverified(&mut self, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.unverified, true) {
            tracing::warn!(%error, "cannot verify the firewall rules");
        }
        let reason = format!("cannot verify the firewall rules: {error}");
        self.health.block(UNVERIFIED, reason);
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
        if said != Some(Change::Translation) {
            if self.restored >= MOST_RESTORED {
                return self.report_unverified(&"another program keeps changing them");
            }
            if said == Some(Change::Removed) || !self.look_at_guard() {
                self.restored += 1;
                tell!(&messages::GUARD_ALTERED);
                self.guarded = None;
                self.install_guard();
            }
        }
        // One event can stand for a change of our rules and a new NAT chain.
        self.follow_nat();
    }

    /// Adapts the rules to whether other programs use NAT, and exempts encrypted packets from it.
    fn follow_nat(&mut self) {
        match keep_addresses(&self.guard.member, self.guard.mark) {
            Ok(translates) => {
                self.stale |= self.guard.host_translates != translates;
                self.guard.host_translates = translates;
            }
            Err(error) => self.report_unverified(&error),
        }
    }

    /// Makes the member unready while its interfaces protect nothing. An interface that took over the traffic of a protected
    /// one is added to the firewall rules, which then drop protected traffic on it.
    pub(super) async fn verify_interfaces(&mut self, network: &Network) {
        let checked = network.stacked().await.and_then(|mut stacked| {
            for stacked in &stacked {
                if !self.protects(&stacked.upper) {
                    self.guard.interfaces.push(stacked.upper.clone());
                    self.stale = true;
                    let error = NetworkError::from(stacked.clone());
                    tell!(&messages::ROUTES_FAILED, %error);
                }
            }
            stacked
                .pop()
                .map_or(network.check_in_use(), |it| Err(it.into()))
        });
        match checked {
            Ok(()) => self.health.unblock(INTERFACES),
            Err(error) => self.health.block(INTERFACES, error.to_string()),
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
        if self.routed && self.addresses != network.addresses() {
            self.addresses = network.addresses().to_vec();
            // New rules forget the addresses that NAT used until now.
            self.stale |= self.guard.host_translates;
        }
        self.multicast.update();
    }

    /// Looks at the counters of the firewall rules, and with `whole` at all of them, and puts them back when somebody
    /// changed them.
    pub(super) fn verify_guard(&mut self, whole: bool) {
        self.restored = 0;
        let unverified = std::mem::take(&mut self.unverified);
        let new_nat = !self.guard.host_translates && has_legacy_nat();
        if whole || unverified || new_nat || !self.count() {
            self.restore_guard(None);
        }
        if !self.unverified {
            self.health.unblock(UNVERIFIED);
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
