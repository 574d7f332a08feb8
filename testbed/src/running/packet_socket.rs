//! A packet socket that receives all frames in a network namespace, each with a `virtio_net_hdr`
//! (packet(7)).

use std::io;

use socket2::{Domain, Protocol, Socket, Type};

use super::socket_option;

/// `ETH_P_ALL` in network byte order.
const ETH_P_ALL_NETWORK_ORDER: i32 = 0x0003_u16.to_be() as i32;
/// Socket option that prefixes each received and sent frame with a `virtio_net_hdr`.
const PACKET_VNET_HDR: i32 = 15;
/// The `sll_pkttype` of outgoing frames. Readers skip these frames, so that each routed packet is
/// seen only once.
pub(super) const PACKET_OUTGOING: u8 = 4;
/// Maximum size of a GSO packet, including headers.
pub(super) const MAX_FRAME_LEN: usize = (64 << 10) + 512;

/// Opens a non-blocking packet socket on all interfaces of the current network namespace.
/// `receive_buffer` is the socket's buffer size in bytes.
pub(super) fn open(receive_buffer: i32) -> io::Result<Socket> {
    let protocol = Protocol::from(ETH_P_ALL_NETWORK_ORDER);
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    let size = receive_buffer.to_ne_bytes();
    // Fall back to `SO_RCVBUF` if `SO_RCVBUFFORCE` fails, as it does in a user namespace.
    // `net.core.rmem_max` then caps the size.
    socket_option::set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &size)
        .or_else(|_| socket_option::set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUF, &size))?;
    let on = 1_i32.to_ne_bytes();
    socket_option::set(&socket, libc::SOL_PACKET, PACKET_VNET_HDR, &on)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
