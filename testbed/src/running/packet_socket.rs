//! A packet socket that reads all frames of a namespace, each with its offload header (packet(7)).

use std::io;

use socket2::{Domain, Protocol, Socket, Type};

use super::socket_option;

/// `ETH_P_ALL` in network byte order: every protocol.
const ALL_PROTOCOLS: i32 = 0x0003_u16.to_be() as i32;
/// `PACKET_VNET_HDR`: an offload header comes before each frame, also of those we send.
const PACKET_VNET_HDR: i32 = 15;
/// `PACKET_OUTGOING`: the type of a frame that leaves; it was seen when it came in.
pub(super) const OUTGOING: u8 = 4;
/// Largest packet of segmentation offload, with its headers.
pub(super) const LARGEST_FRAME: usize = (64 << 10) + 512;

/// Opens one that does not block, for the interfaces of this thread's namespace. Frames wait in `receive_buffer` octets
/// until they are read.
pub(super) fn open(receive_buffer: i32) -> io::Result<Socket> {
    let protocol = Protocol::from(ALL_PROTOCOLS);
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    let size = receive_buffer.to_ne_bytes();
    // In a user namespace, `net.core.rmem_max` limits the size.
    socket_option::set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &size)
        .or_else(|_| socket_option::set(&socket, libc::SOL_SOCKET, libc::SO_RCVBUF, &size))?;
    let on = 1_i32.to_ne_bytes();
    socket_option::set(&socket, libc::SOL_PACKET, PACKET_VNET_HDR, &on)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
