//! Counters for sent and dropped ESP packets.

use std::sync::Arc;
use std::time::Instant;

use crds::feed::FlowDirection;

use super::gso_batch::GsoBatch;
use super::{PacketSink, PathMtuCache, SendOutcome};
use crate::drop_reason::{DropCounters, DropReason};

/// Send and drop counters, and the learned path MTUs.
pub(super) struct SendStats {
    pub(super) drops: Arc<DropCounters>,
    pub(super) paths: PathMtuCache,
    pub(super) sent_packets: u64,
    pub(super) sent_bytes: u64,
}

impl SendStats {
    pub(super) fn new(drops: Arc<DropCounters>) -> Self {
        Self { drops, paths: PathMtuCache::default(), sent_packets: 0, sent_bytes: 0 }
    }

    /// Sends a batch of ESP packets and updates the counters.
    pub(super) fn send(&mut self, batch: &mut GsoBatch, now: Instant, sink: &mut dyn PacketSink) {
        let Some(route) = batch.route() else { return };
        let reason = match sink.send(route, batch.bytes(), batch.segment_size()) {
            SendOutcome::Sent => {
                self.sent_packets += batch.packet_count();
                self.sent_bytes += batch.inner_bytes();
                return;
            }
            SendOutcome::Failed => DropReason::SendFailed,
            SendOutcome::TooBig(mtu) => {
                self.paths.record_path_mtu(route.destination, mtu, now);
                DropReason::TooBig
            }
        };
        let peer = Some(route.destination);
        let mut dropped = reason.packet(FlowDirection::Outbound, peer, batch.bytes().len(), now);
        dropped.packets = batch.packet_count();
        self.drops.add(reason, dropped);
    }
}
