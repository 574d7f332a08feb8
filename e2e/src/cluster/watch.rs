//! Captures packets on all bridges and links of the cluster nodes and classifies them as encrypted
//! or plaintext.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use runtime::lock;
use testbed::capture::{LiveCapture, Packet, protocol};

use super::Cluster;
use crate::traffic::CANARY;

/// The NAT-T port, which carries both ESP and IKE.
const NAT_T_PORT: u16 = 4500;
const IKE_PORT: u16 = 848;
const ANNOUNCEMENT_MAGIC: u16 = 0x4756;

/// Counts of the packets captured between members.
#[derive(Clone, Debug, Default)]
pub struct PacketCounts {
    /// The number of ESP packets between members.
    pub esp: u64,
    /// The number of flow announcements between members. They have headers and nothing else.
    pub announcements: u64,
    /// The number of other packets between members, except IKE.
    pub plaintext: u64,
    /// The number of packets, between any hosts, that contain the plaintext canary of
    /// [`crate::traffic`].
    pub canary: u64,
    /// The same packets, by source and destination.
    pub canary_by_hosts: BTreeMap<(IpAddr, IpAddr), u64>,
    /// The source, destination, protocol and ports of a sample of the unencrypted packets.
    pub examples: BTreeSet<String>,
}

#[derive(Default)]
struct PacketClassifier {
    members: BTreeSet<IpAddr>,
    /// A port whose traffic must always be encrypted.
    protected_port: Option<u16>,
    ignored_sources: BTreeSet<IpAddr>,
    /// The ports in each first fragment, by source, destination and IPv4 identification.
    fragmented: BTreeMap<(IpAddr, IpAddr, u16), (u16, u16)>,
    counts: PacketCounts,
}

/// A running packet capture on the cluster nodes.
pub struct ClusterCapture {
    captures: Vec<LiveCapture<()>>,
    classifier: Arc<Mutex<PacketClassifier>>,
}

impl ClusterCapture {
    /// Starts capturing on `nodes`. Member addresses can be added later.
    pub fn start(cluster: &Cluster, nodes: &[&str]) -> Result<Self> {
        let classifier = Arc::<Mutex<PacketClassifier>>::default();
        let mut captures = Vec::new();
        for node in nodes {
            let classifier = Arc::clone(&classifier);
            let namespace = e2e_cluster::netns::name_for(&cluster.paths, node);
            captures.push(LiveCapture::start(&namespace, (), move |(), frame| {
                // Search for the canary before taking the lock, to avoid blocking the other capture
                // threads.
                let canary = testbed::capture::contains_subslice(frame.bytes, CANARY);
                lock(&classifier).count(canary, frame.bytes);
                Ok(())
            })?);
        }
        Ok(Self { captures, classifier })
    }

    /// Adds member addresses. From now on, all traffic between known members is expected to be
    /// encrypted.
    pub fn add_members(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        lock(&self.classifier).members.extend(addresses);
    }

    /// Expects all further traffic from and to `port` to be encrypted, including traffic from pods whose
    /// addresses are not known yet.
    pub fn expect_encrypted_port(&self, port: u16) {
        lock(&self.classifier).protected_port = Some(port);
    }

    /// Stops counting packets from these addresses, and the responses to them.
    pub fn ignore_sources(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        lock(&self.classifier).ignored_sources.extend(addresses);
    }

    /// Returns the packet counts so far.
    pub fn counts(&self) -> PacketCounts {
        lock(&self.classifier).counts.clone()
    }

    /// Stops the capture and returns the packet counts. Fails if the capture dropped packets.
    pub fn finish(self) -> Result<PacketCounts> {
        for capture in self.captures {
            let ((), dropped) = capture.finish()?;
            ensure!(dropped == 0, "the capture buffer overflowed and dropped {dropped} packets");
        }
        Ok(lock(&self.classifier).counts.clone())
    }
}

impl PacketClassifier {
    /// Returns the ports of the IPv4 `packet` in `frame`, or those of its first fragment.
    fn ports(&mut self, frame: &[u8], packet: &Packet<'_>) -> Option<(u16, u16)> {
        let identification = u16::from_be_bytes([frame[18], frame[19]]);
        let key = (packet.source, packet.destination, identification);
        if packet.later_fragment {
            return self.fragmented.get(&key).copied();
        }
        let has_more_fragments = frame[20] & 0x20 != 0;
        if has_more_fragments {
            self.fragmented.insert(key, packet.ports()?);
        }
        packet.ports()
    }

    fn count(&mut self, canary: bool, frame: &[u8]) {
        self.counts.canary += u64::from(canary);
        let packet = Packet::parse(frame).filter(|it| it.source.is_ipv4());
        let Some(packet) = packet.filter(|it| !self.ignored_sources.contains(&it.source)) else {
            return;
        };
        let source = packet.source;
        let destination = packet.destination;
        let ports = self.ports(frame, &packet);
        if canary {
            *self.counts.canary_by_hosts.entry((source, destination)).or_default() += 1;
        }
        let udp_ports = ports.filter(|_| packet.protocol == protocol::UDP);
        let has_udp_port = |port| udp_ports.is_some_and(|(from, to)| from == port || to == port);
        let esp = packet.protocol == protocol::ESP || has_udp_port(NAT_T_PORT);
        let between_members = self.members.contains(&source) && self.members.contains(&destination);
        let uses_protected_port =
            ports.zip(self.protected_port).is_some_and(|((from, to), port)| {
                to == port || (from == port && !self.ignored_sources.contains(&destination))
            });
        if !between_members && !uses_protected_port {
            return;
        }
        if esp {
            self.counts.esp += 1;
        } else if is_announcement(frame, packet.protocol) {
            self.counts.announcements += 1;
        } else if !has_udp_port(IKE_PORT) {
            self.counts.plaintext += 1;
            if self.counts.examples.len() < 20 {
                self.counts.examples.insert(format!(
                    "Packet {{ source: {source}, destination: {destination}, protocol: {}, ports: {ports:?} }}",
                    packet.protocol
                ));
            }
        }
    }
}

/// `frame` is an Ethernet frame with an IPv4 packet.
fn is_announcement(frame: &[u8], protocol: u8) -> bool {
    let word = |at: usize| Some(u16::from_be_bytes(*frame.get(14 + at..)?.first_chunk()?));
    let length = word(2);
    let magic = Some(ANNOUNCEMENT_MAGIC);
    match protocol {
        protocol::TCP => {
            length == Some(40) && matches!(word(32), Some(0x5002 | 0x5004)) && word(34) == magic
        }
        protocol::UDP => length == Some(28) && word(4) == magic && word(26) == Some(0),
        _ => false,
    }
}
