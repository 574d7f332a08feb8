//! Describes the flows with a linked cluster that encryption would cut.

use std::net::IpAddr;

use crds::feed::{ExposureReason, Flow, FlowDirection, TrafficReport};
use crds::member_config::Protocol;

/// Formats a flow of `member` as `CLIENT to SERVER TCP 80`.
pub fn describe_flow(member: &str, flow: &Flow) -> String {
    let service = describe_service(flow);
    match flow.direction {
        FlowDirection::Inbound => format!("{} to {member} {service}", flow.peer),
        FlowDirection::Outbound => format!("{member} to {} {service}", flow.peer),
    }
}

pub(crate) fn describe_service(flow: &Flow) -> String {
    match (Protocol::name_of(flow.protocol), flow.port) {
        (None, _) => format!("protocol {}", flow.protocol),
        (Some(name), 0) => name.to_owned(),
        (Some(name), port) => format!("{name} {port}"),
    }
}

/// Returns whether a `bypass` covers all traffic with `peer`, which therefore need not be a member.
pub(crate) fn has_only_exceptions(report: &TrafficReport, peer: IpAddr) -> bool {
    let mut flows = report.flows.iter().filter(|(flow, _)| flow.peer == peer).peekable();
    flows.peek().is_some() && flows.all(|(flow, _)| flow.reason == ExposureReason::Exception)
}
