//! Reads the host's addresses and routes over rtnetlink.

use std::net::IpAddr;
use std::ops::Range;

use futures::StreamExt;
use gm_core::ip::Family;
use gm_firewall::rules::firewall::UplinkAddresses;
use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressMessage, AddressScope};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::routing::{has_preference_in_range, is_getvpn_rule, route_destination, route_table_id};
use super::{
    LOOPBACK_INDEX, ROUTE_PROTOCOL, RtnetlinkClient, collect_netlink_dump, to_ip_address,
    to_network_error,
};
use crate::kernel::network::NetworkError;
use crate::kernel::network::egress_map::{EgressMap, EgressRoute};
use crate::kernel::network::host_routes::{HostRoutes, HostRule};
use crate::kernel::network::interface_address::{local_address, usable_addresses};
use crate::kernel::network::routing_plan::{
    HostNetwork, LOCAL_TABLE_ID, MAIN_TABLE_ID, NextHop, Route, RouteKind, default_route_prefix,
    is_link_local, subtract_protected_subnets,
};
use crate::kernel::network::source_addresses::build_source_address_map;

/// Preference of the rule for the main table.
const MAIN_RULE_PREFERENCE: u32 = 32_766;

impl RtnetlinkClient {
    /// Reads the host's addresses, rules and routes, separating protected from unprotected
    /// interfaces. Also returns the number of rules and routes that this member installed.
    /// `preferences` is the range that the member's rules use.
    pub(in crate::kernel::network) async fn read_host_network(
        &self,
        interfaces: &[String],
        preferences: Range<u32>,
        tun_index: u32,
    ) -> Result<(HostNetwork, usize), NetworkError> {
        let indices = self.interface_indices(interfaces).await?;
        let mut found =
            collect_netlink_dump(self.handle.address().get().execute(), "show addresses").await?;
        found.retain(|address| address.header.index != tun_index);
        let global = found.iter().filter(|it| {
            it.header.family == AddressFamily::Inet && it.header.scope == AddressScope::Universe
        });
        let tun_masquerade_source = global.min_by_key(|it| it.header.index).and_then(local_address);
        let (addresses, other_addresses) =
            usable_addresses(found).into_iter().partition::<Vec<_>, _>(|(index, address)| {
                indices.contains(index) && !is_link_local(address.addr())
            });
        let without_indices = |known: Vec<(u32, IpNet)>| {
            known.into_iter().map(|(_, address)| address.addr()).collect()
        };
        let (own_rules, other_rules): (Vec<_>, Vec<_>) =
            self.list_rules().await?.into_iter().partition(is_getvpn_rule);
        let mut ours = own_rules.len();
        let mut looping_route = None;
        let mut routing = HostRoutes {
            rules: other_rules.iter().filter_map(parse_rule).collect(),
            ..HostRoutes::default()
        };
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            for route in self.list_routes(family).await? {
                if route.header.protocol == ROUTE_PROTOCOL {
                    ours += 1;
                } else if route_table_id(&route) != LOCAL_TABLE_ID {
                    // Detect third-party routes that point at the TUN device. This can happen if an
                    // IPv6 route is added without `dev`, because the kernel then resolves the
                    // gateway through our routing rules.
                    let has_gateway =
                        route.attributes.iter().any(|it| matches!(it, RouteAttribute::Gateway(_)));
                    if has_gateway && route.attributes.contains(&RouteAttribute::Oif(tun_index)) {
                        looping_route = route_destination(&route);
                    }
                    let table = routing.tables.entry(route_table_id(&route)).or_default();
                    table.extend(classify_route(&route, &indices, &addresses));
                }
            }
        }
        let egress_routes = routing.effective_routes();
        let later = preferences.start..MAIN_RULE_PREFERENCE;
        // Collect the destination networks of the routes, except default routes.
        let networks = |unprotected: bool| -> Vec<_> {
            let matching = egress_routes.iter().filter(|egress| egress.unprotected == unprotected);
            let networks = matching.map(|egress| egress.network);
            networks.filter(|it| it.prefix_len() != 0).collect()
        };
        let mut unprotected = subtract_protected_subnets(&networks(true), &networks(false));
        unprotected.sort_unstable();
        unprotected.dedup();
        let host = HostNetwork {
            looping_route,
            uplinks: UplinkAddresses {
                subnets: addresses.iter().map(|(_, subnet)| *subnet).collect(),
                lan_addresses: other_addresses
                    .iter()
                    .map(|(_, it)| it.addr())
                    .filter(|it| !it.is_loopback() && !is_link_local(*it))
                    .collect(),
                masquerade_sources: build_source_address_map(&egress_routes, |route| {
                    route.masquerade_source
                }),
                tun_masquerade_source,
            },
            addresses: without_indices(addresses),
            other_addresses: without_indices(other_addresses),
            unprotected_networks: unprotected,
            has_protected_route: egress_routes.iter().any(|egress| !egress.unprotected),
            has_later_rules: other_rules.iter().any(|rule| has_preference_in_range(rule, &later)),
            has_full_tunnel: routing.has_full_tunnel(),
            overriding_rules: routing.overriding_rules(preferences.end),
            sources: build_source_address_map(&egress_routes, |route| route.source),
            egress: EgressMap::new(egress_routes),
            ..HostNetwork::default()
        };
        Ok((host, ours))
    }

    /// Returns the routes of the main table, with the preferred ones first.
    pub(in crate::kernel::network) async fn main_routes(&self) -> Result<Vec<Route>, NetworkError> {
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let all = self.list_routes(family).await?;
            let main = all.iter().filter(|route| route_table_id(route) == MAIN_TABLE_ID);
            routes.extend(main.filter_map(parse_route_message));
        }
        routes.sort_by_key(|(metric, _)| *metric);
        Ok(routes.into_iter().map(|(_, route)| route).collect())
    }

    /// Returns the indices of the interfaces that have an address other than a link-local one.
    pub(in crate::kernel::network) async fn interfaces_with_addresses(
        &self,
    ) -> Result<Vec<u32>, NetworkError> {
        let mut found =
            collect_netlink_dump(self.handle.address().get().execute(), "show addresses").await?;
        found.retain(|found| local_address(found).is_some_and(|address| !is_link_local(address)));
        Ok(found.iter().map(|found| found.header.index).collect())
    }

    /// Returns the addresses of `interface`, in the kernel's order.
    pub(in crate::kernel::network) async fn interface_addresses(
        &self,
        interface: &str,
    ) -> Result<Vec<AddressMessage>, NetworkError> {
        let index = self.interface_index(interface).await?;
        let request = self.handle.address().get().set_link_index_filter(index);
        collect_netlink_dump(request.execute(), "show addresses").await
    }

    pub(in crate::kernel::network) async fn source_address_for(
        &self,
        remote: IpAddr,
        mark: u32,
    ) -> Result<IpAddr, NetworkError> {
        let route = self.look_up_route(remote, mark, RouteFlags::empty()).await?;
        let source = route.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::PrefSource(address) => to_ip_address(address),
            _ => None,
        });
        source.ok_or_else(|| NetworkError::Rejected {
            action: format!("find a route to {remote}"),
            cause: "the route has no source address".to_owned(),
        })
    }

    /// Returns the routing daemon or protocol that installed the route to `remote`, if any did.
    pub(in crate::kernel::network) async fn routing_daemon_for(
        &self,
        remote: IpAddr,
        mark: u32,
    ) -> Option<&'static str> {
        let route = self.look_up_route(remote, mark, RouteFlags::FibMatch).await;
        match route.ok()?.header.protocol {
            RouteProtocol::Bird => Some("BIRD"),
            RouteProtocol::Zebra => Some("Zebra"),
            RouteProtocol::Bgp => Some("BGP"),
            RouteProtocol::Ospf => Some("OSPF"),
            RouteProtocol::Rip => Some("RIP"),
            _ => None,
        }
    }

    async fn look_up_route(
        &self,
        remote: IpAddr,
        mark: u32,
        flags: RouteFlags,
    ) -> Result<RouteMessage, NetworkError> {
        let action = || format!("find a route to {remote}");
        let mut request = RouteMessageBuilder::<IpAddr>::new()
            .mark(mark)
            .destination_prefix(remote, IpNet::from(remote).prefix_len())
            .map_err(|error| NetworkError::Rejected { action: action(), cause: error.to_string() })?
            .build();
        request.header.flags |= flags;
        let mut response = std::pin::pin!(self.handle.route().get(request).execute());
        let route = response.next().await.transpose();
        Ok(route.map_err(|error| to_network_error(action(), &error))?.unwrap_or_default())
    }
}

