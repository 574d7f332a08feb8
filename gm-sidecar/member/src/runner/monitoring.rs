//! The event loop's periodic work.

use std::sync::Arc;
use std::time::Duration;

use gm_core::DropReason;
use gm_core::member::SaUsage;
use runtime::{clock, entropy};

use super::Runner;
use crate::{host_warnings, messages};

/// Interval for refreshing multicast memberships, counters and the status report.
pub(super) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between polls of the local source address.
const POLL_INTERVAL_TICKS: u64 = 5;
/// Interval for returning the memory that a new configuration or new tables have needed.
const RELEASE_INTERVAL_TICKS: u64 = 20;

/// Low-water mark for an SA's unused IVs. Below it, the member obtains a new Sender-ID, which gives
/// it a fresh IV range.
const IV_EXHAUSTION_THRESHOLD: u64 = 1 << 24;

impl Runner {
    pub(super) async fn handle_tick(&mut self, ticks: u64) {
        self.update_forced_open();
        self.update_links();
        if self.drain_ticks > 0 {
            self.drain_ticks -= 1;
            if self.drain_ticks == 0 {
                self.install_data_plane();
            }
        }
        let rules = self.kernel.desired_rules();
        let flows = self.data_path.fast_path_flows();
        if rules.is_forwarding {
            self.data_path.start_pmtu_listener();
        }
        // Presets depend on the host's addresses, which appear after the member at boot.
        if !self.config.presets.is_empty() && self.build_traffic_plan() != rules.plan {
            self.enforce_at.get_or_insert(clock::now());
        }
        self.multicast.sync_memberships(self.kernel.redirects_inbound());
        let operator = self.operator.as_ref().map(|it| *it.borrow());
        if let Some(operator) = operator.filter(|it| *it != rules.firewall.operator) {
            self.kernel.update_rules(|it| it.firewall.operator = operator);
        }
        if !rules.has_fast_path && !flows.is_empty() {
            self.kernel.update_rules(|it| it.has_fast_path = true);
        }
        self.kernel.update_elements(|it| it.esp_flows = Arc::new(flows));
        if ticks.is_multiple_of(RELEASE_INTERVAL_TICKS) {
            self.release_memory_after_new_rules();
        }
        if ticks.is_multiple_of(POLL_INTERVAL_TICKS) {
            // Poll for a change of the local source address instead of using netlink events. An
            // address disappears briefly while it is renewed, and netlink would report that as a
            // change.
            self.refresh_source_addresses().await;
            self.update_warnings().await;
        }
        self.process_packet_counters();
        self.latest.set(self.build_status_report());
    }

    /// Follows the rules that the kernel has, because writing them is what takes the memory.
    fn release_memory_after_new_rules(&mut self) {
        let applied = self.kernel.status().applied.as_ref().map(|it| Arc::downgrade(&it.rules));
        if let Some(rules) = applied.filter(|rules| !rules.ptr_eq(&self.settled_rules)) {
            self.settled_rules = rules;
            runtime::memory::release_free_memory();
        }
    }

    pub(super) async fn update_warnings(&mut self) {
        let rules = self.kernel.desired_rules();
        if rules.firewall.is_pod {
            return;
        }
        let old = std::mem::take(&mut self.warnings);
        let dependency = host_warnings::check_route_dependency(&self.config).await;
        for warning in dependency.into_iter().chain(host_warnings::check_coverage(&rules)) {
            if !old.contains(&warning) {
                runtime::log_event!(&messages::HOST_MISCONFIGURED, warning);
            }
            self.warnings.push(warning);
        }
    }

    /// Looks up the local address used to reach each group's key server. Passes the result to the
    /// group's state machine.
    pub(super) async fn refresh_source_addresses(&mut self) {
        let from = self.config.local_interface.as_deref();
        for membership in self.member.memberships_mut() {
            let Some(key_server) = membership.registered_key_server() else {
                continue;
            };
            // Skip this group if there is no route to its key server.
            if let Ok(found) = self.network.source_address_for(key_server.ip(), from).await {
                membership.reregister_if_address_changed(clock::now(), found, &mut entropy::fill);
            }
        }
    }

    /// Passes the data path's counters to the state machine and logs new drops.
    fn process_packet_counters(&mut self) {
        let statistics = self.data_path.sa_statistics();
        let nearly_exhausted: Vec<_> = statistics
            .iter()
            .filter(|statistics| {
                statistics.remaining_ivs.is_some_and(|left| left < IV_EXHAUSTION_THRESHOLD)
            })
            .map(|statistics| statistics.spi)
            .collect();
        let now = clock::now();
        let counters = self.data_path.counters();
        for (reason, packets) in self.drop_log.take_drop_counts_to_log(now, &counters.drops) {
            let reason = reason.label();
            runtime::log_event!(&messages::PACKETS_DROPPED, reason, packets);
        }
        let outside_window = counters
            .drops
            .iter()
            .find(|(reason, _)| *reason == DropReason::OutsideTimeWindow)
            .map_or(0, |(_, count)| *count);
        self.member.check_clock_skew(
            now,
            outside_window,
            counters.totals.received_packets,
            &mut entropy::fill,
        );
        let sealed: Vec<_> = statistics
            .iter()
            .map(|statistics| {
                let sealed = SaUsage {
                    packets: statistics.totals.sent_packets,
                    bytes: statistics.totals.sent_bytes,
                };
                (statistics.spi, sealed)
            })
            .collect();
        for membership in self.member.memberships_mut() {
            membership.check_volume_limits(now, &sealed);
            membership.handle_sender_id_exhausted(now, &nearly_exhausted);
        }
    }
}
