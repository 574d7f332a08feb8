//! BPF socket filters that steer inbound packets to queues.
//!
//! All packets from one sender must reach the same thread ([`QueueCount::queue_for_sender`]). This
//! preserves packet order and keeps the sender's replay window on one thread. The filters read the
//! Sender-ID from the high bits of the IV (RFC 9838 §2.5).
//!
//! For UDP, `SO_ATTACH_REUSEPORT_CBPF` selects the socket. Multicast and raw ESP reach every
//! socket, so each socket also uses `SO_ATTACH_FILTER` to drop packets meant for other queues.

use std::io;
use std::os::fd::AsFd;

use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::sad::QueueCount;
use libc::sock_filter;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockFilter, Socket};

use super::socket_filter::{
    Instruction, JUMP_UNLESS_EQUAL, LOAD_32_BITS, LOAD_32_BITS_INDEXED, LOAD_IPV4_HEADER_LEN,
    build_filter,
};

/// A receiving socket and the kind of packets that it delivers.
#[derive(Clone, Copy)]
pub(super) struct RxSocket<'a> {
    pub(super) socket: &'a Socket,
    pub(super) family: Family,
    pub(super) encapsulation: Encapsulation,
    /// Whether this is the `AF_PACKET` socket that bypasses the IP stack (the fast path).
    pub(super) is_fast_path: bool,
}

/// Offset of the IV in an ESP packet, after the SPI and the sequence number (RFC 4303 §2).
const IV_OFFSET: u32 = 8;
const UDP_HEADER_LEN: u32 = 8;
/// BPF ancillary data offset of the packet mark.
const MARK_OFFSET: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_MARK).cast_unsigned();

/// Attaches BPF filters so that the socket receives only the packets for `queue`. All sockets in
/// the `SO_REUSEPORT` group must already be bound, in queue order.
pub(super) fn attach_steering_filters(
    source: &RxSocket<'_>,
    fast_path_mark: u32,
    (queue, queues, sender_id_bits): (usize, QueueCount, u8),
) -> io::Result<()> {
    let RxSocket { socket, family, encapsulation, is_fast_path } = *source;
    let to_queue = queue_index_instructions(queues, sender_id_bits);
    // Load the first four bytes of the IV, which contain the Sender-ID. Valid ESP and IKE packets
    // are always long enough. Shorter packets go to queue 0, where the socket filter drops them.
    let mut instructions = match (encapsulation, family) {
        (Encapsulation::Udp, _) => vec![(LOAD_32_BITS, UDP_HEADER_LEN + IV_OFFSET, 0)],
        // Skip the IP header, which raw IPv4 sockets include in the packet.
        (Encapsulation::Raw, Family::V4) => {
            vec![(LOAD_IPV4_HEADER_LEN, 0, 0), (LOAD_32_BITS_INDEXED, IV_OFFSET, 0)]
        }
        (Encapsulation::Raw, Family::V6) => vec![(LOAD_32_BITS, IV_OFFSET, 0)],
    };
    instructions.extend(to_queue);
    instructions.push((JUMP_UNLESS_EQUAL, u32::try_from(queue).map_err(io::Error::other)?, 1));
    if is_fast_path {
        // This `AF_PACKET` socket must receive only the packets that nftables has marked for it.
        // For any other packet, jump to the final instruction, which drops it. The program is short
        // enough for a `u8` jump offset.
        let is_marked = (JUMP_UNLESS_EQUAL, fast_path_mark, (instructions.len() + 1) as u8);
        instructions.splice(..0, [(LOAD_32_BITS, MARK_OFFSET, 0), is_marked]);
    }
    socket.attach_filter(&build_filter(&instructions))?;
    if encapsulation == Encapsulation::Udp {
        let return_queue = (libc::BPF_RET | libc::BPF_A, 0, 0);
        let select = [(LOAD_32_BITS, IV_OFFSET, 0), to_queue[0], to_queue[1], return_queue];
        let mut select = select.map(|(code, operand, jump_if_false)| sock_filter {
            code: code as u16,
            jt: 0,
            jf: jump_if_false,
            k: operand,
        });
        let program = libc::sock_fprog {
            len: u16::try_from(select.len()).map_err(io::Error::other)?,
            filter: select.as_mut_ptr(),
        };
        setsockopt(&socket.as_fd(), sockopt::AttachReusePortCbpf, &program)?;
    }
    Ok(())
}

/// Returns a filter that accepts only packets with `mark`.
pub(super) fn build_fwmark_filter(mark: u32) -> Vec<SockFilter> {
    build_filter(&[(LOAD_32_BITS, MARK_OFFSET, 0), (JUMP_UNLESS_EQUAL, mark, 1)])
}

/// Returns the BPF instructions that map the first four bytes of the IV to a queue index. The
/// mapping must match [`QueueCount::queue_for_sender`].
fn queue_index_instructions(queues: QueueCount, sender_id_bits: u8) -> [Instruction; 2] {
    let unused = 32_u32.saturating_sub(sender_id_bits.into());
    let mask = u32::from(queues.count()) - 1;
    [
        (libc::BPF_ALU | libc::BPF_RSH | libc::BPF_K, unused, 0),
        (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, mask, 0),
    ]
}
