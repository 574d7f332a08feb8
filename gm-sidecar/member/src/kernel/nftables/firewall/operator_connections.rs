//! Rules for the member's TCP connections to the Kubernetes operator.
//!
//! The rules identify these connections by their ports. The operator's address is not enough,
//! because Cilium and Calico can replace the Service address with a pod address in `connect`.

use std::net::SocketAddr;
use std::ops::Range;

use crds::pod::PROBE_PORT;

use super::rule_order::Direction;
use crate::kernel::netfilter::layout::{Hook, Mark};
use crate::kernel::nftables::drops::Reason;
use crate::kernel::nftables::match_expressions::format_address_match;

/// Source ports for connections to the operator. They are outside the kernel's default ephemeral
/// range.
pub(crate) const OPERATOR_SOURCE_PORTS: Range<u16> = 63_000..64_000;

/// Maximum size of a packet in a TCP connectivity test. This is the size of an IPv6 SYN with
/// Linux's TCP options and no data.
const MAX_PROBE_BYTES: u16 = 80;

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

/// Returns `notrack` chains that let the member's connections to the operator bypass a service
/// mesh.
///
/// A mesh uses NAT to redirect connections to its proxy. The member cannot use that proxy, because
/// the proxy starts after the member. Untracked packets skip NAT, so they are not redirected.
///
/// The SYN and RST packets of the member's connectivity tests are also untracked. Other TCP packets
/// between the test ports are dropped, so that applications cannot use those ports to bypass the
/// mesh or a NetworkPolicy.
pub(super) fn build_notrack_chains(
    operator: SocketAddr,
    mark: Mark,
) -> [(&'static str, [String; 4]); 2] {
    let chain = |hook: Hook, direction, condition: &str| {
        let [ports, _] = build_match_expressions(operator, direction);
        let probe = format!("tcp sport {PROBE_PORT} tcp dport {PROBE_PORT}");
        let reason = match direction {
            Direction::Outbound => Reason::ReservedPortOutbound,
            Direction::Inbound => Reason::ReservedPortInbound,
        };
        [
            hook.to_string(),
            format!("{ports} {condition} notrack"),
            format!(
                "{probe} tcp flags & (syn | rst) != 0 meta length <= {MAX_PROBE_BYTES} notrack accept"
            ),
            format!("{probe} {}", reason.drop()),
        ]
    };
    [
        (
            "notrack_outbound",
            chain(
                Hook::BEFORE_CONNTRACK_OUT,
                Direction::Outbound,
                &mark.to_string(),
            ),
        ),
        (
            "notrack_inbound",
            chain(
                Hook::BEFORE_CONNTRACK_IN,
                Direction::Inbound,
                "tcp flags & (syn | ack) != syn",
            ),
        ),
    ]
}
