//! A capture on every bridge and wire of the nodes, judged while it runs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use runtime::lock;
use testbed::capture::{LiveCapture, Packet, protocol};

use super::Cluster;
use crate::traffic::CANARY;

/// UDP ports of ESP with IKE, and of IKE alone.
const ENCAPSULATED: u16 = 4500;
const IKE: u16 = 848;

/// What was seen among the members.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// ESP in UDP between members.
    pub esp: u64,
    /// Anything else between members.
    pub clear: u64,
    /// Packets with the canary of [`crate::traffic`], between whomever.
    pub canary: u64,
    /// Some of the unencrypted packets: source, destination, protocol, ports.
    pub examples: BTreeSet<String>,
}

#[derive(Default)]
struct Judge {
    members: BTreeSet<IpAddr>,
    /// A port that nobody may use unencrypted.
    port: Option<u16>,
    seen: Seen,
}

/// A capture under way.
pub struct ClusterWatch {
    captures: Vec<LiveCapture<()>>,
    judge: Arc<Mutex<Judge>>,
}

impl ClusterWatch {
    /// Starts on all nodes. Addresses of members can be added later.
    pub fn start(cluster: &Cluster, nodes: &[&str]) -> Result<Self> {
        let judge = Arc::<Mutex<Judge>>::default();
        let mut captures = Vec::new();
        for node in nodes {
            let judge = Arc::clone(&judge);
            let namespace = e2e_cluster::names::of(&cluster.place, node);
            captures.push(LiveCapture::start(&namespace, (), move |(), frame| {
                // Searched before the lock is taken, for which the other captures wait.
                let canary = frame.bytes.windows(CANARY.len()).any(|part| part == CANARY);
                let packet = Packet::parse(frame.bytes).filter(|it| it.source.is_ipv4());
                lock(&judge).count(canary, packet);
                Ok(())
            })?);
        }
        Ok(Self { captures, judge })
    }

    /// Between these addresses, and those named before, everything has to be encrypted from now on.
    pub fn protect(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        lock(&self.judge).members.extend(addresses);
    }

    /// What goes to this port has to be encrypted from now on, whoever sends it: also pods whose addresses are not known yet.
    pub fn protect_port(&self, port: u16) {
        lock(&self.judge).port = Some(port);
    }

    /// What was seen until now.
    pub fn so_far(&self) -> Seen {
        lock(&self.judge).seen.clone()
    }

    /// Ends the capture.
    pub fn finish(self) -> Result<Seen> {
        for capture in self.captures {
            let ((), dropped) = capture.finish()?;
            ensure!(
                dropped == 0,
                "the capture had no room for {dropped} packets"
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
