//! A minimal multicast routing daemon for the lab's core router.
//!
//! The kernel forwards multicast only while a process owns the multicast routing table. It sends
//! that process an upcall whenever a route is missing. This daemon then adds a route that floods to
//! all interfaces except the ingress interface. It accepts any IPv4 or IPv6 source and group. The
//! kernel does the actual forwarding.
//!
//! The struct layouts follow Linux's `mroute.h` and `mroute6.h`.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, Protocol, Socket, Type};

use super::error::LabError;
use super::{multicast_forwarder, socket_option};

/// Maximum number of interfaces in the kernel's multicast routing tables (`MAXVIFS`, `MAXMIFS`).
pub const MAX_INTERFACES: usize = 32;

/// Socket option that enables multicast routing. `MRT6_INIT` has the same value.
const MRT_INIT: i32 = 200;
/// Socket option that adds a multicast interface. `MRT6_ADD_MIF` has the same value.
const MRT_ADD_VIF: i32 = 202;
/// Socket option that adds a multicast forwarding cache entry. `MRT6_ADD_MFC` has the same value.
const MRT_ADD_MFC: i32 = 204;
/// A `struct vifctl` flag that selects an interface by index instead of by address.
const VIFF_USE_IFINDEX: u8 = 8;
/// Upcall type for a missing multicast route (`IGMPMSG_NOCACHE`, `MRT6MSG_NOCACHE`).
const UPCALL_NOCACHE: u8 = 1;

/// Routes multicast packets between the given interfaces until the process exits. Runs in the
/// current network namespace.
///
/// Creates `ready_file` when IPv4 and IPv6 routing are set up.
///
/// Fails if another process owns the multicast routing table. Falls back to user-space forwarding
/// if the kernel lacks multicast routing.
pub fn run(interfaces: &[String], ready_file: &Path) -> Result<(), LabError> {
    if interfaces.len() > MAX_INTERFACES {
        return Err(LabError::Environment(format!(
            "cannot route multicast: the kernel supports at most {MAX_INTERFACES} interfaces, but this lab has {}",
            interfaces.len()
        )));
    }
    let indices: Vec<u16> = interfaces
        .iter()
        .map(|name| interface_index(name))
        .collect::<io::Result<_>>()
        .map_err(LabError::wrap_syscall_error("find the core router's network interfaces"))?;
    let count = u8::try_from(indices.len()).unwrap_or(u8::MAX);
    let tables = MrouteTable::open(AddressFamily::Ipv4, &indices)
        .and_then(|ipv4| Ok((ipv4, MrouteTable::open(AddressFamily::Ipv6, &indices)?)));
    let (mut ipv4, mut ipv6) = match tables {
        Err(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => {
            return multicast_forwarder::run(&indices, ready_file);
        }
        tables => tables.map_err(LabError::wrap_syscall_error("set up multicast routing"))?,
    };
    std::fs::write(ready_file, b"").map_err(LabError::wrap_file_error("write", ready_file))?;
    loop {
        let mut descriptors = [
            PollFd::new(ipv4.socket.as_fd(), PollFlags::POLLIN),
            PollFd::new(ipv6.socket.as_fd(), PollFlags::POLLIN),
        ];
        poll(&mut descriptors, PollTimeout::NONE)
            .map_err(LabError::wrap_syscall_error("wait for multicast routing upcalls"))?;
        for table in [&mut ipv4, &mut ipv6] {
            table
                .handle_upcalls(count)
                .map_err(LabError::wrap_syscall_error("add a multicast route"))?;
        }
    }
}

fn interface_index(name: &str) -> io::Result<u16> {
    let index = nix::net::if_::if_nametoindex(name)?;
    u16::try_from(index).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))
}

#[derive(Debug, Clone, Copy)]
enum AddressFamily {
    Ipv4,
    Ipv6,
}

impl AddressFamily {
    fn socket_option_level(self) -> i32 {
        match self {
            Self::Ipv4 => libc::IPPROTO_IP,
            Self::Ipv6 => libc::IPPROTO_IPV6,
        }
    }

    fn open_mroute_socket(self) -> io::Result<Socket> {
        let (domain, protocol) = match self {
            Self::Ipv4 => (Domain::IPV4, libc::IPPROTO_IGMP),
            Self::Ipv6 => (Domain::IPV6, libc::IPPROTO_ICMPV6),
        };
        Socket::new(domain, Type::RAW, Some(Protocol::from(protocol)))
    }

    /// Encodes a `struct vifctl` (IPv4) or `struct mif6ctl` (IPv6).
    fn encode_vifctl(self, number: u16, index: u16) -> Vec<u8> {
        let mut value = Vec::with_capacity(16);
        value.extend(number.to_ne_bytes());
        match self {
            Self::Ipv4 => {
                value.extend([VIFF_USE_IFINDEX, 1]); // `vifc_flags`, `vifc_threshold` (TTL)
                value.extend([0; 4]); // rate limit
                value.extend(i32::from(index).to_ne_bytes());
                value.extend([0; 4]); // `vifc_rmt_addr` (tunnel address, unused)
            }
            Self::Ipv6 => {
                value.extend([0, 1]); // `mif6c_flags`, `vifc_threshold` (hop limit)
                value.extend(index.to_ne_bytes());
                value.extend([0; 2]); // padding
                value.extend([0; 4]); // rate limit
            }
        }
        value
    }

