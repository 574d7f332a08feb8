//! The NetworkPolicy that restricts the key servers' traffic.

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};

use super::{ADMIN_PORT, METRICS_PORT, RAFT_PORT, meta};
use crate::key_server::inputs::KeyServerInputs;
use crate::objects::{labels, names};
use crate::pods::network_policies::transport::{build_label_selector, build_policy_port};

/// Builds the key servers' NetworkPolicy.
///
/// The registration and metrics ports are open to all sources. The Raft port is open only to the
/// group's key servers, and the admin API only to the operator's namespace. The egress rules keep
/// key servers working in a namespace that denies all egress.
pub(super) fn build(inputs: &KeyServerInputs) -> NetworkPolicy {
    let rule = |ports: Vec<NetworkPolicyPort>, from: Option<Vec<NetworkPolicyPeer>>| {
        NetworkPolicyIngressRule { ports: Some(ports), from }
    };
    let key_servers = NetworkPolicyPeer {
        pod_selector: Some(meta::key_server_pod_selector(inputs)),
        ..NetworkPolicyPeer::default()
    };
    let namespace = [(labels::NAMESPACE_NAME_LABEL, &*inputs.operator_namespace)];
    let operator = NetworkPolicyPeer {
        namespace_selector: Some(build_label_selector(labels::from_pairs(&namespace))),
        ..NetworkPolicyPeer::default()
    };
    let open = vec![
        build_policy_port("UDP", inputs.port),
        build_policy_port("UDP", inputs.nat_traversal_port),
        build_policy_port("TCP", METRICS_PORT),
    ];
    // Allow egress to all UDP ports. Rekeys must reach members behind a NAT, and the NAT can map a
    // member to any port.
    let mut outbound = vec![build_policy_port("UDP", None)];
    match inputs.traces {
        // Allow all TCP ports for trace export. A NetworkPolicy matches the `targetPort` behind the
        // collector's Service, which could be any port.
        Some(_) => outbound.push(build_policy_port("TCP", None)),
        // Allow DNS and Raft over TCP. OpenShift's DNS pods listen on port 5353.
        None => outbound.extend([53, 5353, RAFT_PORT].map(|port| build_policy_port("TCP", port))),
    }
    NetworkPolicy {
        metadata: meta::build_object_meta(inputs, names::key_server_set_name(&inputs.group)),
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(meta::key_server_pod_selector(inputs)),
            policy_types: Some(vec!["Ingress".to_owned(), "Egress".to_owned()]),
            ingress: Some(vec![
                rule(open, None),
                rule(vec![build_policy_port("TCP", RAFT_PORT)], Some(vec![key_servers])),
                rule(vec![build_policy_port("TCP", ADMIN_PORT)], Some(vec![operator])),
            ]),
            egress: Some(vec![NetworkPolicyEgressRule { ports: Some(outbound), to: None }]),
        }),
    }
}
