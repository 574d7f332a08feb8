//! Creates and configures the TUN device.

use std::io;
use std::mem::zeroed;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use gm_core::ip::coalesce::GsoSupport;
use gm_core::ip::virtio;
use gm_core::sad::QueueCount;

use super::check_syscall;
use crate::agent_channel::{self, Call};
use crate::descriptors::open_tun_device;

/// Creates a TUN device that prefixes each packet with a virtio-net header.
///
/// When a packet is written to a queue, the kernel steers that flow's replies to the same queue.
///
/// Fails with the OS error, for example if `/dev/net/tun` is missing or the name is in use.
pub(in crate::datapath) fn open_tun(name: &str, queues: QueueCount) -> io::Result<Vec<OwnedFd>> {
    let multi_queue = if queues == QueueCount::ONE { 0 } else { libc::IFF_MULTI_QUEUE };
    (0..queues.count()).map(|_| open_queue(name, multi_queue)).collect()
}

fn open_queue(name: &str, flags: libc::c_int) -> io::Result<OwnedFd> {
    let mut request = build_ifreq(name)?;
    let fd = if agent_channel::is_attached() {
        agent_channel::open(&Call::OpenTun)?
    } else {
        open_tun_device()?
    };
    request.ifr_ifru.ifru_flags =
        (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | flags) as i16;
    let header_length = virtio::HEADER_LEN as libc::c_int;
    // SAFETY: each ioctl gets a pointer to a value of the type it expects, and the value outlives
    // the call.
    unsafe {
        check_syscall(libc::ioctl(fd.as_raw_fd(), libc::TUNSETIFF as _, &request))?;
        check_syscall(libc::ioctl(fd.as_raw_fd(), libc::TUNSETVNETHDRSZ as _, &header_length))?;
    }
    Ok(fd)
}

/// Enables all offloads that the kernel supports and returns them. The setting applies to all
/// queues of the device.
pub(in crate::datapath) fn enable_offloads(fd: &OwnedFd) -> GsoSupport {
    let tcp = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
    let try_enable = |offload: libc::c_uint| {
        // SAFETY: TUNSETOFFLOAD takes its argument by value.
        unsafe {
            libc::ioctl(fd.as_raw_fd(), libc::TUNSETOFFLOAD as _, libc::c_ulong::from(offload)) == 0
        }
    };
    // Try UDP segmentation offload first, and fall back to TCP only. UDP offload requires Linux 6.2
    // and must be enabled for IPv4 and IPv6 together.
    if try_enable(tcp | libc::TUN_F_USO4 | libc::TUN_F_USO6) {
        GsoSupport { tcp: true, udp: true, big_tcp: supports_ipv4_big_tcp() }
    } else {
        GsoSupport { tcp: try_enable(tcp), udp: false, big_tcp: false }
    }
}

/// Returns whether the kernel accepts TCP GSO batches with an IPv4 total length of 0 (BIG TCP,
/// Linux 6.3 or later). Checks the version because older kernels drop such packets silently.
fn supports_ipv4_big_tcp() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next()?.parse::<u32>().ok();
    next().zip(next()).is_some_and(|version| version >= (6, 3))
}

/// Sets the MTU of an interface of the calling thread's network namespace.
pub(in crate::datapath) fn set_mtu(socket: RawFd, name: &str, mtu: u16) -> io::Result<()> {
    let mut request = build_ifreq(name)?;
    request.ifr_ifru.ifru_mtu = mtu.into();
    // SAFETY: `SIOCSIFMTU` reads an `ifreq`, which outlives the call.
    check_syscall(unsafe { libc::ioctl(socket, libc::SIOCSIFMTU as _, &request) }).map(drop)
}

/// Brings up an interface in the calling thread's network namespace. The kernel rejects routes
/// through an interface that is down.
pub(in crate::datapath) fn bring_up(socket: RawFd, name: &str) -> io::Result<()> {
    let mut request = build_ifreq(name)?;
    // SAFETY: `SIOCGIFFLAGS` fills the `ifreq` and `SIOCSIFFLAGS` reads it. The `ifreq` outlives
    // both calls, and both use the union's flags member.
    unsafe {
        check_syscall(libc::ioctl(socket, libc::SIOCGIFFLAGS as _, &mut request))?;
        request.ifr_ifru.ifru_flags |= libc::IFF_UP as i16;
        check_syscall(libc::ioctl(socket, libc::SIOCSIFFLAGS as _, &request)).map(drop)
    }
}

fn build_ifreq(name: &str) -> io::Result<libc::ifreq> {
    // SAFETY: all-zero bytes are valid for `ifreq`.
    let mut request: libc::ifreq = unsafe { zeroed() };
    if name.is_empty() || name.len() >= request.ifr_name.len() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "interface name must be 1 to 15 bytes long",
        ));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    Ok(request)
}
