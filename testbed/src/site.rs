//! Lab sites. A site is a LAN whose gateways are group members. The gateways connect it to the
//! lab's core router.
//!
//! A GroupMember lists its sites in the `lab.getvpn.dev/behind` annotation. The entry
//! `paris=10.101.0.0/24` creates a LAN with one host. A node name, such as `ks-0` or `m-4`, puts
//! that node behind the gateways.
//!
//! If several members list the same site, all of them become its gateways.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::address::NodeAddresses;
use super::error::LabError;

/// GroupMember annotation that makes lab members act as gateways. It lists the LANs or nodes behind
/// the gateways.
pub const BEHIND_GATEWAY_ANNOTATION: &str = "lab.getvpn.dev/behind";

/// Offset of the host's address within a LAN's subnet. Each LAN has one host, with addresses such
/// as `10.101.0.10` and `fd00:2:1::10`.
const HOST_OFFSET_IPV4: u32 = 10;
const HOST_OFFSET_IPV6: u128 = 0x10;
/// IPv4 and IPv6 prefix lengths of a node's subnet.
const NODE_PREFIX_LENS: (u8, u8) = (24, 64);
/// IPv4 and IPv6 prefix lengths of the smallest allowed LAN. It must have room for one host and its
/// gateways.
const MAX_LAN_PREFIX_LENGTHS: (u8, u8) = (27, 120);
/// Maximum length of a site (LAN) name. Gateways use it as an interface name, and Linux limits
/// those to 15 characters.
const MAX_NAME_LEN: usize = 15;
/// Names that are not allowed for a site. They are already used for interfaces, network namespaces
/// or lab commands.
const RESERVED_SITE_NAMES: [&str; 6] = ["core", "admin", "all", "eth0", "getvpn0", "lo"];

/// A network behind one or more gateway members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// Name of the LAN, and also of the single machine on it.
    pub name: String,
    /// Whether the machine on this LAN is a plain host without getvpn. Otherwise it is a key server
    /// or a member.
    pub has_host: bool,
    /// IP addresses of the single machine on this LAN, and of its default gateway.
    pub addresses: NodeAddresses,
    pub networks: (Ipv4Net, Ipv6Net),
    /// The site's gateway members, in order of preference.
    pub gateways: Vec<Gateway>,
}

/// A member that acts as a gateway for a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gateway {
    pub member: String,
    /// The gateway's upstream addresses, facing the core router.
    pub outer: NodeAddresses,
    /// The gateway's addresses inside the site.
    pub inner: (Ipv4Addr, Ipv6Addr),
}

/// A gateway member with its raw `lab.getvpn.dev/behind` annotation. The annotation lists the LANs
/// behind the gateway.
#[derive(Debug, Clone, Copy)]
pub(super) struct GatewaySpec<'a> {
    pub(super) member: &'a str,
    pub(super) addresses: NodeAddresses,
    pub(super) annotation: &'a str,
}

/// Builds the sites from the members' annotations. `nodes` lists all nodes of the lab.
///
/// Fails if an annotation is invalid.
pub(super) fn parse_sites(
    specs: &[GatewaySpec<'_>],
    nodes: &[(&str, NodeAddresses)],
) -> Result<Vec<Site>, LabError> {
    let mut sites: Vec<Site> = Vec::new();
    for spec in specs {
        let invalid = |item: &str, problem: &str| {
            LabError::Usage(format!(
                "member {} has an invalid annotation {BEHIND_GATEWAY_ANNOTATION}: the entry `{item}` {problem}",
                spec.member
            ))
        };
        for item in spec.annotation.split(',').map(str::trim) {
            let (name, network) = match item.split_once('=') {
                Some((name, network)) => {
                    let problem =
                        "has an invalid network; expected a value such as `paris=10.101.0.0/24`";
                    let network: IpNet =
                        network.trim().parse().map_err(|_| invalid(item, problem))?;
                    (name.trim(), Some(network.trunc()))
                }
                None => (item, None),
            };
            let index = match sites.iter().position(|site| site.name == name) {
                Some(index) => index,
                None => {
                    let node = nodes.iter().find(|(node, _)| *node == name);
                    let site = match (network, node) {
                        (None, Some((_, addresses))) => {
                            Ok(Site::for_existing_node(name, *addresses))
                        }
                        (Some(_), None) if is_valid_site_name(name) => {
                            Ok(Site::new(name, sites.len()))
                        }
                        (Some(_), Some(_)) => Err(
                            "is invalid: cannot assign a CIDR to an existing node; remove `=CIDR`, or use a name that is not a node name",
                        ),
                        (Some(_), None) => Err(
                            "must begin with a name of 1 to 15 lower-case letters, digits and `-`",
                        ),
                        (None, None) => Err(
                            "is not a node of this lab; expected a named network, such as `paris=10.101.0.0/24`, or a node such as `ks-0`",
                        ),
                    };
                    sites.push(site.map_err(|problem| invalid(item, problem))?);
                    sites.len() - 1
                }
            };
            let site = &mut sites[index];
            if let Some(network) = network {
                site.set_network(network).map_err(|problem| invalid(item, problem))?;
            }
            if site.gateways.iter().all(|it| it.member != spec.member) {
                site.gateways.push(Gateway {
                    member: spec.member.to_owned(),
                    outer: spec.addresses,
                    inner: (Ipv4Addr::UNSPECIFIED, Ipv6Addr::UNSPECIFIED),
                });
            }
        }
    }
    sites.iter_mut().for_each(Site::assign_addresses);
    validate_sites(&sites, nodes)?;
    Ok(sites)
}

fn is_valid_site_name(name: &str) -> bool {
    let is_valid_char =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=MAX_NAME_LEN).contains(&name.len())
        && name.bytes().all(is_valid_char)
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !RESERVED_SITE_NAMES.contains(&name)
}

