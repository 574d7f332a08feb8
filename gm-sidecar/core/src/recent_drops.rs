//! The flows whose packets were dropped last, by the firewall or by the data path.

use std::net::IpAddr;
use std::time::Instant;

use crds::feed::{DroppedFlow, FlowDirection};

/// Number of flows that are kept, so that spoofed addresses cannot exhaust memory.
const MAX_FLOWS: usize = 256;

/// Packets of one flow that were dropped for the same reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedPackets {
    /// The label in metrics and status.
    pub reason: &'static str,
    /// The group whose policy the packets violated, if that is recorded.
    pub group_id: Option<u32>,
    pub direction: FlowDirection,
    pub peer: Option<IpAddr>,
    pub protocol: u8,
    /// The destination port.
    pub port: u16,
    pub packets: u64,
    pub bytes: u64,
    pub last_seen: Instant,
}

impl DroppedPackets {
    fn key(&self) -> impl Eq {
        let flow = (self.peer, self.port, self.protocol, self.direction);
        (flow, self.group_id, self.reason)
    }

    pub fn to_report(&self, now: Instant) -> DroppedFlow {
        let mut flow = DroppedFlow::new(self.reason, self.direction, self.packets);
        (flow.peer, flow.protocol, flow.port) = (self.peer, self.protocol, self.port);
        flow.last_seen_seconds = now.saturating_duration_since(self.last_seen).as_secs();
        flow
    }
}

/// A bounded table of flows. The one that was seen longest ago makes room for a new one.
#[derive(Clone, Debug, Default)]
pub struct RecentDrops(Vec<DroppedPackets>);

impl RecentDrops {
    /// Adds `new` to the packets of its flow.
    pub fn add(&mut self, new: DroppedPackets) {
        self.insert(new, |known| {
            known.packets = known.packets.saturating_add(new.packets);
            known.bytes = known.bytes.saturating_add(new.bytes);
            known.last_seen = known.last_seen.max(new.last_seen);
        });
    }

    /// Stores `total`, which includes the earlier packets of its flow.
    pub fn set(&mut self, total: DroppedPackets) {
        self.insert(total, |known| *known = total);
    }

    fn insert(&mut self, new: DroppedPackets, merge: impl FnOnce(&mut DroppedPackets)) {
        if let Some(known) = self.0.iter_mut().find(|known| known.key() == new.key()) {
            merge(known);
        } else if self.0.len() < MAX_FLOWS {
            self.0.push(new);
        } else if let Some(oldest) = self.0.iter_mut().min_by_key(|known| known.last_seen)
            && oldest.last_seen <= new.last_seen
        {
            *oldest = new;
        }
    }

    /// Returns the flows in no particular order.
    pub fn as_slice(&self) -> &[DroppedPackets] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_flood_evicts_the_oldest_flow_and_keeps_the_active_one() {
        let start = Instant::now();
        let packet = |port, second| DroppedPackets {
            reason: "no_policy",
            group_id: None,
            direction: FlowDirection::Outbound,
            peer: Some([10, 0, 0, 1].into()),
            protocol: 17,
            port,
            packets: 1,
            bytes: 100,
            last_seen: start + Duration::from_secs(second),
        };
        let mut drops = RecentDrops::default();
        for port in 1..=1000 {
            drops.add(packet(port, port.into()));
            drops.add(packet(0, port.into()));
        }
        let find = |port| drops.as_slice().iter().find(|flow| flow.port == port);
        assert_eq!(drops.as_slice().len(), MAX_FLOWS);
        assert_eq!(find(0).map(|flow| (flow.packets, flow.bytes)), Some((1000, 100_000)));
        assert!(find(1).is_none() && find(1000).is_some());
    }
}
