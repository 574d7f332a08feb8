//! User-space multicast forwarding on the core router, for kernels without `CONFIG_IP_MROUTE`.
//!
//! The forwarder reads each multicast frame with its `virtio_net_hdr` and decrements the hop limit.
//! It then floods the frame to all other interfaces. The result is the same as with kernel
//! forwarding (see [`super::multicast_router`]).

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use socket2::{SockFilter, Socket};

use super::error::LabError;
use super::packet_socket::{self, MAX_FRAME_LEN, PACKET_OUTGOING};
use super::socket_option;

/// Length of the `virtio_net_hdr` that precedes the Ethernet header.
const VNET_HEADER_LEN: usize = 10;
const ETHERNET_HEADER_LEN: usize = 14;
/// Size of the socket receive buffer, which absorbs scheduling delays on a busy machine.
const RECEIVE_BUFFER_BYTES: i32 = 32 << 20;

/// Forwards multicast packets between the given interfaces until the process exits. Creates
/// `ready_file` when setup is complete.
pub(super) fn run(interfaces: &[u16], ready_file: &Path) -> Result<(), LabError> {
    let socket = open_multicast_packet_socket()
        .map_err(LabError::wrap_syscall_error("forward multicast packets"))?;
    let addresses: Vec<(usize, LinkAddr)> = interfaces
        .iter()
        .filter_map(|index| {
            let address = socket_option::build_link_layer_address(i32::from(*index))?;
            Some((usize::from(*index), address))
        })
        .collect();
    std::fs::write(ready_file, b"").map_err(LabError::wrap_file_error("write", ready_file))?;
    let mut buffer = vec![0_u8; MAX_FRAME_LEN];
    loop {
        let mut descriptors = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
        poll(&mut descriptors, PollTimeout::NONE)
            .map_err(LabError::wrap_syscall_error("wait for multicast packets"))?;
        let (length, from) = match recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut buffer) {
            Ok(received) => received,
            // Skip transient errors. `EINVAL` means that `virtio_net_hdr` cannot represent the
            // packet's GSO type. `ENETDOWN` means that an interface went down.
            Err(Errno::EAGAIN | Errno::EINVAL | Errno::ENETDOWN | Errno::EINTR) => continue,
            Err(error) => {
                return Err(LabError::wrap_syscall_error("read a multicast packet")(error));
            }
        };
        let Some(from) = from.filter(|from| from.pkttype() != PACKET_OUTGOING) else {
            continue;
        };
        let Some(frame) = buffer.get_mut(..length) else {
            continue;
        };
        if !decrement_ttl(frame) {
            continue;
        }
        for (interface, address) in &addresses {
            if *interface != from.ifindex() {
                // Drop the packet if sending fails, as a router would.
                let _ = sendto(socket.as_raw_fd(), frame, address, MsgFlags::empty());
            }
        }
    }
}

fn open_multicast_packet_socket() -> io::Result<Socket> {
    let socket = packet_socket::open(RECEIVE_BUFFER_BYTES)?;
    // Attach a BPF filter that accepts only frames with a multicast or broadcast destination MAC.
    // Most frames are unicast and need not be read.
    let code = |code: u32| u16::try_from(code).unwrap_or_default();
    socket.attach_filter(&[
        SockFilter::new(code(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS), 0, 0, 0),
        SockFilter::new(code(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K), 0, 1, 1),
        SockFilter::new(code(libc::BPF_RET | libc::BPF_K), 0, 0, u32::MAX),
        SockFilter::new(code(libc::BPF_RET | libc::BPF_K), 0, 0, 0),
    ])?;
    Ok(socket)
}

