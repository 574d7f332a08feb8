//! Keeps the firewall rules, routes and multicast memberships in sync with the policy.
//!
//! A failed update does not stop the member. The active rules remain, readiness reports the error,
//! and the periodic check retries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use gm_core::drop_sources::DropSource;
use gm_core::member::{GroupMember, TrafficPlan};
use runtime::health::Health;
use runtime::{clock, log_event};

use crate::control::report::FirewallReport;
use crate::firewall::{
    Firewall, PlaintextSourceTracker, RulesetChange, has_iptables_legacy_nat,
    has_source_address_tracking, is_bypass_counter, is_drop_counter, is_fail_open_counter,
    is_unmatched_source_counter, sync_snat_exemption,
};
use crate::messages;
use crate::network::{MulticastMirror, NetworkError, RoutingManager};

/// Name of the readiness check that fails if the firewall rules cannot be installed.
const FIREWALL_READINESS_CHECK: &str = "guard";
/// Name of the readiness check that fails if the firewall rules cannot be verified.
const FIREWALL_VERIFIED_READINESS_CHECK: &str = "guard verification";
/// Name of the readiness check that fails if the protected interfaces carry no IP traffic.
const INTERFACES_READINESS_CHECK: &str = "interfaces";
/// Name of the readiness check that fails if the routes cannot be installed.
const ROUTES_READINESS_CHECK: &str = "routes";

/// Limit on firewall reinstalls between two periodic firewall checks. Without it, a program that
/// keeps changing the rules could starve the event loop.
const MAX_FIREWALL_RESTORES_PER_INTERVAL: u32 = 100;

/// Maximum number of flows to log whose destination matches a permit rule but whose source does
/// not. Each flow is logged once.
const MAX_UNMATCHED_FLOW_SAMPLES: usize = 64;

pub(super) struct PolicyEnforcer {
    firewall: Firewall,
    /// The traffic policy that the firewall currently enforces.
    installed_plan: Option<TrafficPlan>,
    /// The traffic policy that the firewall should enforce.
    desired_plan: TrafficPlan,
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
    pub(super) firewall_stale: bool,
    /// Number of times the firewall rules were restored since the last `verify_firewall` call.
    restore_count: u32,
    /// Whether the last verification of the firewall or NAT rules failed. If so, `verify_firewall`
    /// runs a full check next time.
    unverified: bool,
    /// Accumulated packet counts from rulesets that have been replaced.
    previous_counts: BTreeMap<String, u64>,
    /// Packet counts of the installed ruleset, as last read.
    current_counts: BTreeMap<String, u64>,
    /// Sample flows that match a permit rule's destination but not its source. Each is stored as
    /// `(source, destination)`.
    unmatched: BTreeSet<(IpAddr, IpAddr)>,
    /// Hosts that sent protected traffic in plaintext.
    plaintext_sources: PlaintextSourceTracker,
    /// Whether the last routing update succeeded.
    pub(super) routes_applied: bool,
    /// Fatal error, set if the TUN device was deleted and encryption is no longer possible.
    pub(super) device_gone: Option<NetworkError>,
}

impl PolicyEnforcer {
    /// Creates a `PolicyEnforcer`. `plan` is the initial traffic policy, whose firewall rules
    /// should already be installed.
    pub(super) fn new(
        firewall: Firewall,
        plan: TrafficPlan,
        interfaces: &[u32],
        tun: u32,
        health: Health,
    ) -> Self {
        let mut enforcement = Self {
            firewall,
            installed_plan: Some(plan.clone()),
            desired_plan: plan,
            interfaces: interfaces.to_vec(),
            tun,
            health,
            multicast: MulticastMirror::new(interfaces, tun),
            listing: None,
            firewall_stale: false,
            restore_count: 0,
            unverified: false,
            previous_counts: BTreeMap::new(),
            current_counts: BTreeMap::new(),
            unmatched: BTreeSet::new(),
            plaintext_sources: PlaintextSourceTracker::default(),
            routes_applied: false,
            device_gone: None,
        };
        if !enforcement.is_firewall_intact() {
            // Force the next firewall update to reinstall the rules. The current rules are missing
            // or were installed by a previous process.
            enforcement.installed_plan = None;
        }
        enforcement.adapt_to_host_nat();
        enforcement
    }

