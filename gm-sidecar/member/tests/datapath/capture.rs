//! Captures the traffic on the veth link with tcpdump.

use std::io::{BufRead, BufReader};
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_support::wait_until;

use super::pair::{MARK, SPI_V4, SPI_V6, TestHost};

/// Payload of a plaintext broadcast that marks the end of a capture. Once it has been captured, so
/// have all earlier packets.
const END_MARKER: &[u8] = b"the last datagram of a capture";
const BROADCAST_ADDRESS: &str = "10.77.0.255:9";

pub(crate) struct Capture {
    child: Child,
    file: PathBuf,
    marker_socket: UdpSocket,
    _directory: tempfile::TempDir,
}

/// A captured Ethernet frame: its EtherType and payload.
pub(crate) struct Frame {
    ether_type: u16,
    packet: Vec<u8>,
}

impl Capture {
    /// Starts tcpdump on `host` and waits until it is listening.
    pub(crate) fn start(host: &TestHost) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("cable.pcap");
        let line = format!(
            "tcpdump -Z root -i eth0 -n -U --immediate-mode -s 0 -B 16384 -w {}",
            file.display()
        );
        let mut child = host.command(&line).stderr(Stdio::piped()).spawn().expect("tcpdump runs");
        let stderr = BufReader::new(child.stderr.take().expect("piped"));
        let listening =
            stderr.lines().map_while(Result::ok).any(|line| line.contains("listening on"));
        assert!(listening, "tcpdump listens");
        let marker_socket = host.in_netns(|| {
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)
                .expect("a socket");
            socket.set_mark(MARK).expect("root may mark");
            socket.set_broadcast(true).expect("enable broadcast");
            UdpSocket::from(socket)
        });
        Self { child, file, marker_socket, _directory: directory }
    }

    /// Waits until all sent packets have been captured, then stops tcpdump and returns the frames.
    pub(crate) fn stop(mut self) -> Vec<Frame> {
        wait_until("the capture to be complete", || {
            self.marker_socket.send_to(END_MARKER, BROADCAST_ADDRESS).expect("sent");
            let bytes = std::fs::read(&self.file).expect("the capture");
            let end = &bytes[bytes.len().saturating_sub(4096)..];
            end.windows(END_MARKER.len()).any(|window| window == END_MARKER)
        });
        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("a process number"));
        kill(pid, Signal::SIGTERM).expect("signal tcpdump");
        self.child.wait().expect("wait for exit");
        let bytes = std::fs::read(&self.file).expect("the capture");
        let word = |offset: usize| {
            u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes")) as usize
        };
        let mut frames = Vec::new();
        let mut offset = 24;
        while offset + 16 <= bytes.len() {
            let length = word(offset + 8);
            let Some(frame) = bytes.get(offset + 16..offset + 16 + length) else {
                break;
            };
            frames.push(Frame {
                ether_type: u16::from_be_bytes([frame[12], frame[13]]),
                packet: frame[14..].to_vec(),
            });
            offset += 16 + length;
        }
        frames.retain(|frame| !frame.packet.ends_with(END_MARKER));
        frames
    }
}

impl Frame {
    /// Returns the offset and protocol number of the transport header.
    fn transport(&self) -> (usize, u8) {
        match self.ether_type {
            0x0800 => (usize::from(self.packet[0] & 15) * 4, self.packet[9]),
            0x86dd => (40, self.packet[6]),
            _ => (0, 0),
        }
    }

    /// Returns the frame's ESP packet or GSO batch, whether raw or UDP-encapsulated.
    pub(crate) fn esp(&self) -> Option<&[u8]> {
        let esp = match self.transport() {
            (offset, 50) => self.packet.get(offset..),
            (offset, 17) if self.packet.get(offset + 2..offset + 4)? == 4500u16.to_be_bytes() => {
                self.packet.get(offset + 8..)
            }
            _ => None,
        }?;
        let spi = u32::from_be_bytes(*esp.first_chunk()?);
        [SPI_V4, SPI_V6].contains(&spi).then_some(esp)
    }

    /// Returns the source, destination and protocol of the outer IPv4 header.
    pub(crate) fn outer_v4(&self) -> Option<(IpAddr, IpAddr, u8)> {
        if self.ether_type != 0x0800 {
            return None;
        }
        let address = |offset: usize| -> Option<IpAddr> {
            let bytes: [u8; 4] = self.packet.get(offset..offset + 4)?.try_into().ok()?;
            Some(bytes.into())
        };
        Some((address(12)?, address(16)?, *self.packet.get(9)?))
    }

    /// Returns the DSCP and ECN bits of the outer header.
    pub(crate) fn traffic_class(&self) -> Option<u8> {
        let start: [u8; 2] = *self.packet.first_chunk()?;
        match self.ether_type {
            0x0800 => Some(start[1]),
            // In the first 16 bits, the traffic class lies between the 4-bit version and 4 bits of
            // the flow label.
            0x86dd => Some((u16::from_be_bytes(start) >> 4) as u8),
            _ => None,
        }
    }

    /// Returns whether the frame is ARP, neighbour discovery, IGMP or MLD.
    fn is_link_control(&self) -> bool {
        match self.transport() {
            _ if self.ether_type == 0x0806 => true,
            (_, 2) => true, // IGMP
            (offset, 58) => self.packet.get(offset).is_some_and(|kind| *kind >= 130), // ND, MLD
            (offset, 0) => self.packet.get(offset).is_some_and(|next| *next == 58), // MLD after hop-by-hop
            _ => false,
        }
    }

    pub(crate) fn contains(&self, text: &[u8]) -> bool {
        self.packet.windows(text.len()).any(|window| window == text)
    }
}

/// Asserts that `frames` contain only ESP and link control traffic, and that `secret` is not
/// visible.
pub(crate) fn assert_only_esp(frames: &[Frame], secret: &[u8]) {
    assert!(frames.iter().any(|frame| frame.esp().is_some()), "the capture saw the traffic");
    for frame in frames {
        let (offset, protocol) = frame.transport();
        assert!(
            frame.esp().is_some() || frame.is_link_control(),
            "unencrypted: ether type {:#06x}, protocol {protocol}, {:02x?}",
            frame.ether_type,
            frame.packet.get(offset..offset + 12)
        );
        assert!(!frame.contains(secret), "the secret is readable");
    }
}
