//! Source-specific multicast joins (RFC 3678 §5.1). No safe wrapper supports both IP versions.

use std::io;
use std::mem::size_of_val;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use socket2::{SockAddr, Socket};

use super::check_syscall;

/// Joins the source-specific multicast channel (`source`, `group`) on the interface with index
/// `interface`.
pub(crate) fn join_source_specific_multicast(
    socket: &Socket,
    group: IpAddr,
    source: IpAddr,
    interface: u32,
) -> io::Result<()> {
    let request = libc::group_source_req {
        gsr_interface: interface,
        gsr_group: to_sockaddr_storage(group),
        gsr_source: to_sockaddr_storage(source),
    };
    let level = match group {
        IpAddr::V4(_) => libc::IPPROTO_IP,
        IpAddr::V6(_) => libc::IPPROTO_IPV6,
    };
    // SAFETY: `request` outlives the call, and the length passed is its size.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            libc::MCAST_JOIN_SOURCE_GROUP,
            (&raw const request).cast(),
            size_of_val(&request) as libc::socklen_t,
        )
    };
    check_syscall(result).map(drop)
}

fn to_sockaddr_storage(address: IpAddr) -> libc::sockaddr_storage {
    let mut storage = SockAddr::from(SocketAddr::new(address, 0)).as_storage();
    // SAFETY: socket2's storage type wraps a `sockaddr_storage`.
    unsafe { *storage.view_as() }
}
