//! Classifies captured packets as ESP, IKE, leaked plaintext or other traffic.

use std::net::IpAddr;

use crds::policy::{Action, Rule};
use operator_core::traffic::explain::{Flow, rule_matches, rules_in_order};

use super::frame::{Packet, protocol, read_be_u16};
use crate::state::{Lab, Node};

/// UDP ports for IKE (500) and GDOI (848). Messages on these ports have no non-ESP marker.
const IKE_PORTS: [u16; 2] = [500, 848];
/// The NAT traversal port (RFC 3948). It carries both ESP and IKE. IKE messages start with the
/// non-ESP marker.
const NAT_TRAVERSAL_PORT: u16 = 4500;
/// ICMPv6 types of neighbour discovery, which never leave the link (RFC 4861).
const NEIGHBOUR_DISCOVERY_ICMP_TYPES: std::ops::RangeInclusive<u8> = 133..=137;

/// The classification of a captured packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketKind<'a> {
    /// ESP, in UDP or as IP protocol 50.
    Esp {
        /// Whether the ESP packet is UDP-encapsulated.
        in_udp: bool,
        /// The whole ESP packet.
        packet: &'a [u8],
    },
    /// IKE, including G-IKEv2 rekeys and their acknowledgements.
    Ike,
    /// A plaintext packet that the sender's group policy requires to be encrypted.
    PlaintextLeak,
    Other,
}

impl PacketKind<'_> {
    /// Returns the SPI and the first 8 IV bytes of an ESP packet. No supported cipher has a shorter
    /// IV.
    pub fn spi_and_iv(&self) -> Option<(u32, u64)> {
        let Self::Esp { packet, .. } = self else {
            return None;
        };
        let spi = packet.get(..4)?.try_into().ok()?;
        let iv = packet.get(8..16)?.try_into().ok()?;
        Some((u32::from_be_bytes(spi), u64::from_be_bytes(iv)))
    }
}

/// The policy rules for one node's outbound traffic, in evaluation order.
#[derive(Debug, Clone)]
struct SenderRules {
    addresses: [IpAddr; 2],
    rules: Vec<Rule>,
}

/// Classifies packets of one lab.
#[derive(Debug, Clone)]
pub struct PacketClassifier {
    senders: Vec<SenderRules>,
}

impl PacketClassifier {
    /// Creates a classifier from the lab's members and their group policies.
    pub fn new(lab: &Lab) -> Self {
        let sender = |sender: &Node, member: &Node| {
            let policies = lab
                .groups
                .iter()
                .map(|group| &group.policy)
                .filter(|policy| member.groups.contains(&policy.name));
            SenderRules {
                addresses: sender.addresses.ips(),
                rules: member
                    .bypass
                    .iter()
                    .chain(policies.flat_map(rules_in_order).map(|(_, rule)| rule))
                    // A lab has no roster.
                    .filter(|rule| !rule.is_between_members())
                    .cloned()
                    .collect(),
            }
        };
        // A host without getvpn relies on a gateway to encrypt its traffic. Check its packets
        // against the rules of its first gateway.
        let hosts = lab.hosts.iter().filter_map(|host| {
            let member = lab.node(host.behind.first()?).ok()?;
            Some(sender(host, member))
        });
        let senders = lab.members().map(|node| sender(node, node)).chain(hosts).collect();
        Self { senders }
    }

    #[cfg(test)]
    pub(super) fn empty() -> Self {
        Self { senders: Vec::new() }
    }

