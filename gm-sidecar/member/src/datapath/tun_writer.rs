//! Writes decrypted packets to the TUN device, coalesced into GSO batches if the kernel supports
//! them.

use std::io::IoSlice;
use std::ops::{AddAssign, Range};
use std::os::fd::OwnedFd;

use gm_core::ip::coalesce::{self, GsoSupport, MAX_SEGMENTS};
use nix::errno::Errno;
use nix::sys::uio::writev;

/// Counts of packets that were written to, or rejected by, the TUN device.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeliveryStats {
    pub(super) packets: u64,
    /// Total length of the delivered packets.
    pub(super) bytes: u64,
    pub(super) rejected: u64,
}

impl AddAssign for DeliveryStats {
    fn add_assign(&mut self, other: Self) {
        self.packets += other.packets;
        self.bytes += other.bytes;
        self.rejected += other.rejected;
    }
}

/// Writes the packets at `ranges` in `buffer` to the TUN device, in order.
pub(super) fn write_packets_to_tun(
    tun: &OwnedFd,
    offloads: GsoSupport,
    buffer: &[u8],
    ranges: &[Range<usize>],
) -> DeliveryStats {
    let mut delivered = DeliveryStats::default();
    let mut rest = ranges;
    while !rest.is_empty() {
        let run = coalesce::coalesce_into_gso_packet(buffer, rest, offloads);
        let (current, later) = rest.split_at(run.packets.clamp(1, rest.len()));
        rest = later;
        let mut parts = [IoSlice::new(&[]); MAX_SEGMENTS + 1];
        parts[0] = IoSlice::new(run.headers());
        for (part, range) in parts.iter_mut().skip(1).zip(current) {
            *part = IoSlice::new(buffer.get(range.start + run.skip..range.end).unwrap_or_default());
        }
        match writev(tun, &parts[..=current.len()]) {
            Ok(_) => {
                delivered.packets += current.len() as u64;
                delivered.bytes += current.iter().map(|range| range.len() as u64).sum::<u64>();
            }
            // The kernel rejected the GSO batch. Retry its packets individually.
            Err(Errno::EINVAL) if current.len() > 1 => {
                delivered += write_packets_to_tun(tun, GsoSupport::default(), buffer, current);
            }
            Err(_) => delivered.rejected += current.len() as u64,
        }
    }
    delivered
}
