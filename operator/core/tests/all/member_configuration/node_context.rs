//! Tests how probe sources, DNS servers and Service destinations are derived from Nodes, Pods and
//! Services.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use operator_core::pods::node_context::{
    kubelet_probe_source_addresses, name_servers, parse_next_hops, pod_location_for_node,
    probe_ports, service_destinations,
};
use serde_json::{Value, json};

use super::fixture::address;

fn node() -> Node {
    serde_json::from_value(json!({
        "metadata": {
            "name": "node-1",
            "labels": { "topology.kubernetes.io/zone": "a" },
            "annotations": { "network.cilium.io/ipv4-cilium-host": "10.0.1.7", "other": "10.0.1.8" },
        },
        "spec": { "podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24", "fd00:1::/64"] },
        "status": { "addresses": [
            { "type": "Hostname", "address": "node-1" },
            { "type": "InternalIP", "address": "192.0.2.1" },
        ] },
    }))
    .expect("a Node")
}

#[test]
fn probes_come_from_the_nodes_own_addresses_and_never_from_a_pod() {
    assert_eq!(
        kubelet_probe_source_addresses(&node(), &[], &|_| false),
        ["10.0.1.7", "10.244.1.1", "192.0.2.1", "fd00:1::1"].map(address)
    );
    let pod_address = address("10.244.1.1");
    assert!(
        !kubelet_probe_source_addresses(&node(), &[], &|candidate| candidate == pod_address)
            .contains(&pod_address)
    );
    let location = pod_location_for_node(&node());
    assert_eq!((location.node.as_str(), location.zone.as_deref()), ("node-1", Some("a")));
    assert_eq!(location.node_addresses, [address("192.0.2.1")]);
}

#[test]
fn uses_next_hops_as_probe_sources_without_cni_annotations() {
    let mut node = node();
    node.metadata.annotations = None;
    let router = parse_next_hops("10.0.0.148, fe80::1,169.254.1.1,127.0.0.1,0.0.0.0,ff02::1,none");
    assert_eq!(router, [address("10.0.0.148")]);
    assert!(kubelet_probe_source_addresses(&node, &router, &|_| false).contains(&router[0]));
    let is_pod = |candidate| candidate == router[0];
    assert!(!kubelet_probe_source_addresses(&node, &router, &is_pod).contains(&router[0]));
    let many: Vec<String> = (1..100).map(|last| format!("192.0.2.{last}")).collect();
    assert!(parse_next_hops(&many.join(",")).len() < 10);
}

#[test]
fn on_ovn_kubernetes_probes_come_from_the_second_address_of_the_nodes_network() {
    for subnets in [
        r#"{"default":"10.128.2.0/23","blue":"10.9.0.0/24"}"#,
        r#"{"default":["10.128.2.0/23","fd01:0:0:3::/64"]}"#,
    ] {
        let node: Node = serde_json::from_value(json!({
            "metadata": { "annotations": { "k8s.ovn.org/node-subnets": subnets } },
        }))
        .expect("a Node");
        let found = kubelet_probe_source_addresses(&node, &[], &|_| false);
        let known = ["10.128.2.2", "fd01:0:0:3::2"].map(address);
        assert_eq!(found, known[..found.len()], "{subnets}");
        assert!(!found.is_empty(), "{subnets}");
    }
}

#[test]
fn probe_ports_cover_all_probes_and_hooks_except_exec() {
    let pod: Pod = serde_json::from_value(json!({ "spec": {
        "initContainers": [{ "name": "side", "startupProbe": { "tcpSocket": { "port": 7000 } } }],
        "containers": [
            {
                "name": "app",
                "ports": [{ "name": "web", "containerPort": 8080 }],
                "readinessProbe": { "httpGet": { "path": "/", "port": "web" } },
                "livenessProbe": { "grpc": { "port": 9090 } },
                "startupProbe": { "exec": { "command": ["true"] } },
                "lifecycle": { "preStop": { "httpGet": { "path": "/stop", "port": 8081 } } },
            },
            { "name": "other", "livenessProbe": { "httpGet": { "port": "unknown" } }, "readinessProbe": { "httpGet": { "port": "8082" } } },
        ],
    } }))
    .expect("a Pod");
    assert_eq!(probe_ports(&pod), [7000, 8080, 8081, 8082, 9090]);
    assert_eq!(probe_ports(&Pod::default()), Vec::<u16>::new());
}

#[test]
fn name_servers_follow_dns_policy() {
    let cluster = [address("10.96.0.10")];
    let servers = |spec: Value| {
        let mut spec = spec;
        spec["containers"] = json!([]);
        let pod: Pod = serde_json::from_value(json!({ "spec": spec })).expect("a Pod");
        name_servers(&pod, &cluster)
    };
    let own = json!({ "nameservers": ["192.0.2.53"] });
    assert_eq!(servers(json!({})), cluster);
    assert_eq!(
        servers(json!({ "dnsPolicy": "ClusterFirst", "dnsConfig": own })),
        ["10.96.0.10", "192.0.2.53"].map(address)
    );
    assert_eq!(servers(json!({ "dnsPolicy": "None", "dnsConfig": own })), [address("192.0.2.53")]);
    assert_eq!(servers(json!({ "dnsPolicy": "Default" })), Vec::<IpAddr>::new());
}

#[test]
fn service_destinations_include_cluster_ips_and_endpoints() {
    let service: Service = serde_json::from_value(json!({
        "metadata": { "name": "kubernetes" },
        "spec": { "clusterIPs": ["10.96.0.1"], "ports": [{ "port": 443 }] },
    }))
    .expect("a Service");
    let slice = |name: &str, endpoint: &str| -> EndpointSlice {
        serde_json::from_value(json!({
            "metadata": { "labels": { "kubernetes.io/service-name": name } },
            "addressType": "IPv4",
            "endpoints": [{ "addresses": [endpoint] }],
            "ports": [{ "port": 6443 }],
        }))
        .expect("an EndpointSlice")
    };
    let own = slice("kubernetes", "192.0.2.9");
    let other = slice("else", "192.0.2.8");
    assert_eq!(
        service_destinations(&service, &[&own, &other]),
        [(address("10.96.0.1"), 443), (address("192.0.2.9"), 6443)]
    );
}
