//! Checks the kernel's state on netlink events, with infrequent polling as a fallback.

use std::io;
use std::time::Duration;

use gm_core::DropReason;
use gm_core::member::SaUsage;
use nix::time::{ClockId, clock_gettime};
use runtime::clock;
use runtime::entropy;

use super::Runner;
use crate::firewall::{RulesetChange, RulesetWatcher};
use crate::network::NetworkEvents;
use crate::{await_or_pending, messages};

/// Interval for refreshing multicast memberships, counters and the status report.
pub(super) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between polls of the firewall counters and the local source address.
const POLL_INTERVAL_TICKS: u64 = 5;
/// Number of ticks between full checks of the firewall and routes. These checks catch changes that
/// produced no netlink event.
const FULL_CHECK_INTERVAL_TICKS: u64 = 300;

/// Low-water mark for an SA's unused IVs. Below it, the member obtains a new Sender-ID, which gives
/// it a fresh IV range.
const IV_EXHAUSTION_THRESHOLD: u64 = 1 << 24;

/// Netlink event subscriptions. A field is `None` if its subscription failed.
pub(super) struct KernelEvents {
    /// Subscription to nftables changes.
    rules: Option<RulesetWatcher>,
    /// Subscription to link, address, route and routing rule changes.
    network: Option<NetworkEvents>,
}

/// A change notification from the kernel.
pub(super) enum KernelEvent {
    /// The nftables ruleset changed.
    Rules(io::Result<RulesetChange>),
    /// Links, addresses, routes or routing rules changed.
    Network(io::Result<()>),
}

impl KernelEvents {
    /// Subscribes to netlink events. Call this before reading the kernel's state, so that no change
    /// is missed.
    pub(super) fn subscribe(member: &str) -> Self {
        let rules = RulesetWatcher::subscribe(member).inspect_err(|error| {
            tracing::warn!(%error, "cannot subscribe to nftables events; falling back to polling");
        });
        let network = NetworkEvents::subscribe().inspect_err(|error| {
            tracing::warn!(%error, "cannot subscribe to rtnetlink events; falling back to polling");
        });
        Self {
            rules: rules.ok(),
            network: network.ok(),
        }
    }

    /// Waits for the next kernel event. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> KernelEvent {
        let rules = self.rules.as_ref().map(RulesetWatcher::changed);
        let network = self.network.as_mut().map(NetworkEvents::changed);
        tokio::select! {
            biased;
            change = await_or_pending(rules) => KernelEvent::Rules(change),
            due = await_or_pending(network) => KernelEvent::Network(due),
        }
    }

    fn is_fully_subscribed(&self) -> bool {
        self.rules.is_some() && self.network.is_some()
    }
}

/// Returns this thread's CPU time. Unlike wall-clock time, it is not inflated by other load on the
/// host.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

impl Runner {
    pub(super) async fn handle_kernel_event(&mut self, event: KernelEvent) {
        match event {
            KernelEvent::Rules(result) => {
                let change = result.inspect_err(|error| {
                    tracing::warn!(%error, "cannot receive nftables events; falling back to polling");
                    self.kernel_events.rules = None;
                });
                self.enforcement.restore_firewall(change.ok());
                self.sync_nftables_tables();
            }
            KernelEvent::Network(result) => {
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot receive rtnetlink events; falling back to polling");
                    self.kernel_events.network = None;
                }
                self.check_network().await;
            }
        }
    }

    /// Updates routing and readiness for the current links, addresses and routes.
    pub(super) async fn check_network(&mut self) {
        let start = thread_cpu_time();
        self.enforcement.verify_routes(&mut self.network).await;
        self.enforcement.verify_interfaces(&self.network).await;
        // Ignore errors here, because the routing update already reports a missing interface.
        if let Ok(without) = self.network.interfaces_without_multicast().await {
            self.without_multicast = without;
        }
        if let Some(events) = &mut self.kernel_events.network {
            events.record_cpu_time(thread_cpu_time().saturating_sub(start));
        }
    }

    pub(super) async fn handle_tick(&mut self, ticks: u64) {
        if self.drain_ticks > 0 {
            self.drain_ticks -= 1;
            if self.drain_ticks == 0 {
                self.install_data_plane();
            }
        }
        if self.network.is_forwarding() {
            self.data_path.start_pmtu_listener();
        }
        self.enforcement.multicast.sync_memberships();
        if let Some(address) = &self.operator {
            self.enforcement.set_operator_address(*address.borrow());
        }
        if ticks.is_multiple_of(POLL_INTERVAL_TICKS) {
            let full_check = !self.kernel_events.is_fully_subscribed()
                || ticks.is_multiple_of(FULL_CHECK_INTERVAL_TICKS);
            self.enforcement.verify_firewall(full_check);
            self.sync_nftables_tables();
            if full_check || !self.enforcement.routes_applied {
                self.check_network().await;
            }
            // Poll for a change of the local source address instead of using netlink events. An
            // address disappears briefly while it is renewed, and netlink would report that as a
            // change.
            self.refresh_source_addresses().await;
        }
        self.process_packet_counters();
        self.latest.set(self.build_status_report());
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
                statistics
                    .remaining_ivs
                    .is_some_and(|left| left < IV_EXHAUSTION_THRESHOLD)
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
