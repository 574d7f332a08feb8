//! Monitors the pod's plaintext flows and migration problems, and builds a [`TrafficReport`] for
//! the operator.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{MigrationProblem, MigrationStep, TrafficReport};
use gm_core::feed::{ProbeTracker, report_unencrypted_flows};
use runtime::clock;
use tokio::time::MissedTickBehavior;

use super::plaintext_flows::FlowReader;
use super::probes::ProbeSocket;
use super::{NftablesTables, TablesState};
use crate::agent_api::{self, Request};
use crate::await_or_pending;
use crate::datapath::TunWriter;
use crate::netfilter::tcp_conntrack::TcpTuple;
use crate::open_connections::{self, TcpSockets};

/// Interval for probing other members during a migration to encryption. The report to the operator
/// is refreshed at the same rate.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between reads of the plaintext flows recorded in nftables. It limits how soon
/// the operator learns of a new flow. During a migration to encryption, flows are read on every
/// tick.
const FLOW_POLL_INTERVAL_TICKS: u32 = 5;
/// Maximum interval between reports to the operator.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Number of TCP keepalives to send, one per tick, after connections switch to plaintext. Conntrack
/// expires an entry quickly unless it has seen several packets in both directions.
const KEEPALIVE_ROUNDS: u8 = 5;
const NODE_AGENT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct FlowMonitor {
    probes: ProbeTracker,
    /// Open Service connections whose conntrack entries could not be moved from the node into the
    /// pod. Their endpoints are unknown.
    ///
    /// The entries must move because the node cannot apply DNAT to encrypted packets.
    unmoved_connections: Vec<TcpTuple>,
    tun: TunWriter,
    remaining_keepalive_rounds: u8,
    observes_since: Option<Instant>,
    /// The latest report for the operator, and its creation time.
    report: Option<(TrafficReport, Instant)>,
}

impl NftablesTables {
    pub(crate) fn set_tun_writer(&self, tun: TunWriter) {
        self.lock_state().monitor.tun = tun;
    }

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

    /// Returns whether this pod is at the `InboundOnly` migration step in every group, and
    /// therefore sends plaintext.
    pub(crate) fn is_inbound_only_in_all_groups(&self) -> bool {
        let state = self.lock_state();
        let own = state.settings.as_ref().and_then(|it| it.addresses.first());
        let mut steps = state
            .replicas
            .values()
            .map(|it| it.group_state()?.steps.get(own?));
        own.is_some() && steps.all(|it| it == Some(&MigrationStep::InboundOnly))
    }