/// Classifies a unicast route by its egress interface. A multipath route is unprotected only if
/// none of its next hops uses a protected interface.
fn classify_route(
    route: &RouteMessage,
    protected: &[u32],
    addresses: &[(u32, IpNet)],
) -> Option<EgressRoute> {
    let mut devices = Vec::new();
    let mut metric = 0;
    let mut gateway = None;
    let mut source = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => devices.push(*index),
            RouteAttribute::Gateway(address) => gateway = to_ip_address(address),
            RouteAttribute::PrefSource(address) => source = to_ip_address(address),
            RouteAttribute::MultiPath(hops) => {
                devices.extend(hops.iter().map(|hop| hop.interface_index));
            }
            RouteAttribute::Priority(number) => metric = *number,
            _ => {}
        }
    }
    let has_egress = route.header.kind == RouteType::Unicast && !devices.is_empty();
    if !has_egress || devices.contains(&LOOPBACK_INDEX) {
        return None;
    }
    let network = route_destination(route)?;
    let unprotected = !devices.iter().any(|device| protected.contains(device));
    // Predict which source address the kernel selects. For IPv4, the kernel prefers an address in
    // the gateway's subnet.
    let neighbour = gateway.filter(IpAddr::is_ipv4).unwrap_or(network.addr());
    let on_device = addresses
        .iter()
        .filter(|(index, address)| {
            devices.first() == Some(index) && address.addr().is_ipv4() == neighbour.is_ipv4()
        })
        .min_by_key(|(_, address)| !address.contains(&neighbour));
    (!is_link_local(network.addr())).then(|| EgressRoute {
        network,
        metric,
        unprotected,
        masquerade_source: on_device
            .map(|(_, address)| address.addr())
            .filter(|it| it.is_ipv4() && !unprotected),
        source: source.or(on_device.map(|(_, address)| address.addr())).filter(|_| !unprotected),
    })
}

