//! What hangs on members instead of on the core: the sites of a lab.
//!
//! The annotation `lab.getvpn.dev/behind` of a GroupMember lists what lies behind its members: networks with a host in each,
//! such as `paris=10.101.0.0/24`, and nodes such as `ks-0` or `m-4`, which are reached through these members only. What
//! several members name lies behind them all.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::address::NodeAddresses;
use super::error::LabError;

/// Annotation of a GroupMember: what lies behind its members.
pub const BEHIND_ANNOTATION: &str = "lab.getvpn.dev/behind";

/// Place of a host in its network: `10.101.0.10`, `fd00:2:1::10`.
const HOST_IPV4: u32 = 10;
const HOST_IPV6: u128 = 0x10;
/// Prefix lengths of a node's own networks.
const NODE_PREFIXES: (u8, u8) = (24, 64);
/// Longest prefixes that leave room for a host and its gateways.
const LONGEST_PREFIXES: (u8, u8) = (27, 120);
/// The kernel's longest name of an interface: a member's interface towards a site has the site's name.
const LONGEST_NAME: usize = 15;
/// Names that mean something else in a namespace or in a command.
const TAKEN: [&str; 6] = ["core", "admin", "all", "eth0", "getvpn0", "lo"];

/// A network behind members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The host in it, or the node whose network it is.
    pub name: String,
    /// Whether it has a host of its own; otherwise it is the network of a node.
    pub has_host: bool,
    /// Addresses of the host or node, and of the first gateway.
    pub addresses: NodeAddresses,
    pub networks: (Ipv4Net, Ipv6Net),
    /// The members in front of it, the preferred one first.
    pub gateways: Vec<Gateway>,
}

/// A member in front of a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gateway {
    pub member: String,
    /// Its addresses towards the core.
    pub outer: NodeAddresses,
    /// Its addresses in the site.
    pub inner: (Ipv4Addr, Ipv6Addr),
}

/// A member and what its GroupMember says about sites.
#[derive(Debug, Clone, Copy)]
pub(super) struct Front<'a> {
    pub(super) member: &'a str,
    pub(super) addresses: NodeAddresses,
    pub(super) annotation: &'a str,
}

/// Lays out the sites that these members name. `nodes` are all nodes of the lab.
/// Errors: What is wrong in an annotation, and what to write instead.
pub(super) fn sites(
    fronts: &[Front<'_>],
    nodes: &[(&str, NodeAddresses)],
) -> Result<Vec<Site>, LabError> {
    let mut sites: Vec<Site> = Vec::new();
    for front in fronts {
        let wrong = |item: &str, problem: &str| {
            LabError::Usage(format!(
                "{}: annotation {BEHIND_ANNOTATION}: `{item}` {problem}",
                front.member
            ))
        };
        for item in front.annotation.split(',').map(str::trim) {
            let (name, network) = match item.split_once('=') {
                Some((name, network)) => {
                    let problem = "has no network; write for example `paris=10.101.0.0/24`";
                    let network: IpNet =
                        network.trim().parse().map_err(|_| wrong(item, problem))?;
                    (name.trim(), Some(network.trunc()))
                }
                None => (item, None),
            };
            let index = match sites.iter().position(|site| site.name == name) {
                Some(index) => index,
                None => {
                    let node = nodes.iter().find(|(node, _)| *node == name);
                    let site = match (network, node) {
                        (None, Some((_, addresses))) => Ok(Site::of_node(name, *addresses)),
                        (Some(_), None) if may_be_host(name) => Ok(Site::new(name, sites.len())),
                        (Some(_), Some(_)) => Err("names a node, which has a network already"),
                        (Some(_), None) => Err(
                            "must begin with a name of 1 to 15 lower-case letters, digits and `-`",
                        ),
                        (None, None) => Err(
                            "is no node of this lab; write a network with a name, such as `paris=10.101.0.0/24`, or a node such as `ks-0`",
                        ),
                    };
                    sites.push(site.map_err(|problem| wrong(item, problem))?);
                    sites.len() - 1
                }
            };
            let site = &mut sites[index];
            if let Some(network) = network {
                site.set_network(network)
                    .map_err(|problem| wrong(item, problem))?;
            }
            if site.gateways.iter().all(|it| it.member != front.member) {
                site.gateways.push(Gateway {
                    member: front.member.to_owned(),
                    outer: front.addresses,
                    inner: (Ipv4Addr::UNSPECIFIED, Ipv6Addr::UNSPECIFIED),
                });
            }
        }
    }
    sites.iter_mut().for_each(Site::number);
    check(&sites, nodes)?;
    Ok(sites)
}

fn may_be_host(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=LONGEST_NAME).contains(&name.len())
        && name.bytes().all(plain)
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !TAKEN.contains(&name)
}