    pub fn classify<'a>(&self, packet: &Packet<'a>) -> PacketKind<'a> {
        if packet.protocol == protocol::ESP {
            return PacketKind::Esp { in_udp: false, packet: packet.payload };
        }
        if let (Some((source, destination)), Some(payload)) = (packet.ports(), packet.udp_payload())
        {
            let either = |port: u16| source == port || destination == port;
            if IKE_PORTS.into_iter().any(either) {
                return PacketKind::Ike;
            }
            if either(NAT_TRAVERSAL_PORT) {
                return match payload {
                    [0, 0, 0, 0, ..] | [0xff] => PacketKind::Ike,
                    _ => PacketKind::Esp { in_udp: true, packet: payload },
                };
            }
        }
        if self.requires_encryption(packet) { PacketKind::PlaintextLeak } else { PacketKind::Other }
    }

    fn requires_encryption(&self, packet: &Packet<'_>) -> bool {
        if is_link_local(packet) {
            return false;
        }
        let sender = self.senders.iter().find(|sender| sender.addresses.contains(&packet.source));
        let flow = Flow {
            source: packet.source,
            destination: packet.destination,
            protocol: packet.protocol,
            ports: packet.ports(),
        };
        let first_match = sender
            .into_iter()
            .flat_map(|sender| &sender.rules)
            .find(|rule| rule_matches(rule, &flow));
        first_match.is_some_and(|rule| rule.action == Action::Permit)
    }
}

/// Returns whether the packet is link-local control traffic, to which group policies do not apply.
fn is_link_local(packet: &Packet<'_>) -> bool {
    let local_multicast = match packet.destination {
        IpAddr::V4(address) => address.octets()[..3] == [224, 0, 0],
        IpAddr::V6(address) => {
            address.segments()[0] & 0xff0f == 0xff02 || address.is_unicast_link_local()
        }
    };
    let neighbour_discovery = packet.protocol == protocol::ICMPV6
        && read_be_u16(packet.payload, 0).is_some_and(|start| {
            let [kind, _code] = start.to_be_bytes();
            NEIGHBOUR_DISCOVERY_ICMP_TYPES.contains(&kind)
        });
    local_multicast || neighbour_discovery || packet.protocol == protocol::IGMP
}

#[cfg(test)]
mod tests {
    use super::super::frame::samples::{ipv4, udp};
    use super::*;

    fn rule(action: Action, protocol: Option<u8>, destination_ports: Vec<(u16, u16)>) -> Rule {
        Rule {
            name: "r".to_owned(),
            action,
            protocol,
            source: "10.0.0.0/8".parse().expect("network"),
            destination: "10.0.0.0/8".parse().expect("network"),
            source_ports: Vec::new(),
            destination_ports,
        }
    }

    fn classifier() -> PacketClassifier {
        PacketClassifier {
            senders: vec![SenderRules {
                addresses: ["10.1.1.2", "fd00:1:1::2"].map(|text| text.parse().expect("address")),
                rules: vec![
                    rule(Action::Deny, Some(protocol::UDP), vec![(53, 53)]),
                    rule(Action::Permit, None, Vec::new()),
                ],
            }],
        }
    }

    fn kind_of(frame: &[u8]) -> String {
        let packet = Packet::parse(frame).expect("IP");
        match classifier().classify(&packet) {
            PacketKind::Esp { in_udp, .. } => format!("esp in_udp={in_udp}"),
            PacketKind::Ike => "ike".to_owned(),
            PacketKind::PlaintextLeak => "clear".to_owned(),
            PacketKind::Other => "other".to_owned(),
        }
    }

    #[test]
    fn classifies_each_packet_kind() {
        let cases = [
            (udp(4500, 4500, &[1, 2, 3, 4, 0, 0, 0, 1]), "esp in_udp=true"),
            (udp(4500, 4500, &[0, 0, 0, 0, 9]), "ike"),
            (udp(4500, 4500, &[0xff]), "ike"),
            (udp(848, 848, b"x"), "ike"),
            (udp(4000, 5000, b"x"), "clear"),
            (udp(4000, 53, b"x"), "other"),
        ];
        for (datagram, expected) in cases {
            assert_eq!(kind_of(&ipv4(1, 3, protocol::UDP, &datagram)), expected);
        }
        assert_eq!(kind_of(&ipv4(1, 3, protocol::ESP, &[0; 40])), "esp in_udp=false");
        assert_eq!(kind_of(&ipv4(1, 3, protocol::ICMP, &[8, 0])), "clear");
    }

    #[test]
    fn plaintext_from_non_member_is_not_a_leak() {
        assert_eq!(kind_of(&ipv4(9, 1, protocol::ICMP, &[8, 0])), "other");
    }
}
