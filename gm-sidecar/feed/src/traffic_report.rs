//! Builds the [`TrafficReport`] that a pod sends to the operator. It lists unencrypted flows seen by
//! the kernel and unanswered connectivity probes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::feed::{
    ExposureReason, Flow, FlowDirection, MigrationProblem, MigrationStep, TrafficReport,
};
use crds::pod::{HELLO_PORT, PROBE_PORT};

use gm_core::ip::protocol::UDP;

/// Maximum idle time, in seconds, for a plaintext flow to count as active. An active plaintext flow
/// is reported as a problem if its two members should already be encrypting.
const UNENCRYPTED_REPORT_WINDOW_SECS: u32 = 2;

/// Maximum idle time, in seconds, of a flow that a NetworkPolicy would drop and that is reported.
const DENIED_FLOW_WINDOW_SECS: u32 = 300;

/// Number of outer source ports that a member may send from. A filter may pass only some of them,
/// so probes test each.
pub const SOURCE_PORTS: u8 = 4;

/// A per-peer count of unanswered connectivity probes. The pod reports these counts to the
/// operator.
#[derive(Debug, Default)]
pub struct ProbeTracker {
    peers: BTreeMap<IpAddr, PeerProbeState>,
    step: MigrationStep,
    rounds: u32,
}

#[derive(Debug, Default)]
struct PeerProbeState {
    has_responded: bool,
    /// Index of the outer source port to test next.
    port: u8,
    /// Number of rounds, including the current one, since the peer last responded on all ports.
    outstanding: u32,
}

impl ProbeTracker {
    /// Starts a round, and returns the probes to send as `(peer, port index)`.
    pub fn start_probe_round(&mut self, peers: &BTreeSet<IpAddr>) -> Vec<(IpAddr, u8)> {
        self.peers.retain(|address, _| peers.contains(address));
        self.rounds = self.rounds.saturating_add(1);
        let start = |address: &IpAddr| {
            let peer = self.peers.entry(*address).or_default();
            peer.outstanding = peer.outstanding.saturating_add(1);
            (*address, peer.port)
        };
        peers.iter().map(start).collect()
    }

    /// Records the pod's [`MigrationStep`], its current stage in the rollout of encryption. Probe
    /// rounds are counted per step, so a new step resets the count.
    pub fn set_migration_step(&mut self, step: MigrationStep) {
        if std::mem::replace(&mut self.step, step) != step {
            self.rounds = 0;
        }
    }

    /// Records a response from the port with index `port`. Returns the next port to test in this
    /// round, if any.
    pub fn handle_probe_response(&mut self, address: IpAddr, port: Option<u8>) -> Option<u8> {
        let peer = self.peers.get_mut(&address)?;
        // Earlier releases do not name the port.
        if port.is_some_and(|it| it != peer.port) {
            return None;
        }
        peer.port = (peer.port + 1) % SOURCE_PORTS;
        if peer.port == 0 {
            (peer.has_responded, peer.outstanding) = (true, 0);
        }
        Some(peer.port).filter(|it| *it != 0)
    }

    /// Adds the probe results to `report`.
    pub fn add_to_report(&self, report: &mut TrafficReport) {
        report.probe_rounds = self.rounds;
        for (address, peer) in &self.peers {
            let missed = peer.outstanding.saturating_sub(1);
            if missed > 0 || !peer.has_responded {
                report.problems.push((*address, MigrationProblem::Unanswered(missed)));
            }
        }
    }
}

