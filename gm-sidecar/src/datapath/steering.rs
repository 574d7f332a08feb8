//! Which queue receives a packet: filters that the kernel runs on the sockets of several queues.
//!
//! Packets of one sender have to come to one thread, so that they keep their order and their replay window stays with it
//! ([`Queues::of`]). The filters read the Sender-ID at the top of the IV (RFC 9838 §2.5). For UDP the kernel first chooses
//! one socket among those of the port (`SO_ATTACH_REUSEPORT_CBPF`); of what reaches every socket, multicast and IP protocol
//! 50, each takes its own share (`SO_ATTACH_FILTER`).

use std::io;
use std::os::fd::AsFd;

use gm_core::esp::Encapsulation;
use gm_core::ip::Family;
use gm_core::sad::Queues;
use libc::sock_filter;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockFilter, Socket};

use super::filter::{
    EQUAL, Instruction, LOAD_32_BITS, LOAD_32_BITS_BEHIND, SKIP_IPV4_HEADER, program,
};

/// A socket that receives.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) socket: &'a Socket,
    pub(super) family: Family,
    pub(super) encapsulation: Encapsulation,
    /// Whether packets come here past the IP stack.
    pub(super) is_diverted: bool,
}

/// Octets from the begin of ESP to its IV: SPI and sequence number (RFC 4303 §2).
const IV: u32 = 8;
/// Octets of a UDP header.
const UDP_HEADER: u32 = 8;
/// Where a filter finds the mark of a packet.
const MARK: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_MARK).cast_unsigned();

/// Gives a socket the packets of its queue. All sockets of a port have to be bound, in the order of their queues.
pub(super) fn steer(
    source: &Source<'_>,
    diversion_mark: u32,
    (queue, queues, sender_id_bits): (usize, Queues, u8),
) -> io::Result<()> {
    let Source {
        socket,
        family,
        encapsulation,
        is_diverted,
    } = *source;
    let choice = choice(queues, sender_id_bits);
    // A packet that is too short for the load is left to the first queue, or by the filter of every socket: nothing that short
    // is ESP or IKE.
    let mut share = match (encapsulation, family) {
        (Encapsulation::Udp, _) => vec![(LOAD_32_BITS, UDP_HEADER + IV, 0)],
        // IPv4 sockets see the IP header.
        (Encapsulation::Raw, Family::V4) => {
            vec![(SKIP_IPV4_HEADER, 0, 0), (LOAD_32_BITS_BEHIND, IV, 0)]
        }
        (Encapsulation::Raw, Family::V6) => vec![(LOAD_32_BITS, IV, 0)],
    };
    share.extend(choice);
    share.push((EQUAL, u32::try_from(queue).map_err(io::Error::other)?, 1));
    if is_diverted {
        // Others go to the last instruction, which leaves a packet. No program here is long.
        let is_marked = (EQUAL, diversion_mark, (share.len() + 1) as u8);
        share.splice(..0, [(LOAD_32_BITS, MARK, 0), is_marked]);
    }
    socket.attach_filter(&program(&share))?;
    if encapsulation == Encapsulation::Udp {
        let answer = (libc::BPF_RET | libc::BPF_A, 0, 0);
        let select = [(LOAD_32_BITS, IV, 0), choice[0], choice[1], answer];
        let mut select = select.map(|(code, operand, otherwise)| sock_filter {
            code: code as u16,
            jt: 0,
            jf: otherwise,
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

/// Takes what has a mark.
pub(super) fn marked(mark: u32) -> Vec<SockFilter> {
    program(&[(LOAD_32_BITS, MARK, 0), (EQUAL, mark, 1)])
}

/// From the first four octets of the IV to the number of the queue, as [`Queues::of`] has it.
fn choice(queues: Queues, sender_id_bits: u8) -> [Instruction; 2] {
    let unused = 32_u32.saturating_sub(sender_id_bits.into());
    let mask = u32::from(queues.count()) - 1;
    [
        (libc::BPF_ALU | libc::BPF_RSH | libc::BPF_K, unused, 0),
        (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, mask, 0),
    ]
}
