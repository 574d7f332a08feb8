//! Monitors the pod's plaintext flows and migration problems, and builds a [`TrafficReport`] for
//! the operator.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::feed::{FlowDirection, MigrationProblem, MigrationStep, TrafficReport, Verdict};
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::feed::{ProbeTracker, report_unencrypted_flows};
use runtime::clock;
use tokio::time::MissedTickBehavior;

use super::probes::ProbeSocket;
use super::roster_reader::select_exposed;
use super::{Feed, State};
use crate::await_or_pending;
use crate::kernel::nftables::flow_sets::FlowSet;
use crate::kernel::open_connections::TcpSockets;

/// Interval for probing other members during a migration to encryption. The report to the operator
/// is refreshed at the same rate.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between reads of the plaintext flows recorded in nftables. It limits how soon
/// the operator learns of a new flow. During a migration to encryption, flows are read on every
/// tick.
const FLOW_POLL_INTERVAL_TICKS: u32 = 5;
/// Maximum interval between reports to the operator.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a member whose plaintext was dropped is reported.
const PLAINTEXT_SENDER_WINDOW: Duration = Duration::from_secs(120);
/// Time after its last packet in which a dropped flow can hold a migration.
const ACTIVE_DROP_WINDOW: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct FlowMonitor {
    probes: ProbeTracker,
    observes_since: Option<Instant>,
    /// The latest report for the operator, and its creation time.
    report: Option<(TrafficReport, Instant)>,
}

impl Feed {
    /// Returns the latest report for the operator, unless the caller has already seen it. `last`
    /// tracks the creation time of the last report returned.
    pub(crate) fn poll_new_report(&self, last: &mut Option<Instant>) -> Option<TrafficReport> {
        let state = self.lock_state();
        let (report, created_at) = state.monitor.report.as_ref()?;
        (last.replace(*created_at) != Some(*created_at)).then(|| report.clone())
    }

    /// Waits for a report newer than `last`.
    pub(crate) async fn wait_for_report(&self, last: Option<Instant>) {
        self.wait_until(|state| {
            state
                .monitor
                .report
                .as_ref()
                .is_some_and(|(_, created_at)| Some(*created_at) != last)
        })
        .await;
    }

    /// Sends probes, responds to other members' probes and generates reports. Never returns.
    pub(crate) async fn run_flow_monitor(self) {
        self.wait_until(|state| {
            !(state.roster_groups.is_empty() && state.elements.resets.is_empty())
        })
        .await;
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut socket, mut ticks) = (None::<ProbeSocket>, 0_u32);
        loop {
            let is_member = |address| self.lock_state().step_with(address).is_some();
            tokio::select! {
                response = await_or_pending(socket.as_mut().map(|it| it.next_probe_response(is_member))) => match response {
                    Ok((peer, port)) => {
                        let mut state = self.lock_state();
                        let next = state.monitor.probes.handle_probe_response(peer, port);
                        if let Some((socket, next)) = socket.as_ref().zip(next) {
                            socket.send_request(peer, next, state.mtu);
                        }
                    }
                    Err(_) => socket = None,
                },
                _ = ticker.tick() => {
                    // Probes to a new member would be unencrypted until the kernel knows it.
                    if self.flush().await.is_err() {
                        continue;
                    }
                    if !self.lock_state().should_exchange_probes() {
                        socket = None;
                    } else if socket.is_none() {
                        // If the bind fails, retry on the next tick. The previous member process
                        // may still hold the port.
                        let bound = ProbeSocket::bind().await;
                        socket = bound.inspect_err(|error| tracing::debug!(%error, "cannot open the socket for probes")).ok();
                    }
                    self.lock_state().handle_tick(socket.as_ref(), ticks.is_multiple_of(FLOW_POLL_INTERVAL_TICKS));
                    self.changed.notify_waiters();
                    ticks = ticks.wrapping_add(1);
                }
            }
        }
    }
}

impl State {
    /// Returns whether to test the encrypted path to other members. Probing requires that this pod
    /// can encrypt and that some member is still migrating from plaintext to encryption.
    fn should_exchange_probes(&self) -> bool {
        self.can_send_control_datagrams && !self.steps.is_empty()
    }

    pub(super) fn handle_tick(&mut self, socket: Option<&ProbeSocket>, is_due: bool) {
        self.send_keepalives();
        if is_due {
            self.finish_resets();
        }
        let is_migrating = self.settings.as_ref().is_some_and(|it| it.is_migrating);
        if !is_migrating {
            self.monitor.probes = ProbeTracker::default();
        } else if let Ok(peers) = self.find_peers_to_probe() {
            for (peer, port) in self.monitor.probes.start_probe_round(&peers) {
                socket.inspect(|it| it.send_request(peer, port, self.mtu));
            }
        }
        if is_due && self.should_exchange_probes() && !self.connections.unmoved.is_empty() {
            self.move_nat_entries_into_pod();
        }
        if is_due || is_migrating {
            self.update_report(is_migrating);
        }
    }