/// Decrements the TTL or hop limit of a routable multicast frame. Returns false if the frame must
/// not be forwarded.
fn decrement_ttl(frame: &mut [u8]) -> bool {
    let Some((head, packet)) = frame.split_at_mut_checked(VNET_HEADER_LEN + ETHERNET_HEADER_LEN)
    else {
        return false;
    };
    match head {
        [.., 0x08, 0x00] => decrement_ipv4_ttl(packet).is_some(),
        [.., 0x86, 0xdd] => decrement_ipv6_hop_limit(packet).is_some(),
        _ => false,
    }
}

fn decrement_ipv4_ttl(packet: &mut [u8]) -> Option<()> {
    let header = packet.first_chunk_mut::<20>()?;
    // Forward only multicast outside 224.0.0.0/24. That range is link-local (RFC 5771 §4).
    let routed = matches!(header[16], 224..=239) && header[16..19] != [224, 0, 0];
    if !routed || header[8] <= 1 {
        return None;
    }
    header[8] -= 1;
    // Update the IPv4 header checksum incrementally (RFC 1624). The TTL is the high byte of a
    // 16-bit word, so decrementing it adds 0x0100 to the checksum.
    let sum = u32::from(u16::from_be_bytes([header[10], header[11]])) + 0x0100;
    let sum = u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap_or(u16::MAX);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    Some(())
}

fn decrement_ipv6_hop_limit(packet: &mut [u8]) -> Option<()> {
    let header = packet.first_chunk_mut::<40>()?;
    // Forward only multicast whose scope is wider than link-local (scope 2, RFC 4291 §2.7).
    let routed = header[24] == 0xff && header[25] & 0x0f > 2;
    if !routed || header[7] <= 1 {
        return None;
    }
    header[7] -= 1;
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: [u8; 2], packet: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; VNET_HEADER_LEN + ETHERNET_HEADER_LEN - 2];
        frame.extend(kind);
        frame.extend(packet);
        frame
    }

    /// Builds an IPv4 header with a valid checksum (RFC 1071).
    fn ipv4(hops: u8, group: [u8; 4]) -> Vec<u8> {
        let mut header = vec![
            0x45, 0, 0, 20, 7, 7, 0, 0, hops, 17, 0, 0, 10, 0, 0, 1, group[0], group[1], group[2],
            group[3],
        ];
        let sum = !ones_complement_sum(&header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        header
    }

    fn ones_complement_sum(header: &[u8]) -> u16 {
        let words = header.chunks(2);
        let mut sum: u32 = words.map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum();
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    #[test]
    fn forwarding_decrements_ttl_and_keeps_checksum_valid() {
        for hops in 2..=255 {
            let mut frame = frame([8, 0], &ipv4(hops, [239, 192, 1, 1]));
            assert!(decrement_ttl(&mut frame));
            let header = &frame[VNET_HEADER_LEN + ETHERNET_HEADER_LEN..];
            assert_eq!((header[8], ones_complement_sum(header)), (hops - 1, 0xffff));
        }
        let mut packet = vec![0; 40];
        (packet[7], packet[24], packet[25]) = (8, 0xff, 0x05);
        let mut frame = frame([0x86, 0xdd], &packet);
        assert!(decrement_ttl(&mut frame));
        assert_eq!(frame[VNET_HEADER_LEN + ETHERNET_HEADER_LEN + 7], 7);
    }

    #[test]
    fn does_not_forward_link_local_or_expired_packets() {
        for (hops, group) in [
            (1, [239, 1, 1, 1]),
            (8, [224, 0, 0, 22]),
            (8, [255, 255, 255, 255]),
            (8, [10, 0, 0, 2]),
        ] {
            assert!(!decrement_ttl(&mut frame([8, 0], &ipv4(hops, group))));
        }
        let mut packet = vec![0; 40];
        (packet[7], packet[24], packet[25]) = (8, 0xff, 0x02);
        assert!(!decrement_ttl(&mut frame([0x86, 0xdd], &packet)));
        assert!(!decrement_ttl(&mut frame([8, 6], &packet)), "ARP");
        assert!(!decrement_ttl(&mut [0; 20]));
    }
}
