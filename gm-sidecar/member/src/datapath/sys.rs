//! System calls that have no safe wrapper: TUN offloads, scheduling, and socket I/O with fixed-size
//! control message buffers that avoid per-packet allocation.
//!
//! All unsafe code of the data path is in this module.
#![allow(unsafe_code)]

mod receive;
mod send;
mod source_specific_multicast;
mod tun;

use std::io;
use std::mem::size_of;
use std::os::fd::RawFd;

pub(super) use receive::{
    MAX_RECV_BATCH, RecvMeta, bind_ipv4_packet_socket, receive, receive_batch,
};
pub(crate) use send::send_ike;
pub(super) use send::{SendOptions, send, send_frames, send_without_gso};
pub(crate) use source_specific_multicast::join_source_specific_multicast;
pub(super) use tun::{bring_up, enable_offloads, open_tun, set_mtu};

/// Size of the control message (cmsg) buffer, in bytes. It has ample room for two `pktinfo`
/// structures and three integers.
const CMSG_BUFFER_LEN: usize = 256;

/// Control message buffer, aligned for `cmsghdr` as the kernel requires.
#[repr(C, align(8))]
struct CmsgBuffer {
    data: [u8; CMSG_BUFFER_LEN],
    used: usize,
}

/// Sets an integer socket option.
pub(super) fn set_option(
    socket: RawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    // SAFETY: `value` outlives the call, and the length passed is its size.
    let result = unsafe {
        libc::setsockopt(
            socket,
            level,
            option,
            (&raw const value).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    check_syscall(result).map(drop)
}

/// Sets the nice value of the calling thread, which its child processes inherit. A negative value
/// needs `CAP_SYS_NICE`.
pub fn set_nice(nice: i32) -> io::Result<()> {
    // SAFETY: the call takes no pointers.
    check_syscall(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, nice) }).map(drop)
}

/// Returns the path MTU of a connected socket.
pub(super) fn path_mtu(socket: RawFd, v6: bool) -> io::Result<u16> {
    let mut value: libc::c_int = 0;
    let mut length = size_of::<libc::c_int>() as libc::socklen_t;
    let (level, option) =
        if v6 { (libc::IPPROTO_IPV6, libc::IPV6_MTU) } else { (libc::IPPROTO_IP, libc::IP_MTU) };
    // SAFETY: `value` and `length` outlive the call, and `length` is the size of `value`.
    check_syscall(unsafe {
        libc::getsockopt(socket, level, option, (&raw mut value).cast(), &raw mut length)
    })?;
    Ok(u16::try_from(value).unwrap_or(u16::MAX))
}

/// Builds a packet socket address for IPv4 over Ethernet from an interface index (0 for all) and a
/// MAC address.
pub(super) fn ethernet_sockaddr(interface: u32, address: [u8; 6]) -> libc::sockaddr_ll {
    let [a, b, c, d, e, f] = address;
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as _,
        sll_protocol: (libc::ETH_P_IP as u16).to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    }
}

fn check_syscall(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn check_syscall_size(result: libc::ssize_t) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