/// Adds the flows that are still unencrypted to `report`, and those that `policies` would drop.
///
/// `recorded` holds the plaintext flows that the kernel saw, each with its idle time in seconds.
///
/// Encryption is enabled in steps, and the current step determines whether plaintext is expected.
/// `step_for_peer` returns the step that applies to a peer, or `None` if the peer is not a member.
pub fn report_unencrypted_flows(
    report: &mut TrafficReport,
    mut recorded: Vec<(Flow, u32)>,
    is_allowed: impl Fn(&Flow) -> bool,
    step_for_peer: impl Fn(IpAddr) -> Option<MigrationStep>,
) {
    // The kernel records each plaintext flow together with the reason it was not encrypted. A flow
    // appears again if that reason changes, so keep only its newest record.
    let key = |flow: &Flow| (flow.direction, flow.peer, flow.protocol, flow.port);
    recorded.sort_by_key(|(flow, idle)| (key(flow), *idle));
    recorded.dedup_by_key(|(flow, _)| key(flow));
    recorded.retain_mut(|(flow, idle)| match (flow.reason, step_for_peer(flow.peer)) {
        (ExposureReason::Outsider, None)
            if report.denies_outsiders && flow.direction == FlowDirection::Inbound =>
        {
            flow.reason = ExposureReason::Refused;
            true
        }
        (ExposureReason::Outsider, step) => step.is_none(),
        (ExposureReason::Migrating, Some(MigrationStep::InboundOptional))
            if *idle < UNENCRYPTED_REPORT_WINDOW_SECS =>
        {
            report.problems.push((flow.peer, MigrationProblem::Unencrypted));
            true
        }
        (ExposureReason::Migrating, step) => step == Some(MigrationStep::InboundOnly),
        _ => true,
    });
    recorded.sort_by_key(|(flow, idle)| (flow.reason, flow.direction, *idle));
    let denied = recorded.iter().filter(|(flow, idle)| {
        flow.reason == ExposureReason::Migrating
            && *idle < DENIED_FLOW_WINDOW_SECS
            // The members' own probes are exempt from NetworkPolicies.
            && !matches!((flow.protocol, flow.port), (_, PROBE_PORT) | (UDP, HELLO_PORT))
            && !is_allowed(flow)
    });
    let denied = denied.map(|(flow, _)| *flow);
    report.denied_flows = denied.take(TrafficReport::MAX_SAMPLES).collect();
    report.denied_flows.sort_unstable();
    let omitted = recorded.len().saturating_sub(TrafficReport::MAX_LIST_LEN);
    report.omitted_flows = u32::try_from(omitted).unwrap_or(u32::MAX);
    recorded.truncate(TrafficReport::MAX_LIST_LEN);
    recorded.sort_unstable();
    report.flows = recorded;
}

#[cfg(test)]
mod tests {
    use ExposureReason::{Exception, Migrating, Outsider};
    use MigrationStep::{Bidirectional, InboundOnly, InboundOptional};
    use crds::feed::{
        DroppedFlow, MAX_REQUEST_BYTES, PathReport, PlaintextReport, Request, encode,
    };
    use crds::member_config::network_policies::NetworkPolicies;

    use super::*;

    const PEER: IpAddr = IpAddr::V6(std::net::Ipv6Addr::from_bits(u128::MAX));

    fn flow(reason: ExposureReason, port: u16) -> Flow {
        Flow { reason, direction: FlowDirection::Outbound, peer: PEER, protocol: 132, port }
    }

    #[test]
    fn reports_peer_while_probes_are_unanswered() {
        let mut probes = ProbeTracker::default();
        for (answers, expected) in
            [(false, Some(0)), (true, Some(1)), (false, None), (true, Some(1)), (true, None)]
        {
            let mut report = TrafficReport::default();
            probes.start_probe_round(&[PEER].into());
            probes.add_to_report(&mut report);
            assert_eq!(
                report.problems.pop(),
                expected.map(|it| (PEER, MigrationProblem::Unanswered(it)))
            );
            if answers {
                for port in 0..SOURCE_PORTS {
                    probes.handle_probe_response(PEER, Some(port));
                }
            }
        }
    }

    #[test]
    fn a_peer_must_respond_on_every_source_port() {
        for blocked in 0..=SOURCE_PORTS {
            let mut probes = ProbeTracker::default();
            let mut report = TrafficReport::default();
            for _ in 0..9 {
                let mut next = Some(probes.start_probe_round(&[PEER].into())[0].1);
                while let Some(port) = next.filter(|it| *it != blocked) {
                    next = probes.handle_probe_response(PEER, Some(port));
                }
            }
            probes.add_to_report(&mut report);
            let expected = (blocked < SOURCE_PORTS).then_some(MigrationProblem::Unanswered(8));
            assert_eq!(report.problems.pop().map(|(_, it)| it), expected);
        }
    }

