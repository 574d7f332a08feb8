//! Captures packets on all bridges and links of the cluster nodes and classifies them as encrypted
//! or plaintext.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use runtime::lock;
use testbed::capture::{LiveCapture, Packet, protocol};

use super::Cluster;
use crate::traffic::CANARY;

/// The NAT-T port, which carries both ESP and IKE.
const ENCAPSULATED: u16 = 4500;
const IKE: u16 = 848;

/// Counts of the packets captured between members.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The number of ESP packets between members.
    pub esp: u64,
    /// The number of packets between members that are neither ESP nor IKE.
    pub clear: u64,
    /// The number of packets, between any hosts, that contain the plaintext canary of
    /// [`crate::traffic`].
    pub canary: u64,
    /// The source, destination, protocol and ports of a sample of the unencrypted packets.
    pub examples: BTreeSet<String>,
}

#[derive(Default)]
struct Judge {
    members: BTreeSet<IpAddr>,
    /// A destination port whose traffic must always be encrypted.
    port: Option<u16>,
    seen: Seen,
}

/// A running packet capture on the cluster nodes.
pub struct ClusterWatch {
    captures: Vec<LiveCapture<()>>,
    judge: Arc<Mutex<Judge>>,
}

impl ClusterWatch {
    /// Starts capturing on `nodes`. Member addresses can be added later.
    pub fn start(cluster: &Cluster, nodes: &[&str]) -> Result<Self> {
        let judge = Arc::<Mutex<Judge>>::default();
        let mut captures = Vec::new();
        for node in nodes {
            let judge = Arc::clone(&judge);
            let namespace = e2e_cluster::netns::of(&cluster.place, node);
            captures.push(LiveCapture::start(&namespace, (), move |(), frame| {
                // Search for the canary before taking the lock, to avoid blocking the other capture
                // threads.
                let canary = frame.bytes.windows(CANARY.len()).any(|part| part == CANARY);
                let packet = Packet::parse(frame.bytes).filter(|it| it.source.is_ipv4());
                lock(&judge).count(canary, packet);
                Ok(())
            })?);
        }
        Ok(Self { captures, judge })
    }

    /// Adds member addresses. From now on, all traffic between known members is expected to be
    /// encrypted.
    pub fn protect(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        lock(&self.judge).members.extend(addresses);
    }

    /// Expects all further traffic to `port` to be encrypted, including traffic from pods whose
    /// addresses are not known yet.
    pub fn protect_port(&self, port: u16) {
        lock(&self.judge).port = Some(port);
    }

    /// Returns the packet counts so far.
    pub fn so_far(&self) -> Seen {
        lock(&self.judge).seen.clone()
    }

    /// Stops the capture and returns the packet counts. Fails if the capture dropped packets.
    pub fn finish(self) -> Result<Seen> {
        for capture in self.captures {
            let ((), dropped) = capture.finish()?;
            ensure!(
                dropped == 0,
                "the capture buffer overflowed and dropped {dropped} packets"
            );
        }
        Ok(lock(&self.judge).seen.clone())
    }
}

impl Judge {
    fn count(&mut self, canary: bool, packet: Option<Packet<'_>>) {
        self.seen.canary += u64::from(canary);
        let Some(packet) = packet else { return };
        let (source, destination, ports) = (packet.source, packet.destination, packet.ports());
        let udp_ports = ports.filter(|_| packet.protocol == protocol::UDP);
        let has_udp_port = |port| udp_ports.is_some_and(|(from, to)| from == port || to == port);
        let esp = packet.protocol == protocol::ESP || has_udp_port(ENCAPSULATED);
        let among = self.members.contains(&source) && self.members.contains(&destination);
        if !among && ports.is_none_or(|(_, to)| self.port != Some(to)) {
            return;
        }
        if esp {
            self.seen.esp += 1;
        } else if !has_udp_port(IKE) {
            self.seen.clear += 1;
            if self.seen.examples.len() < 20 {
                self.seen.examples.insert(format!(
                    "Packet {{ source: {source}, destination: {destination}, protocol: {}, ports: {ports:?} }}",
                    packet.protocol
                ));
            }
        }
    }
}