impl Site {
    /// Creates a site (LAN) with one host and a default IPv6 subnet. Call `set_network` to add the
    /// IPv4 subnet.
    fn new(name: &str, index: usize) -> Self {
        let number = u16::try_from(index).unwrap_or(u16::MAX).saturating_add(1);
        let ipv6 = Ipv6Addr::new(0xfd00, 2, number, 0, 0, 0, 0, 0);
        Self {
            name: name.to_owned(),
            has_host: true,
            addresses: NodeAddresses {
                ipv4: Ipv4Addr::UNSPECIFIED,
                gateway_ipv4: Ipv4Addr::UNSPECIFIED,
                ipv6,
                gateway_ipv6: ipv6,
            },
            networks: (Ipv4Net::default(), ipv6_subnet_containing(ipv6, NODE_PREFIX_LENS.1)),
            gateways: Vec::new(),
        }
    }

    fn for_existing_node(name: &str, addresses: NodeAddresses) -> Self {
        Self {
            name: name.to_owned(),
            has_host: false,
            addresses,
            networks: (
                ipv4_subnet_containing(addresses.ipv4, NODE_PREFIX_LENS.0),
                ipv6_subnet_containing(addresses.ipv6, NODE_PREFIX_LENS.1),
            ),
            gateways: Vec::new(),
        }
    }

    fn set_network(&mut self, network: IpNet) -> Result<(), &'static str> {
        const NETWORK_TOO_SMALL_MESSAGE: &str =
            "is too small: the prefix length must be at most 27 for IPv4 and 120 for IPv6";
        match network {
            IpNet::V4(network)
                if (1..=MAX_LAN_PREFIX_LENGTHS.0).contains(&network.prefix_len()) =>
            {
                let known = self.networks.0;
                if known.prefix_len() != 0 && known != network {
                    return Err(
                        "conflicts with another IPv4 network for the same site; use one IPv4 network per site",
                    );
                }
                self.networks.0 = network;
            }
            IpNet::V6(network)
                if (1..=MAX_LAN_PREFIX_LENGTHS.1).contains(&network.prefix_len()) =>
            {
                self.networks.1 = network;
            }
            _ => return Err(NETWORK_TOO_SMALL_MESSAGE),
        }
        Ok(())
    }

    /// Assigns addresses to the host and the gateways. Gateways get `.1`, `.2` and so on, skipping
    /// the host's address.
    fn assign_addresses(&mut self) {
        let base = (u32::from(self.networks.0.network()), u128::from(self.networks.1.network()));
        let ipv4 = |offset: u32| Ipv4Addr::from(base.0.wrapping_add(offset));
        let ipv6 = |offset: u128| Ipv6Addr::from(base.1.wrapping_add(offset));
        if self.has_host {
            self.addresses.ipv4 = ipv4(HOST_OFFSET_IPV4);
            self.addresses.ipv6 = ipv6(HOST_OFFSET_IPV6);
        }
        let own = self.addresses;
        let free = (1..)
            .map(|offset: u32| (ipv4(offset), ipv6(u128::from(offset))))
            .filter(|(ipv4, ipv6)| *ipv4 != own.ipv4 && *ipv6 != own.ipv6);
        for (gateway, inner) in self.gateways.iter_mut().zip(free) {
            gateway.inner = inner;
        }
        if let Some(gateway) = self.gateways.first() {
            (self.addresses.gateway_ipv4, self.addresses.gateway_ipv6) = gateway.inner;
        }
    }
}

