//! The traffic that a gateway or VM needs before it can reach a key server: routes and the time.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use crds::member_config::HostPreset::{self, NetworkTime, RoutingProtocols};
use ipnet::IpNet;

use super::flow::ANY_PORT;
use super::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use crate::ip::Family;
use crate::ip::protocol::{TCP, UDP};
use crate::spd::{AddressRange, Selector};

const LINK_LOCAL_V6: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);
const LINK_MULTICAST_V4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 24);
const LINK_MULTICAST_V6: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0)), 16);

/// Linux's ephemeral ports and those above. A peer that sends from port 179 or 123 must not reach
/// the host's servers.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=u16::MAX;

/// One kind of packet that a preset allows, as the host sends it.
pub struct PresetFlow {
    pub preset: HostPreset,
    pub name: &'static str,
    protocol: u8,
    local_ports: RangeInclusive<u16>,
    remote_ports: RangeInclusive<u16>,
}

static FLOWS: [PresetFlow; 10] = [
    PresetFlow::new(RoutingProtocols, "BGP", TCP, EPHEMERAL, 179..=179),
    PresetFlow::new(RoutingProtocols, "BGP", TCP, 179..=179, ANY_PORT),
    PresetFlow::new(RoutingProtocols, "BFD", UDP, EPHEMERAL, 3784..=3784),
    PresetFlow::new(RoutingProtocols, "BFD", UDP, 3784..=3784, ANY_PORT),
    PresetFlow::new(RoutingProtocols, "RIP", UDP, 520..=521, 520..=521),
    PresetFlow::new(RoutingProtocols, "OSPF", 89, ANY_PORT, ANY_PORT),
    PresetFlow::new(RoutingProtocols, "VRRP", 112, ANY_PORT, ANY_PORT),
    PresetFlow::new(NetworkTime, "NTP", UDP, EPHEMERAL, 123..=123),
    PresetFlow::new(NetworkTime, "NTP", UDP, 123..=123, 123..=123),
    PresetFlow::new(NetworkTime, "NTS", TCP, EPHEMERAL, 4460..=4460),
];

impl PresetFlow {
    const fn new(
        preset: HostPreset,
        name: &'static str,
        protocol: u8,
        local_ports: RangeInclusive<u16>,
        remote_ports: RangeInclusive<u16>,
    ) -> Self {
        Self { preset, name, protocol, local_ports, remote_ports }
    }

    /// Returns the flow that has this IP protocol and server port.
    pub fn find(protocol: u8, port: u16) -> Option<&'static Self> {
        Self::requests().find(|it| it.protocol == protocol && it.remote_ports.contains(&port))
    }

    /// Returns the flows that the host starts.
    fn requests() -> impl Iterator<Item = &'static Self> {
        FLOWS.iter().filter(|it| it.remote_ports != ANY_PORT || it.local_ports == ANY_PORT)
    }

    fn to_selector(&self, local: IpNet, remote: AddressRange) -> Selector {
        Selector {
            source: AddressRange::from_network(local),
            destination: remote,
            protocol: Some(self.protocol),
            source_ports: self.local_ports.clone(),
            destination_ports: self.remote_ports.clone(),
        }
    }

    /// Returns the selectors for the packets between `local` and its neighbours in `subnet`.
    fn on_link(&self, local: IpNet, subnet: IpNet) -> Vec<Selector> {
        let multicast = match subnet {
            IpNet::V4(_) => LINK_MULTICAST_V4,
            IpNet::V6(_) => LINK_MULTICAST_V6,
        };
        let mut ends = vec![(local, subnet)];
        // Only the protocols without a client and a server use multicast.
        if self.local_ports == self.remote_ports {
            ends.extend([(local, multicast), (multicast, subnet)]);
        }
        let select = |(local, remote)| self.to_selector(local, AddressRange::from_network(remote));
        ends.into_iter().map(select).collect()
    }
}

