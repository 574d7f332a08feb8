//! Safe wrappers for multicast routing and packet socket APIs that no library covers.
//!
//! This is the crate's only module with `unsafe` code: one `setsockopt` call, one `getsockopt` call
//! and one `sockaddr_ll` conversion.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::{LinkAddr, SockaddrLike as _};

/// Sets a socket option. `value` must have the layout of the kernel's struct.
pub(crate) fn set(socket: &impl AsFd, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    let length = libc::socklen_t::try_from(value.len())
        .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: the pointer and length describe a live slice that the kernel only reads.
    let result = unsafe {
        libc::setsockopt(socket.as_fd().as_raw_fd(), level, name, value.as_ptr().cast(), length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns the `sockaddr_ll` for sending complete Ethernet frames on an interface. The destination
/// MAC comes from the frame.
pub(crate) fn build_link_layer_address(interface: i32) -> Option<LinkAddr> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: 0,
        sll_ifindex: interface,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = libc::socklen_t::try_from(std::mem::size_of_val(&address)).ok()?;
    // SAFETY: the pointer refers to a live `sockaddr_ll` with the matching family, and `length` is
    // the size of that struct.
    unsafe { LinkAddr::from_raw((&raw const address).cast(), Some(length)) }
}

/// Reads a socket option of at most `N` bytes. Bytes that the kernel does not write remain zero.
pub(crate) fn get<const N: usize>(
    socket: &impl AsFd,
    level: i32,
    name: i32,
) -> io::Result<[u8; N]> {
    let mut value = [0_u8; N];
    let mut length =
        libc::socklen_t::try_from(N).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: the kernel writes at most `length` bytes into the live array `value`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            name,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if result == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
}
