//! Identifies the sender of a packet that failed an anti-replay check.
//!
//! Only authenticated packets are attributed, because outer addresses, SPI and counter are easy to
//! forge. This code never runs for accepted packets.

use std::time::{Duration, Instant};

use super::{InstalledDataPlane, InstalledSa, OuterHeader};
use crate::drop_sources::{DropSource, InboundDropReason};
use crate::esp::SenderId;
use crate::esp::open::{EspHeader, OpenedPacket, open};
use crate::ip::header::Header;

/// Maximum number of replayed packets decrypted per [`RATE_LIMIT_INTERVAL`]. This is enough to
/// identify senders without significant CPU load.
const MAX_DECRYPTIONS_PER_INTERVAL: u32 = 1000;
const RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(1);

/// A packet that failed an anti-replay check.
pub(super) struct SuspectedReplay<'a> {
    pub(super) installed: &'a InstalledDataPlane,
    pub(super) sa: &'a InstalledSa,
    pub(super) sender: SenderId,
    pub(super) outer: &'a OuterHeader,
    pub(super) now: Instant,
}

impl SuspectedReplay<'_> {
    /// Authenticates a packet with a replayed counter and returns its sender, or `None` if the
    /// packet is forged.
    #[cold]
    pub(super) fn identify_sender(
        &self,
        esp_header: &EspHeader,
        packet: &mut [u8],
    ) -> Option<DropSource> {
        let sa = self.sa;
        let delay_header = sa.layout().delay_header;
        let opened = open(
            &*sa.aead,
            sa.salt,
            esp_header,
            sa.family,
            delay_header,
            packet,
        );
        Some(self.build_drop_record(packet, &opened.ok()?, InboundDropReason::Replayed))
    }

    /// Builds a record that identifies the sender of a decrypted but rejected packet. Prefers the
    /// inner source address, because the outer address is not authenticated.
    #[cold]
    pub(super) fn build_drop_record(
        &self,
        packet: &[u8],
        opened: &OpenedPacket,
        offence: InboundDropReason,
    ) -> DropSource {
        let inner = packet.get(opened.inner.clone()).map(Header::parse);
        DropSource {
            group_id: self.installed.group_id(self.sa.group),
            source: match inner {
                Some(Ok(header)) => header.source,
                _ => self.outer.source,
            },
            sender_id: Some(self.sender),
            reason: offence,
            packets: 1,
            last_seen: self.now,
        }
    }
}

/// Rate limiter for decrypting replayed packets to identify their sender.
#[derive(Debug, Default)]
pub(super) struct ReplayDecryptionLimiter {
    interval_start: Option<Instant>,
    packets: u32,
}

impl ReplayDecryptionLimiter {
    /// Takes one permit to decrypt a replayed packet. Returns `false` if the rate limit has been
    /// reached.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        let interval_elapsed = |since| now.saturating_duration_since(since) >= RATE_LIMIT_INTERVAL;
        if self.interval_start.is_none_or(interval_elapsed) {
            *self = Self {
                interval_start: Some(now),
                packets: 0,
            };
        }
        let allowed = self.packets < MAX_DECRYPTIONS_PER_INTERVAL;
        self.packets += u32::from(allowed);
        allowed
    }
}