/// Parses a netlink routing rule.
///
/// Returns `None` if the rule is unsupported. A supported rule looks up a table and applies to
/// unmarked packets. It has no selectors other than addresses and the fwmark.
fn parse_rule(message: &RuleMessage) -> Option<HostRule> {
    let header = &message.header;
    let any = default_route_prefix(match header.family {
        AddressFamily::Inet => Family::V4,
        AddressFamily::Inet6 => Family::V6,
        _ => return None,
    });
    let mut rule = HostRule {
        preference: 0,
        source: any,
        destination: any,
        table: header.table.into(),
        min_prefix_len: 0,
    };
    let mut needs_mark = false;
    for attribute in &message.attributes {
        match *attribute {
            RuleAttribute::Priority(preference) => rule.preference = preference,
            RuleAttribute::Table(table) => rule.table = table,
            RuleAttribute::Source(address) => {
                rule.source = IpNet::new(address, header.src_len).ok()?.trunc()
            }
            RuleAttribute::Destination(address) => {
                rule.destination = IpNet::new(address, header.dst_len).ok()?.trunc()
            }
            // `suppress_prefixlength N` ignores routes with a prefix length of N or less, so the
            // minimum is N + 1. If the option is unset, the kernel reports -1 and the sum wraps to
            // 0.
            RuleAttribute::SuppressPrefixLen(length) => {
                rule.min_prefix_len = length.wrapping_add(1)
            }
            RuleAttribute::FwMark(mark) => needs_mark = mark != 0,
            RuleAttribute::FwMask(_) | RuleAttribute::Protocol(_) => {}
            _ => return None,
        }
    }
    let matches_unmarked = needs_mark == header.flags.contains(RuleFlags::Invert);
    (header.action == RuleAction::ToTable && header.tos == 0 && matches_unmarked).then_some(rule)
}

/// Converts a netlink route message to `(metric, route)`. Anything other than a simple unicast
/// route with one next hop becomes a `throw` route.
fn parse_route_message(route: &RouteMessage) -> Option<(u32, Route)> {
    let destination = route_destination(route).filter(|it| !is_link_local(it.addr()))?;
    let mut device = None;
    let mut gateway = None;
    let mut mtu = None;
    let mut preferred_source = None;
    let mut metric = 0;
    let mut is_simple = route.header.kind == RouteType::Unicast;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => device = Some(*index),
            RouteAttribute::Gateway(address) => gateway = to_ip_address(address),
            RouteAttribute::PrefSource(address) => preferred_source = to_ip_address(address),
            RouteAttribute::Priority(number) => metric = *number,
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(bytes) => Some(*bytes),
                    _ => None,
                });
            }
            RouteAttribute::Via(_) | RouteAttribute::Encap(_) => is_simple = false,
            _ => {}
        }
    }
    let kind = match device.filter(|_| is_simple) {
        Some(device) => RouteKind::Via(NextHop { device, gateway, mtu }),
        None => RouteKind::Throw,
    };
    let route = Route { table: MAIN_TABLE_ID, destination, kind, preferred_source };
    Some((metric, route))
}
