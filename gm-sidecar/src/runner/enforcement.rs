//! Keeps the firewall rules, routes and multicast memberships in sync with the policy.
//!
//! A failed update does not stop the member. The active rules remain, readiness reports the error,
//! and the periodic check retries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use gm_core::member::{GroupMember, TrafficPlan};
use gm_core::offenders::Offender;
use runtime::health::Health;
use runtime::{clock, tell};

use crate::control::report::GuardReport;
use crate::firewall::{
    Change, ClearSources, Guard, has_legacy_nat, is_bypass, is_drop, is_exposure, is_remembered,
    is_unmatched, keep_addresses,
};
use crate::messages;
use crate::network::{MulticastMirror, Network, NetworkError};

/// Name of the readiness blocker for firewall rules.
const GUARD: &str = "guard";
/// Name of the readiness blocker for firewall rules that could not be verified.
const UNVERIFIED: &str = "guard verification";
/// Name of the readiness blocker for protected interfaces that carry no IP traffic.
const INTERFACES: &str = "interfaces";
/// Name of the readiness blocker for routes.
const ROUTES: &str = "routes";

/// Maximum number of times the firewall rules are restored between two periodic checks. Stops a
/// process that keeps changing them from starving the event loop.
const MOST_RESTORED: u32 = 100;

/// Maximum number of unmatched address pairs to store. Each stored pair is logged once.
const MOST_UNMATCHED: usize = 64;

pub(super) struct Enforcement {
    guard: Guard,
    /// The plan whose firewall rules are installed.
    guarded: Option<TrafficPlan>,
    /// The plan that should be installed.
    wanted: TrafficPlan,
    /// Indices of the protected interfaces.
    pub(super) interfaces: Vec<u32>,
    /// Interface index of the TUN device.
    tun: u32,
    health: Health,
    pub(super) multicast: MulticastMirror,
    /// The kernel's listing of the installed rules, used as a baseline to detect external changes.
    listing: Option<String>,
    /// Whether firewall settings, such as the IKE ports or the operator's address, changed since
    /// the rules were installed.
    pub(super) stale: bool,
    /// Number of times the rules were restored since the last periodic check.
    restored: u32,
    /// Whether checking the rules or the host's NAT failed, which forces a full check next time.
    unverified: bool,
    /// The addresses of the protected interfaces.
    addresses: Vec<IpAddr>,
    /// Accumulated packet counts from rulesets that have been replaced.
    counted_before: BTreeMap<String, u64>,
    /// Packet counts of the installed ruleset, as last read.
    counted_now: BTreeMap<String, u64>,
    /// Address pairs of packets that match a permit rule's destination but no permit rule's source.
    unmatched: BTreeSet<(IpAddr, IpAddr)>,
    /// Hosts that sent protected traffic in plaintext.
    clear: ClearSources,
    /// Whether the last routing update succeeded.
    pub(super) routed: bool,
    /// Fatal error, set if the TUN device was deleted and encryption is no longer possible.
    pub(super) device_gone: Option<NetworkError>,
}

impl Enforcement {
    /// Takes over `firewall`, which is expected to have the rules for `plan` installed.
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
            // The rules are from a previous process or were removed. Force a reinstall with the
            // first plan.
            enforcement.guarded = None;
        }
        enforcement.follow_nat();
        enforcement
    }

    /// Returns the firewall's status and its counters since start, as last read.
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

    /// Returns the hosts that sent protected traffic in plaintext, as of the last check.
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

    /// Sets the local IKE ports that the firewall opens, effective with the next rule update.
    pub(super) fn set_ike_ports(&mut self, ike_ports: Vec<u16>) {
        if self.guard.ike_ports != ike_ports {
            self.guard.ike_ports = ike_ports;
            self.stale = true;
        }
    }

    /// Sets the key server ports that marked packets may reach, if the mark is restricted.
    pub(super) fn set_key_servers(&mut self, key_servers: &[SocketAddr]) {
        let ports = key_servers.iter().map(SocketAddr::port).collect();
        if let Some(known) = &mut self.guard.confined
            && *known != ports
        {
            *known = ports;
            self.stale = true;
        }
    }

    /// Sets the operator address whose responses the firewall accepts, effective with the next rule
    /// update.
    pub(super) fn set_operator(&mut self, operator: Option<SocketAddr>) {
        if self.guard.operator != operator {
            self.guard.operator = operator;
            self.stale = true;
        }
    }

    /// Returns whether the installed rules already block everything that `plan` would block, so
    /// that the update can be deferred.
    pub(super) fn holds_back(&self, plan: &TrafficPlan) -> bool {
        let in_force = self.guarded.as_ref();
        in_force.is_some_and(|in_force| in_force.may_outlast(plan))
    }

    /// Returns whether `plan` allows plaintext for flows that are currently encrypted.
    pub(super) fn loosens(&self, plan: &TrafficPlan) -> bool {
        self.wanted.loosens(plan)
    }

    /// Reads the firewall counters, and lists the full table only if its sets may have new source
    /// addresses. Returns `false` if the rules are found missing or modified.
    pub(super) fn count(&mut self) -> bool {
        let counted = match self.guard.counters() {
            Ok(counted) => counted,
            Err(error) => {
                tracing::debug!(%error, "cannot read the firewall counters over netlink; falling back to `nft`");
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

    /// Lists the installed firewall rules. Returns `false` if they are missing or have been
    /// modified.
    pub(super) fn look_at_guard(&mut self) -> bool {
        match self.guard.inspect() {
            Ok(Some(inspection)) => {
                self.counted_now = inspection.counters;
                self.note_unmatched(inspection.unmatched);
                self.clear.note(clock::now(), &inspection.clear);
                match &self.listing {
                    Some(known) => *known == inspection.rules,
                    // Another process may have flushed the table since it was installed. Do not use
                    // such a listing as the baseline.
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

    /// Restores the firewall rules if another process changed them. Skips the inspection if
    /// `change` reports a deleted table, because only routes block plaintext until the rules are
    /// back.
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
        // Always recheck NAT, because one event can cover both a change to our rules and a new NAT
        // chain.
        self.follow_nat();
    }

    /// Detects third-party NAT, adapts the firewall to it and exempts ESP from source NAT.
    fn follow_nat(&mut self) {
        match keep_addresses(&self.guard.member, self.guard.mark) {
            Ok(translates) => {
                self.stale |= self.guard.host_translates != translates;
                self.guard.host_translates = translates;
            }
            Err(error) => self.report_unverified(&error),
        }
    }

    /// Marks the member unready if its protected interfaces do not carry IP traffic themselves. An
    /// upper device that took over the traffic, such as a bridge, is added to the firewall so that
    /// it cannot leak protected traffic.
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

    /// Installs the firewall rules. Refresh the counters first, because installing resets them. The
    /// resulting nftables event triggers an inspection of the new rules.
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

    /// Routes protected traffic into the TUN device.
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
            // Reinstall the rules to clear the recorded NAT addresses, which may now be outdated.
            self.stale |= self.guard.host_translates;
        }
        self.multicast.update();
    }

    /// Runs the periodic firewall check and restores the rules if they were changed. Normally reads
    /// only the counters. With `full_check`, compares all rules.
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

    /// Reapplies the routes for the host's current network configuration.
    pub(super) async fn verify_routes(&mut self, network: &mut Network) {
        let plan = self.wanted.clone();
        self.set_routes(&plan, network).await;
    }
}
