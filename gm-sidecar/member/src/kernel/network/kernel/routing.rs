//! Adds, lists and removes the member's routing rules and routes.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use gm_core::ip::Family;
use ipnet::IpNet;
use libc::{EAFNOSUPPORT, EEXIST, ENODEV, ENOENT, ESRCH};
use rtnetlink::IpVersion;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rtnetlink::packet_route::{AddressFamily, IpProtocol};

use super::{
    LOOPBACK_INDEX, ROUTE_PROTOCOL, RtnetlinkClient, check_netlink_result, collect_netlink_dump,
    to_ip_address,
};
use crate::kernel::network::NetworkError;
use crate::kernel::network::routing_plan::{Route, RouteKind, RoutingRule};

/// Metric of the fallback `prohibit` routes. It exceeds the kernel's IPv6 default of 1024, so other
/// routes to the same prefix win.
const FALLBACK_METRIC: u32 = 9000;

impl RtnetlinkClient {
    pub(in crate::kernel::network) async fn add_rule(
        &self,
        rule: &RoutingRule,
        preference: u32,
    ) -> Result<(), NetworkError> {
        let mut request = self.handle.rule().add();
        *request.message_mut() = build_rule_message(rule, preference);
        check_netlink_result(request.execute().await, &[EEXIST, EAFNOSUPPORT], || {
            format!("add routing rule {preference}")
        })
    }

    pub(in crate::kernel::network) async fn delete_rule(
        &self,
        rule: &RoutingRule,
        preference: u32,
    ) -> Result<(), NetworkError> {
        let request = self.handle.rule().del(build_rule_message(rule, preference));
        check_netlink_result(request.execute().await, &[ENOENT, EAFNOSUPPORT], || {
            format!("delete routing rule {preference}")
        })
    }

    pub(in crate::kernel::network) async fn add_route(
        &self,
        route: &Route,
        tun: u32,
    ) -> Result<(), NetworkError> {
        let request = self.handle.route().add(build_route_message(route, tun)).replace();
        let destination = route.destination;
        let table = route.table;
        let action = || format!("add a route to {destination} in table {table}");
        check_netlink_result(request.execute().await, &[EAFNOSUPPORT], action)
    }

    pub(in crate::kernel::network) async fn delete_route(
        &self,
        route: &Route,
        tun: u32,
    ) -> Result<(), NetworkError> {
        let request = self.handle.route().del(build_route_message(route, tun));
        let destination = route.destination;
        let table = route.table;
        let action = || format!("delete the route to {destination} in table {table}");
        let deleted = request.execute().await;
        check_netlink_result(deleted, &[ESRCH, ENODEV, EAFNOSUPPORT], action)
    }

    /// Removes all rules and routes that carry the member's routing protocol number. Also flushes
    /// the routing tables with IDs `table` and `table + 1`.
    pub(in crate::kernel::network) async fn remove_member_routing(
        &self,
        table: u32,
    ) -> Result<(), NetworkError> {
        self.remove_rules(|_| true).await?;
        self.remove_routes(|route| {
            let in_our_tables =
                route_table_id(route) == table || route_table_id(route) == table + 1;
            route.header.protocol == ROUTE_PROTOCOL || in_our_tables
        })
        .await
    }

    /// Removes the member's rules and routes, to clean up after a failed update. Keeps `routes` and
    /// any rule whose preference is in one of `preferences`.
    pub(in crate::kernel::network) async fn remove_member_routing_except(
        &self,
        preferences: &[Range<u32>],
        routes: &[Route],
    ) -> Result<(), NetworkError> {
        self.remove_rules(|rule| {
            !preferences.iter().any(|range| has_preference_in_range(rule, range))
        })
        .await?;
        self.remove_routes(|found| {
            let table = route_table_id(found);
            let destination = route_destination(found);
            found.header.protocol == ROUTE_PROTOCOL
                && !routes
                    .iter()
                    .any(|route| route.table == table && Some(route.destination) == destination)
        })
        .await
    }