impl Site {
    /// A network with a host; it has networks of the lab's own until it is told others.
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
            networks: (Ipv4Net::default(), network_v6(ipv6, NODE_PREFIXES.1)),
            gateways: Vec::new(),
        }
    }

    fn of_node(name: &str, addresses: NodeAddresses) -> Self {
        Self {
            name: name.to_owned(),
            has_host: false,
            addresses,
            networks: (
                network_v4(addresses.ipv4, NODE_PREFIXES.0),
                network_v6(addresses.ipv6, NODE_PREFIXES.1),
            ),
            gateways: Vec::new(),
        }
    }

    fn set_network(&mut self, network: IpNet) -> Result<(), &'static str> {
        const TOO_SMALL: &str =
            "is too small: an IPv4 network has at most 27 bits, an IPv6 network 120";
        match network {
            IpNet::V4(network) if (1..=LONGEST_PREFIXES.0).contains(&network.prefix_len()) => {
                let known = self.networks.0;
                if known.prefix_len() != 0 && known != network {
                    return Err("has another IPv4 network elsewhere");
                }
                self.networks.0 = network;
            }
            IpNet::V6(network) if (1..=LONGEST_PREFIXES.1).contains(&network.prefix_len()) => {
                self.networks.1 = network;
            }
            _ => return Err(TOO_SMALL),
        }
        Ok(())
    }

    /// Gives host and gateways their addresses: the gateways `.1`, `.2` and so on, but for the place of the host.
    fn number(&mut self) {
        let first = (
            u32::from(self.networks.0.network()),
            u128::from(self.networks.1.network()),
        );
        let ipv4 = |place: u32| Ipv4Addr::from(first.0.wrapping_add(place));
        let ipv6 = |place: u128| Ipv6Addr::from(first.1.wrapping_add(place));
        if self.has_host {
            self.addresses.ipv4 = ipv4(HOST_IPV4);
            self.addresses.ipv6 = ipv6(HOST_IPV6);
        }
        let own = self.addresses;
        let free = (1..)
            .map(|place: u32| (ipv4(place), ipv6(u128::from(place))))
            .filter(|(ipv4, ipv6)| *ipv4 != own.ipv4 && *ipv6 != own.ipv6);
        for (gateway, inner) in self.gateways.iter_mut().zip(free) {
            gateway.inner = inner;
        }
        if let Some(gateway) = self.gateways.first() {
            (self.addresses.gateway_ipv4, self.addresses.gateway_ipv6) = gateway.inner;
        }
    }
}

fn network_v4(address: Ipv4Addr, length: u8) -> Ipv4Net {
    Ipv4Net::new(address, length)
        .map(|network| network.trunc())
        .unwrap_or_default()
}

fn network_v6(address: Ipv6Addr, length: u8) -> Ipv6Net {
    Ipv6Net::new(address, length)
        .map(|network| network.trunc())
        .unwrap_or_default()
}

/// No address twice, no site without an IPv4 network, and nobody behind himself.
fn check(sites: &[Site], nodes: &[(&str, NodeAddresses)]) -> Result<(), LabError> {
    let usage = |text: String| {
        Err(LabError::Usage(format!(
            "annotation {BEHIND_ANNOTATION}: {text}"
        )))
    };
    let mut taken: Vec<(&str, Ipv4Net, Ipv6Net)> = nodes
        .iter()
        .map(|(node, addresses)| {
            let own = Site::of_node(node, *addresses).networks;
            (*node, own.0, own.1)
        })
        .collect();
    for site in sites {
        if behind(sites, &site.name).contains(site.name.as_str()) {
            return usage(format!("`{}` lies behind itself", site.name));
        }
        if !site.has_host {
            continue;
        }
        let (ipv4, ipv6) = site.networks;
        if ipv4.prefix_len() == 0 {
            return usage(format!("`{}` needs an IPv4 network as well", site.name));
        }
        let meets = |(_, other4, other6): &&(&str, Ipv4Net, Ipv6Net)| {
            other4.contains(&ipv4)
                || ipv4.contains(other4)
                || other6.contains(&ipv6)
                || ipv6.contains(other6)
        };
        if let Some((other, ..)) = taken.iter().find(meets) {
            return usage(format!(
                "the networks of `{}` and `{other}` overlap; members have 10.1.0.0/16 and fd00:1::/32, key servers 172.20.0.0/16 and fd00:20::/32",
                site.name
            ));
        }
        taken.push((&site.name, ipv4, ipv6));
    }
    Ok(())
}

/// The members through which a host or node is reached, those in front of others included.
pub fn behind<'a>(sites: &'a [Site], name: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut next = vec![name];
    while let Some(name) = next.pop() {
        let gateways = sites
            .iter()
            .filter(|site| site.name == name)
            .flat_map(|site| &site.gateways);
        for gateway in gateways {
            if found.insert(gateway.member.as_str()) {
                next.push(&gateway.member);
            }
        }
    }
    found
}

/// A route to a site that somebody needs who is not in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Way<'a> {
    /// The member that needs it; `None` for the core.
    pub at: Option<&'a str>,
    pub site: &'a Site,
    /// The gateway it goes by.
    pub by: NodeAddresses,
}

/// The ways to all sites, the preferred ones of each first.
pub fn ways(sites: &[Site]) -> Vec<Way<'_>> {
    let mut found = Vec::new();
    for site in sites {
        for gateway in &site.gateways {
            climb(sites, site, gateway, &mut found);
        }
    }
    found
}

/// Whoever is in front of `gateway` reaches the site by it.
fn climb<'a>(sites: &'a [Site], site: &'a Site, gateway: &Gateway, found: &mut Vec<Way<'a>>) {
    let mut add = |at| {
        let way = Way {
            at,
            site,
            by: gateway.outer,
        };
        if !found.contains(&way) {
            found.push(way);
        }
    };
    match sites.iter().find(|above| above.name == gateway.member) {
        None => add(None),
        Some(above) => {
            for next in &above.gateways {
                add(Some(next.member.as_str()));
            }
            for next in &above.gateways {
                climb(sites, site, next, found);
            }
        }
    }
}

#[cfg(test)]
mod tests;