    /// Returns the members to probe. A member qualifies if it has exchanged packets with this pod
    /// or shares an open connection, and their traffic is still migrating.
    fn find_peers_to_probe(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        let running = self.running.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let mut peers = running.roster.read_peer_addresses()?;
        if self.rules.step == MigrationStep::Bidirectional {
            // That set no longer changes, but the pod may still be held back with some peers.
            let plaintext =
                FlowSet::all().filter(|it| it.treatment.verdict() == Verdict::Plaintext);
            peers.extend(
                running
                    .roster
                    .read_counters(plaintext)?
                    .iter()
                    .filter_map(|it| it.flow.peer),
            );
        }
        // Probe even from a quiet pod whose routes would cut it off.
        peers.extend(
            running
                .kernel
                .status()
                .cut_off
                .as_ref()
                .and_then(|it| it.peer),
        );
        for connection in TcpSockets::list()?.open {
            let endpoints = self.tcp_endpoints(connection.destination);
            peers.extend(
                endpoints
                    .unwrap_or(&[connection.destination])
                    .iter()
                    .map(|it| it.ip()),
            );
        }
        peers = peers
            .into_iter()
            .map(|it| self.member_for(it))
            .chain(self.sample_pods())
            .collect();
        peers.retain(|it| {
            self.step_with(*it)
                .is_some_and(|it| it < MigrationStep::Bidirectional)
        });
        Ok(peers)
    }

    /// Refreshes the report for the operator. An unchanged report is replaced only after
    /// `REPORT_INTERVAL`, or if `force` is set.
    pub(super) fn update_report(&mut self, force: bool) {
        let now = clock::now();
        let report = match self.build_report(now) {
            Ok(report) => report,
            Err(error) => return tracing::trace!(%error, "cannot read the pod's flows"),
        };
        let is_same = |(old, created_at): &(TrafficReport, Instant)| {
            old.has_same_flows(&report)
                && old.problems == report.problems
                && old.has_network_policies == report.has_network_policies
                && now < *created_at + REPORT_INTERVAL
        };
        if force || !self.monitor.report.as_ref().is_some_and(is_same) {
            self.monitor.report = Some((report, now));
        }
    }

    fn build_report(&mut self, now: Instant) -> io::Result<TrafficReport> {
        let running = self.running.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let status = running.kernel.status();
        let rules = status.applied.as_ref().map(|it| Arc::clone(&it.rules));
        let rules = rules.ok_or_else(|| io::Error::other("the tables are outdated"))?;
        let senders = status.statistics.plaintext_senders();
        let senders = senders.filter(|it| now < it.last_seen + PLAINTEXT_SENDER_WINDOW);
        let senders: BTreeSet<IpAddr> = senders.map(|it| it.source).collect();
        let mut drops = running.drops.recent();
        drops.extend(status.statistics.drops.as_slice());
        drop(status);
        let is_ready = running.health.check_readiness().is_ok();
        let mut counters = self.count_traffic(&drops, now)?;
        self.remove_probes_that_hide_outsiders(&mut counters);
        let (flows, seconds_since_overflow) = select_exposed(&counters);
        let observed = now.duration_since(*self.monitor.observes_since.get_or_insert(now));
        let is_migrating = self.settings.as_ref().is_some_and(|it| it.is_migrating);
        let mut report = TrafficReport {
            observed_seconds: u32::try_from(observed.as_secs()).unwrap_or(u32::MAX),
            seconds_since_overflow,
            denies_outsiders: rules.pod.denies_outsiders,
            plaintext_senders: senders
                .into_iter()
                .take(TrafficReport::MAX_SAMPLES)
                .collect(),
            drops: (drops.iter())
                .filter(|flow| flow.direction == FlowDirection::Outbound)
                .filter(|flow| is_migrating && now < flow.last_seen + ACTIVE_DROP_WINDOW)
                .map(|flow| flow.to_report(now))
                .take(TrafficReport::MAX_SAMPLES)
                .collect(),
            supports_held_back: true,
            supports_hosts: true,
            ..TrafficReport::default()
        };
        let step = self.rules.step;
        self.monitor.probes.set_migration_step(step);
        self.monitor.probes.add_to_report(&mut report);
        // Hold the migration, because the next step would make the pod unready and be rolled back.
        if step == MigrationStep::InboundOnly && !is_ready {
            report.probe_rounds = 0;
        }
        let none = NetworkPolicies::default();
        let policies = rules.network_policies.as_ref().unwrap_or(&none);
        report_unencrypted_flows(&mut report, flows, policies, |peer| self.step_with(peer));
        let mut reported_peers = BTreeSet::new();
        for (connection, endpoints) in &self.connections.unmoved {
            let problem = MigrationProblem::NotAdopted {
                port: connection.source.port(),
                service: connection.destination,
            };
            for peer in endpoints.iter().map(|it| it.ip()) {
                if self.step_with(peer) == Some(MigrationStep::InboundOnly)
                    && reported_peers.insert(peer)
                {
                    report.problems.push((peer, problem));
                }
            }
        }
        report.problems.truncate(TrafficReport::MAX_LIST_LEN);
        for (peer, _) in &mut report.problems {
            *peer = self.member_for(*peer);
        }
        Ok(report)
    }
}
