//! Sends datagrams with per-packet outer header fields.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::RawFd;

use gm_core::ip::header::IPV4_HEADER_LEN;
use gm_core::sad::MAX_GSO_SEGMENTS;

use super::{CMSG_BUFFER_LEN, CmsgBuffer, check_syscall_size};

/// Hop limit of IKE messages, equal to the kernel's default.
const IKE_HOP_LIMIT: u8 = 64;

/// Outer header fields and other per-send options, passed to the kernel as control messages.
#[derive(Clone, Copy)]
pub(in crate::datapath) struct SendOptions {
    pub(in crate::datapath) source: IpAddr,
    pub(in crate::datapath) traffic_class: u8,
    pub(in crate::datapath) hop_limit: u8,
    /// GSO segment size in bytes, or `None` for a single datagram.
    pub(in crate::datapath) segment_size: Option<u16>,
    /// Interface index for multicast, or 0 to use the routing table.
    pub(in crate::datapath) interface: u32,
}

/// Sends one datagram or one GSO batch.
pub(in crate::datapath) fn send(
    socket: RawFd,
    to: SocketAddr,
    options: &SendOptions,
    bytes: &[u8],
) -> io::Result<()> {
    let address = socket2::SockAddr::from(to);
    let mut control = CmsgBuffer::from_options(options);
    let mut iov = to_iovec(bytes);
    let message = build_msghdr(&address, &mut control, &mut iov);
    // SAFETY: name, iovec and control data outlive the call and have the lengths given; the kernel
    // only reads them.
    check_syscall_size(unsafe { libc::sendmsg(socket, &raw const message, libc::MSG_NOSIGNAL) })
        .map(drop)
}

/// Sends an IKE message from the local address `source`, overriding the kernel's source address
/// selection.
pub(crate) fn send_ike(
    socket: RawFd,
    source: IpAddr,
    to: SocketAddr,
    message: &[u8],
) -> io::Result<()> {
    let options = SendOptions {
        source,
        traffic_class: 0,
        hop_limit: IKE_HOP_LIMIT,
        segment_size: None,
        interface: 0,
    };
    send(socket, to, &options, message)
}

/// Sends a batch as separate datagrams with `sendmmsg`. Each datagram has `segment_size` bytes, but
/// the last may be shorter.
///
/// # Errors
///
/// Returns the OS error for the first datagram that fails. Earlier datagrams have been sent.
pub(in crate::datapath) fn send_without_gso(
    socket: RawFd,
    to: SocketAddr,
    options: &SendOptions,
    batch: &[u8],
    segment_size: usize,
) -> io::Result<()> {
    let address = socket2::SockAddr::from(to);
    let mut control = CmsgBuffer::from_options(&SendOptions { segment_size: None, ..*options });
    for chunk in batch.chunks(segment_size.max(1) * MAX_GSO_SEGMENTS) {
        let mut iovs = [to_iovec(&[]); MAX_GSO_SEGMENTS];
        let count = chunk.len().div_ceil(segment_size.max(1));
        let mut messages = zeroed_messages();
        for ((message, iov), packet) in
            messages.iter_mut().zip(&mut iovs).zip(chunk.chunks(segment_size.max(1)))
        {
            *iov = to_iovec(packet);
            message.msg_hdr = build_msghdr(&address, &mut control, iov);
        }
        // SAFETY: each message points to the shared address and control buffer and to its own
        // iovec, all of which outlive the call.
        unsafe { send_all(socket, messages.get_mut(..count).unwrap_or_default()) }.1?;
    }
    Ok(())
}

/// Sends a batch of packets on a packet socket, bypassing the IP stack. Returns how many bytes of
/// the batch were sent.
///
/// `to` holds the interface and the destination MAC address. Each packet has `segment_size` bytes,
/// but the last may be shorter. `header` builds an IPv4 header for a given payload length.
pub(in crate::datapath) fn send_frames(
    socket: RawFd,
    to: &libc::sockaddr_ll,
    batch: &[u8],
    segment_size: usize,
    header: impl Fn(usize) -> [u8; IPV4_HEADER_LEN],
) -> usize {
    let mut sent_bytes = 0;
    for chunk in batch.chunks(segment_size.max(1) * MAX_GSO_SEGMENTS) {
        let mut headers = [[0; IPV4_HEADER_LEN]; MAX_GSO_SEGMENTS];
        let mut iovs = [[to_iovec(&[]); 2]; MAX_GSO_SEGMENTS];
        let count = chunk.len().div_ceil(segment_size.max(1));
        let mut messages = zeroed_messages();
        for (((message, iovs), head), packet) in messages
            .iter_mut()
            .zip(&mut iovs)
            .zip(&mut headers)
            .zip(chunk.chunks(segment_size.max(1)))
        {
            *head = header(packet.len());
            *iovs = [to_iovec(head), to_iovec(packet)];
            message.msg_hdr.msg_name = std::ptr::from_ref(to).cast_mut().cast();
            message.msg_hdr.msg_namelen = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            message.msg_hdr.msg_iov = iovs.as_mut_ptr();
            message.msg_hdr.msg_iovlen = iovs.len() as _;
        }
        // SAFETY: each message points to `to` and to its own iovecs, which point to its header and
        // packet. All of these outlive the call.
        let (sent, result) =
            unsafe { send_all(socket, messages.get_mut(..count).unwrap_or_default()) };
        sent_bytes += chunk.len().min(sent * segment_size);
        if result.is_err() {
            break;
        }
    }
    sent_bytes
}

