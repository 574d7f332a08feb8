//! Resolves a GroupMember's `bypassPods` field. The field selects peer pods whose traffic is exempt
//! from encryption.
//!
//! The label selectors are resolved to pod addresses. The addresses then become `bypass` entries in
//! the member's configuration.

use std::net::IpAddr;

use crds::v1alpha1::{Cidr, Flow, GroupMember, PodFlow};
use ipnet::IpNet;
use kube::core::SelectorExt;

use crate::objects::labels;
pub use crate::objects::labels::Labels;

/// Maximum number of CIDRs that one `bypassPods` entry can resolve to. Each CIDR needs a kernel
/// rule in the member pod.
pub const MAX_NETWORKS_PER_FLOW: usize = 256;

/// Returns whether a `bypassPods` entry of a GroupMember in `own_namespace` can select pods in the
/// namespace that has `name` and `labels`.
pub fn selects_namespace(flow: &PodFlow, own_namespace: &str, name: &str, labels: &Labels) -> bool {
    match &flow.namespace_selector {
        Some(selector) => labels::to_kube_selector(selector).matches(labels),
        None => name == own_namespace,
    }
}

/// Returns whether a `bypassPods` entry selects a pod with `labels` in such a namespace.
pub fn selects_pod(flow: &PodFlow, labels: &Labels) -> bool {
    let selector = flow.pod_selector.as_ref();
    selector.is_none_or(|selector| labels::to_kube_selector(selector).matches(labels))
}

/// Converts a `bypassPods` entry to a `Flow` that matches any address. The protocol and ports are
/// preserved.
pub fn to_wildcard_flow(flow: &PodFlow) -> Flow {
    Flow {
        name: flow.name.clone(),
        action: None,
        protocol: flow.protocol,
        protocol_number: None,
        source: None,
        destination: None,
        source_ports: flow.source_ports.clone(),
        destination_ports: flow.destination_ports.clone(),
    }
}

/// Returns a copy of `member` with its `bypassPods` entries moved to the end of `bypass`. Each pod
/// selector is replaced by CIDRs that cover the selected pods.
///
/// `peers[i]` holds the addresses for `bypassPods[i]`. Entries without addresses are skipped.
pub fn convert_bypass_pods_to_cidrs(member: &GroupMember, peers: &[Vec<IpAddr>]) -> GroupMember {
    let mut member = member.clone();
    let flows = std::mem::take(&mut member.spec.bypass_pods);
    let resolved = flows.iter().zip(peers).flat_map(|(flow, peers)| to_address_flows(flow, peers));
    member.spec.bypass.extend(resolved);
    member
}

/// Returns the flows of one `bypassPods` entry whose pods have the addresses `peers`.
pub fn to_address_flows(flow: &PodFlow, peers: &[IpAddr]) -> Vec<Flow> {
    let mut networks = IpNet::aggregate(&peers.iter().copied().map(IpNet::from).collect());
    networks.sort_unstable();
    networks.truncate(MAX_NETWORKS_PER_FLOW);
    let to_flow = |(index, network): (usize, IpNet)| Flow {
        // Append a dot and an index to make the name unique. User-defined names cannot contain a
        // dot.
        name: format!("{}.{index}", flow.name),
        destination: Some(Cidr(network.to_string())),
        ..to_wildcard_flow(flow)
    };
    networks.into_iter().enumerate().map(to_flow).collect()
}