impl TrafficPlan {
    /// Adds the exceptions of `presets`. `uplinks` are the addresses of the protected interfaces.
    ///
    /// Routing protocols always stay unencrypted, because the neighbours are not members. A time
    /// server may be behind another gateway, so the group's rules apply to it once they are known.
    pub fn add_presets(&mut self, presets: &[HostPreset], uplinks: &[IpNet]) {
        let mut routing = Vec::new();
        for flow in FLOWS.iter().filter(|it| presets.contains(&it.preset)) {
            match flow.preset {
                RoutingProtocols => {
                    routing.extend(flow.on_link(LINK_LOCAL_V6, LINK_LOCAL_V6));
                    routing.extend(
                        uplinks.iter().flat_map(|it| flow.on_link(it.addr().into(), it.trunc())),
                    );
                }
                NetworkTime => self.allow_plaintext.extend(uplinks.iter().map(|it| {
                    flow.to_selector(
                        it.addr().into(),
                        Family::from_address(it.addr()).address_range(),
                    )
                })),
            }
        }
        self.allow_plaintext.extend_from_slice(&routing);
        // Each entry costs every packet a rule, so omit those that change nothing.
        routing.retain(|flow| {
            self.protected_selectors().any(|it| {
                it.intersection(flow).or_else(|| it.intersection(&flow.reversed())).is_some()
            })
        });
        let entries = routing.into_iter().map(|selector| KernelPolicyEntry {
            origin: RuleOrigin::Local,
            treatment: FlowAction::Plaintext,
            selector,
        });
        self.entries.splice(..0, entries);
    }
}

/// Returns whether any of `flows` lets a routing protocol pass.
pub fn allows_routing_protocol(flows: &[Selector]) -> bool {
    let mut routing = PresetFlow::requests().filter(|it| it.preset == RoutingProtocols);
    routing.any(|needed| {
        flows.iter().any(|it| {
            it.protocol.is_none_or(|it| it == needed.protocol)
                && it.source_ports.contains(needed.local_ports.end())
                && it.destination_ports.contains(needed.remote_ports.start())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(source: &str, destination: &str, protocol: u8, ports: (u16, u16)) -> Selector {
        let range =
            |text: &str| AddressRange::from_network(text.parse::<IpAddr>().expect("valid").into());
        Selector {
            source: range(source),
            destination: range(destination),
            protocol: Some(protocol),
            source_ports: ports.0..=ports.0,
            destination_ports: ports.1..=ports.1,
        }
    }

    #[test]
    fn presets_cover_only_the_hosts_own_packets_and_routing_only_on_its_link() {
        let all = AddressRange::from_network("10.0.0.0/8".parse().expect("valid"));
        let mut plan = TrafficPlan::default();
        plan.entries.push(KernelPolicyEntry {
            origin: RuleOrigin::Group(1),
            treatment: FlowAction::Protect { outbound: true, inbound: true },
            selector: Selector::from_address_ranges(all, all),
        });
        plan.add_presets(
            &[RoutingProtocols, NetworkTime],
            &["10.9.0.2/24".parse().expect("valid")],
        );
        for (packet, before_registration, afterwards) in [
            (packet("10.9.0.2", "10.9.0.1", TCP, (40_000, 179)), true, true),
            (packet("10.9.0.2", "10.9.0.1", TCP, (179, 2000)), true, true),
            (packet("10.9.0.2", "224.0.0.5", 89, (0, 0)), true, true),
            (packet("10.9.0.2", "10.2.0.1", UDP, (40_000, 123)), true, false),
            (packet("10.9.0.2", "10.2.0.1", TCP, (40_000, 179)), false, false),
            (packet("10.9.0.2", "10.9.0.1", TCP, (5432, 179)), false, false),
            (packet("10.1.0.9", "10.9.0.1", TCP, (40_000, 179)), false, false),
            (packet("10.1.0.9", "10.2.0.1", UDP, (40_000, 123)), false, false),
        ] {
            let is_allowed = plan.allow_plaintext.iter().any(|it| it.covers(&packet));
            let rule = plan.outbound_rules().find(|(_, it)| it.covers(&packet));
            let is_plaintext = rule.is_none_or(|(encrypts, _)| !encrypts);
            assert_eq!((is_allowed, is_plaintext), (before_registration, afterwards), "{packet:?}");
        }
    }
}
