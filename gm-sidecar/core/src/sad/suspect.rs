//! Identifies the sender of a packet that failed an anti-replay check.
//!
//! Only authenticated packets are attributed, because outer addresses, SPI and counter are easy to
//! forge. This code never runs for accepted packets.

use std::time::{Duration, Instant};

use super::{Installed, InstalledSa, Outer};
use crate::esp::SenderId;
use crate::esp::open::{Envelope, Opened, open};
use crate::ip::header::Header;
use crate::offenders::{Offence, Offender};

/// Maximum number of replayed packets decrypted per [`RATE_LIMIT_INTERVAL`]. This is enough to
/// identify senders without significant CPU load.
const MOST_OPENED: u32 = 1000;
const PERIOD: Duration = Duration::from_secs(1);

/// A packet that failed an anti-replay check.
pub(super) struct Suspect<'a> {
    pub(super) installed: &'a Installed,
    pub(super) sa: &'a InstalledSa,
    pub(super) sender: SenderId,
    pub(super) outer: &'a Outer,
    pub(super) now: Instant,
}

impl Suspect<'_> {
    /// Authenticates a packet with a replayed counter and returns its sender, or `None` if the
    /// packet is forged.
    #[cold]
    pub(super) fn repeated(&self, envelope: &Envelope, packet: &mut [u8]) -> Option<Offender> {
        let sa = self.sa;
        let delay_header = sa.layout().delay_header;
        let opened = open(
            &*sa.aead,
            sa.salt,
            envelope,
            sa.family,
            delay_header,
            packet,
        );
        Some(self.sender_of(packet, &opened.ok()?, Offence::Replayed))
    }

    /// Returns the offender record for an opened packet. Prefers the inner source address, because
    /// the outer address is not authenticated.
    #[cold]
    pub(super) fn sender_of(&self, packet: &[u8], opened: &Opened, offence: Offence) -> Offender {
        let inner = packet.get(opened.inner.clone()).map(Header::parse);
        Offender {
            group_id: self.installed.group_id(self.sa.group),
            source: match inner {
                Some(Ok(header)) => header.source,
                _ => self.outer.source,
            },
            sender_id: Some(self.sender),
            offence,
            packets: 1,
            last_seen: self.now,
        }
    }
}

/// Rate limiter for decrypting replayed packets to identify their sender.
#[derive(Debug, Default)]
pub(super) struct Opening {
    since: Option<Instant>,
    packets: u32,
}

impl Opening {
    /// Returns whether the rate limit allows decrypting another packet, and counts the packet if
    /// so.
    pub(super) fn allows(&mut self, now: Instant) -> bool {
        let over = |since| now.saturating_duration_since(since) >= PERIOD;
        if self.since.is_none_or(over) {
            *self = Self {
                since: Some(now),
                packets: 0,
            };
        }
        let allowed = self.packets < MOST_OPENED;
        self.packets += u32::from(allowed);
        allowed
    }
}
