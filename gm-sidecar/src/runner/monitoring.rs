//! Checks the kernel's state on netlink events, with infrequent polling as a fallback.

use std::io;
use std::time::Duration;

use gm_core::DropReason;
use gm_core::member::Sealed;
use nix::time::{ClockId, clock_gettime};
use runtime::clock;
use runtime::entropy;

use super::Runner;
use crate::firewall::{Change, RuleEvents};
use crate::network::NetworkEvents;
use crate::{messages, or_never};

/// Interval for refreshing multicast memberships, counters and the status report.
pub(super) const TICK: Duration = Duration::from_secs(1);
/// Number of ticks between polls of the firewall counters and the local source address.
const COUNT_TICKS: u64 = 5;
/// Number of ticks between full checks, which catch changes that produced no netlink event.
const WHOLE_TICKS: u64 = 300;

/// Number of remaining IVs, under any key, below which a Sender-ID is replaced.
const FEW_COUNTERS: u64 = 1 << 24;

/// Netlink event subscriptions. A field is `None` if its subscription failed.
pub(super) struct KernelNews {
    /// Subscription to nftables changes.
    rules: Option<RuleEvents>,
    /// Subscription to link, address, route and routing rule changes.
    network: Option<NetworkEvents>,
}

/// A change notification from the kernel.
pub(super) enum News {
    /// The nftables ruleset changed.
    Rules(io::Result<Change>),
    /// Links, addresses, routes or routing rules changed.
    Network(io::Result<()>),
}

impl KernelNews {
    /// Subscribes to netlink events. Call this before the first check, so that no change is missed.
    pub(super) fn listen(member: &str) -> Self {
        let rules = RuleEvents::of(member).inspect_err(|error| {
            tracing::warn!(%error, "cannot subscribe to nftables events; falling back to polling");
        });
        let network = NetworkEvents::listen().inspect_err(|error| {
            tracing::warn!(%error, "cannot subscribe to rtnetlink events; falling back to polling");
        });
        Self {
            rules: rules.ok(),
            network: network.ok(),
        }
    }

    /// Waits for the next kernel event. Cancel-safe.
    pub(super) async fn next(&mut self) -> News {
        let rules = self.rules.as_ref().map(RuleEvents::changed);
        let network = self.network.as_mut().map(NetworkEvents::due);
        tokio::select! {
            biased;
            change = or_never(rules) => News::Rules(change),
            due = or_never(network) => News::Network(due),
        }
    }

    fn tells_all(&self) -> bool {
        self.rules.is_some() && self.network.is_some()
    }
}

/// Returns this thread's CPU time. On a busy host, wall time would overstate the cost of a check.
fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

impl Runner {
    pub(super) async fn handle_news(&mut self, news: News) {
        match news {
            News::Rules(told) => {
                let change = told.inspect_err(|error| {
                    tracing::warn!(%error, "cannot receive nftables events; falling back to polling");
                    self.news.rules = None;
                });
                self.enforcement.restore_guard(change.ok());
                self.update_tables();
            }
            News::Network(told) => {
                if let Err(error) = told {
                    tracing::warn!(%error, "cannot receive rtnetlink events; falling back to polling");
                    self.news.network = None;
                }
                self.look_at_network().await;
            }
        }
    }

    /// Updates routing and readiness for the current links, addresses and routes.
    pub(super) async fn look_at_network(&mut self) {
        let begin = processor_time();
        self.enforcement.verify_routes(&mut self.network).await;
        self.enforcement.verify_interfaces(&self.network).await;
        // Ignore errors here, because the routing update already reports a missing interface.
        if let Ok(without) = self.network.without_multicast().await {
            self.without_multicast = without;
        }
        if let Some(events) = &mut self.news.network {
            events.looked(processor_time().saturating_sub(begin));
        }
    }

    pub(super) async fn handle_tick(&mut self, ticks: u64) {
        if self.ticks_to_leave > 0 {
            self.ticks_to_leave -= 1;
            if self.ticks_to_leave == 0 {
                self.install_data_plane();
            }
        }
        self.enforcement.multicast.update();
        if let Some(place) = &self.operator {
            self.enforcement.set_operator(*place.borrow());
        }
        if ticks.is_multiple_of(COUNT_TICKS) {
            let whole = !self.news.tells_all() || ticks.is_multiple_of(WHOLE_TICKS);
            self.enforcement.verify_guard(whole);
            self.update_tables();
            if whole || !self.enforcement.routed {
                self.look_at_network().await;
            }
            // Poll the address instead of reacting to events, because an address disappears briefly
            // while it is renewed.
            self.look_at_own_address().await;
        }
        self.observe_packets();
        self.latest.set(self.report());
    }

    /// Passes each membership the current source address for reaching its key server.
    pub(super) async fn look_at_own_address(&mut self) {
        let from = self.config.local_interface.as_deref();
        for membership in self.member.memberships_mut() {
            let Some(key_server) = membership.admitted_by() else {
                continue;
            };
            // If there is no route, there is no new source address to report.
            if let Ok(found) = self.network.source_towards(key_server.ip(), from).await {
                membership.handle_own_address(clock::now(), found, &mut entropy::fill);
            }
        }
    }

    /// Passes the data path's counters to the state machine and logs new drops.
    fn observe_packets(&mut self) {
        let used = self.data_path.sa_statistics();
        let scarce: Vec<_> = used
            .iter()
            .filter(|used| used.counter_left.is_some_and(|left| left < FEW_COUNTERS))
            .map(|used| used.spi)
            .collect();
        let now = clock::now();
        let counters = self.data_path.counters();
        for (reason, packets) in self.drops.news(now, &counters.drops) {
            let reason = reason.label();
            runtime::tell!(&messages::PACKETS_DROPPED, reason, packets);
        }
        let refused = counters
            .drops
            .iter()
            .find(|(reason, _)| *reason == DropReason::OutsideTimeWindow)
            .map_or(0, |(_, count)| *count);
        self.member.observe_packets(
            now,
            refused,
            counters.totals.received_packets,
            &mut entropy::fill,
        );
        let sealed: Vec<_> = used
            .iter()
            .map(|used| {
                let sealed = Sealed {
                    packets: used.totals.sent_packets,
                    octets: used.totals.sent_octets,
                };
                (used.spi, sealed)
            })
            .collect();
        for membership in self.member.memberships_mut() {
            membership.observe_sealed(now, &sealed);
            membership.handle_sender_id_exhausted(now, &scarce);
        }
    }
}
