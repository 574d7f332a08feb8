//! Resolves `bypassPods`, the pods that a member reaches unencrypted: from label selectors to pod
//! addresses to flows in the member's configuration.

use std::net::IpAddr;

use crds::v1alpha1::{Cidr, Flow, GroupMember, PodFlow};
use ipnet::IpNet;
use kube::core::SelectorExt;

use crate::labels;
pub use crate::labels::Labels;

/// Maximum number of networks that one flow expands to. Each network becomes a kernel rule in the
/// pod.
pub(crate) const MOST_NETWORKS: usize = 256;

/// An API server query for pods in one namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Question {
    pub namespace: String,
    /// The label selector. An empty selector matches all pods in the namespace.
    pub selector: String,
}

/// Returns the queries that find the peer pods of `flow` for a GroupMember in `own_namespace`.
/// `namespaces` lists all namespaces with their labels.
pub fn questions<'a>(
    flow: &PodFlow,
    own: &str,
    namespaces: impl IntoIterator<Item = (&'a str, &'a Labels)>,
) -> Vec<Question> {
    let selector = flow
        .pod_selector
        .as_ref()
        .map(|selector| labels::selector(selector).to_string())
        .unwrap_or_default();
    let question = |namespace: &str| Question {
        namespace: namespace.to_owned(),
        selector: selector.clone(),
    };
    match &flow.namespace_selector {
        None => vec![question(own)],
        Some(wanted) => namespaces
            .into_iter()
            .filter(|(_, labels)| labels::selector(wanted).matches(labels))
            .map(|(name, _)| question(name))
            .collect(),
    }
}

/// Converts `flow` to a `Flow` with the same protocol and ports that matches any address.
pub fn without_pods(flow: &PodFlow) -> Flow {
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

/// Returns a copy of the GroupMember with its `bypassPods` flows resolved to addresses and appended
/// to `bypass`.
///
/// `peers` holds the peer pod addresses of each `bypassPods` entry, in order. An entry without
/// addresses produces no flow.
pub fn written_out(member: &GroupMember, ends: &[Vec<IpAddr>]) -> GroupMember {
    let mut member = member.clone();
    let flows = std::mem::take(&mut member.spec.bypass_pods);
    let written = flows.iter().zip(ends).flat_map(|(flow, ends)| {
        let mut networks = IpNet::aggregate(&ends.iter().copied().map(IpNet::from).collect());
        networks.sort_unstable();
        networks.truncate(MOST_NETWORKS);
        let networks = networks.into_iter().enumerate();
        networks.map(|(number, network)| Flow {
            // User-defined names cannot contain a dot, so the generated name cannot collide.
            name: format!("{}.{number}", flow.name),
            destination: Some(Cidr(network.to_string())),
            ..without_pods(flow)
        })
    });
    member.spec.bypass.extend(written);
    member
}
