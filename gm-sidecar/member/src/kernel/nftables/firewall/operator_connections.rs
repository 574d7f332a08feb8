//! Rules for the member's TCP connections to the Kubernetes operator.
//!
//! The rules identify these connections by their ports. The operator's address is not enough,
//! because Cilium and Calico can replace the Service address with a pod address in `connect`.

use std::net::SocketAddr;
use std::ops::Range;

use super::rule_order::Direction;
use crate::kernel::netfilter::layout::Mark;
use crate::kernel::nftables::match_expressions::format_address_match;

/// Source ports for connections to the operator. They are outside the kernel's default ephemeral
/// range.
pub(crate) const OPERATOR_SOURCE_PORTS: Range<u16> = 63_000..64_000;

/// Returns two alternative `nft` expressions that match connections to the operator.
///
/// The first matches the member's reserved source ports. Older releases do not use these ports, but
/// must still be able to connect after a rollback. The second expression covers them by matching
/// the operator's address.
pub(super) fn build_match_expressions(operator: SocketAddr, direction: Direction) -> [String; 2] {
    let (address, remote, local) = match direction {
        Direction::Outbound => ("daddr", "dport", "sport"),
        Direction::Inbound => ("saddr", "sport", "dport"),
    };
    let remote = format!("tcp {remote} {}", operator.port());
    let Range { start, end } = OPERATOR_SOURCE_PORTS;
    [
        format!("{remote} tcp {local} {start}-{}", end - 1),
        format!("{} {remote}", format_address_match(address, operator.ip())),
    ]
}

/// Returns a `notrack` rule that lets the member's connections to the operator bypass a service
/// mesh.
///
/// A mesh uses NAT to redirect connections to its proxy. The member cannot use that proxy, because
/// the proxy starts after the member. Untracked packets skip NAT, so they are not redirected.
pub(super) fn build_notrack_rule(operator: SocketAddr, direction: Direction, mark: Mark) -> String {
    let [ports, _] = build_match_expressions(operator, direction);
    match direction {
        Direction::Outbound => format!("{ports} {mark} notrack"),
        Direction::Inbound => format!("{ports} tcp flags & (syn | ack) != syn notrack"),
    }
}
