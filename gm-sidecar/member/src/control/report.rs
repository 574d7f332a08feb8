//! The member's status report, for both text and JSON output. It contains no key material.

pub use crds::member_report::{
    DeviceReport, FirewallReport, GroupReport, PacketTotals, ReplayWindowReport, Report,
    TrafficKeyReport,
};
use gm_core::sad::ReplayWindowUsage;

use crate::datapath::{SaStatistics, TrafficTotals};

pub(crate) fn build_packet_report(totals: &TrafficTotals) -> PacketTotals {
    PacketTotals {
        sent: totals.sent_packets,
        sent_octets: totals.sent_bytes,
        received: totals.received_packets,
        received_octets: totals.received_bytes,
    }
}

pub(crate) fn build_replay_window_report(usage: ReplayWindowUsage) -> ReplayWindowReport {
    ReplayWindowReport { kept: usage.kept as u64, evicted: usage.evicted }
}

/// Copies the data path's per-SA counters into the matching `keys`.
pub(crate) fn copy_sa_counters_to_reports(
    keys: &mut [TrafficKeyReport],
    statistics: &[SaStatistics],
) {
    // Iterate in reverse so that the first SA wins if several share an SPI.
    for sa in statistics.iter().rev() {
        let spi = sa.spi.to_string();
        for key in keys.iter_mut().filter(|key| key.spi == spi) {
            key.sent_packets = sa.totals.sent_packets;
            key.sent_octets = sa.totals.sent_bytes;
            key.received_packets = sa.totals.received_packets;
            key.received_octets = sa.totals.received_bytes;
        }
    }
}