    /// Builds a report of the firewall's status and cumulative packet counts. Uses cached counter
    /// values.
    pub(super) fn build_firewall_report(&self, member: &GroupMember) -> FirewallReport {
        let counted = |include: fn(&str) -> bool| {
            let all = self.total_packet_counts().into_iter();
            all.filter(|(counter, _)| include(counter)).collect()
        };
        let example = |(source, destination): &(_, _)| format!("{source} to {destination}");
        FirewallReport {
            installed: self.installed_plan.is_some(),
            closed: member.is_failing_closed(),
            exposed: member.is_failing_open(),
            exposures: counted(is_fail_open_counter),
            drops: counted(is_drop_counter),
            bypassed: counted(is_bypass_counter),
            unmatched: counted(is_unmatched_source_counter),
            unmatched_examples: self.unmatched.iter().map(example).collect(),
        }
    }

    /// Returns whether the firewall rules apply to `interface`.
    pub(super) fn protects_interface(&self, interface: &String) -> bool {
        self.firewall.interfaces.contains(interface)
    }

    /// Returns the hosts that sent protected traffic in plaintext, as of the last check.
    pub(super) fn plaintext_senders(&self) -> &[DropSource] {
        self.plaintext_sources.recent_senders()
    }

    fn record_unmatched_flows(&mut self, seen: Vec<(IpAddr, IpAddr)>) {
        for (source, destination) in seen {
            if self.unmatched.len() < MAX_UNMATCHED_FLOW_SAMPLES
                && self.unmatched.insert((source, destination))
            {
                log_event!(&messages::SOURCE_NOT_COVERED, %source, %destination);
            }
        }
    }

    fn total_packet_counts(&self) -> BTreeMap<String, u64> {
        let mut counted = self.previous_counts.clone();
        for (rule, count) in &self.current_counts {
            let total = counted.entry(rule.clone()).or_default();
            *total = total.saturating_add(*count);
        }
        counted
    }

    /// Sets the local IKE ports to open in the firewall. The change applies at the next firewall
    /// update.
    pub(super) fn set_ike_ports(&mut self, ike_ports: Vec<u16>) {
        if self.firewall.ike_ports != ike_ports {
            self.firewall.ike_ports = ike_ports;
            self.firewall_stale = true;
        }
    }

    /// Updates the firewall's list of key server ports.
    ///
    /// The member's own packets carry a firewall mark. The firewall can restrict marked packets by
    /// destination port, and then uses this list. Without that restriction, this function does
    /// nothing.
    pub(super) fn set_key_server_ports(&mut self, key_servers: &[SocketAddr]) {
        let ports = key_servers.iter().map(SocketAddr::port).collect();
        if let Some(known) = &mut self.firewall.restrict_mark_to_ports
            && *known != ports
        {
            *known = ports;
            self.firewall_stale = true;
        }
    }

    /// Sets the operator's address. The firewall accepts responses from this address after the next
    /// rule update.
    pub(super) fn set_operator_address(&mut self, operator: Option<SocketAddr>) {
        if self.firewall.operator != operator {
            self.firewall.operator = operator;
            self.firewall_stale = true;
        }
    }

    /// Returns whether the firewall update for a new policy can be deferred. Deferring is safe if
    /// the installed rules are at least as strict as the new policy.
    pub(super) fn can_defer_firewall_update(&self, plan: &TrafficPlan) -> bool {
        let installed = self.installed_plan.as_ref();
        installed.is_some_and(|installed| installed.can_delay_switch_to(plan))
    }

    /// Returns whether the new policy switches any encrypted flow to plaintext.
    pub(super) fn switches_flows_to_plaintext(&self, plan: &TrafficPlan) -> bool {
        self.desired_plan.may_downgrade_to_plaintext(plan)
    }

