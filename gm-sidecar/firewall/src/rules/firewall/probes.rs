//! Rules for the TCP probes with which members in pods test their connectivity.

use crds::pod::PROBE_PORT;

use super::rule_order::Direction;
use crate::nft::Rule;
use crate::nft::Statement::{Accept, NoTrack};
use crate::nft::fields::{LENGTH, RST, SYN, TCP_DPORT, TCP_FLAGS, TCP_SPORT};
use crate::{Reason, rule};

/// The size of an IPv6 SYN with Linux's TCP options and no data.
const MAX_PROBE_BYTES: u16 = 80;

/// Returns rules that exempt a probe's SYN and RST packets from connection tracking.
///
/// Other TCP packets between the probe ports are dropped, so that applications cannot use those
/// ports to bypass a service mesh or a NetworkPolicy.
pub(super) fn build_notrack_rules(direction: Direction) -> [Rule; 2] {
    let has_probe_ports = || [TCP_SPORT.is(PROBE_PORT), TCP_DPORT.is(PROBE_PORT)];
    let is_probe = [TCP_FLAGS.and([SYN, RST]).is_not(0_u8), LENGTH.at_most(MAX_PROBE_BYTES)];
    let reason = match direction {
        Direction::Outbound => Reason::ReservedPortOutbound,
        Direction::Inbound => Reason::ReservedPortInbound,
    };
    [rule![has_probe_ports(), is_probe, NoTrack, Accept], rule![has_probe_ports(), reason.drop()]]
}
