//! Test harness that passes sealed packets directly between members, without a network.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gm_core::data_plane::{
    AntiReplaySettings, DataPlane, Direction, Group, Pseudotime, SecurityAssociation,
};
use gm_core::drop_reason::{DropCounters, DropReason};
use gm_core::esp::Encapsulation;
use gm_core::esp::{Algorithm, KeyMaterial, SenderId, Spi};
use gm_core::ip::Family;
use gm_core::ip::virtio::VirtioHeader;
use gm_core::sad::{
    CounterRegistry, Inbound, InstalledDataPlane, Outbound, OutboundOutcome, OuterHeader,
    PacketSink, Route, SendOutcome,
};
use gm_core::spd::{Action, AddressRange, Rule, Selector};

use super::cipher::RustCrypto;

pub(crate) const LINK_MTU: u16 = 1500;

/// A packet sink that records all sent bursts and all ICMP errors for the TUN device.
#[derive(Default)]
pub(crate) struct Wire {
    pub(crate) bursts: Vec<(Route, Vec<u8>, usize)>,
    pub(crate) replies: Vec<Vec<u8>>,
    pub(crate) send_outcome: Option<SendOutcome>,
}

impl PacketSink for Wire {
    fn send(&mut self, route: &Route, burst: &[u8], segment: usize) -> SendOutcome {
        assert!(!burst.is_empty() && segment > 0);
        self.bursts.push((*route, burst.to_vec(), segment));
        self.send_outcome.unwrap_or(SendOutcome::Sent)
    }

    fn reply(&mut self, packet: &[u8]) {
        self.replies.push(packet.to_vec());
    }
}

impl Wire {
    /// Returns the sent bursts, split into individual ESP packets.
    pub(crate) fn packets(&self) -> Vec<Vec<u8>> {
        self.bursts
            .iter()
            .flat_map(|(_, burst, segment)| burst.chunks(*segment).map(<[u8]>::to_vec))
            .collect()
    }
}

pub(crate) struct Member {
    pub(crate) plane: DataPlane,
    pub(crate) link_mtu: u16,
    pub(crate) registry: CounterRegistry,
    pub(crate) installed: InstalledDataPlane,
    pub(crate) outbound: Outbound,
    pub(crate) inbound: Inbound,
    pub(crate) drops: Arc<DropCounters>,
    pub(crate) wire: Wire,
    pub(crate) now: Instant,
    generation: u64,
}

pub(crate) fn selector(first: [IpAddr; 2], last: [IpAddr; 2]) -> Selector {
    let range = |pair: [IpAddr; 2]| match pair {
        [IpAddr::V4(first), IpAddr::V4(last)] => AddressRange::V4(first, last),
        [IpAddr::V6(first), IpAddr::V6(last)] => AddressRange::V6(first, last),
        _ => unreachable!("one family"),
    };
    Selector {
        source: range(first),
        destination: range(last),
        protocol: None,
        source_ports: 0..=u16::MAX,
        destination_ports: 0..=u16::MAX,
    }
}

pub(crate) fn protect_all_rules() -> Vec<Rule> {
    let all4 = [IpAddr::from([0; 4]), IpAddr::from([255; 4])];
    let all6 = [IpAddr::from([0; 16]), IpAddr::from([255; 16])];
    [all4, all6]
        .map(|all| Rule {
            selector: selector(all, all),
            action: Action::Protect { association: 1 },
        })
        .into()
}

pub(crate) fn association(
    spi: u32,
    family: Family,
    sender: u32,
    now: Instant,
) -> SecurityAssociation {
    let hour = Duration::from_secs(3600);
    SecurityAssociation {
        spi: Spi(spi),
        group: 0,
        association: 1,
        family,
        key: KeyMaterial::new(Algorithm::Aes256Gcm, &[spi as u8; 36]).expect("36 bytes"),
        sender_id_bits: 24,
        sender_ids: vec![SenderId(sender)],
        byte_limit: None,
        activate_at: now,
        stop_sending_at: now + hour,
        delete_at: now + hour,
        anti_replay: AntiReplaySettings::COUNTER_BASED,
        encapsulation: Encapsulation::Udp,
    }
}

