//! The cluster's address plan.
//!
//! | | IPv4 | IPv6 |
//! |---|---|---|
//! | control plane | 10.100.0.1 | fd00:100::1 |
//! | node 1 | 10.100.0.11 | fd00:100::11 |
//! | its pods | 10.244.1.0/24 | fd00:244:0:1::/64 |
//! | Services | 10.96.0.0/16 | fd00:96::/112 |

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::flavor::ClusterFlavor;

/// IPv4 address of the control plane machine.
pub const CONTROL_PLANE_IP: Ipv4Addr = Ipv4Addr::new(10, 100, 0, 1);

/// The IP versions of a cluster's machines, pods and Services.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpFamilies {
    #[default]
    Ipv4,
    /// Both versions, with IPv4 as the primary.
    Dual,
    Ipv6,
}

impl IpFamilies {
    /// Returns the command-line name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ipv4 => "ipv4",
            Self::Dual => "dual",
            Self::Ipv6 => "ipv6",
        }
    }

    /// Returns the values for the cluster's IP versions, the primary first.
    fn select<T>(self, ipv4: T, ipv6: T) -> Vec<T> {
        match self {
            Self::Ipv4 => vec![ipv4],
            Self::Dual => vec![ipv4, ipv6],
            Self::Ipv6 => vec![ipv6],
        }
    }

    pub fn control_plane_ips(self) -> Vec<IpAddr> {
        let ipv6 = Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0, 1);
        self.select(CONTROL_PLANE_IP.into(), ipv6.into())
    }

    /// Returns the Service CIDRs, separated by a comma.
    pub(crate) fn service_cidrs(self) -> String {
        self.select("10.96.0.0/16", "fd00:96::/112").join(",")
    }

    pub(crate) fn api_service_ip(self) -> IpAddr {
        self.primary_service_ip(1)
    }

    pub(crate) fn dns_service_ip(self) -> IpAddr {
        self.primary_service_ip(10)
    }

    fn primary_service_ip(self, host: u8) -> IpAddr {
        let ipv6 = Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, host.into());
        self.select([10, 96, 0, host].into(), ipv6.into())[0]
    }
}

impl std::str::FromStr for IpFamilies {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut all = [Self::Ipv4, Self::Dual, Self::Ipv6].into_iter();
        match all.find(|families| families.name() == text) {
            Some(families) => Ok(families),
            None => bail!("unknown IP families `{text}`; expected one of: ipv4, dual, ipv6"),
        }
    }
}

/// The IPv4 /16 pod CIDR, of which each node gets a /24. It is configurable because real clusters differ
/// in their pod CIDR and in the source address of kubelet probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodNetwork {
    /// First two bytes of the pod CIDR.
    prefix: [u8; 2],
    /// Last byte of each node's gateway address in its pod subnet, which is the source of kubelet
    /// probes. If `None`, the byte varies by node.
    node: Option<u8>,
}

impl PodNetwork {
    /// Sets the last byte of every node's gateway address.
    pub fn with_gateway(self, node: u8) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Returns the pod CIDRs of a cluster with these IP versions, separated by a comma.
    pub(crate) fn cidrs(self, families: IpFamilies) -> String {
        let ipv6 = "fd00:244::/56".to_owned();
        families.select(self.to_string(), ipv6).join(",")
    }

    /// Returns the last byte of a node's gateway address. Most CNI plugins use 1, but Cilium may
    /// use any value, so the default alternates to test both cases.
    fn gateway_host_byte(self, node: u8) -> u8 {
        let usual = if node.is_multiple_of(2) { 148 } else { 1 };
        self.node.unwrap_or(usual)
    }
}

impl Default for PodNetwork {
    fn default() -> Self {
        Self { prefix: [10, 244], node: None }
    }
}

impl std::fmt::Display for PodNetwork {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [first, second] = self.prefix;
        write!(formatter, "{first}.{second}.0.0/16")
    }
}

impl std::str::FromStr for PodNetwork {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let address = text.strip_suffix("/16");
        let address = address.and_then(|address| address.parse::<Ipv4Addr>().ok());
        let bytes = address.map(|address| address.octets());
        let Some([first, second, 0, 0]) = bytes else {
            bail!("invalid pod network `{text}`: expected a /16, such as 192.168.0.0/16");
        };
        let prefix = [first, second];
        // Reject overlaps with the node network and the Service CIDR.
        ensure!(
            ![[10, 100], [10, 96]].contains(&prefix),
            "pod network {text} is reserved: the cluster itself uses 10.100.0.0/24 and 10.96.0.0/16"
        );
        Ok(Self { prefix, node: None })
    }
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Name of the node and of its machine.
    pub name: String,
    /// Name of the node's port on the `wire` bridge.
    pub bridge_port: String,
    /// The addresses for each IP version, the primary first.
    pub subnets: Vec<Subnet>,
}

/// A node's addresses of one IP version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subnet {
    /// The node's address on the `wire` bridge.
    pub address: IpAddr,
    pub pod_cidr: String,
    /// The node's own address in `pod_cidr`.
    pub gateway: IpAddr,
}

impl Node {
    /// Returns the node with the given 1-based number.
    pub(crate) fn from_number(
        number: u8,
        pods: PodNetwork,
        flavor: ClusterFlavor,
        families: IpFamilies,
    ) -> Self {
        let [first, second] = pods.prefix;
        let index = u16::from(number);
        let gateway = pods.gateway_host_byte(number);
        let ipv4 = Subnet {
            address: [10, 100, 0, 10 + number].into(),
            pod_cidr: format!("{first}.{second}.{number}.0/24"),
            gateway: [first, second, number, gateway].into(),
        };
        let ipv6 = Subnet {
            address: [0xfd00, 0x100, 0, 0, 0, 0, 0, 0x10 + index].into(),
            pod_cidr: format!("fd00:244:0:{number}::/64"),
            gateway: [0xfd00, 0x244, 0, index, 0, 0, 0, gateway.into()].into(),
        };
        let bridge_port = format!("node-{number}");
        let name = if flavor.is_cloud() {
            let dashes = ipv4.address.to_string().replace('.', "-");
            format!("ip-{dashes}.eu-central-1.compute.internal")
        } else {
            bridge_port.clone()
        };
        Self { name, bridge_port, subnets: families.select(ipv4, ipv6) }
    }

    pub fn primary(&self) -> &Subnet {
        &self.subnets[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_network_accepts_any_unreserved_slash_16() {
        let pods: PodNetwork = "192.168.0.0/16".parse().expect("a network");
        let subnet = |number, pods| {
            let node = Node::from_number(number, pods, ClusterFlavor::Plain, IpFamilies::Dual);
            node.primary().clone()
        };
        let second = subnet(2, pods.with_gateway(7));
        assert_eq!(second.pod_cidr, "192.168.2.0/24");
        assert_eq!(second.gateway, Ipv4Addr::new(192, 168, 2, 7));
        assert_eq!(pods.to_string(), "192.168.0.0/16");
        assert_eq!(
            [1, 2].map(|number| subnet(number, pods).gateway.to_string()),
            ["192.168.1.1", "192.168.2.148"],
            "default gateways should vary, as they do between CNI plugins"
        );
        for invalid in ["192.168.0.0", "192.168.0.0/24", "192.168.1.0/16", "10.96.0.0/16"] {
            assert!(invalid.parse::<PodNetwork>().is_err(), "{invalid}");
        }
    }
}
