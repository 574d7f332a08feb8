//! Rehearses a stricter limit on outgoing plaintext against the flows that the kernel has recorded.

use std::net::IpAddr;

use crds::feed::{ExposureReason, Flow, FlowDirection, MigrationStep, PlaintextReport};
use crds::plaintext::{OutgoingPlaintext, PlaintextLimit};
use crds::pod::PROBE_PORT;
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::FlowAction;
use gm_core::spd::Selector;

use super::{MemberFeed, Observation};
use crate::flow_selectors::build_selectors;
use crate::replica::Peer;

/// Idle time, in seconds, after which a flow to a Service has moved to the pod's own translation.
const MOVED_SECONDS: u32 = 10;

impl MemberFeed {
    pub(super) fn report_plaintext(&self, seen: &Observation) -> PlaintextReport {
        let mut report = PlaintextReport::default();
        report.enforced = seen.outgoing_plaintext;
        let limit = self.settings.as_ref().and_then(|settings| settings.plaintext_limit.as_ref());
        let Some(limit) = limit.filter(|limit| limit.desired > limit.enforced) else {
            return report;
        };
        let mut exceptions = build_selectors(&limit.exceptions);
        for entry in &self.plan.entries {
            if entry.treatment == FlowAction::Plaintext {
                exceptions.push(entry.selector.clone());
            }
        }
        for (flow, idle) in &seen.flows {
            if *idle < PlaintextReport::RECENT_SECONDS
                && self.would_send_plaintext(flow, *idle)
                && !self.is_allowed_as_public(limit, flow.peer)
                && !exceptions.iter().any(|selector| matches_requests(selector, flow))
            {
                report.blocked.push(*flow);
            }
        }
        report.blocked.sort_unstable();
        report.blocked.truncate(PlaintextReport::MAX_FLOWS);
        report.rehearsed = limit.desired;
        report.is_incomplete = seen
            .seconds_since_outbound_overflow
            .is_some_and(|seconds| seconds < PlaintextReport::RECENT_SECONDS);
        report
    }

    /// Returns whether later packets of a recorded flow may be plaintext too. The peer may have
    /// begun to encrypt since.
    fn would_send_plaintext(&self, flow: &Flow, idle: u32) -> bool {
        if flow.direction != FlowDirection::Outbound || flow.port == PROBE_PORT {
            return false;
        }
        match flow.reason {
            ExposureReason::Refused | ExposureReason::Exception => false,
            ExposureReason::NoRule => true,
            ExposureReason::Outsider | ExposureReason::Migrating => match self.step_with(flow.peer)
            {
                // Until the last step, a failed migration can still return to plaintext.
                Some(step) => step < MigrationStep::Bidirectional,
                None if self.peers.get(&flow.peer) == Some(&Peer::Former) => false,
                None => idle < MOVED_SECONDS || !self.translates(flow),
            },
        }
    }

    fn translates(&self, flow: &Flow) -> bool {
        let is_node = self.desired.nodes.contains(&flow.peer);
        let mut frontends = self.desired.frontends.iter();
        frontends.any(|(frontend, _)| {
            frontend.port == flow.port
                && frontend.address.map_or(is_node, |address| address == flow.peer)
        })
    }

    fn is_allowed_as_public(&self, limit: &PlaintextLimit, address: IpAddr) -> bool {
        let desired = &self.desired;
        let mut networks = desired.service_networks.iter().chain(desired.host_networks.keys());
        limit.desired == OutgoingPlaintext::AllowPublic
            && limit.may_be_public(address)
            && !desired.internal.contains(&address)
            && !matches!(self.peers.get(&address), Some(Peer::Member(_)))
            && !networks.any(|network| network.contains(&address))
    }
}

/// The kernel does not record the client's port, so a selector that restricts it cannot match.
fn matches_requests(selector: &Selector, flow: &Flow) -> bool {
    selector.destination.contains(flow.peer)
        && selector.protocol.is_none_or(|protocol| protocol == flow.protocol)
        && selector.source_ports == ANY_PORT
        && selector.destination_ports.contains(&flow.port)
}
