//! Receives datagrams together with the addresses and traffic class of their outer headers.

use std::io;
use std::mem::{size_of, size_of_val, zeroed};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::RawFd;

use super::{CMSG_BUFFER_LEN, CmsgBuffer, check_syscall, check_syscall_size, ethernet_sockaddr};

/// Metadata of a received datagram or GRO batch.
#[derive(Debug, Clone, Copy)]
pub(in crate::datapath) struct RecvMeta {
    /// Bytes received.
    pub(in crate::datapath) length: usize,
    /// GRO segment size in bytes, or `length` for a single datagram. The last segment may be
    /// shorter.
    pub(in crate::datapath) segment_size: usize,
    pub(in crate::datapath) source: SocketAddr,
    /// Destination address in the outer header.
    pub(in crate::datapath) destination: IpAddr,
    pub(in crate::datapath) traffic_class: u8,
    /// Whether the datagram was longer than the buffer.
    pub(in crate::datapath) truncated: bool,
}

/// Receives a datagram or GRO batch without blocking. Errors: Returns the OS error, which is
/// `WouldBlock` if the socket is empty.
pub(in crate::datapath) fn receive(socket: RawFd, buffer: &mut [u8]) -> io::Result<RecvMeta> {
    // SAFETY: all-zero bytes are valid for `sockaddr_storage` and `msghdr`.
    let (mut name, mut message): (libc::sockaddr_storage, libc::msghdr) =
        unsafe { (zeroed(), zeroed()) };
    let mut control = CmsgBuffer { data: [0; CMSG_BUFFER_LEN], used: CMSG_BUFFER_LEN };
    let mut iov = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    message.msg_name = (&raw mut name).cast();
    message.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    message.msg_iov = &raw mut iov;
    message.msg_iovlen = 1;
    message.msg_control = control.data.as_mut_ptr().cast();
    message.msg_controllen = control.used;
    // SAFETY: all buffers that `message` points to outlive the call and have the stated lengths.
    let length =
        check_syscall_size(unsafe { libc::recvmsg(socket, &raw mut message, libc::MSG_DONTWAIT) })?;
    let source = socket_address(&name)
        .ok_or_else(|| io::Error::other("recvmsg returned no source address"))?;
    let mut received = RecvMeta {
        length,
        segment_size: length,
        source,
        destination: unspecified_address_of_same_family(source.ip()),
        traffic_class: 0,
        truncated: message.msg_flags & libc::MSG_TRUNC != 0,
    };
    // SAFETY: the kernel filled the control buffer, and `CMSG_FIRSTHDR` and `CMSG_NXTHDR` stay
    // within `msg_controllen`. Each value is read unaligned, as the type that matches its
    // `cmsg_level` and `cmsg_type`.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(&raw const message);
        while let Some(found) = header.as_ref() {
            let data = libc::CMSG_DATA(header);
            match (found.cmsg_level, found.cmsg_type) {
                (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                    let info: libc::in_pktinfo = std::ptr::read_unaligned(data.cast());
                    received.destination =
                        Ipv4Addr::from(info.ipi_addr.s_addr.to_ne_bytes()).into();
                }
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    let info: libc::in6_pktinfo = std::ptr::read_unaligned(data.cast());
                    received.destination = Ipv6Addr::from(info.ipi6_addr.s6_addr).into();
                }
                (libc::IPPROTO_IP, libc::IP_TOS) => received.traffic_class = *data,
                (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
                    let class: libc::c_int = std::ptr::read_unaligned(data.cast());
                    received.traffic_class = class as u8;
                }
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    let segment: libc::c_int = std::ptr::read_unaligned(data.cast());
                    received.segment_size =
                        usize::try_from(segment).unwrap_or(length).clamp(1, length.max(1));
                }
                _ => {}
            }
            header = libc::CMSG_NXTHDR(&raw const message, header);
        }
    }
    Ok(received)
}

/// Maximum number of packets per `recvmmsg` call.
pub(in crate::datapath) const MAX_RECV_BATCH: usize = 64;

/// Binds a packet socket so that it receives IPv4 packets from all interfaces.
pub(in crate::datapath) fn bind_ipv4_packet_socket(socket: RawFd) -> io::Result<()> {
    let address = ethernet_sockaddr(0, [0; 6]);
    // SAFETY: `address` outlives the call, and the length passed is its size.
    check_syscall(unsafe {
        libc::bind(socket, (&raw const address).cast(), size_of_val(&address) as libc::socklen_t)
    })
    .map(drop)
}

/// Receives pending packets from a packet socket, each into its own `slot_len`-byte slot of
/// `buffer`. Returns the packet lengths, with 0 for a truncated packet. Errors: Returns the OS
/// error, which is `WouldBlock` if the socket is empty.
pub(in crate::datapath) fn receive_batch<'a>(
    socket: RawFd,
    buffer: &mut [u8],
    slot_len: usize,
    lengths: &'a mut [usize],
) -> io::Result<&'a [usize]> {
    // SAFETY: all-zero bytes are valid for `iovec` and `mmsghdr`.
    let (mut iovs, mut messages): ([libc::iovec; MAX_RECV_BATCH], [libc::mmsghdr; MAX_RECV_BATCH]) =
        unsafe { (zeroed(), zeroed()) };
    let mut count = 0;
    for ((slot, iov), message) in
        buffer.chunks_exact_mut(slot_len).take(lengths.len()).zip(&mut iovs).zip(&mut messages)
    {
        iov.iov_base = slot.as_mut_ptr().cast();
        iov.iov_len = slot.len();
        message.msg_hdr.msg_iov = iov;
        message.msg_hdr.msg_iovlen = 1;
        count += 1;
    }
    // SAFETY: each of the first `count` messages points to its own iovec, and each iovec to a
    // distinct slot of `buffer`. The iovecs and the buffer outlive the call.
    let received = unsafe {
        libc::recvmmsg(
            socket,
            messages.as_mut_ptr(),
            count,
            libc::MSG_DONTWAIT,
            std::ptr::null_mut(),
        )
    };
    let received = usize::try_from(received).map_err(|_| io::Error::last_os_error())?;
    for (length, message) in lengths.iter_mut().zip(&messages).take(received) {
        let is_whole = message.msg_hdr.msg_flags & libc::MSG_TRUNC == 0;
        *length = if is_whole { message.msg_len as usize } else { 0 };
    }
    Ok(lengths.get(..received).unwrap_or_default())
}

fn unspecified_address_of_same_family(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn socket_address(name: &libc::sockaddr_storage) -> Option<SocketAddr> {
    let storage: *const libc::sockaddr_storage = name;
    match libc::c_int::from(name.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family is `AF_INET`, so the storage holds a `sockaddr_in`, which is
            // smaller than the storage.
            let address: libc::sockaddr_in = unsafe { std::ptr::read(storage.cast()) };
            let ip = Ipv4Addr::from(address.sin_addr.s_addr.to_ne_bytes());
            Some(SocketAddr::new(ip.into(), u16::from_be(address.sin_port)))
        }
        libc::AF_INET6 => {
            // SAFETY: the family is `AF_INET6`, so the storage holds a `sockaddr_in6`, which is
            // smaller than the storage.
            let address: libc::sockaddr_in6 = unsafe { std::ptr::read(storage.cast()) };
            let ip = Ipv6Addr::from(address.sin6_addr.s6_addr);
            Some(SocketAddr::new(ip.into(), u16::from_be(address.sin6_port)))
        }
        _ => None,
    }
}