fn zeroed_messages() -> [libc::mmsghdr; MAX_GSO_SEGMENTS] {
    // SAFETY: all-zero bytes are valid for `mmsghdr`.
    unsafe { zeroed() }
}

/// Sends `messages` in order until one fails. Returns the number sent and the OS error, if any.
///
/// # Safety
/// All pointers in `messages` must be valid.
unsafe fn send_all(socket: RawFd, messages: &mut [libc::mmsghdr]) -> (usize, io::Result<()>) {
    let mut total_sent = 0;
    while let Some(rest) = messages.get_mut(total_sent..)
        && !rest.is_empty()
    {
        // SAFETY: the caller guarantees that the messages' pointers are valid. The kernel only
        // reads through them and writes only `msg_len`. The count is the slice's length.
        let sent = unsafe {
            libc::sendmmsg(
                socket,
                rest.as_mut_ptr(),
                rest.len() as libc::c_uint,
                libc::MSG_NOSIGNAL,
            )
        };
        match usize::try_from(sent) {
            Ok(sent) => total_sent += sent.max(1),
            Err(_) => return (total_sent, Err(io::Error::last_os_error())),
        }
    }
    (total_sent, Ok(()))
}

fn to_iovec(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}

/// Builds a `msghdr` with raw pointers to the arguments. The arguments must stay alive while the
/// `msghdr` is in use.
fn build_msghdr(
    address: &socket2::SockAddr,
    control: &mut CmsgBuffer,
    iov: &mut libc::iovec,
) -> libc::msghdr {
    // SAFETY: all-zero bytes are valid for `msghdr`.
    let mut message: libc::msghdr = unsafe { zeroed() };
    message.msg_name = address.as_ptr().cast_mut().cast();
    message.msg_namelen = address.len();
    message.msg_iov = iov;
    message.msg_iovlen = 1;
    message.msg_control = control.data.as_mut_ptr().cast();
    message.msg_controllen = control.used;
    message
}

impl CmsgBuffer {
    /// Encodes `options` as control messages.
    fn from_options(options: &SendOptions) -> Self {
        let mut control = Self { data: [0; CMSG_BUFFER_LEN], used: 0 };
        let class = libc::c_int::from(options.traffic_class);
        let hops = libc::c_int::from(options.hop_limit.max(1));
        match options.source {
            IpAddr::V4(source) => {
                let source = libc::in_addr { s_addr: u32::from_ne_bytes(source.octets()) };
                control.push(
                    libc::IPPROTO_IP,
                    libc::IP_PKTINFO,
                    &libc::in_pktinfo {
                        ipi_ifindex: options.interface.cast_signed(),
                        ipi_spec_dst: source,
                        ipi_addr: libc::in_addr { s_addr: 0 },
                    },
                );
                control.push(libc::IPPROTO_IP, libc::IP_TOS, &class);
                control.push(libc::IPPROTO_IP, libc::IP_TTL, &hops);
            }
            IpAddr::V6(source) => {
                let source = libc::in6_addr { s6_addr: source.octets() };
                control.push(
                    libc::IPPROTO_IPV6,
                    libc::IPV6_PKTINFO,
                    &libc::in6_pktinfo { ipi6_addr: source, ipi6_ifindex: options.interface },
                );
                control.push(libc::IPPROTO_IPV6, libc::IPV6_TCLASS, &class);
                control.push(libc::IPPROTO_IPV6, libc::IPV6_HOPLIMIT, &hops);
            }
        }
        if let Some(segment_size) = options.segment_size {
            control.push(libc::SOL_UDP, libc::UDP_SEGMENT, &segment_size);
        }
        control
    }

    /// Appends a control message. `T` must be a plain C struct or an integer.
    fn push<T: Copy>(&mut self, level: libc::c_int, kind: libc::c_int, value: &T) {
        let size = size_of::<T>() as libc::c_uint;
        // SAFETY: `CMSG_SPACE` and `CMSG_LEN` are pure arithmetic and access no memory.
        let (space, length) =
            unsafe { (libc::CMSG_SPACE(size) as usize, libc::CMSG_LEN(size) as usize) };
        assert!(self.used + space <= CMSG_BUFFER_LEN, "control message buffer is too small");
        // SAFETY: the assertion above keeps the header and the value that follows it within the
        // buffer. The header is aligned because the buffer is aligned and `CMSG_SPACE` rounds
        // `used` up.
        unsafe {
            let header: *mut libc::cmsghdr = self.data.as_mut_ptr().byte_add(self.used).cast();
            (*header).cmsg_level = level;
            (*header).cmsg_type = kind;
            (*header).cmsg_len = length as _;
            std::ptr::write_unaligned(libc::CMSG_DATA(header).cast(), *value);
        }
        self.used += space;
    }
}
