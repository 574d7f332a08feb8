//! The bridge and the routes that connect the cluster's machines.
//!
//! ```text
//!   control 10.100.0.1 ── wire (bridge) ──┬── node-1 10.100.0.11 ── cni0 ── pods 10.244.1.0/24
//!   (API server, etcd, …)                 └── node-2 10.100.0.12 ── cni0 ── pods 10.244.2.0/24
//! ```
//!
//! Everything is inside network namespaces, so the host gets no interface, address, route or rule.
//! All traffic between pods on different nodes crosses the `wire` bridge.

use std::fs;
use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context, Result};

use crate::addresses::{IpFamilies, Node};
use crate::flavor::ClusterFlavor;
use crate::machine::Machine;
use crate::topology::ClusterTopology;
use processes::run;

/// Name of the bridge in the control plane machine that connects all machines.
pub const WIRE_BRIDGE: &str = "wire";
/// MTU of the VXLAN overlay, whose headers take 50 bytes.
pub(crate) const OVERLAY_MTU: u16 = 1450;

/// Creates the `wire` bridge in the control plane machine.
pub(crate) fn create_bridge(control: &Machine, families: IpFamilies) -> Result<()> {
    ip(control, "link set lo up")?;
    // Without an address of its own, the bridge would change its MAC address with its ports.
    ip(control, &format!("link add {WIRE_BRIDGE} address 02:00:00:00:01:00 type bridge"))?;
    // Disable snooping so that multicast is flooded, because this network has no IGMP querier.
    let flood = format!("link set {WIRE_BRIDGE} type bridge mcast_snooping 0");
    ip(control, &flood)?;
    for address in families.control_plane_ips() {
        add_wire_address(control, address, WIRE_BRIDGE)?;
    }
    ip(control, &format!("link set {WIRE_BRIDGE} up"))
}

fn add_wire_address(machine: &Machine, address: IpAddr, device: &str) -> Result<()> {
    let suffix = if address.is_ipv4() { "/24" } else { "/64 nodad" };
    ip(machine, &format!("address add {address}{suffix} dev {device}"))
}

/// Connects a node to the `wire` bridge and adds the routes between pod subnets.
pub(crate) fn connect_node(
    control: &Machine,
    machine: &Machine,
    node: &Node,
    topology: ClusterTopology,
) -> Result<()> {
    // These sysctls are per network namespace. Duplicate address detection would delay each pod.
    let sysctls = "cd /proc/sys/net; echo 0 >ipv6/conf/default/accept_dad; for name in \
        ipv4/ip_forward ipv6/conf/all/forwarding bridge/bridge-nf-call-ip*tables; do echo 1 >$name; done";
    run(machine.enter().args(["sh", "-ec", sysctls]))
        .with_context(|| format!("cannot enable packet forwarding on {}", node.name))?;
    let port = &node.bridge_port;
    let pid = machine.init.pid;
    ip(control, &format!("link add {port} type veth peer name eth0 netns {pid}"))?;
    ip(control, &format!("link set {port} master {WIRE_BRIDGE} up"))?;
    ip(machine, "link set lo up")?;
    // A node keeps its MAC address when it reboots.
    let mac = node.bridge_port.replace("node-", "02:00:00:00:01:0");
    ip(machine, &format!("link set eth0 address {mac} up"))?;
    for (subnet, router) in node.subnets.iter().zip(topology.families.control_plane_ips()) {
        let route = format!("{} via {}", subnet.pod_cidr, subnet.address);
        ip(control, &format!("route add {route} dev {WIRE_BRIDGE}"))?;
        add_wire_address(machine, subnet.address, "eth0")?;
        ip(machine, &format!("route add default via {router}"))?;
    }
    let nodes = topology.nodes();
    let others = nodes.iter().filter(|other| *other != node);
    if topology.like == ClusterFlavor::Production {
        return create_overlay(machine, node, others);
    }
    others.flat_map(|other| &other.subnets).try_for_each(|subnet| {
        ip(machine, &format!("route add {} via {}", subnet.pod_cidr, subnet.address))
    })
}

/// Routes the other nodes' pod subnets through a VXLAN device. As with Flannel, the device has the
/// network address of the node's pod subnet.
fn create_overlay<'a>(
    machine: &Machine,
    node: &Node,
    others: impl Iterator<Item = &'a Node>,
) -> Result<()> {
    let mac = |node: &Node| node.bridge_port.replace("node-", "02:00:00:00:00:0");
    let address = |node: &Node| node.primary().pod_cidr.replace("/24", "");
    ip(
        machine,
        &format!(
            "link add overlay address {} mtu {OVERLAY_MTU} up type vxlan id 1 dstport 8472 dev eth0 nolearning",
            mac(node)
        ),
    )?;
    ip(machine, &format!("address add {}/32 dev overlay", address(node)))?;
    for other in others {
        let mac = mac(other);
        let next_hop = address(other);
        ip(machine, &format!("neighbour add {next_hop} lladdr {mac} dev overlay"))?;
        ip(
            machine,
            &format!("route add {} via {next_hop} dev overlay onlink", other.primary().pod_cidr),
        )?;
        run(machine
            .enter()
            .args(["bridge", "fdb", "add", &mac, "dev", "overlay", "dst"])
            .arg(other.primary().address.to_string()))?;
    }
    Ok(())
}

/// Removes the bridge port and route that [`connect_node`] added to the control plane machine.
pub(crate) fn disconnect_node(control: &Machine, node: &Node) -> Result<()> {
    for subnet in &node.subnets {
        ip(control, &format!("route delete {}", subnet.pod_cidr))?;
    }
    ip(control, &format!("link delete {}", node.bridge_port))
}

/// Attaches a node's port to the `wire` bridge, or detaches it. The node's link stays up.
pub fn set_attached(control: &Machine, node: &Node, is_attached: bool) -> Result<()> {
    let master = if is_attached { &format!("master {WIRE_BRIDGE}") } else { "nomaster" };
    ip(control, &format!("link set {} {master}", node.bridge_port))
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
