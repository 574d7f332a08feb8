//! Audits captured packets for plaintext leaks of protected traffic and for IV reuse.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use serde::Serialize;

use super::classify::{PacketClassifier, PacketKind};
use super::frame::Packet;
use crate::state::Lab;

/// Maximum number of plaintext flows listed in a report.
const MAX_REPORTED_FLOWS: usize = 20;

/// A flow that should have been encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PlaintextFlow {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub protocol: u8,
    /// Source and destination port, if the protocol has ports.
    pub ports: Option<(u16, u16)>,
}

/// The results of auditing a capture.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditReport {
    pub packets: u64,
    pub esp_in_udp: u64,
    /// Number of native ESP packets (IP protocol 50).
    pub raw_esp: u64,
    pub ike: u64,
    /// Number of plaintext packets that the policy requires to be encrypted.
    pub clear_protected: u64,
    /// Number of packets that contain the canary: a test string that must never appear unencrypted.
    pub canary: u64,
    /// Number of packets that are not ESP, IKE or plaintext leaks. Examples are Raft traffic,
    /// neighbour discovery and flows exempt from encryption.
    pub other: u64,
    /// Number of IV reuses: ESP packets with an already seen SPI and IV but different content.
    pub iv_reused: u64,
    /// Number of exact duplicates of earlier ESP packets.
    pub repeated: u64,
    pub spis: usize,
    /// Number of packets missed because the capture buffer was full. The other counters cover only
    /// captured packets.
    pub capture_dropped: u64,
    /// A sample of the flows that leaked in plaintext.
    pub clear_flows: Vec<PlaintextFlow>,
}

impl AuditReport {
    /// Returns whether the capture was complete and showed no plaintext leak or IV reuse.
    pub fn has_passed_audit(&self) -> bool {
        self.clear_protected == 0
            && self.canary == 0
            && self.iv_reused == 0
            && self.capture_dropped == 0
    }
}

/// An auditor that checks captured frames for plaintext leaks and IV reuse.
pub struct TrafficAuditor {
    classifier: PacketClassifier,
    canary: Vec<u8>,
    report: AuditReport,
    /// Hash of the first ESP packet for each SPI and IV. Comparing hashes distinguishes IV reuse
    /// from a duplicated packet.
    seen: HashMap<u32, HashMap<u64, u64>>,
}

impl TrafficAuditor {
    /// Creates an auditor for a lab. `canary` is a byte string that must never appear in plaintext.
    /// An empty string disables that check.
    pub fn new(lab: &Lab, canary: &[u8]) -> Self {
        Self::with_classifier(PacketClassifier::new(lab), canary)
    }

    fn with_classifier(classifier: PacketClassifier, canary: &[u8]) -> Self {
        Self {
            classifier,
            canary: canary.to_vec(),
            report: AuditReport::default(),
            seen: HashMap::new(),
        }
    }

    /// Audits one Ethernet frame.
    pub fn inspect_frame(&mut self, frame: &[u8]) {
        self.report.packets += 1;
        if !self.canary.is_empty() && contains_subslice(frame, &self.canary) {
            self.report.canary += 1;
        }
        let Some(packet) = Packet::parse(frame) else {
            self.report.other += 1;
            return;
        };
        let kind = self.classifier.classify(&packet);
        match kind {
            PacketKind::Esp { in_udp: true, .. } => self.report.esp_in_udp += 1,
            PacketKind::Esp { in_udp: false, .. } => self.report.raw_esp += 1,
            PacketKind::Ike => self.report.ike += 1,
            PacketKind::Other => self.report.other += 1,
            PacketKind::PlaintextLeak => {
                self.report.clear_protected += 1;
                self.record_plaintext_flow(&packet);
            }
        }
        if let (PacketKind::Esp { packet, .. }, Some((spi, iv))) = (kind, kind.spi_and_iv()) {
            self.record_iv(spi, iv, packet);
        }
    }

    fn record_iv(&mut self, spi: u32, iv: u64, packet: &[u8]) {
        let mut hasher = DefaultHasher::new();
        packet.hash(&mut hasher);
        let hash = hasher.finish();
        match self.seen.entry(spi).or_default().entry(iv) {
            Entry::Vacant(vacant) => {
                vacant.insert(hash);
            }
            Entry::Occupied(occupied) if *occupied.get() == hash => self.report.repeated += 1,
            Entry::Occupied(_) => self.report.iv_reused += 1,
        }
    }

    fn record_plaintext_flow(&mut self, packet: &Packet<'_>) {
        let flow = PlaintextFlow {
            source: packet.source,
            destination: packet.destination,
            protocol: packet.protocol,
            ports: packet.ports(),
        };
        let flows = &mut self.report.clear_flows;
        if flows.len() < MAX_REPORTED_FLOWS && !flows.contains(&flow) {
            flows.push(flow);
        }
    }

    /// Returns the report so far. `capture_dropped` is the number of packets that the capture lost.
    pub fn build_report(&self, capture_dropped: u64) -> AuditReport {
        AuditReport { spis: self.seen.len(), capture_dropped, ..self.report.clone() }
    }
}

/// Returns whether `haystack` contains `needle`, which must not be empty.
pub fn contains_subslice(mut haystack: &[u8], needle: &[u8]) -> bool {
    let Some((first, rest)) = needle.split_first() else {
        return false;
    };
    // Find the needle's first byte with `contains` and `skip_until`. Both are precompiled in the
    // standard library, so they are fast even in debug builds.
    while haystack.contains(first) && std::io::BufRead::skip_until(&mut haystack, *first).is_ok() {
        if haystack.starts_with(rest) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::super::frame::samples::{ipv4, udp};
    use super::super::protocol;
    use super::*;

    fn audit() -> TrafficAuditor {
        TrafficAuditor::with_classifier(PacketClassifier::empty(), b"canary")
    }

    fn esp(spi: u32, iv: u64, ciphertext: &[u8]) -> Vec<u8> {
        let mut packet = spi.to_be_bytes().to_vec();
        packet.extend([0; 4]);
        packet.extend(iv.to_be_bytes());
        packet.extend(ciphertext);
        ipv4(1, 2, protocol::UDP, &udp(4500, 4500, &packet))
    }

    #[test]
    fn detects_iv_reuse() {
        let mut audit = audit();
        audit.inspect_frame(&esp(7, 1, b"one"));
        audit.inspect_frame(&esp(7, 2, b"two"));
        audit.inspect_frame(&esp(8, 1, b"other key"));
        audit.inspect_frame(&esp(7, 1, b"one"));
        assert!(audit.build_report(0).has_passed_audit());
        audit.inspect_frame(&esp(7, 2, b"TWO"));
        let report = audit.build_report(0);
        assert_eq!((report.iv_reused, report.repeated, report.spis), (1, 1, 2));
        assert!(!report.has_passed_audit());
    }

    #[test]
    fn detects_canary_in_payload() {
        let mut audit = audit();
        audit.inspect_frame(&ipv4(1, 2, protocol::UDP, &udp(1, 2, b"a canary!")));
        assert_eq!(audit.build_report(0).canary, 1);
    }

    #[test]
    fn capture_with_drops_is_not_clean() {
        assert!(!audit().build_report(1).has_passed_audit());
    }
}