    /// Returns the table ID of each of the member's rules that has one of `preferences`. The ID is
    /// 0 for a rule that looks up no table.
    pub(in crate::kernel::network) async fn list_rule_tables(
        &self,
        preferences: &Range<u32>,
    ) -> Result<Vec<u32>, NetworkError> {
        let mut rules = self.list_rules().await?;
        rules.retain(|rule| is_getvpn_rule(rule) && has_preference_in_range(rule, preferences));
        Ok(rules.iter().map(rule_table_id).collect())
    }

    pub(in crate::kernel::network) async fn remove_rules_in_range(
        &self,
        preferences: &Range<u32>,
    ) -> Result<(), NetworkError> {
        self.remove_rules(|rule| has_preference_in_range(rule, preferences)).await
    }

    async fn remove_rules(
        &self,
        should_remove: impl Fn(&RuleMessage) -> bool,
    ) -> Result<(), NetworkError> {
        // Delete the rules from last to first. The first rules keep the member's own packets out of
        // the TUN device, so they must outlive the others.
        let rules = self.list_rules().await?.into_iter().rev().filter(is_getvpn_rule);
        for rule in rules.filter(should_remove) {
            let deleted = self.handle.rule().del(rule).execute().await;
            check_netlink_result(deleted, &[ENOENT], || "delete a routing rule".to_owned())?;
        }
        Ok(())
    }

    async fn remove_routes(
        &self,
        should_remove: impl Fn(&RouteMessage) -> bool,
    ) -> Result<(), NetworkError> {
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            for route in self.list_routes(family).await?.into_iter().filter(&should_remove) {
                let deleted = self.handle.route().del(route).execute().await;
                check_netlink_result(deleted, &[ESRCH, ENODEV], || "delete a route".to_owned())?;
            }
        }
        Ok(())
    }

    pub(super) async fn list_rules(&self) -> Result<Vec<RuleMessage>, NetworkError> {
        let mut rules = Vec::new();
        for version in [IpVersion::V4, IpVersion::V6] {
            rules.extend(
                collect_netlink_dump(self.handle.rule().get(version).execute(), "show rules")
                    .await?,
            );
        }
        Ok(rules)
    }

    pub(super) async fn list_routes(
        &self,
        family: AddressFamily,
    ) -> Result<Vec<RouteMessage>, NetworkError> {
        let mut request = RouteMessage::default();
        request.header.address_family = family;
        let found =
            collect_netlink_dump(self.handle.route().get(request).execute(), "show routes").await;
        let mut routes = found?;
        // Ignore cloned routes, which are transient per-destination cache entries.
        routes.retain(|route| !route.header.flags.contains(RouteFlags::Cloned));
        Ok(routes)
    }
}

/// Returns whether getvpn installed `rule`, based on the rule's `protocol` attribute.
pub(super) fn is_getvpn_rule(rule: &RuleMessage) -> bool {
    rule.attributes.contains(&RuleAttribute::Protocol(ROUTE_PROTOCOL))
}

pub(super) fn has_preference_in_range(rule: &RuleMessage, range: &Range<u32>) -> bool {
    rule.attributes.iter().any(
        |attribute| matches!(attribute, RuleAttribute::Priority(number) if range.contains(number)),
    )
}

fn rule_table_id(rule: &RuleMessage) -> u32 {
    let explicit = rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Table(table) => Some(*table),
        _ => None,
    });
    explicit.unwrap_or(u32::from(rule.header.table))
}