    /// Reads the firewall counters. Returns `false` if the rules are missing or modified.
    ///
    /// Some rules also add each packet's source address to an nftables set. If such a rule has
    /// matched new packets, this function lists the whole table to read those addresses.
    pub(super) fn refresh_counters(&mut self) -> bool {
        let counted = match self.firewall.counters() {
            Ok(counted) => counted,
            Err(error) => {
                tracing::debug!(%error, "cannot read the firewall counters over netlink; falling back to `nft`");
                return self.is_firewall_intact();
            }
        };
        if counted.is_empty() {
            return false;
        }
        let recorded = |counters: &BTreeMap<String, u64>| -> u64 {
            let recorded = counters
                .iter()
                .filter(|(counter, _)| has_source_address_tracking(counter));
            recorded.map(|(_, packets)| packets).sum()
        };
        let has_new_sources = recorded(&counted) != recorded(&self.current_counts);
        self.current_counts = counted;
        !has_new_sources || self.is_firewall_intact()
    }

    /// Lists the installed firewall rules. Returns `false` if they are missing or have been
    /// modified.
    pub(super) fn is_firewall_intact(&mut self) -> bool {
        match self.firewall.read_installed_table() {
            Ok(Some(snapshot)) => {
                self.current_counts = snapshot.counters;
                self.record_unmatched_flows(snapshot.unmatched);
                self.plaintext_sources
                    .update(clock::now(), &snapshot.plaintext_sources);
                match &self.listing {
                    Some(known) => *known == snapshot.rules,
                    // Treat the nftables table as modified if it has the wrong number of rules.
                    // Another process may have flushed it right after installation.
                    None if snapshot.verdict_count
                        != self.firewall.verdict_count(&self.desired_plan) =>
                    {
                        false
                    }
                    None => {
                        self.listing = Some(snapshot.rules);
                        true
                    }
                }
            }
            Ok(None) => false,
            Err(error) => {
                self.report_verification_failure(&error);
                true
            }
        }
    }

