//! Chooses the members to probe, and builds the [`TrafficReport`] for the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{
    CountedFlow, DroppedFlow, Flow, FlowDirection, MigrationProblem, MigrationStep, PathReport,
    TrafficReport, Treatment,
};
use crds::member_config::network_policies::NetworkPolicies;
use crds::plaintext::OutgoingPlaintext;
use ipnet::IpNet;

use super::MemberFeed;
use crate::path_watch::{Activity, PathWatch};
use crate::traffic_meter::FlowCounter;
use crate::traffic_report::{ProbeTracker, report_unencrypted_flows};
use gm_core::ip::flow::SocketPair;

/// Maximum interval between reports to the operator.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// What the caller has read from the kernel and the data path.
#[derive(Default)]
pub struct Observation {
    pub is_ready: bool,
    /// The flows whose requests are plaintext, each with its idle time in seconds.
    pub flows: Vec<(Flow, u32)>,
    pub seconds_since_overflow: Option<u32>,
    pub seconds_since_outbound_overflow: Option<u32>,
    /// What the kernel enforces.
    pub denies_outsiders: bool,
    pub outgoing_plaintext: OutgoingPlaintext,
    pub networks: BTreeMap<IpNet, MigrationStep>,
    /// The members whose plaintext was recently dropped.
    pub plaintext_senders: BTreeSet<IpAddr>,
    /// The flows of this pod that are being dropped.
    pub drops: Vec<DroppedFlow>,
    /// The inbound flows that were recently dropped.
    pub refused: Vec<DroppedFlow>,
}

#[derive(Default)]
pub(super) struct Monitor {
    probes: ProbeTracker,
    paths: PathWatch,
    observes_since: Option<Instant>,
    /// The latest report for the operator, and its creation time.
    report: Option<(TrafficReport, Instant)>,
    reports: u64,
}

impl MemberFeed {
    /// Returns whether there is a roster or a reset, so that the caller's ticks have work.
    pub fn needs_monitor(&self) -> bool {
        !(self.roster_groups.is_empty() && self.desired.resets.is_empty())
    }

    pub fn is_migrating(&self) -> bool {
        self.settings.iter().any(|settings| settings.is_migrating)
            || self.links.values().any(|link| link.step < MigrationStep::Bidirectional)
    }

    /// Returns whether to send probes and respond to them, which needs encryption to work.
    pub fn should_exchange_probes(&self) -> bool {
        self.can_send_control_datagrams && !self.roster_groups.is_empty()
    }

    /// Returns whether to repeat the adoption of connections, because it holds a migration.
    pub fn should_retry_adoption(&self) -> bool {
        self.can_send_control_datagrams
            && !(self.steps.is_empty() && self.links.is_empty())
            && !self.connections.unmoved.is_empty()
    }

    /// Returns whether the traffic with `peer` is not at its last step. Probes then also test the
    /// MTU.
    pub fn is_migrating_with(&self, peer: IpAddr) -> bool {
        self.step_with(peer).is_some_and(|step| step < MigrationStep::Bidirectional)
    }

    /// Records with which members the pod has exchanged encrypted packets, and which of them
    /// `is_heard` since the last call. `can_respond` is whether probes would get a response.
    pub fn observe_paths(
        &mut self,
        counters: &[FlowCounter],
        is_heard: impl Fn(IpAddr) -> bool,
        can_respond: bool,
        now: Instant,
    ) {
        if !(can_respond && self.should_exchange_probes()) {
            self.monitor.paths = PathWatch::default();
            return;
        }
        let mut active = BTreeMap::new();
        for FlowCounter { flow, idle_seconds, .. } in counters {
            if let Some(peer) = flow.peer
                && flow.treatment == Treatment::Encrypted
                && self.step_with(peer) >= Some(MigrationStep::Bidirectional)
                && let Some(last_packet) =
                    now.checked_sub(Duration::from_secs((*idle_seconds).into()))
            {
                let new = Activity { last_packet, is_heard: false };
                let activity = active.entry(self.member_for(peer)).or_insert(new);
                activity.last_packet = activity.last_packet.max(last_packet);
                activity.is_heard |= is_heard(peer);
            }
        }
        // The operator names these while a link has a problem, and may take the traffic off it.
        for peer in self.sample_linked_members() {
            if self.step_with(peer) >= Some(MigrationStep::Bidirectional) {
                active.insert(peer, Activity { last_packet: now, is_heard: is_heard(peer) });
            }
        }
        self.monitor.paths.observe(&active, now);
    }

    /// Call this once a second. Returns each member to probe, with the index of a source port.
    /// `peers` have exchanged packets with this pod. Both are needed only while it migrates.
    pub fn start_probe_round(
        &mut self,
        mut peers: BTreeSet<IpAddr>,
        open: &BTreeSet<SocketPair>,
        now: Instant,
    ) -> Vec<(IpAddr, u8)> {
        let mut probes = self.monitor.paths.poll_probes(now);
        // The peer may have left since the last observation.
        probes.retain(|(peer, _)| self.step_with(*peer) >= Some(MigrationStep::Bidirectional));
        if !self.is_migrating() {
            self.monitor.probes = ProbeTracker::default();
            return probes;
        }
        for connection in open {
            let direct = [connection.destination];
            let endpoints = self.tcp_endpoints(connection.destination).unwrap_or(&direct);
            peers.extend(endpoints.iter().map(|endpoint| endpoint.ip()));
        }
        let members = peers
            .into_iter()
            .map(|peer| self.member_for(peer))
            .chain(self.sample_pods())
            .chain(self.sample_linked_members());
        let migrating = members.filter(|peer| self.is_migrating_with(*peer)).collect();
        probes.extend(self.monitor.probes.start_probe_round(&migrating));
        probes
    }

