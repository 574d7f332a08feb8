//! Chooses the members to probe, and builds the [`TrafficReport`] for the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{
    DroppedFlow, Flow, FlowDirection, MigrationProblem, MigrationStep, TrafficReport,
};
use crds::member_config::network_policies::NetworkPolicies;
use ipnet::IpNet;

use super::MemberFeed;
use crate::feed::traffic_report::{ProbeTracker, report_unencrypted_flows};
use crate::ip::flow::SocketPair;

/// Maximum interval between reports to the operator.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// What the caller has read from the kernel and the data path.
#[derive(Default)]
pub struct Observation {
    pub is_ready: bool,
    /// The flows whose requests are plaintext, each with its idle time in seconds.
    pub flows: Vec<(Flow, u32)>,
    pub seconds_since_overflow: Option<u32>,
    /// What the kernel enforces.
    pub denies_outsiders: bool,
    pub network_policies: NetworkPolicies,
    pub networks: BTreeMap<IpNet, MigrationStep>,
    /// The members whose plaintext was recently dropped.
    pub plaintext_senders: BTreeSet<IpAddr>,
    /// The flows of this pod that are being dropped.
    pub drops: Vec<DroppedFlow>,
}

#[derive(Default)]
pub(super) struct Monitor {
    probes: ProbeTracker,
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
        (self.settings.iter()).any(|settings| settings.is_migrating)
            || (self.links.values()).any(|link| link.step < MigrationStep::Bidirectional)
    }

    /// Returns whether to test the encrypted path to other members. Probing requires that this pod
    /// can encrypt and that some member is still migrating from plaintext to encryption. The
    /// members of a linked cluster may migrate at any time.
    pub fn should_exchange_probes(&self) -> bool {
        self.can_send_control_datagrams && !(self.steps.is_empty() && self.links.is_empty())
    }

    /// Returns whether to repeat the adoption of connections, because it holds a migration.
    pub fn should_retry_adoption(&self) -> bool {
        self.should_exchange_probes() && !self.connections.unmoved.is_empty()
    }

    /// Call this once a second. Returns each member to probe, with the index of a source port.
    /// `peers` have exchanged packets with this pod. Both are needed only while it migrates.
    pub fn start_probe_round(
        &mut self,
        mut peers: BTreeSet<IpAddr>,
        open: &BTreeSet<SocketPair>,
    ) -> Vec<(IpAddr, u8)> {
        if !self.is_migrating() {
            self.monitor.probes = ProbeTracker::default();
            return Vec::new();
        }
        for connection in open {
            let direct = [connection.destination];
            let endpoints = self.tcp_endpoints(connection.destination).unwrap_or(&direct);
            peers.extend(endpoints.iter().map(|endpoint| endpoint.ip()));
        }
        let members = (peers.into_iter().map(|peer| self.member_for(peer)))
            .chain(self.sample_pods())
            .chain(self.sample_linked_members());
        let migrating = members.filter(|peer| {
            self.step_with(*peer).is_some_and(|step| step < MigrationStep::Bidirectional)
        });
        let migrating = migrating.collect();
        self.monitor.probes.start_probe_round(&migrating)
    }

    /// Returns the port index of a probe to send next.
    pub fn handle_probe_response(&mut self, peer: IpAddr, port: Option<u8>) -> Option<u8> {
        self.monitor.probes.handle_probe_response(peer, port)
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

    fn build_report(&mut self, mut seen: Observation, now: Instant) -> TrafficReport {
        let observed = now.duration_since(*self.monitor.observes_since.get_or_insert(now));
        seen.drops.truncate(if self.is_migrating() { TrafficReport::MAX_SAMPLES } else { 0 });
        let mut report = TrafficReport {
            observed_seconds: u32::try_from(observed.as_secs()).unwrap_or(u32::MAX),
            seconds_since_overflow: seen.seconds_since_overflow,
            denies_outsiders: seen.denies_outsiders,
            plaintext_senders: seen
                .plaintext_senders
                .into_iter()
                .take(TrafficReport::MAX_SAMPLES)
                .collect(),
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
        let policies = &seen.network_policies;
        let announcements =
            (self.settings.as_ref()).and_then(|settings| settings.announcements.as_ref());
        let is_allowed = |flow: &Flow| {
            let is_refused = flow.direction == FlowDirection::Inbound
                && announcements.is_some_and(|settings| settings.refuses_protocol(flow.protocol));
            !is_refused && policies.allows(flow.direction, flow.peer, flow.protocol, flow.port)
        };
        report.has_network_policies = *policies != NetworkPolicies::default();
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
