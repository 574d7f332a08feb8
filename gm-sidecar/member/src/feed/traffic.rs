//! Counts the member's traffic for the operator.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crds::feed::{CountedFlow, TrafficCounts, Treatment};
use crds::member_config::FlowEntry;
use crds::pod::KUBELET_PROBES_FLOW_PREFIX;
use gm_core::recent_drops::DroppedPackets;
use gm_core::spd::Selector;
use gm_feed::{CounterKind, FlowCounter, MemberFeed, TrafficMeter, find_bypass};
use gm_firewall::{NETWORK_POLICY_REASONS, Reason};
use runtime::clock;

use super::{Feed, Running, State};
use crate::config::{Config, build_selectors};

/// Time after a migration or an outage in which every reading is sent, to fill a new period.
const HURRY_TIME: Duration = Duration::from_secs(15);
/// Longest delay of a shutdown for the last counts. A member is killed after two or three seconds.
const LAST_COUNTS_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub(super) struct Traffic {
    meter: TrafficMeter,
    bypass: Vec<FlowEntry>,
    /// Whether the counters were read since the last poll. A member that cannot read them is silent.
    is_fresh: bool,
    last_unsettled: Option<Instant>,
    is_stopping: bool,
    has_sent_last: bool,
}

impl Feed {
    pub(crate) fn set_bypass(&self, config: &Config) {
        let bypass: Vec<_> = config.groups.iter().flat_map(|group| group.bypass.clone()).collect();
        let (probes, others): (Vec<_>, Vec<_>) = bypass.iter().cloned().partition(is_kubelet_entry);
        let mut probes = build_selectors(&probes);
        let others = build_selectors(&others);
        probes.retain(|selector| !others.contains(selector));
        self.lock_state().traffic.bypass = bypass;
        self.set_kubelet_probes(probes);
    }

    pub(crate) fn set_kubelet_probes(&self, probes: Vec<Selector>) {
        self.update(|state| state.rules.kubelet_probes = probes);
    }

    /// Waits for the next counts. Only one group's feed carries them.
    pub(crate) async fn next_traffic_counts(&self, group_id: u32) -> Vec<TrafficCounts> {
        self.wait_for_state(|state| state.traffic.is_fresh && state.feed.carries_counts(group_id))
            .await;
        let State { traffic, feed, .. } = &mut *self.lock_state();
        traffic.is_fresh = false;
        traffic.meter.poll_messages(feed.configuration_stream(), clock::now())
    }

    /// Reads the counters once more, and waits until a stream has carried them.
    pub(crate) async fn send_last_counts(&self) {
        if !self.read(MemberFeed::can_send_counts) {
            return;
        }
        let send = async {
            let read = |feed: &Self| {
                feed.lock_state().traffic.is_stopping = true;
                feed.update_report(false);
            };
            self.block(&self.take_turn().await, read).await;
            self.wait_for_state(|state| state.traffic.has_sent_last).await;
        };
        if tokio::time::timeout(LAST_COUNTS_TIMEOUT, send).await.is_err() {
            tracing::warn!("cannot send the last traffic counts to the operator");
        }
    }

    pub(crate) fn confirm_last_counts(&self) {
        self.update(|state| state.traffic.has_sent_last = true);
    }
}

impl State {
    /// Adds the roster's `counters` and the `drops` to the meter. Returns those for the report.
    pub(super) fn count_traffic(
        &mut self,
        running: &Running,
        mut counters: Vec<FlowCounter>,
        drops: &[DroppedPackets],
        now: Instant,
    ) -> Vec<FlowCounter> {
        counters.extend(drops.iter().filter_map(|flow| count_drop(flow, now)));
        let mut meter = std::mem::take(&mut self.traffic.meter);
        meter.record(counters.clone(), self.rules.inherited_roster, now, |it| {
            self.explain(running, it)
        });
        if self.feed.stale_since().is_some() || self.feed.is_migrating() {
            self.traffic.last_unsettled = Some(now);
        }
        if self.traffic.last_unsettled.is_some_and(|it| now < it + HURRY_TIME) {
            meter.hurry();
        }
        if self.traffic.is_stopping {
            meter.finish();
        }
        (self.traffic.meter, self.traffic.is_fresh) = (meter, true);
        self.remove_probes_that_hide_outsiders(&mut counters);
        counters
    }

    /// Removes the probes that share their address and port with an outsider. A report keeps only
    /// the latest record of a flow, which would nearly always be the probe.
    fn remove_probes_that_hide_outsiders(&self, counters: &mut Vec<FlowCounter>) {
        let key = |flow: &CountedFlow| (flow.direction, flow.peer, flow.protocol, flow.port);
        let flows = counters.iter().map(|counter| &counter.flow);
        let outsiders: BTreeSet<_> =
            flows.filter(|flow| flow.treatment == Treatment::Outsider).map(key).collect();
        let (probes, others): (Vec<_>, Vec<_>) =
            self.traffic.bypass.iter().cloned().partition(is_kubelet_entry);
        counters.retain(|FlowCounter { flow, .. }| {
            flow.treatment != Treatment::Exception
                || !outsiders.contains(&key(flow))
                || find_bypass(&probes, flow).is_none()
                || find_bypass(&others, flow).is_some()
        });
    }

    fn explain(&self, running: &Running, flow: &mut CountedFlow) {
        if matches!(flow.treatment, Treatment::Exception | Treatment::Unclassified) {
            flow.bypass = find_bypass(&self.traffic.bypass, flow).map(str::to_owned);
        }
        flow.pair_keys = flow.treatment == Treatment::Encrypted && running.has_pair_keys(flow);
        self.feed.classify(flow, self.rules.denies_outsiders);
    }
}

fn is_kubelet_entry(entry: &FlowEntry) -> bool {
    entry.name.as_ref().is_some_and(|name| name.starts_with(KUBELET_PROBES_FLOW_PREFIX))
}

fn count_drop(dropped: &DroppedPackets, now: Instant) -> Option<FlowCounter> {
    let (treatment, drop_reason) = match Reason::from_label(dropped.reason) {
        // The roster has counted these as flows of outsiders.
        Some(Reason::Outsider) => return None,
        Some(reason) if NETWORK_POLICY_REASONS.contains(&reason.label()) => {
            (Treatment::NetworkPolicy, None)
        }
        Some(Reason::ClearInbound) => (Treatment::PlaintextRefused, None),
        _ => (Treatment::PlaintextRefused, Some(dropped.reason.to_owned())),
    };
    let idle = now.saturating_duration_since(dropped.last_seen);
    Some(FlowCounter {
        kind: CounterKind::Classified,
        flow: CountedFlow {
            peer: dropped.peer,
            drop_reason,
            ..CountedFlow::new(treatment, dropped.direction, dropped.protocol, dropped.port)
        },
        bytes: dropped.bytes,
        idle_seconds: u32::try_from(idle.as_secs()).unwrap_or(u32::MAX),
    })
}