    /// Marks the member as not ready until the firewall rules are verified again.
    fn report_verification_failure(&mut self, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.unverified, true) {
            tracing::warn!(%error, "cannot verify the firewall rules");
        }
        let reason = format!("cannot verify the firewall rules: {error}");
        self.health
            .block_readiness(FIREWALL_VERIFIED_READINESS_CHECK, reason);
    }

    /// Replaces the firewall rules if the traffic policy or the multicast rekey addresses changed.
    pub(super) fn update_firewall(&mut self, plan: TrafficPlan, rekey_groups: &[SocketAddr]) {
        let unchanged = self.installed_plan.as_ref() == Some(&plan);
        self.desired_plan = plan;
        if unchanged && !self.firewall_stale && self.firewall.rekey_groups == rekey_groups {
            return;
        }
        self.firewall.rekey_groups = rekey_groups.to_vec();
        self.refresh_counters();
        self.install_firewall();
    }

    /// Restores the firewall rules if another process changed them.
    ///
    /// If the nftables table was deleted, the routes are the only remaining protection against
    /// plaintext leaks. The table is then reinstalled immediately, without inspecting the rules
    /// first.
    pub(super) fn restore_firewall(&mut self, change: Option<RulesetChange>) {
        if change != Some(RulesetChange::NatChainAdded) {
            if self.restore_count >= MAX_FIREWALL_RESTORES_PER_INTERVAL {
                return self.report_verification_failure(&"another program keeps changing them");
            }
            if change == Some(RulesetChange::Removed) || !self.is_firewall_intact() {
                self.restore_count += 1;
                log_event!(&messages::FIREWALL_MODIFIED);
                self.installed_plan = None;
                self.install_firewall();
            }
        }
        // Recheck the host's NAT rules after every nftables notification. A NAT chain may have been
        // added, whatever kind of change was reported.
        self.adapt_to_host_nat();
    }

    /// Checks whether another program has installed NAT rules on this host. Updates the firewall
    /// settings to match, and exempts ESP from source NAT.
    fn adapt_to_host_nat(&mut self) {
        match sync_snat_exemption(&self.firewall.member, self.firewall.mark) {
            Ok(has_nat) => {
                self.firewall_stale |= self.firewall.host_has_nat != has_nat;
                self.firewall.host_has_nat = has_nat;
            }
            Err(error) => self.report_verification_failure(&error),
        }
    }

    /// Marks the member as not ready if the protected interfaces carry no IP traffic.
    ///
    /// This happens, for example, when an interface is added to a bridge. The firewall then also
    /// covers the bridge, to prevent leaks.
    pub(super) async fn verify_interfaces(&mut self, network: &RoutingManager) {
        let checked = network.stacked_interfaces().await.and_then(|mut stacked| {
            for stacked in &stacked {
                if !self.protects_interface(&stacked.upper) {
                    self.firewall.interfaces.push(stacked.upper.clone());
                    self.firewall_stale = true;
                    let error = NetworkError::from(stacked.clone());
                    log_event!(&messages::ROUTES_FAILED, %error);
                }
            }
            stacked
                .pop()
                .map_or(network.check_host_routing(), |it| Err(it.into()))
        });
        match checked {
            Ok(()) => self.health.unblock_readiness(INTERFACES_READINESS_CHECK),
            Err(error) => self
                .health
                .block_readiness(INTERFACES_READINESS_CHECK, error.to_string()),
        }
    }

    /// Installs the firewall rules. This resets the packet counters, so call `refresh_counters`
    /// first. Verification happens later, when the nftables change notification arrives.
    fn install_firewall(&mut self) {
        match self.firewall.install(&self.desired_plan) {
            Ok(()) => {
                self.previous_counts = self.total_packet_counts();
                self.current_counts.clear();
                self.firewall_stale = false;
                self.listing = None;
                self.installed_plan = Some(self.desired_plan.clone());
                self.health.unblock_readiness(FIREWALL_READINESS_CHECK);
                tracing::info!(closed = self.desired_plan.closed, "firewall rules active");
            }
            Err(error) => {
                log_event!(&messages::FIREWALL_FAILED, %error);
                self.health
                    .block_readiness(FIREWALL_READINESS_CHECK, error.to_string());
            }
        }
    }

    /// Routes protected traffic into the TUN device.
    pub(super) async fn set_routes(&mut self, plan: &TrafficPlan, network: &mut RoutingManager) {
        self.multicast.set_policy(plan);
        network.pod_has_nat = self.firewall.host_has_nat && self.firewall.operator.is_some();
        let applied = network.install_routing(plan, self.tun).await;
        self.routes_applied = applied.is_ok();
        match applied {
            Ok(()) => self.health.unblock_readiness(ROUTES_READINESS_CHECK),
            Err(error) => {
                log_event!(&messages::ROUTES_FAILED, %error);
                self.health
                    .block_readiness(ROUTES_READINESS_CHECK, error.to_string());
                if matches!(error, NetworkError::DeviceGone(_)) {
                    self.device_gone = Some(error);
                }
            }
        }
        if let Some(uplinks) = network.uplink_addresses()
            && self.firewall.uplinks != *uplinks
        {
            let before = self.firewall.build_ruleset(&self.desired_plan);
            self.firewall.uplinks.clone_from(uplinks);
            // Reinstall the firewall rules if they changed. On a host with NAT, always reinstall
            // them, to clear the NAT addresses that the firewall has learned.
            self.firewall_stale |= self.firewall.host_has_nat
                || self.firewall.build_ruleset(&self.desired_plan) != before;
        }
        self.multicast.sync_memberships();
    }

    /// Runs the periodic firewall check and restores the rules if they were changed. Normally reads
    /// only the counters. With `full_check`, compares all rules.
    pub(super) fn verify_firewall(&mut self, full_check: bool) {
        self.restore_count = 0;
        let unverified = std::mem::take(&mut self.unverified);
        let new_nat = !self.firewall.host_has_nat && has_iptables_legacy_nat();
        if full_check || unverified || new_nat || !self.refresh_counters() {
            self.restore_firewall(None);
        }
        if !self.unverified {
            self.health
                .unblock_readiness(FIREWALL_VERIFIED_READINESS_CHECK);
        }
        if self.installed_plan.as_ref() != Some(&self.desired_plan) {
            self.install_firewall();
        }
    }

    /// Reapplies the routes for the host's current network configuration.
    pub(super) async fn verify_routes(&mut self, network: &mut RoutingManager) {
        let plan = self.desired_plan.clone();
        self.set_routes(&plan, network).await;
    }
}
