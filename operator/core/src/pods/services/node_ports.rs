//! Builds encryption exemptions so that clients of NodePort and LoadBalancer Services can reach
//! member pods.
//!
//! Nodes apply SNAT to this traffic, so it arrives unencrypted from a node address. Without an
//! exemption, the pod would drop the traffic if an encryption rule covers the node address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::services::ServiceProtocol;
use crds::v1alpha1::{Cidr, Flow, PortRange, Protocol};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{parse_protocol, resolve_port};
use crate::objects::labels;
use crate::pods::bypass_pods::MAX_NETWORKS_PER_FLOW;
use crate::resources::group_member::pods::all_containers;

/// Builds the flows that let a pod accept unencrypted NodePort and LoadBalancer traffic from nodes.
///
/// The flows cover only the pod ports that such Services expose. `networks` holds the CIDRs of the
/// traffic rules. A node address is included only if it lies in one of them. At most
/// `MAX_NETWORKS_PER_FLOW` node addresses are included.
pub fn build_node_port_bypass_flows<'a>(
    pod: &Pod,
    services: impl IntoIterator<Item = &'a Service>,
    networks: &[IpNet],
    nodes: impl FnOnce() -> Vec<IpAddr>,
) -> Vec<Flow> {
    let mut exposed: BTreeMap<ServiceProtocol, BTreeSet<u16>> = BTreeMap::new();
    for (protocol, port) in services.into_iter().flat_map(|it| exposed_ports(pod, it)) {
        exposed.entry(protocol).or_default().insert(port);
    }
    if exposed.is_empty() || networks.is_empty() {
        return Vec::new();
    }
    let mut sources = BTreeSet::new();
    for node in nodes() {
        if sources.len() < MAX_NETWORKS_PER_FLOW && networks.iter().any(|it| it.contains(&node)) {
            sources.insert(IpNet::from(node));
        }
    }
    let mut flows = Vec::new();
    for network in IpNet::aggregate(&Vec::from_iter(sources)) {
        for (protocol, ports) in &exposed {
            flows.push(Flow {
                name: format!("node-ports.{}", flows.len()),
                action: None,
                protocol: match protocol {
                    ServiceProtocol::Tcp => Protocol::Tcp,
                    ServiceProtocol::Udp => Protocol::Udp,
                    // Skip SCTP, because a `Flow` cannot match SCTP ports.
                    ServiceProtocol::Sctp => continue,
                },
                protocol_number: None,
                source: None,
                destination: Some(Cidr(network.to_string())),
                source_ports: ports.iter().map(|it| PortRange(it.to_string())).collect(),
                destination_ports: Vec::new(),
            });
        }
    }
    flows
}

/// Returns the pod ports that `service` exposes outside the cluster through the nodes' SNAT.
///
/// With `externalTrafficPolicy: Local`, nodes apply no SNAT, so the result is empty.
fn exposed_ports(pod: &Pod, service: &Service) -> Vec<(ServiceProtocol, u16)> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let is_external = matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"))
        || spec.external_ips.as_ref().is_some_and(|it| !it.is_empty());
    let keeps_source = spec.external_traffic_policy.as_deref() == Some("Local");
    let selector = spec.selector.as_ref().filter(|it| !it.is_empty());
    let selects =
        selector.is_some_and(|it| labels::contains_all(labels::get_all(&pod.metadata), it));
    if !is_external || keeps_source || !selects {
        return Vec::new();
    }
    let declared: Vec<_> =
        all_containers(pod).flat_map(|it| &it.ports).flatten().cloned().collect();
    let ports = spec.ports.iter().flatten().filter_map(|port| {
        let target = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));
        Some((parse_protocol(port.protocol.as_deref())?, resolve_port(&target, &declared)?))
    });
    ports.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn flows(mut spec: Value, app: &str) -> Vec<String> {
        let pod = json!({
            "metadata": { "labels": { "app": "web" } },
            "spec": { "containers": [{ "name": "main", "ports": [{ "name": "http", "containerPort": 8080 }] }] },
        });
        spec["selector"] = json!({ "app": app });
        spec["ports"] =
            json!([{ "port": 80, "targetPort": "http" }, { "port": 53, "protocol": "UDP" }]);
        let pod = serde_json::from_value(pod).expect("a pod");
        let service = serde_json::from_value(json!({ "spec": spec })).expect("a Service");
        let networks = ["10.244.0.0/16".parse().expect("a network")];
        let nodes = || vec![[192, 0, 2, 1].into(), [10, 244, 1, 1].into()];
        let describe = |it: Flow| {
            format!(
                "{:?} {} {}",
                it.protocol,
                it.source_ports[0].0,
                it.destination.expect("a node").0
            )
        };
        build_node_port_bypass_flows(&pod, [&service], &networks, nodes)
            .into_iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn opens_only_exposed_ports_to_covered_nodes() {
        for spec in [
            json!({ "type": "NodePort" }),
            json!({ "type": "LoadBalancer" }),
            json!({ "externalIPs": ["192.0.2.9"] }),
        ] {
            assert_eq!(
                flows(spec.clone(), "web"),
                ["Tcp 8080 10.244.1.1/32", "Udp 53 10.244.1.1/32"]
            );
            assert!(flows(spec, "other").is_empty());
        }
        for spec in [
            json!({ "type": "ClusterIP" }),
            json!({ "type": "NodePort", "externalTrafficPolicy": "Local" }),
        ] {
            assert!(flows(spec, "web").is_empty());
        }
    }
}
