//! Sets up the lab's site networks. A site is a LAN that uses group members as its gateways.

use super::command::run_ip_batch;
use super::error::LabError;
use super::name::LabName;
use super::namespace;
use super::network::{NODE_INTERFACE, NODE_SYSCTLS, build_interface_ip_commands, set_sysctls};
use super::site::{self, Gateway, Site};

/// Sysctls for a gateway member: forwarding on, and reverse path filtering off to allow asymmetric
/// routes.
const GATEWAY_SYSCTLS: [(&str, &str); 4] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
];

/// Sysctls for a host behind gateways. They disable reverse path filtering, because packets can
/// arrive through any gateway.
const HOST_SYSCTLS: [(&str, &str); 2] =
    [("ipv4/conf/all/rp_filter", "0"), ("ipv4/conf/default/rp_filter", "0")];

/// Creates the namespaces, links, addresses and routes of all sites. The core router and its
/// directly attached nodes must already exist.
///
/// On failure, anything already created remains until `lab down`.
pub(super) fn create_site_networks(lab: &LabName, sites: &[Site]) -> Result<(), LabError> {
    if sites.is_empty() {
        return Ok(());
    }
    let namespaces: Vec<String> =
        sites.iter().map(|site| lab.node_netns_name(&site.name)).collect();
    namespace::create(&namespaces)?;
    for (site, namespace) in sites.iter().zip(&namespaces) {
        set_sysctls(namespace, &NODE_SYSCTLS)?;
        set_sysctls(namespace, &HOST_SYSCTLS)?;
        run_ip_batch(Some(namespace), &["link set lo up".to_owned()])?;
        for gateway in &site.gateways {
            set_sysctls(&lab.node_netns_name(&gateway.member), &GATEWAY_SYSCTLS)?;
        }
    }
    for (site, namespace) in sites.iter().zip(&namespaces) {
        run_ip_batch(Some(namespace), &build_site_ip_commands(lab, site))?;
        for gateway in &site.gateways {
            let lines =
                build_interface_ip_commands(&site.name, gateway.inner, prefix_lengths(site));
            run_ip_batch(Some(&lab.node_netns_name(&gateway.member)), &lines)?;
        }
    }
    for (site, namespace) in sites.iter().zip(&namespaces) {
        let default_routes = (1..).zip(&site.gateways).flat_map(|(metric, gateway)| {
            let (ipv4, ipv6) = gateway.inner;
            [
                format!("route add default via {ipv4} metric {metric}"),
                format!("route add default via {ipv6} metric {metric}"),
            ]
        });
        run_ip_batch(Some(namespace), &default_routes.collect::<Vec<_>>())?;
    }
    // Give each route a higher metric than the previous route. The kernel then prefers the first
    // route whose link is up.
    for (metric, route) in (1..).zip(site::compute_site_routes(sites)) {
        let namespace = route
            .router
            .map_or_else(|| lab.core_router_netns_name(), |member| lab.node_netns_name(member));
        let (ipv4, ipv6) = route.site.networks;
        let lines = [
            format!("route add {ipv4} via {} metric {metric}", route.next_hop.ipv4),
            format!("route add {ipv6} via {} metric {metric}", route.next_hop.ipv6),
        ];
        run_ip_batch(Some(&namespace), &lines)?;
    }
    Ok(())
}

/// Builds the `ip` commands that connect a site (a LAN) to its gateways. Each gateway gets a veth
/// pair. With several gateways, a bridge joins the pairs.
fn build_site_ip_commands(lab: &LabName, site: &Site) -> Vec<String> {
    let name = &site.name;
    let add_veth = |own: &str, gateway: &Gateway| {
        let namespace = lab.node_netns_name(&gateway.member);
        format!("link add {own} type veth peer name {name} netns {namespace}")
    };
    let mut lines = match site.gateways.as_slice() {
        [only] => vec![add_veth(NODE_INTERFACE, only)],
        several => {
            let mut lines = vec![format!("link add {NODE_INTERFACE} type bridge")];
            for gateway in several {
                lines.extend([
                    add_veth(&gateway.member, gateway),
                    format!("link set {} master {NODE_INTERFACE}", gateway.member),
                    format!("link set {} up", gateway.member),
                ]);
            }
            lines
        }
    };
    let own = (site.addresses.ipv4, site.addresses.ipv6);
    lines.extend(build_interface_ip_commands(NODE_INTERFACE, own, prefix_lengths(site)));
    lines
}

fn prefix_lengths(site: &Site) -> (u8, u8) {
    (site.networks.0.prefix_len(), site.networks.1.prefix_len())
}
