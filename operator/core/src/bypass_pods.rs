//! Pods that a member talks to unencrypted: first labels, then addresses, then flows as they stand in its configuration.

use std::net::IpAddr;

use crds::v1alpha1::{Cidr, Flow, GroupMember, PodFlow};
use ipnet::IpNet;
use kube::core::SelectorExt;

use crate::labels;
pub use crate::labels::Labels;

/// Most networks that one flow becomes. Each is a rule in the pod's kernel.
pub(crate) const MOST_NETWORKS: usize = 256;

/// Pods of one namespace, as the API server is asked for them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Question {
    pub namespace: String,
    /// The label selector; empty for all of its pods.
    pub selector: String,
}

/// What must be asked to find the other ends of `flow`, of a GroupMember in the namespace `own`. `namespaces` are all that
/// there are, with their labels.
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

/// The flow as it would be towards everybody.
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

/// The GroupMember with the flows of `bypassPods` written out at the end of `bypass`. `ends` has the addresses of the other
/// pods of each, in order; one without any gives no flow.
pub fn written_out(member: &GroupMember, ends: &[Vec<IpAddr>]) -> GroupMember {
    let mut member = member.clone();
    let flows = std::mem::take(&mut member.spec.bypass_pods);
    let written = flows.iter().zip(ends).flat_map(|(flow, ends)| {
        let mut networks = IpNet::aggregate(&ends.iter().copied().map(IpNet::from).collect());
        networks.sort_unstable();
        networks.truncate(MOST_NETWORKS);
        let networks = networks.into_iter().enumerate();
        networks.map(|(number, network)| Flow {
            // No name that a user may write has a dot.
            name: format!("{}.{number}", flow.name),
            destination: Some(Cidr(network.to_string())),
            ..without_pods(flow)
        })
    });
    member.spec.bypass.extend(written);
    member
}