fn ipv4_subnet_containing(address: Ipv4Addr, length: u8) -> Ipv4Net {
    Ipv4Net::new(address, length).map(|network| network.trunc()).unwrap_or_default()
}

fn ipv6_subnet_containing(address: Ipv6Addr, length: u8) -> Ipv6Net {
    Ipv6Net::new(address, length).map(|network| network.trunc()).unwrap_or_default()
}

/// Rejects overlapping networks, sites without an IPv4 network, and gateway cycles.
fn validate_sites(sites: &[Site], nodes: &[(&str, NodeAddresses)]) -> Result<(), LabError> {
    let usage = |text: String| {
        Err(LabError::Usage(format!(
            "cannot plan the lab's networks: invalid GroupMember annotation {BEHIND_GATEWAY_ANNOTATION}: {text}"
        )))
    };
    let mut taken: Vec<(&str, Ipv4Net, Ipv6Net)> = nodes
        .iter()
        .map(|(node, addresses)| {
            let own = Site::for_existing_node(node, *addresses).networks;
            (*node, own.0, own.1)
        })
        .collect();
    for site in sites {
        if find_upstream_gateways(sites, &site.name).contains(site.name.as_str()) {
            return usage(format!("`{}` is behind itself; its gateways form a cycle", site.name));
        }
        if !site.has_host {
            continue;
        }
        let (ipv4, ipv6) = site.networks;
        if ipv4.prefix_len() == 0 {
            return usage(format!("`{}` needs an IPv4 network as well", site.name));
        }
        let overlaps = |(_, other4, other6): &&(&str, Ipv4Net, Ipv6Net)| {
            other4.contains(&ipv4)
                || ipv4.contains(other4)
                || other6.contains(&ipv6)
                || ipv6.contains(other6)
        };
        if let Some((other, ..)) = taken.iter().find(overlaps) {
            return usage(format!(
                "the networks of `{}` and `{other}` overlap; members have 10.1.0.0/16 and fd00:1::/32, key servers 172.20.0.0/16 and fd00:20::/32",
                site.name
            ));
        }
        taken.push((&site.name, ipv4, ipv6));
    }
    Ok(())
}

/// Returns all gateways on the paths from the named node to the lab's core router. A gateway can
/// itself be behind another gateway.
pub fn find_upstream_gateways<'a>(sites: &'a [Site], name: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut next = vec![name];
    while let Some(name) = next.pop() {
        let gateways =
            sites.iter().filter(|site| site.name == name).flat_map(|site| &site.gateways);
        for gateway in gateways {
            if found.insert(gateway.member.as_str()) {
                next.push(&gateway.member);
            }
        }
    }
    found
}

/// A static route to a site (a LAN behind a gateway). It is installed on the lab's core router or
/// an intermediate gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteRoute<'a> {
    /// The member on which the route is installed; `None` for the core router.
    pub router: Option<&'a str>,
    pub site: &'a Site,
    /// Addresses of the next-hop gateway.
    pub next_hop: NodeAddresses,
}

/// Returns the routes to all sites, with each site's preferred routes first.
pub fn compute_site_routes(sites: &[Site]) -> Vec<SiteRoute<'_>> {
    let mut found = Vec::new();
    for site in sites {
        for gateway in &site.gateways {
            add_upstream_routes(sites, site, gateway, &mut found);
        }
    }
    found
}

/// Adds routes to the LAN `site` through `gateway`. Every router upstream of `gateway` gets a
/// route, up to and including the lab's core router.
fn add_upstream_routes<'a>(
    sites: &'a [Site],
    site: &'a Site,
    gateway: &Gateway,
    found: &mut Vec<SiteRoute<'a>>,
) {
    let mut add = |router| {
        let route = SiteRoute { router, site, next_hop: gateway.outer };
        if !found.contains(&route) {
            found.push(route);
        }
    };
    match sites.iter().find(|parent| parent.name == gateway.member) {
        None => add(None),
        Some(parent) => {
            for next in &parent.gateways {
                add(Some(next.member.as_str()));
            }
            for next in &parent.gateways {
                add_upstream_routes(sites, site, next, found);
            }
        }
    }
}

#[cfg(test)]
mod tests;
