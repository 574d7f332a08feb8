//! The lab's network: one subnet per node, connected by a core router.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};

use super::address::NodeAddresses;
use super::command::{run_ip_batch, run_nft_script};
use super::error::LabError;
use super::name::LabName;
use super::namespace;

/// Name of each node's interface to the core router.
pub const NODE_INTERFACE: &str = "eth0";

/// Name of the nftables table that implements network partitions on the core router.
const PARTITION_NFT_TABLE: &str = "getvpn_lab";

/// Sysctls for the core router: forwarding on, duplicate address detection and reverse path
/// filtering off.
const CORE_ROUTER_SYSCTLS: [(&str, &str); 5] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv6/conf/default/accept_dad", "0"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
];

/// Sysctls for a lab node. They disable router advertisements and duplicate address detection, so
/// that IPv6 addresses work immediately.
pub(super) const NODE_SYSCTLS: [(&str, &str); 2] =
    [("ipv6/conf/default/accept_dad", "0"), ("ipv6/conf/default/accept_ra", "0")];

/// A node's link to the core router.
#[derive(Debug, Clone)]
pub struct CoreRouterLink<'a> {
    /// The node's name. The core router's veth interface to this node has the same name.
    pub node: &'a str,
    pub addresses: NodeAddresses,
}

/// Creates the namespaces, links, addresses and routes of the core router and all nodes.
///
/// On failure, anything already created remains until `lab down`.
pub fn create_lab_network(lab: &LabName, nodes: &[CoreRouterLink<'_>]) -> Result<(), LabError> {
    let core = lab.core_router_netns_name();
    let mut namespaces = vec![core.clone()];
    namespaces.extend(nodes.iter().map(|node| lab.node_netns_name(node.node)));
    namespace::create(&namespaces)?;

    set_sysctls(&core, &CORE_ROUTER_SYSCTLS)?;
    let mut core_batch = vec!["link set lo up".to_owned()];
    for attachment in nodes {
        set_sysctls(&lab.node_netns_name(attachment.node), &NODE_SYSCTLS)?;
        core_batch.extend(build_core_router_ip_commands(lab, attachment));
    }
    run_ip_batch(Some(&core), &core_batch)?;
    for attachment in nodes {
        let namespace = lab.node_netns_name(attachment.node);
        run_ip_batch(Some(&namespace), &build_node_ip_commands(attachment))?;
    }
    create_partition_table(&core)
}

/// Adds a node to an existing lab network.
pub fn attach_node(lab: &LabName, attachment: &CoreRouterLink<'_>) -> Result<(), LabError> {
    let namespace = lab.node_netns_name(attachment.node);
    namespace::create(std::slice::from_ref(&namespace))?;
    set_sysctls(&namespace, &NODE_SYSCTLS)?;
    let core = lab.core_router_netns_name();
    run_ip_batch(Some(&core), &build_core_router_ip_commands(lab, attachment))?;
    run_ip_batch(Some(&namespace), &build_node_ip_commands(attachment))
}

fn build_core_router_ip_commands(lab: &LabName, attachment: &CoreRouterLink<'_>) -> [String; 4] {
    let CoreRouterLink { node, addresses } = attachment;
    let namespace = lab.node_netns_name(node);
    [
        format!("link add {node} type veth peer name {NODE_INTERFACE} netns {namespace}"),
        format!("address add {}/24 dev {node}", addresses.gateway_ipv4),
        format!("address add {}/64 dev {node} nodad", addresses.gateway_ipv6),
        format!("link set {node} up"),
    ]
}

fn build_node_ip_commands(attachment: &CoreRouterLink<'_>) -> Vec<String> {
    let addresses = &attachment.addresses;
    let mut lines = vec!["link set lo up".to_owned()];
    let own = (addresses.ipv4, addresses.ipv6);
    lines.extend(build_interface_ip_commands(NODE_INTERFACE, own, (24, 64)));
    lines.push(format!("route add default via {}", addresses.gateway_ipv4));
    lines.push(format!("route add default via {}", addresses.gateway_ipv6));
    lines
}

/// Returns the `ip` commands that add an interface's IPv4 and IPv6 addresses and bring the
/// interface up.
pub(super) fn build_interface_ip_commands(
    name: &str,
    (ipv4, ipv6): (Ipv4Addr, Ipv6Addr),
    prefix_lengths: (u8, u8),
) -> [String; 3] {
    [
        format!("address add {ipv4}/{} dev {name}", prefix_lengths.0),
        format!("address add {ipv6}/{} dev {name} nodad", prefix_lengths.1),
        format!("link set {name} up"),
    ]
}

pub(super) fn set_sysctls(namespace: &str, values: &[(&str, &str)]) -> Result<(), LabError> {
    namespace::run_in(namespace, || {
        values.iter().try_for_each(|(name, value)| {
            let path = format!("/proc/sys/net/{name}");
            fs::write(&path, value).map_err(LabError::wrap_file_error("write", &path))
        })
    })
}

/// Creates the nftables table that simulates network partitions. Its `nodes` set lists isolated
/// interfaces. Its `pairs` set lists blocked (input, output) interface pairs.
fn create_partition_table(core: &str) -> Result<(), LabError> {
    run_nft_script(
        core,
        &format!(
            "table inet {PARTITION_NFT_TABLE} {{
                set nodes {{ type ifname; }}
                set pairs {{ type ifname . ifname; }}
                chain forward {{
                    type filter hook forward priority 0; policy accept;
                    iifname @nodes drop
                    oifname @nodes drop
                    iifname . oifname @pairs drop
                }}
                chain input {{ type filter hook input priority 0; policy accept; iifname @nodes drop; }}
                chain output {{ type filter hook output priority 0; policy accept; oifname @nodes drop; }}
            }}\n"
        ),
    )
}

/// The scope of a network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionScope<'a> {
    /// Isolates one node from the whole network.
    Node(&'a str),
    /// Isolates two nodes from each other.
    Pair(&'a str, &'a str),
}

impl PartitionScope<'_> {
    fn nft_set_and_elements(self) -> (&'static str, String) {
        match self {
            Self::Node(node) => ("nodes", format!("\"{node}\"")),
            Self::Pair(a, b) => ("pairs", format!("\"{a}\" . \"{b}\", \"{b}\" . \"{a}\"")),
        }
    }
}

/// Partitions the network by silently dropping the affected packets. Idempotent.
pub fn add_partition(lab: &LabName, scope: PartitionScope<'_>) -> Result<(), LabError> {
    update_partition_set(lab, "add", scope)
}

/// Removes a network partition that [`add_partition`] created. Succeeds if the partition does not
/// exist.
pub fn remove_partition(lab: &LabName, scope: PartitionScope<'_>) -> Result<(), LabError> {
    // Add the nftables set elements before deleting them, because deleting a missing element is an
    // error.
    update_partition_set(lab, "add", scope)?;
    update_partition_set(lab, "delete", scope)
}

pub fn remove_all_partitions(lab: &LabName) -> Result<(), LabError> {
    let script = format!(
        "flush set inet {PARTITION_NFT_TABLE} nodes\nflush set inet {PARTITION_NFT_TABLE} pairs\n"
    );
    run_nft_script(&lab.core_router_netns_name(), &script)
}

fn update_partition_set(
    lab: &LabName,
    verb: &str,
    scope: PartitionScope<'_>,
) -> Result<(), LabError> {
    let (set, elements) = scope.nft_set_and_elements();
    let script = format!("{verb} element inet {PARTITION_NFT_TABLE} {set} {{ {elements} }}\n");
    run_nft_script(&lab.core_router_netns_name(), &script)
}