    #[test]
    fn recent_plaintext_flows_with_members_are_checked_against_the_policies() {
        let policies = NetworkPolicies { ingress: None, egress: Some(Vec::new()) };
        let inbound = Flow { direction: FlowDirection::Inbound, ..flow(Migrating, 80) };
        let probe = Flow { protocol: UDP, ..flow(Migrating, HELLO_PORT) };
        for (flow, idle, step, is_denied) in [
            (probe, 9, Some(InboundOnly), false),
            (flow(Migrating, HELLO_PORT), 9, Some(InboundOnly), true),
            (flow(Migrating, 80), 9, Some(InboundOnly), true),
            (flow(Migrating, 80), 900, Some(InboundOnly), false),
            (flow(Migrating, 80), 9, None, false),
            (flow(Exception, 80), 9, Some(InboundOnly), false),
            (inbound, 9, Some(InboundOnly), false),
        ] {
            let mut report = TrafficReport::default();
            let is_allowed =
                |flow: &Flow| policies.allows(flow.direction, flow.peer, flow.protocol, flow.port);
            report_unencrypted_flows(&mut report, vec![(flow, idle)], is_allowed, |_| step);
            assert_eq!(report.denied_flows, Vec::from_iter(is_denied.then_some(flow)));
        }
    }

    #[test]
    fn only_flows_that_are_still_unencrypted_are_reported() {
        for (recorded, step, expected, problems) in [
            (&[(Outsider, 9)][..], None, &[Outsider][..], 0),
            (&[(Outsider, 9), (Exception, 1)], None, &[Exception], 0),
            (&[(Outsider, 9)], Some(Bidirectional), &[], 0),
            (&[(Migrating, 9)], Some(InboundOnly), &[Migrating], 0),
            (&[(Migrating, 9)], Some(InboundOptional), &[], 0),
            (&[(Migrating, 0)], Some(InboundOptional), &[Migrating], 1),
        ] {
            let mut report = TrafficReport::default();
            let flows = recorded.iter().map(|(reason, idle)| (flow(*reason, 80), *idle));
            report_unencrypted_flows(&mut report, flows.collect(), |_| true, |_| step);
            let reasons: Vec<_> = report.flows.iter().map(|(it, _)| it.reason).collect();
            assert_eq!(
                (&reasons[..], report.problems.len()),
                (expected, problems),
                "{recorded:?} {step:?}"
            );
        }
    }

    #[test]
    fn a_full_report_keeps_outsiders_and_fits_into_a_request() {
        let mut report = TrafficReport::default();
        let flows = (60_000..60_099).map(|port| (flow(Exception, port), 1000));
        report_unencrypted_flows(
            &mut report,
            flows.chain([(flow(Outsider, 80), 3000)]).collect(),
            |_| true,
            |_| None,
        );
        assert_eq!((report.flows[0].0.reason, report.omitted_flows), (Outsider, 36));
        let problem =
            MigrationProblem::NotAdopted { port: u16::MAX, service: (PEER, u16::MAX).into() };
        report.problems = vec![(PEER, problem); TrafficReport::MAX_LIST_LEN];
        report.denied_flows = vec![flow(Migrating, u16::MAX); TrafficReport::MAX_SAMPLES];
        let mut dropped = DroppedFlow::new("x".repeat(40), FlowDirection::Outbound, u64::MAX);
        dropped.peer = Some(PEER);
        let paths = report.paths.insert(Box::default());
        paths.refused = vec![dropped.clone(); PathReport::MAX_LIST_LEN];
        paths.unanswered = vec![(PEER, u32::MAX); PathReport::MAX_LIST_LEN];
        report.drops = vec![dropped; TrafficReport::MAX_SAMPLES - PathReport::MAX_LIST_LEN];
        report.plaintext_senders = vec![PEER; TrafficReport::MAX_SAMPLES];
        let plaintext = report.plaintext.insert(Box::<PlaintextReport>::default());
        plaintext.blocked = vec![flow(Migrating, u16::MAX); PlaintextReport::MAX_FLOWS];
        assert!((encode(&Request::Report(report)).len() as u64) < MAX_REQUEST_BYTES);
    }
}