    /// Sends probes, responds to other members' probes and generates reports. Never returns.
    pub(crate) async fn run_flow_monitor(self) {
        self.wait_until(|state| !state.member_to_member_groups.is_empty())
            .await;
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut socket, mut ticks) = (None::<ProbeSocket>, 0_u32);
        loop {
            let is_member = |address| {
                self.lock_state()
                    .effective_migration_step(address)
                    .is_some()
            };
            tokio::select! {
                response = await_or_pending(socket.as_mut().map(|it| it.next_probe_response(is_member))) => match response {
                    Ok(peer) => self.lock_state().monitor.probes.handle_probe_response(peer),
                    Err(_) => socket = None,
                },
                _ = ticker.tick() => {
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

impl TablesState {
    /// Returns whether to test the encrypted path to other members. Probing requires that this pod
    /// can encrypt and that some member is still migrating from plaintext to encryption.
    fn should_exchange_probes(&self) -> bool {
        self.can_send_control_datagrams
            && self
                .kernel
                .as_ref()
                .is_some_and(|it| !it.roster.steps.is_empty())
    }

    fn migration_step_of(&self, address: &IpAddr) -> MigrationStep {
        let listed = self
            .kernel
            .as_ref()
            .and_then(|it| it.roster.steps.get(address));
        listed.copied().unwrap_or_default()
    }

    fn own_migration_step(&self) -> MigrationStep {
        let own = self.settings.iter().flat_map(|it| &it.addresses);
        own.map(|it| self.migration_step_of(it))
            .min()
            .unwrap_or_default()
    }

    /// Returns the migration step that applies to traffic with the peer at `address`. This is this
    /// pod's step or the peer's step, whichever is closer to plaintext. Returns `None` if the peer
    /// is not a member.
    fn effective_migration_step(&self, address: IpAddr) -> Option<MigrationStep> {
        let mut active = self
            .member_to_member_groups
            .iter()
            .filter_map(|id| self.replicas.get(id));
        active.any(|it| it.contains_member(address)).then(|| {
            self.migration_step_of(&address)
                .min(self.own_migration_step())
        })
    }

    fn flow_reader(&mut self) -> io::Result<FlowReader<'_>> {
        let kernel = self
            .kernel
            .as_mut()
            .filter(|it| it.roster.is_current && it.roster.rules.is_some());
        let kernel = kernel.ok_or_else(|| {
            io::Error::other("the nftables table of member addresses is not installed")
        })?;
        Ok(FlowReader {
            netlink: &mut kernel.writer,
            table: &kernel.roster.name,
        })
    }

    /// Starts sending TCP keepalives if any connections may have switched from encryption to
    /// plaintext.
    ///
    /// Nodes cannot track a connection while it is encrypted. The keepalives make them create
    /// conntrack entries for idle connections.
    pub(super) fn start_keepalives(&mut self) {
        let mut steps = self.kernel.iter().flat_map(|it| it.roster.steps.values());
        if steps.any(|it| *it == MigrationStep::InboundOnly) {
            self.monitor.remaining_keepalive_rounds = KEEPALIVE_ROUNDS;
            self.send_keepalives();
        }
    }

    fn send_keepalives(&mut self) {
        if self.monitor.remaining_keepalive_rounds == 0 {
            return;
        }
        self.monitor.remaining_keepalive_rounds -= 1;
        let is_plaintext =
            |peer| self.effective_migration_step(peer) == Some(MigrationStep::InboundOnly);
        if let Err(error) = open_connections::trigger_acks(&self.monitor.tun, is_plaintext) {
            tracing::debug!(%error, "cannot send keepalives on the pod's open connections");
        }
    }

    fn handle_tick(&mut self, socket: Option<&ProbeSocket>, is_due: bool) {
        self.send_keepalives();
        let is_migrating = self.settings.as_ref().is_some_and(|it| it.is_migrating);
        if !is_migrating {
            self.monitor.probes = ProbeTracker::default();
        } else if let Ok(peers) = self.find_peers_to_probe() {
            self.monitor.probes.start_probe_round(&peers);
            if let Some(socket) = socket {
                peers
                    .iter()
                    .for_each(|peer| socket.send_request(*peer, self.mtu));
            }
        }
        if is_due && self.should_exchange_probes() && !self.monitor.unmoved_connections.is_empty() {
            self.move_nat_entries_into_pod();
        }
        if is_due || is_migrating {
            self.update_report(is_migrating);
        }
    }

    /// Returns the members to probe. A member qualifies if it has exchanged packets with this pod
    /// or shares an open connection.
    fn find_peers_to_probe(&mut self) -> io::Result<BTreeSet<IpAddr>> {
        if self.own_migration_step() == MigrationStep::Bidirectional {
            return Ok(BTreeSet::new());
        }
        let mut peers = BTreeSet::from_iter(self.flow_reader()?.read_peer_addresses()?);
        for connection in TcpSockets::list()?.open {
            let endpoints = self
                .kernel
                .as_ref()
                .and_then(|it| it.services.tcp_endpoints(connection.destination));
            peers.extend(
                endpoints
                    .unwrap_or(&[connection.destination])
                    .iter()
                    .map(|it| it.ip()),
            );
        }
        peers.retain(|it| self.effective_migration_step(*it).is_some());
        Ok(peers)
    }

    /// Requests that the node agent move the DNAT entries of open connections into the pod. The
    /// node cannot translate encrypted packets.
    ///
    /// Call this when a Service changes, and when a member changes its migration step.
    pub(super) fn move_nat_entries_into_pod(&mut self) {
        match self.try_move_nat_entries_into_pod() {
            Ok(not_adopted) => self.monitor.unmoved_connections = not_adopted,
            Err(error) => {
                tracing::warn!(%error, "cannot list the pod's open connections; they may be reset")
            }
        }
    }

    fn try_move_nat_entries_into_pod(&self) -> io::Result<Vec<TcpTuple>> {
        let Some(kernel) = self.kernel.as_ref().filter(|it| it.is_tracking) else {
            return Ok(Vec::new());
        };
        let open = TcpSockets::list()?.open;
        let is_to_service = |it: &TcpTuple| kernel.services.tcp_endpoints(it.destination).is_some();
        let is_with_member = |it: &TcpTuple| {
            self.replicas
                .values()
                .any(|group| group.contains_member(it.destination.ip()))
        };
        let untranslated =
            open_connections::connections_without_nat(open.iter().copied().filter(is_to_service))?;
        let is_needed = open
            .iter()
            .any(|it| is_to_service(it) || is_with_member(it));
        let Some(pod) = self.pod.uid_on_node.clone().filter(|_| is_needed) else {
            return Ok(untranslated);
        };
        let services = untranslated.iter().map(|it| it.destination).collect();
        let adopted = agent_api::call_node_agent(
            &Request::AdoptConnections { pod, services },
            NODE_AGENT_TIMEOUT,
        );
        Ok(adopted.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot take over the pod's open connections from the node"
            );
            untranslated
        }))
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
                && now < *created_at + REPORT_INTERVAL
        };
        if force || !self.monitor.report.as_ref().is_some_and(is_same) {
            self.monitor.report = Some((report, now));
        }
    }

    fn build_report(&mut self, now: Instant) -> io::Result<TrafficReport> {
        let mut reader = self.flow_reader()?;
        let (flows, seconds_since_overflow) =
            (reader.read_flows()?, reader.seconds_since_last_overflow()?);
        let observed = now.duration_since(*self.monitor.observes_since.get_or_insert(now));
        let mut report = TrafficReport {
            observed_seconds: u32::try_from(observed.as_secs()).unwrap_or(u32::MAX),
            seconds_since_overflow,
            denies_outsiders: self.settings.as_ref().is_some_and(|it| it.denies_outsiders),
            ..TrafficReport::default()
        };
        let step = self.own_migration_step();
        self.monitor.probes.set_migration_step(step);
        self.monitor.probes.add_to_report(&mut report);
        report_unencrypted_flows(&mut report, flows, |peer| {
            self.effective_migration_step(peer)
        });
        let mut reported_peers = BTreeSet::new();
        for TcpTuple {
            source,
            destination,
        } in &self.monitor.unmoved_connections
        {
            let problem = MigrationProblem::NotAdopted {
                port: source.port(),
                service: *destination,
            };
            let endpoints = self
                .kernel
                .as_ref()
                .and_then(|it| it.services.tcp_endpoints(*destination));
            for peer in endpoints.unwrap_or_default().iter().map(|it| it.ip()) {
                if self.effective_migration_step(peer) == Some(MigrationStep::InboundOnly)
                    && reported_peers.insert(peer)
                {
                    report.problems.push((peer, problem));
                }
            }
        }
        report.problems.truncate(TrafficReport::MAX_LIST_LEN);
        Ok(report)
    }
}
