//! Exchanges probes, and reads the pod's flows for its reports.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::feed::{FlowDirection, MigrationStep, TrafficReport, Verdict};
use gm_core::recent_drops::DroppedPackets;
use gm_feed::{LARGE_PROBE, MemberFeed, Observation};
use gm_firewall::roster_sets::{RosterSets, observe_plaintext};
use gm_firewall::rules::flow_sets::FlowSet;
use runtime::{clock, lock};
use tokio::time::MissedTickBehavior;

use super::probes::ProbeSocket;
use super::{Feed, State};
use crate::await_or_pending;
use crate::kernel::open_connections::TcpSockets;

/// Interval for probing other members during a migration to encryption. The report to the operator
/// is refreshed at the same rate.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between reads of the plaintext flows recorded in nftables. It limits how soon
/// the operator learns of a new flow. During a migration to encryption, flows are read on every
/// tick.
const FLOW_POLL_INTERVAL_TICKS: u32 = 5;
/// Time for which a member whose plaintext was dropped is reported.
const PLAINTEXT_SENDER_WINDOW: Duration = Duration::from_secs(120);
/// Time after its last packet in which a dropped flow can hold a migration.
const ACTIVE_DROP_WINDOW: Duration = Duration::from_secs(4);
/// Time after its last packet in which a dropped inbound flow is reported for its client.
const REFUSED_FLOW_WINDOW: Duration = Duration::from_secs(30);
/// Time after its last packet in which a peer in a linked cluster is probed.
const LINK_PEER_WINDOW_SECONDS: u32 = 10;

impl Feed {
    /// Returns the latest report for the operator, unless `last` has its number.
    pub(crate) fn poll_new_report(&self, last: &mut Option<u64>) -> Option<TrafficReport> {
        self.read(|feed| {
            let (report, number) = feed.report()?;
            (last.replace(number) != Some(number)).then(|| report.clone())
        })
    }

    /// Sends probes, responds to other members' probes and generates reports. Never returns.
    pub(crate) async fn run_flow_monitor(self) {
        self.wait_until(MemberFeed::needs_monitor).await;
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut socket = None::<ProbeSocket>;
        for ticks in (0..FLOW_POLL_INTERVAL_TICKS).cycle() {
            let tick = async {
                ticker.tick().await;
                let turn = self.take_turn().await;
                // Probes to a new member would be unencrypted until the kernel knows it.
                self.flush_in_turn(&turn).await.ok()?;
                Some(self.block(&turn, move |feed| feed.handle_tick(ticks == 0)).await)
            };
            let mut tick = std::pin::pin!(tick);
            let probes = loop {
                tokio::select! {
                    probes = &mut tick => break probes.unwrap_or_default(),
                    _ = await_or_pending(socket.as_mut().map(|socket| self.exchange_probes(socket))) => socket = None,
                }
            };
            if !self.read(MemberFeed::should_exchange_probes) {
                socket = None;
            } else if socket.is_none() {
                // The previous member process may still hold the port.
                let bound = ProbeSocket::bind().await;
                socket = bound
                    .inspect_err(
                        |error| tracing::debug!(%error, "cannot open the socket for probes"),
                    )
                    .ok();
            }
            self.lock_state().has_probe_socket = socket.is_some();
            for (socket, (peer, port)) in socket.iter().cycle().zip(probes) {
                socket.send_request(peer, port, self.lock_state().probe_size(peer, port));
            }
        }
    }

    /// Handles probes until the socket fails.
    async fn exchange_probes(&self, socket: &mut ProbeSocket) -> io::Result<()> {
        let is_member = |address| self.read(|feed| feed.step_with(address).is_some());
        loop {
            let (peer, port) = socket.next_probe_response(is_member).await?;
            let mut state = self.lock_state();
            if let Some(next) = state.feed.handle_probe_response(peer, port, clock::now()) {
                socket.send_request(peer, next, state.probe_size(peer, next));
            }
        }
    }

