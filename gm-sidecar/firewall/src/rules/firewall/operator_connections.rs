//! Rules for the member's TCP connections to the Kubernetes operator.
//!
//! The rules identify these connections by their ports. The operator's address is not enough,
//! because Cilium and Calico can replace the Service address with a pod address in `connect`.

use std::net::SocketAddr;
use std::ops::Range;

use super::rule_order::Direction;
use crate::layout::Mark;
use crate::nft::Statement::NoTrack;
use crate::nft::fields::{TCP_DPORT, TCP_SPORT, is_not_first_segment};
use crate::nft::{End, Rule, Value};
use crate::rule;
use crate::rules::matches::match_address;

/// Source ports for connections to the operator. They are outside the kernel's default ephemeral
/// range.
pub const OPERATOR_SOURCE_PORTS: Range<u16> = 63_000..64_000;

pub(in crate::rules) fn operator_source_ports() -> Value {
    (&(OPERATOR_SOURCE_PORTS.start..=OPERATOR_SOURCE_PORTS.end - 1)).into()
}

/// Returns two alternative conditions for connections to the operator.
///
/// The first matches the member's reserved source ports. Older releases do not use these ports, but
/// must still be able to connect after a rollback. The second covers them by matching
/// the operator's address.
pub(super) fn match_connections(operator: SocketAddr, direction: Direction) -> [Rule; 2] {
    let (end, remote, local) = match direction {
        Direction::Outbound => (End::Destination, TCP_DPORT, TCP_SPORT),
        Direction::Inbound => (End::Source, TCP_SPORT, TCP_DPORT),
    };
    let remote = remote.is(operator.port());
    [
        rule![remote.clone(), local.is(operator_source_ports())],
        rule![match_address(end, operator.ip()), remote],
    ]
}

/// Returns a `notrack` rule that lets the member's connections to the operator bypass a service
/// mesh.
///
/// A mesh uses NAT to redirect connections to its proxy. The member cannot use that proxy, because
/// the proxy starts after the member. Untracked packets skip NAT, so they are not redirected.
pub(super) fn build_notrack_rule(operator: SocketAddr, direction: Direction, mark: Mark) -> Rule {
    let [ports, _] = match_connections(operator, direction);
    match direction {
        Direction::Outbound => rule![ports, mark.matches(), NoTrack],
        Direction::Inbound => rule![ports, is_not_first_segment(), NoTrack],
    }
}
