//! Selects the preferred source address (`src`) of each route into the TUN device. The address is
//! the one that the host would use without getvpn.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use gm_core::member::traffic_plan::TrafficPlan;
use ipnet::IpNet;

use super::egress_map::EgressRoute;
use super::host_routes::{overlaps, supernets};
use super::routing_plan::{Route, RouteKind};

/// Maximum number of entries in the map from destination prefix to source address.
///
/// Above this limit, the most specific prefixes are omitted. Their destinations use the source
/// address of the enclosing prefix.
const MAX_DESTINATION_PREFIXES: usize = 1024;

/// Maps destination prefixes to source addresses. Omits a prefix if its parent has the same source.
pub(super) fn build_source_address_map(
    routes: &[EgressRoute],
    source_of: fn(&EgressRoute) -> Option<IpAddr>,
) -> BTreeMap<IpNet, IpAddr> {
    let mut routes: Vec<_> = routes
        .iter()
        .filter_map(|route| Some((route.network, route.metric, source_of(route)?)))
        .collect();
    routes.sort_unstable();
    routes.dedup_by_key(|(network, ..)| *network);
    let mut enclosing = Vec::<(IpNet, IpAddr)>::new();
    let mut sources = Vec::new();
    for (network, _, source) in routes {
        while enclosing.pop_if(|(outer, _)| !outer.contains(&network)).is_some() {}
        if enclosing.last().is_none_or(|(_, outer)| *outer != source) {
            sources.push((network, source));
            enclosing.push((network, source));
        }
    }
    sources.sort_by_key(|(network, _)| network.prefix_len());
    sources.into_iter().take(MAX_DESTINATION_PREFIXES).collect()
}

/// Sets the preferred source address of each route into the TUN device.
///
/// `sources` maps destination prefixes to source addresses. If such a prefix covers only part of a
/// route, a more specific route is added for the prefix.
///
/// A route keeps its old source address if the policy does not protect traffic from the new one.
pub(super) fn set_preferred_sources(
    routes: &mut Vec<Route>,
    sources: &BTreeMap<IpNet, IpAddr>,
    plan: &TrafficPlan,
) {
    let is_tunnel =
        |route: &Route| route.kind == RouteKind::Tunnel && route.preferred_source.is_some();
    let by_destination: HashMap<(u32, IpNet), &Route> =
        routes.iter().map(|route| ((route.table, route.destination), route)).collect();
    let mut subnets = Vec::new();
    for table in routes.iter().map(|route| route.table).collect::<BTreeSet<_>>() {
        for &destination in sources.keys() {
            let enclosing =
                supernets(destination).find_map(|network| by_destination.get(&(table, network)));
            let enclosing =
                enclosing.filter(|route| is_tunnel(route) && route.destination != destination);
            subnets.extend(enclosing.map(|route| Route { destination, ..**route }));
        }
    }
    routes.extend(subnets);
    for route in routes.iter_mut().filter(|route| is_tunnel(route)) {
        let source =
            supernets(route.destination).find_map(|network| sources.get(&network).copied());
        let is_covered = |source| {
            plan.protected_selectors().any(|it| {
                it.source.contains(source) && overlaps(route.destination, &it.destination)
            })
        };
        if source != route.preferred_source && source.is_some_and(is_covered) {
            route.preferred_source = source;
        }
    }
}