    /// Returns the port index of a probe to send next.
    pub fn handle_probe_response(
        &mut self,
        peer: IpAddr,
        port: Option<u8>,
        now: Instant,
    ) -> Option<u8> {
        let Monitor { probes, paths, .. } = &mut self.monitor;
        probes.handle_probe_response(peer, port).or(paths.handle_response(peer, port, now))
    }

    /// Adds what the kernel does not know to a flow that it has counted. `flow.bypass` must be set.
    pub fn classify(&self, flow: &mut CountedFlow, denies_outsiders: bool) {
        flow.treatment = match (flow.treatment, flow.peer) {
            (Treatment::Outsider, _)
                if denies_outsiders && flow.direction == FlowDirection::Inbound =>
            {
                Treatment::OutsiderRefused
            }
            // These are responses to requests that were encrypted, or not recorded.
            (Treatment::Unclassified, _) if flow.bypass.is_some() => Treatment::Exception,
            (Treatment::Unclassified, Some(peer)) => match self.step_with(peer) {
                None => Treatment::Outsider,
                Some(step) if step < MigrationStep::Bidirectional => Treatment::Migrating,
                Some(_) => Treatment::NoRule,
            },
            (treatment, _) => treatment,
        };
        flow.peer_is_member = flow.treatment == Treatment::Exception
            && flow.peer.is_some_and(|peer| self.step_with(peer).is_some());
    }

    /// Returns the latest report for the operator, and a number that grows with each.
    pub fn report(&self) -> Option<(&TrafficReport, u64)> {
        Some((&self.monitor.report.as_ref()?.0, self.monitor.reports))
    }

    /// An unchanged report is replaced only after `REPORT_INTERVAL`, or if `force` is set.
    pub fn update_report(&mut self, observation: Observation, force: bool, now: Instant) {
        let report = self.build_report(observation, now);
        let is_same = |(old, created_at): &(TrafficReport, Instant)| {
            old.has_same_flows(&report)
                && old.problems == report.problems
                && old.links == report.links
                && old.has_network_policies == report.has_network_policies
                && now < *created_at + REPORT_INTERVAL
        };
        if force || !self.monitor.report.as_ref().is_some_and(is_same) {
            self.monitor.report = Some((report, now));
            self.monitor.reports += 1;
        }
    }

    /// `refused` shares its room in a request with the `samples` of a migration's drops.
    fn report_paths(
        &self,
        mut refused: Vec<DroppedFlow>,
        samples: usize,
        now: Instant,
    ) -> PathReport {
        refused.retain(|flow| flow.peer.is_some_and(|peer| self.step_with(peer).is_some()));
        refused.sort_by_key(|flow| (flow.peer, flow.protocol, flow.port));
        refused.truncate(PathReport::MAX_LIST_LEN.min(TrafficReport::MAX_SAMPLES - samples));
        let mut report = self.monitor.paths.report(now);
        report.refused = refused;
        report
    }

    fn build_report(&mut self, mut seen: Observation, now: Instant) -> TrafficReport {
        let observed = now.duration_since(*self.monitor.observes_since.get_or_insert(now));
        seen.drops.truncate(if self.is_migrating() { TrafficReport::MAX_SAMPLES } else { 0 });
        let mut report = TrafficReport {
            plaintext: Some(Box::new(self.report_plaintext(&seen))),
            observed_seconds: u32::try_from(observed.as_secs()).unwrap_or(u32::MAX),
            seconds_since_overflow: seen.seconds_since_overflow,
            denies_outsiders: seen.denies_outsiders,
            plaintext_senders: seen
                .plaintext_senders
                .into_iter()
                .take(TrafficReport::MAX_SAMPLES)
                .collect(),
            paths: Some(Box::new(self.report_paths(seen.refused, seen.drops.len(), now))),
            drops: seen.drops,
            supports_held_back: true,
            supports_hosts: true,
            links: Some(self.report_links(&seen.networks)),
            ..TrafficReport::default()
        };
        self.monitor.probes.set_migration_step(self.step);
        self.monitor.probes.add_to_report(&mut report);
        // Hold the migration, because the next step would make the pod unready and be rolled back.
        if self.step == MigrationStep::InboundOnly && !seen.is_ready {
            report.probe_rounds = 0;
        }
        let announcements =
            self.settings.as_ref().and_then(|settings| settings.announcements.as_ref());
        let is_allowed = |flow: &Flow| {
            let is_refused = flow.direction == FlowDirection::Inbound
                && announcements.is_some_and(|settings| settings.refuses_protocol(flow.protocol));
            !is_refused && self.policies_allow(flow)
        };
        let policies = self.desired.network_policies.as_deref();
        report.has_network_policies =
            policies.is_some_and(|policies| *policies != NetworkPolicies::default());
        report_unencrypted_flows(&mut report, seen.flows, is_allowed, |peer| self.step_with(peer));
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
        report
    }
}
