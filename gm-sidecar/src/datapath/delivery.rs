//! Writes decrypted packets to the TUN device, coalesced into GSO batches if the kernel supports
//! them.

use std::io::IoSlice;
use std::ops::Range;
use std::os::fd::OwnedFd;

use gm_core::ip::coalesce::{self, Accepts, MAX_SEGMENTS};
use nix::errno::Errno;
use nix::sys::uio::writev;

/// Counts of packets that were written to, or rejected by, the TUN device.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Delivered {
    pub(super) packets: u64,
    /// Total length of the delivered packets.
    pub(super) octets: u64,
    pub(super) refused: u64,
}

/// Writes the packets at `ranges` in `buffer` to the TUN device, in order.
pub(super) fn deliver(
    tun: &OwnedFd,
    accepts: Accepts,
    buffer: &[u8],
    places: &[Range<usize>],
) -> Delivered {
    let mut delivered = Delivered::default();
    let mut rest = places;
    while !rest.is_empty() {
        let run = coalesce::next_run(buffer, rest, accepts);
        let (now, later) = rest.split_at(run.packets.clamp(1, rest.len()));
        rest = later;
        let mut parts = [IoSlice::new(&[]); MAX_SEGMENTS + 1];
        parts[0] = IoSlice::new(run.head());
        for (part, place) in parts.iter_mut().skip(1).zip(now) {
            *part = IoSlice::new(
                buffer
                    .get(place.start + run.skip..place.end)
                    .unwrap_or_default(),
            );
        }
        match writev(tun, &parts[..=now.len()]) {
            Ok(_) => {
                delivered.packets += now.len() as u64;
                delivered.octets += now.iter().map(|place| place.len() as u64).sum::<u64>();
            }
            // The kernel rejected the GSO batch. Retry its packets individually.
            Err(Errno::EINVAL) if now.len() > 1 => {
                let apart = deliver(tun, Accepts::default(), buffer, now);
                delivered.packets += apart.packets;
                delivered.octets += apart.octets;
                delivered.refused += apart.refused;
            }
            Err(_) => delivered.refused += now.len() as u64,
        }
    }
    delivered
}
