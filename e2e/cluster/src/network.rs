//! The cluster's address plan and the bridge that connects its machines.
//!
//! ```text
//!   control 10.100.0.1 ── wire (bridge) ──┬── node-1 10.100.0.11 ── cni0 ── pods 10.244.1.0/24
//!   (API server, etcd, …)                 └── node-2 10.100.0.12 ── cni0 ── pods 10.244.2.0/24
//! ```
//!
//! Everything is inside network namespaces, so the host gets no interface, address, route or rule.
//! All traffic between pods on different nodes crosses the `wire` bridge.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::flavor::ClusterFlavor;
use crate::machine::Machine;
use processes::run;

/// IP address of the control plane machine.
pub const CONTROL_PLANE_IP: Ipv4Addr = Ipv4Addr::new(10, 100, 0, 1);
/// ClusterIP of the API server, the first address in the Service CIDR.
pub const API_SERVICE_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);
/// ClusterIP of the DNS Service.
pub const DNS_SERVICE_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// Address range for Service ClusterIPs.
pub const SERVICE_CIDR: &str = "10.96.0.0/16";
/// Name of the bridge in the control plane machine that connects all machines.
pub const WIRE_BRIDGE: &str = "wire";
/// MTU of the VXLAN overlay, whose headers take 50 bytes.
pub(crate) const OVERLAY_MTU: u16 = 1450;

/// The /16 pod CIDR, of which each node gets a /24. It is configurable because real clusters differ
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
        Self {
            node: Some(node),
            ..self
        }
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
        Self {
            prefix: [10, 244],
            node: None,
        }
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
            anyhow::bail!("invalid pod network `{text}`: expected a /16, such as 192.168.0.0/16");
        };
        let prefix = [first, second];
        // Reject overlaps with the node network and the Service CIDR.
        ensure!(
            ![[10, 100], [10, 96]].contains(&prefix),
            "pod network {text} is reserved: the cluster itself uses 10.100.0.0/24 and {SERVICE_CIDR}"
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
    /// The node's IP address on the `wire` bridge.
    pub address: Ipv4Addr,
    /// The node's pod subnet.
    pub pod_cidr: String,
    /// The node's own address in its pod subnet.
    pub gateway: Ipv4Addr,
}

impl Node {
    /// Returns the node with the given 1-based number.
    pub fn from_number(number: u8, pods: PodNetwork, flavor: ClusterFlavor) -> Self {
        let [first, second] = pods.prefix;
        let address = Ipv4Addr::new(10, 100, 0, 10 + number);
        let port = format!("node-{number}");
        let name = if flavor.is_cloud() {
            let dashes = address.to_string().replace('.', "-");
            format!("ip-{dashes}.eu-central-1.compute.internal")
        } else {
            port.clone()
        };
        Self {
            name,
            bridge_port: port,
            address,
            pod_cidr: format!("{first}.{second}.{number}.0/24"),
            gateway: Ipv4Addr::new(first, second, number, pods.gateway_host_byte(number)),
        }
    }
}

/// Creates the `wire` bridge in the control plane machine.
pub(crate) fn create_bridge(control: &Machine) -> Result<()> {
    ip(control, "link set lo up")?;
    ip(control, &format!("link add {WIRE_BRIDGE} type bridge"))?;
    // Disable snooping so that multicast is flooded, because this network has no IGMP querier.
    let flood = format!("link set {WIRE_BRIDGE} type bridge mcast_snooping 0");
    ip(control, &flood)?;
    ip(
        control,
        &format!("address add {CONTROL_PLANE_IP}/24 dev {WIRE_BRIDGE}"),
    )?;
    ip(control, &format!("link set {WIRE_BRIDGE} up"))
}