fn build_rule_message(rule: &RoutingRule, preference: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = match rule.family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    };
    let attributes = &mut message.attributes;
    attributes.push(RuleAttribute::Priority(preference));
    message.header.action = match rule.goto_offset {
        None => {
            attributes.push(RuleAttribute::Table(rule.table));
            RuleAction::ToTable
        }
        Some(0) => RuleAction::Nop,
        Some(offset) => {
            attributes.push(RuleAttribute::Goto(preference.saturating_add(offset)));
            RuleAction::Goto
        }
    };
    attributes.push(RuleAttribute::Protocol(ROUTE_PROTOCOL));
    if let Some(mark) = rule.mark {
        attributes.extend([RuleAttribute::FwMark(mark.value), RuleAttribute::FwMask(mark.mask)]);
    }
    attributes.extend(rule.input_interface.clone().map(RuleAttribute::Iifname));
    attributes.extend(rule.output_interface.clone().map(RuleAttribute::Oifname));
    let protocol = rule.protocol.map(IpProtocol::from);
    attributes.extend(protocol.map(RuleAttribute::IpProtocol));
    if let Some((start, end)) = rule.source_ports {
        attributes.push(RuleAttribute::SourcePortRange(RulePortRange { start, end }));
    }
    if let Some((start, end)) = rule.destination_ports {
        let ports = RulePortRange { start, end };
        attributes.push(RuleAttribute::DestinationPortRange(ports));
    }
    if let Some(network) = rule.source {
        message.header.src_len = network.prefix_len();
        attributes.push(RuleAttribute::Source(network.addr()));
    }
    if let Some(network) = rule.destination {
        message.header.dst_len = network.prefix_len();
        attributes.push(RuleAttribute::Destination(network.addr()));
    }
    message
}

fn build_route_message(route: &Route, tun: u32) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = match route.destination {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    };
    message.header.protocol = ROUTE_PROTOCOL;
    message.header.destination_prefix_length = route.destination.prefix_len();
    let (kind, scope, device) = match route.kind {
        // Use universe scope. With link scope, the kernel would resolve other routes' gateways
        // through this route and send their traffic into the TUN device.
        RouteKind::Tunnel => (RouteType::Unicast, RouteScope::Universe, Some(tun)),
        RouteKind::TunnelMulticast => (RouteType::Multicast, RouteScope::Universe, Some(tun)),
        RouteKind::Local => (RouteType::Local, RouteScope::Host, Some(LOOPBACK_INDEX)),
        RouteKind::Throw => (RouteType::Throw, RouteScope::Universe, None),
        RouteKind::Prohibit => (RouteType::Prohibit, RouteScope::Universe, None),
        RouteKind::Via(hop) => {
            if let Some(gateway) = hop.gateway {
                // Set `onlink` to skip the kernel's gateway reachability check. The route to the
                // gateway may not exist yet.
                message.header.flags = RouteFlags::Onlink;
                message.attributes.push(RouteAttribute::Gateway(gateway.into()));
            }
            let metrics = hop.mtu.map(|mtu| vec![RouteMetric::Mtu(mtu)]);
            message.attributes.extend(metrics.map(RouteAttribute::Metrics));
            (RouteType::Unicast, RouteScope::Universe, Some(hop.device))
        }
    };
    message.header.kind = kind;
    message.header.scope = scope;
    let attributes = &mut message.attributes;
    if route.kind == RouteKind::Prohibit {
        attributes.push(RouteAttribute::Priority(FALLBACK_METRIC));
    }
    attributes.push(RouteAttribute::Table(route.table));
    attributes.extend(device.map(RouteAttribute::Oif));
    if route.destination.prefix_len() != 0 {
        attributes.push(RouteAttribute::Destination(route.destination.addr().into()));
    }
    if let Some(source) = route.preferred_source {
        attributes.push(RouteAttribute::PrefSource(source.into()));
    }
    message
}

/// Returns the destination prefix of `route`.
pub(super) fn route_destination(route: &RouteMessage) -> Option<IpNet> {
    let explicit = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => to_ip_address(address),
        _ => None,
    });
    // Fall back to the unspecified address, because a default route has no destination attribute.
    let address = explicit.or(match route.header.address_family {
        AddressFamily::Inet => Some(Ipv4Addr::UNSPECIFIED.into()),
        AddressFamily::Inet6 => Some(Ipv6Addr::UNSPECIFIED.into()),
        _ => None,
    })?;
    IpNet::new(address, route.header.destination_prefix_length).ok()
}

pub(super) fn route_table_id(route: &RouteMessage) -> u32 {
    let explicit = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    explicit.unwrap_or(u32::from(route.header.table))
}
