//! The state of a member as people and programs read it. It holds no key.

pub use crds::member_report::{
    DeviceReport, GroupReport, GuardReport, PacketReport, ReplayWindowReport, Report,
    TrafficKeyReport,
};
use gm_core::sad::WindowUsage;

use crate::datapath::{SaStatistics, Totals};

pub(crate) fn packet_report(totals: &Totals) -> PacketReport {
    PacketReport {
        sent: totals.sent_packets,
        sent_octets: totals.sent_octets,
        received: totals.received_packets,
        received_octets: totals.received_octets,
    }
}

pub(crate) fn replay_windows(usage: WindowUsage) -> ReplayWindowReport {
    ReplayWindowReport {
        kept: usage.kept as u64,
        evicted: usage.evicted,
    }
}

/// Copies the data path's per-SA counters into the matching `keys`.
pub(crate) fn count_packets(keys: &mut [TrafficKeyReport], statistics: &[SaStatistics]) {
    // Iterate in reverse so that the first SA wins if several share an SPI.
    for used in statistics.iter().rev() {
        let spi = used.spi.to_string();
        for key in keys.iter_mut().filter(|key| key.spi == spi) {
            key.sent_packets = used.totals.sent_packets;
            key.sent_octets = used.totals.sent_octets;
            key.received_packets = used.totals.received_packets;
            key.received_octets = used.totals.received_octets;
        }
    }
}