    /// Returns the probes to send. Blocks.
    pub(super) fn handle_tick(&self, is_due: bool) -> Vec<(IpAddr, u8)> {
        if self.lock_state().feed.poll_keepalives() {
            self.send_keepalives();
        }
        if is_due && let Some(vacated) = self.read(MemberFeed::poll_listing) {
            self.reset_connections(&vacated);
        }
        let is_migrating = self.read(MemberFeed::is_migrating);
        let seen = if is_migrating {
            self.read_peers().and_then(|peers| Ok((peers, TcpSockets::list()?.open)))
        } else {
            Ok(Default::default())
        };
        let probes = seen.map(|(peers, open)| {
            self.lock_state().feed.start_probe_round(peers, &open, clock::now())
        });
        if is_due && self.read(MemberFeed::should_retry_adoption) {
            self.adopt_connections();
        }
        if is_due || is_migrating {
            self.update_report(is_migrating);
        }
        probes.unwrap_or_default()
    }

    /// Returns the addresses that have exchanged packets with this pod.
    fn read_peers(&self) -> io::Result<BTreeSet<IpAddr>> {
        let running = self.running()?;
        let step = self.lock_state().rules.step;
        // That set no longer changes at the last step, but the pod may still be held back with some
        // peers.
        let is_complete = step == MigrationStep::Bidirectional;
        let needs_counters = is_complete || self.read(MemberFeed::has_links);
        let mut roster = lock(&running.roster);
        let mut peers = roster.read_peer_addresses()?;
        let plaintext = FlowSet::all().filter(|set| set.treatment.verdict() == Verdict::Plaintext);
        let counters = if needs_counters { roster.read_counters(plaintext)? } else { Vec::new() };
        drop(roster);
        // An unanswered probe over a link means a flow that would be cut. So only active flows
        // count there, and not the link's key servers or a peer that has left.
        let is_over_link = |peer| self.read(|feed| feed.link_step(peer).is_some());
        peers.retain(|peer| !is_over_link(*peer));
        peers.extend(counters.iter().filter_map(|counter| {
            counter.flow.peer.filter(|peer| {
                if is_over_link(*peer) {
                    counter.idle_seconds < LINK_PEER_WINDOW_SECONDS
                } else {
                    is_complete
                }
            })
        }));
        // Probe even from a quiet pod whose routes would cut it off.
        peers.extend(running.kernel.status().cut_off.as_ref().and_then(|cut_off| cut_off.peer));
        Ok(peers)
    }

    /// See [`MemberFeed::update_report`]. Blocks.
    pub(super) fn update_report(&self, force: bool) {
        match self.observe() {
            Ok(observation) => {
                self.update(|state| state.feed.update_report(observation, force, clock::now()))
            }
            Err(error) => tracing::trace!(%error, "cannot read the pod's flows"),
        }
    }

    fn observe(&self) -> io::Result<Observation> {
        let running = self.running()?;
        let now = clock::now();
        let status = running.kernel.status();
        let rules = status.applied.as_ref().map(|applied| Arc::clone(&applied.rules));
        let rules = rules.ok_or_else(|| io::Error::other("the tables are outdated"))?;
        let senders = status.statistics.plaintext_senders();
        let senders = senders.filter(|sender| now < sender.last_seen + PLAINTEXT_SENDER_WINDOW);
        let plaintext_senders = senders.map(|sender| sender.source).collect();
        let mut drops = running.drops.recent();
        drops.extend(status.statistics.drops.as_slice());
        drop(status);

        let counters = lock(&running.roster).read_counters(FlowSet::all())?;
        let heard = running.heard.take();
        let is_ready = running.health.check_readiness().is_ok();
        let mut state = self.lock_state();
        let can_respond = is_ready && state.has_probe_socket;
        state.feed.observe_paths(&counters, |peer| heard.contains(peer), can_respond, now);
        let counters = state.count_traffic(running, counters, &drops, now);
        drop(state);
        let list_drops = |direction, window| {
            let is_recent = |flow: &&DroppedPackets| {
                flow.direction == direction && now < flow.last_seen + window
            };
            drops.iter().filter(is_recent).map(|flow| flow.to_report(now)).collect()
        };
        Ok(Observation {
            is_ready,
            networks: rules.pod.hosts.networks.clone(),
            plaintext_senders,
            drops: list_drops(FlowDirection::Outbound, ACTIVE_DROP_WINDOW),
            refused: list_drops(FlowDirection::Inbound, REFUSED_FLOW_WINDOW),
            ..observe_plaintext(&rules, &counters)
        })
    }
}

impl State {
    fn probe_size(&self, peer: IpAddr, index: u8) -> usize {
        if index == LARGE_PROBE || self.feed.is_migrating_with(peer) { self.mtu } else { 0 }
    }
}