impl Member {
    /// Forgets all counters, as a new process does.
    pub(crate) fn restart(&mut self, fill_random: fn(&mut [u8])) {
        self.registry = CounterRegistry::new(fill_random);
        self.install();
    }

    /// Creates a member with an IPv4 SA (SPI 0x4001), an IPv6 SA (SPI 0x6002) and rules that
    /// encrypt all traffic. Its counters start at 1.
    pub(crate) fn new(sender: u32, now: Instant) -> Self {
        let plane = DataPlane {
            groups: vec![Group {
                group_id: 1,
                direction: Direction::Both,
                transition_rules: None,
                rules: protect_all_rules(),
                pseudotime: Some(Pseudotime { at: now, milliseconds: 1_000_000 }),
            }],
            associations: vec![
                Arc::new(association(0x4001, Family::V4, sender, now)),
                Arc::new(association(0x6002, Family::V6, sender, now)),
            ],
            ..DataPlane::default()
        };
        let drops = Arc::new(DropCounters::default());
        let mut member = Self {
            plane,
            registry: CounterRegistry::new(|_| {}),
            installed: InstalledDataPlane::empty(LINK_MTU),
            outbound: Outbound::new(Arc::clone(&drops), 1),
            inbound: Inbound::new(16),
            drops,
            wire: Wire::default(),
            now,
            link_mtu: LINK_MTU,
            generation: 0,
        };
        member.install();
        member
    }

    /// Compiles and installs `self.plane`.
    pub(crate) fn install(&mut self) {
        self.generation += 1;
        self.installed = InstalledDataPlane::new(
            &self.plane,
            self.generation,
            self.link_mtu,
            &mut self.registry,
            &RustCrypto,
        )
        .expect("a valid data plane");
    }

    /// Recreates the default SAs, applies `change` to each, and installs them.
    pub(crate) fn reinstall_sas(&mut self, change: impl Fn(&mut SecurityAssociation)) {
        let now = self.now;
        let sender = self.plane.associations[0].sender_ids.first().map_or(0, |sender| sender.0);
        self.plane.associations = [(0x4001, Family::V4), (0x6002, Family::V6)]
            .map(|(spi, family)| {
                let mut sa = association(spi, family, sender, now);
                change(&mut sa);
                Arc::new(sa)
            })
            .into();
        self.install();
    }

    /// Processes a packet as if read from the TUN device, then flushes.
    pub(crate) fn seal_with(&mut self, virtio: VirtioHeader, packet: &[u8]) -> OutboundOutcome {
        let outcome = self.enqueue(virtio, packet);
        self.outbound.flush(self.now, &mut self.wire);
        outcome
    }

    /// Processes a packet as if read from the TUN device.
    pub(crate) fn enqueue(&mut self, virtio: VirtioHeader, packet: &[u8]) -> OutboundOutcome {
        let mut read = virtio.encode().to_vec();
        read.extend_from_slice(packet);
        self.outbound.process_packet(&self.installed, self.now, &mut read, &mut self.wire)
    }

    pub(crate) fn seal(&mut self, packet: &[u8]) -> OutboundOutcome {
        self.seal_with(VirtioHeader::NO_OFFLOAD, packet)
    }

    /// Processes an inbound ESP packet. Returns the inner packet or the drop reason.
    pub(crate) fn open(
        &mut self,
        outer: &OuterHeader,
        packet: &[u8],
    ) -> Result<Vec<u8>, DropReason> {
        let mut packet = packet.to_vec();
        let range: Range<usize> = self
            .inbound
            .process_packet(&self.installed, self.now, outer, &mut packet)
            .map_err(|rejected| rejected.reason)?;
        Ok(packet[range].to_vec())
    }
}

/// Returns the outer header that a receiver sees for a packet sent on `route`.
pub(crate) fn outer_header(route: &Route) -> OuterHeader {
    OuterHeader {
        source: route.source,
        destination: route.destination,
        traffic_class: route.traffic_class,
        encapsulation: route.encapsulation,
    }
}