/// Connects a node to the `wire` bridge and adds the routes between pod subnets.
pub(crate) fn connect_node(
    control: &Machine,
    machine: &Machine,
    node: &Node,
    all: &[Node],
    flavor: ClusterFlavor,
) -> Result<()> {
    let (port, address, pid) = (&node.bridge_port, node.address, machine.init.pid);
    for line in [
        format!("link add {port} type veth peer name eth0 netns {pid}"),
        format!("link set {port} master {WIRE_BRIDGE} up"),
        format!(
            "route add {} via {address} onlink dev {WIRE_BRIDGE}",
            node.pod_cidr
        ),
    ] {
        ip(control, &line)?;
    }
    ip(machine, "link set lo up")?;
    ip(machine, &format!("address add {address}/24 dev eth0"))?;
    ip(machine, "link set eth0 up")?;
    ip(
        machine,
        &format!("route add default via {CONTROL_PLANE_IP}"),
    )?;
    let others = all.iter().filter(|other| *other != node);
    if flavor == ClusterFlavor::Production {
        create_overlay(machine, node, others)?;
    } else {
        for other in others {
            ip(
                machine,
                &format!("route add {} via {}", other.pod_cidr, other.address),
            )?;
        }
    }
    // These sysctls are per network namespace.
    run(machine.enter().args([
        "sh",
        "-c",
        "echo 1 >/proc/sys/net/ipv4/ip_forward && echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables",
    ]))
    .with_context(|| format!("cannot enable packet forwarding on {}", node.name))?;
    Ok(())
}

/// Routes the other nodes' pod subnets through a VXLAN device. As with Flannel, the device has the
/// network address of the node's pod subnet.
fn create_overlay<'a>(
    machine: &Machine,
    node: &Node,
    others: impl Iterator<Item = &'a Node>,
) -> Result<()> {
    let mac = |node: &Node| format!("02:00:00:00:00:{:02x}", node.address.octets()[3]);
    let address = |node: &Node| node.gateway & Ipv4Addr::new(255, 255, 255, 0);
    ip(
        machine,
        &format!(
            "link add overlay address {} mtu {OVERLAY_MTU} up type vxlan id 1 dstport 8472 dev eth0 nolearning",
            mac(node)
        ),
    )?;
    ip(
        machine,
        &format!("address add {}/32 dev overlay", address(node)),
    )?;
    for other in others {
        let (mac, next_hop) = (mac(other), address(other));
        ip(
            machine,
            &format!("neighbour add {next_hop} lladdr {mac} dev overlay"),
        )?;
        ip(
            machine,
            &format!(
                "route add {} via {next_hop} dev overlay onlink",
                other.pod_cidr
            ),
        )?;
        run(machine
            .enter()
            .args(["bridge", "fdb", "add", &mac, "dev", "overlay", "dst"])
            .arg(other.address.to_string()))?;
    }
    Ok(())
}

/// Removes the bridge port and route that [`connect_node`] added to the control plane machine.
pub(crate) fn disconnect_node(control: &Machine, node: &Node) -> Result<()> {
    ip(control, &format!("route delete {}", node.pod_cidr))?;
    ip(control, &format!("link delete {}", node.bridge_port))
}

/// Writes the node `resolv.conf` that kubelets pass to pods. The file is empty because there is no
/// upstream DNS server.
pub(crate) fn write_resolv_conf(directory: &std::path::Path) -> Result<()> {
    fs::write(directory.join("resolv.conf"), "").context("cannot write resolv.conf")
}

/// Runs `ip` with the space-separated `arguments` in the machine's network namespace.
fn ip(machine: &Machine, arguments: &str) -> Result<()> {
    run(Command::new("nsenter")
        .args(["--net", "--target", &machine.init.pid.to_string(), "ip"])
        .args(arguments.split(' ')))
    .with_context(|| format!("cannot configure the network of {}", machine.name))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_network_accepts_any_unreserved_slash_16() {
        let pods: PodNetwork = "192.168.0.0/16".parse().expect("a network");
        let node = Node::from_number(2, pods.with_gateway(148), ClusterFlavor::Plain);
        assert_eq!(node.pod_cidr, "192.168.2.0/24");
        assert_eq!(node.gateway, Ipv4Addr::new(192, 168, 2, 148));
        assert_eq!(pods.to_string(), "192.168.0.0/16");
        let gateway_bytes = [1, 2].map(|number| {
            Node::from_number(number, pods, ClusterFlavor::Cloud)
                .gateway
                .octets()[3]
        });
        assert_eq!(
            gateway_bytes,
            [1, 148],
            "default gateways should vary, as they do between CNI plugins"
        );
        for invalid in [
            "192.168.0.0",
            "192.168.0.0/24",
            "192.168.1.0/16",
            "10.96.0.0/16",
        ] {
            assert!(invalid.parse::<PodNetwork>().is_err(), "{invalid}");
        }
    }
}
