//! A model of a member's routing rules, and of a host whose other routes lead to its first
//! protected interface.

use std::net::{IpAddr, Ipv4Addr};

use gm_core::ip::protocol::{ESP, UDP};
use gm_core::member::flow::ANY_PORT;
use gm_core::spd::Selector;

use super::packet::Packet;
use super::{LAN, Origin, TraceError};
use crate::layout::Mark;
use crate::nft::fields::LOOPBACK;
use crate::rules::ESP_PORT;

/// The only interface of a namespace without a member.
const DEFAULT_INTERFACE: &str = "eth0";

/// Returns whether an arriving packet goes to a local socket. The host has joined every multicast
/// group.
pub(super) fn is_for_this_host(packet: &Packet<'_>) -> bool {
    let Some(rules) = packet.rules else {
        return true;
    };
    let destination = packet.header.destination;
    let mut subnets = rules.firewall.uplinks.subnets.iter();
    packet.is_own_address(destination)
        || destination.is_multicast()
        || destination == IpAddr::V4(Ipv4Addr::BROADCAST)
        || (destination.is_ipv4() && subnets.any(|subnet| subnet.broadcast() == destination))
}

/// Returns the device on which `packet` leaves.
pub(super) fn route<'a>(packet: &Packet<'a>) -> Result<&'a str, TraceError> {
    let Some(rules) = packet.rules else {
        return Ok(DEFAULT_INTERFACE);
    };
    let firewall = &rules.firewall;
    let header = &packet.header;
    let is_esp = header.protocol == ESP
        || (header.protocol == UDP && header.ports.is_some_and(|(_, port)| port == ESP_PORT));
    if is_esp && matches!(packet.origin, Origin::Interface(_)) {
        return Err(TraceError::UnsupportedPacket("ESP in transit, which a gateway may intercept"));
    }
    if has_mark(packet, firewall.mark.translated()) {
        return Err(TraceError::UnsupportedPacket("a packet that needs source NAT"));
    }
    if packet.is_own_address(header.destination) {
        return Ok(LOOPBACK.0);
    }
    if rules.pod.hosts.own_networks().any(|network| network.contains(&header.destination)) {
        return Ok(LAN);
    }
    let uplink = firewall.interfaces.first().map_or(DEFAULT_INTERFACE, String::as_str);
    let is_diverted_later = firewall.redirect.is_some() && header.is_multicast();
    if has_mark(packet, firewall.mark)
        || packet.input == Some(&firewall.device)
        || is_diverted_later
    {
        return Ok(uplink);
    }
    let plan = &rules.plan;
    let encrypts = match plan.outbound_rules().find(|(_, selector)| matches(selector, packet)) {
        Some((encrypts, _)) => encrypts,
        None => plan.closed && !plan.allow_plaintext.iter().any(|flow| matches(flow, packet)),
    };
    Ok(if encrypts { &firewall.device } else { uplink })
}

fn has_mark(packet: &Packet<'_>, mark: Mark) -> bool {
    packet.mark & mark.mask == mark.value
}

fn matches(selector: &Selector, packet: &Packet<'_>) -> bool {
    let header = &packet.header;
    let has_addresses = if selector.is_between_members() {
        selector.family() == header.family && has_mark(packet, Mark::MEMBER)
    } else {
        selector.source.contains(header.source) && selector.destination.contains(header.destination)
    };
    let has_ports = match header.ports {
        Some((source, destination)) => {
            selector.source_ports.contains(&source)
                && selector.destination_ports.contains(&destination)
        }
        None => selector.source_ports == ANY_PORT && selector.destination_ports == ANY_PORT,
    };
    has_addresses && has_ports && selector.protocol.is_none_or(|number| number == header.protocol)
}
