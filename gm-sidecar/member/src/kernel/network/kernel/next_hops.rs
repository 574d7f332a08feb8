//! Lists the host's next-hop routers.

use std::net::IpAddr;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};

use super::routing::route_table_id;
use super::{RtnetlinkClient, to_ip_address};
use crate::kernel::network::NetworkError;
use crate::kernel::network::routing_plan::{MAIN_TABLE_ID, is_link_local};

impl RtnetlinkClient {
    /// Returns the distinct next-hop addresses in the main routing table.
    ///
    /// The operator uses them to recognize connections from a pod's node. Link-local addresses are
    /// omitted, because a router does not open connections from such an address.
    pub(in crate::kernel::network) async fn next_hops(&self) -> Result<Vec<IpAddr>, NetworkError> {
        let mut found = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let routes = self.list_routes(family).await?;
            let main = routes.iter().filter(|route| route_table_id(route) == MAIN_TABLE_ID);
            found.extend(main.flat_map(gateway_addresses));
        }
        found.retain(|address| !is_link_local(*address));
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }
}

/// Returns the gateway addresses of a route, including those of multipath next hops.
fn gateway_addresses(route: &RouteMessage) -> Vec<IpAddr> {
    let gateway = |attribute: &RouteAttribute| match attribute {
        RouteAttribute::Gateway(address) => to_ip_address(address),
        _ => None,
    };
    let multipath = route.attributes.iter().flat_map(|attribute| match attribute {
        RouteAttribute::MultiPath(hops) => hops.as_slice(),
        _ => &[],
    });
    let multipath_gateways = multipath.flat_map(|hop| hop.attributes.iter().filter_map(gateway));
    let own = route.attributes.iter().filter_map(gateway);
    own.chain(multipath_gateways).collect()
}
