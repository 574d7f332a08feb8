//! Records each packet that crosses the lab's core network, for tests that need more detail than
//! the audit report provides.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use runtime::lock;
use testbed::capture::{LiveCapture, Packet, PacketClassifier, PacketKind, protocol};
use testbed::state::Lab;

/// The NAT-T port, on which the non-ESP marker distinguishes IKE from ESP.
const NAT_TRAVERSAL_PORT: u16 = 4500;

/// A packet captured as it entered the core network from the sending node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedPacket {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub protocol: u8,
    /// Source and destination port, for TCP and UDP.
    pub ports: Option<(u16, u16)>,
    /// Whether the packet is ESP, either raw or UDP-encapsulated.
    pub esp: bool,
    /// Exchange type of an IKE message.
    pub exchange: Option<u8>,
    /// The TCP payload length in bytes.
    pub tcp_payload_len: usize,
}

impl CapturedPacket {
    /// Parses a captured frame. Returns `None` if it is not an IP packet.
    fn parse(classifier: &PacketClassifier, frame: &[u8]) -> Option<Self> {
        let packet = Packet::parse(frame)?;
        let kind = classifier.classify(&packet);
        let exchange = (kind == PacketKind::Ike).then(|| ike_exchange_type(&packet)).flatten();
        let tcp_header = || {
            let words = packet.payload.get(12).map_or(0, |byte| byte >> 4);
            usize::from(words) * 4
        };
        Some(Self {
            source: packet.source,
            destination: packet.destination,
            protocol: packet.protocol,
            ports: packet.ports(),
            esp: matches!(kind, PacketKind::Esp { .. }),
            exchange,
            tcp_payload_len: if packet.protocol == protocol::TCP {
                packet.payload.len().saturating_sub(tcp_header())
            } else {
                0
            },
        })
    }

    /// Returns whether the packet was sent from `source` to `destination`.
    pub fn is_between(&self, source: IpAddr, destination: IpAddr) -> bool {
        (self.source, self.destination) == (source, destination)
    }
}

/// Returns the exchange type of an IKE message (RFC 7296 §3.1), skipping the non-ESP marker if
/// present.
fn ike_exchange_type(packet: &Packet<'_>) -> Option<u8> {
    let (source, destination) = packet.ports()?;
    let has_marker = [source, destination].contains(&NAT_TRAVERSAL_PORT);
    let offset = if has_marker { 4 + 18 } else { 18 };
    packet.udp_payload()?.get(offset).copied()
}

/// A running capture that records every packet.
pub struct Recording {
    capture: LiveCapture<()>,
    packets: Arc<Mutex<Vec<CapturedPacket>>>,
}

impl Recording {
    /// Starts recording. The capture is active when this function returns.
    pub fn start(lab: &Lab) -> anyhow::Result<Self> {
        let classifier = PacketClassifier::new(lab);
        let core = lab.name.core_router_netns_name();
        let packets = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&packets);
        let capture = LiveCapture::start(&core, (), move |(), frame| {
            lock(&recorded).extend(CapturedPacket::parse(&classifier, frame.bytes));
            Ok(())
        })?;
        Ok(Self { capture, packets })
    }

    /// Returns how many of the packets so far match `predicate`.
    pub fn count(&self, predicate: impl Fn(&CapturedPacket) -> bool) -> usize {
        lock(&self.packets).iter().filter(|packet| predicate(packet)).count()
    }

    /// Stops recording and returns the captured packets. Fails if the capture dropped any.
    pub fn finish(self) -> anyhow::Result<Vec<CapturedPacket>> {
        let ((), dropped) = self.capture.finish()?;
        anyhow::ensure!(dropped == 0, "the capture missed {dropped} packets");
        Ok(std::mem::take(&mut lock(&self.packets)))
    }
}
