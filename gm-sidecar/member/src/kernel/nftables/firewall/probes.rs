//! Rules for the TCP probes with which members in pods test their connectivity.

use crds::pod::PROBE_PORT;

use super::rule_order::Direction;
use crate::kernel::nftables::drops::Reason;

/// The size of an IPv6 SYN with Linux's TCP options and no data.
const MAX_PROBE_BYTES: u16 = 80;

/// Returns rules that exempt a probe's SYN and RST packets from connection tracking.
///
/// Other TCP packets between the probe ports are dropped, so that applications cannot use those
/// ports to bypass a service mesh or a NetworkPolicy.
pub(super) fn build_notrack_rules(direction: Direction) -> [String; 2] {
    let probe = format!("tcp sport {PROBE_PORT} tcp dport {PROBE_PORT}");
    let reason = match direction {
        Direction::Outbound => Reason::ReservedPortOutbound,
        Direction::Inbound => Reason::ReservedPortInbound,
    };
    [
        format!(
            "{probe} tcp flags & (syn | rst) != 0 meta length <= {MAX_PROBE_BYTES} notrack accept"
        ),
        format!("{probe} {}", reason.drop()),
    ]
}