    /// Encodes a multicast route as a `struct mfcctl` (IPv4) or `struct mf6cctl` (IPv6). The route
    /// forwards to every interface except the one on which the packet arrived.
    fn encode_route(self, upcall: &Upcall, interfaces: u8) -> Vec<u8> {
        let mut value = Vec::with_capacity(92);
        match self {
            Self::Ipv4 => {
                value.extend(&upcall.source);
                value.extend(&upcall.group);
                value.extend(upcall.interface.to_ne_bytes());
                value.extend((0..32_u16).map(|number| {
                    // Enable forwarding on every interface except the ingress interface. A TTL
                    // threshold of 1 forwards packets with a TTL above 1. A threshold of 255
                    // forwards nothing.
                    if number < u16::from(interfaces) && number != upcall.interface {
                        1
                    } else {
                        255
                    }
                }));
                value.extend([0; 2 + 16]); // Zero the padding and counters of `struct mfcctl`.
            }
            Self::Ipv6 => {
                for address in [&upcall.source, &upcall.group] {
                    value.extend(u16::try_from(libc::AF_INET6).unwrap_or_default().to_ne_bytes());
                    value.extend([0; 6]); // `sin6_port`, `sin6_flowinfo`
                    value.extend(address);
                    value.extend([0; 4]); // scope ID
                }
                value.extend(upcall.interface.to_ne_bytes());
                value.extend([0; 2]); // padding
                let mut set: u32 = if interfaces >= 32 { u32::MAX } else { (1 << interfaces) - 1 };
                set &= !(1_u32.checked_shl(u32::from(upcall.interface)).unwrap_or(0));
                value.extend(set.to_ne_bytes());
                value.extend([0; 28]); // Clear bits 32 to 255 of the output interface bitmap.
            }
        }
        value
    }
}

/// A notification from the kernel that a multicast packet has no route.
#[derive(Debug, PartialEq, Eq)]
struct Upcall {
    interface: u16,
    source: Vec<u8>,
    group: Vec<u8>,
}

impl Upcall {
    /// Parses a `struct igmpmsg` or `struct mrt6msg`. Returns `None` for any other message.
    fn parse(family: AddressFamily, message: &[u8]) -> Option<Self> {
        match family {
            AddressFamily::Ipv4 => {
                let kind = *message.get(8)?;
                // The socket receives both kernel notifications and IGMP packets. Byte 9
                // distinguishes them: it is zero (`im_mbz`) in a notification, and the IP protocol
                // number in a packet.
                let must_be_zero = *message.get(9)?;
                let interface = u16::from_le_bytes([*message.get(10)?, *message.get(11)?]);
                (kind == UPCALL_NOCACHE && must_be_zero == 0).then_some(Self {
                    interface,
                    source: message.get(12..16)?.to_vec(),
                    group: message.get(16..20)?.to_vec(),
                })
            }
            AddressFamily::Ipv6 => {
                let must_be_zero = *message.first()?;
                let kind = *message.get(1)?;
                let interface = u16::from_ne_bytes([*message.get(2)?, *message.get(3)?]);
                (kind == UPCALL_NOCACHE && must_be_zero == 0).then_some(Self {
                    interface,
                    source: message.get(8..24)?.to_vec(),
                    group: message.get(24..40)?.to_vec(),
                })
            }
        }
    }
}

struct MrouteTable {
    family: AddressFamily,
    socket: Socket,
}

impl MrouteTable {
    fn open(family: AddressFamily, indices: &[u16]) -> io::Result<Self> {
        let socket = family.open_mroute_socket()?;
        socket_option::set(&socket, family.socket_option_level(), MRT_INIT, &1_i32.to_ne_bytes())?;
        for (number, index) in (0_u16..).zip(indices) {
            let value = family.encode_vifctl(number, *index);
            socket_option::set(&socket, family.socket_option_level(), MRT_ADD_VIF, &value)?;
        }
        socket.set_nonblocking(true)?;
        Ok(Self { family, socket })
    }

    fn handle_upcalls(&mut self, interfaces: u8) -> io::Result<()> {
        let mut message = [0_u8; 2048];
        loop {
            let length = match (&self.socket).read(&mut message) {
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            let received = message.get(..length).unwrap_or_default();
            let Some(upcall) = Upcall::parse(self.family, received) else {
                continue;
            };
            let entry = self.family.encode_route(&upcall, interfaces);
            socket_option::set(
                &self.socket,
                self.family.socket_option_level(),
                MRT_ADD_MFC,
                &entry,
            )?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upcall(interface: u16, address_len: usize) -> Upcall {
        Upcall { interface, source: vec![1; address_len], group: vec![2; address_len] }
    }

    #[test]
    fn encoded_structs_have_kernel_sizes() {
        assert_eq!(AddressFamily::Ipv4.encode_vifctl(0, 1).len(), 16);
        assert_eq!(AddressFamily::Ipv6.encode_vifctl(0, 1).len(), 12);
        assert_eq!(AddressFamily::Ipv4.encode_route(&upcall(0, 4), 3).len(), 60);
        assert_eq!(AddressFamily::Ipv6.encode_route(&upcall(0, 16), 3).len(), 92);
    }

    #[test]
    fn route_excludes_ingress_interface() {
        let ipv4 = AddressFamily::Ipv4.encode_route(&upcall(1, 4), 3);
        assert_eq!(ipv4[10..14], [1, 255, 1, 255]);
        let ipv6 = AddressFamily::Ipv6.encode_route(&upcall(1, 16), 3);
        assert_eq!(ipv6[60..64], 0b101_u32.to_ne_bytes());
        let full = AddressFamily::Ipv6.encode_route(&upcall(31, 16), 32);
        assert_eq!(full[60..64], (u32::MAX >> 1).to_ne_bytes());
    }

    #[test]
    fn igmp_packet_is_not_parsed_as_upcall() {
        let mut packet = [0_u8; 24];
        packet[8] = 1;
        packet[9] = 2;
        assert_eq!(Upcall::parse(AddressFamily::Ipv4, &packet), None);
        assert_eq!(Upcall::parse(AddressFamily::Ipv4, &packet[..12]), None);
    }
}
