//! Helpers for netlink requests, responses and subscriptions.

use std::io;

use netlink_packet_core::{
    NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use netlink_sys::{AsyncSocket, Socket, SocketAddr, TokioSocket};

/// Opens a netlink socket for requests to the kernel, in the calling thread's network namespace.
pub(crate) fn connect(protocol: isize) -> io::Result<Socket> {
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Opens a netlink socket subscribed to the multicast `groups`. Requires a tokio runtime.
pub(crate) fn subscribe(protocol: isize, groups: &[u32]) -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(protocol)?;
    socket.socket_mut().bind_auto()?;
    for group in groups {
        socket.socket_mut().add_membership(*group)?;
    }
    Ok(socket)
}

pub(crate) fn send<T: NetlinkSerializable>(
    socket: &Socket,
    message: T,
    flags: u16,
) -> io::Result<()> {
    socket.send(&encode(message, flags), 0).map(drop)
}

/// Encodes a request.
pub(crate) fn encode<T: NetlinkSerializable>(message: T, flags: u16) -> Vec<u8> {
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    let mut packet = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
    packet.finalize();
    let mut bytes = vec![0; packet.buffer_len()];
    packet.serialize(&mut bytes);
    bytes
}

/// Reads a complete netlink response and calls `on_message` for each message in it.
pub(crate) fn receive<T: NetlinkDeserializable>(
    socket: &Socket,
    mut on_message: impl FnMut(T),
) -> io::Result<()> {
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        for payload in decode(&bytes) {
            match payload? {
                NetlinkPayload::Done(_) => return Ok(()),
                NetlinkPayload::Error(error) if error.code.is_none() => return Ok(()),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                NetlinkPayload::InnerMessage(message) => on_message(message),
                _ => {}
            }
        }
    }
}

/// Decodes the messages of one datagram, up to the first error.
pub(crate) fn decode<T: NetlinkDeserializable>(
    mut rest: &[u8],
) -> impl Iterator<Item = io::Result<NetlinkPayload<T>>> {
    std::iter::from_fn(move || {
        let bytes = Some(std::mem::take(&mut rest)).filter(|it| !it.is_empty())?;
        let packet = NetlinkMessage::<T>::deserialize(bytes).map_err(io::Error::other);
        Some(packet.map(|packet| {
            // The next message starts at a four-byte boundary.
            let length = usize::try_from(packet.header.length).unwrap_or(usize::MAX);
            let next = length.checked_next_multiple_of(4).unwrap_or(usize::MAX);
            rest = bytes.get(next.max(4)..).unwrap_or_default();
            packet.payload
        }))
    })
}
