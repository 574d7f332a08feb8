//! Tests which connections the resolved NetworkPolicies allow.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::member_config::network_policies::{Allowed, NetworkPolicies};
use crds::services::ServiceProtocol;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use operator_core::network_policies::{
    Labels, NetworkPolicyPodInfo, VpnTrafficPolicyOptions, build_vpn_traffic_policy,
    compute_allowed_traffic, depends_on_namespace,
};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Matrix {
    pods: BTreeMap<String, TestPod>,
    connections: BTreeMap<char, String>,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct TestPod {
    labels: Labels,
    ports: BTreeMap<String, u16>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    passes: String,
    specs: Vec<Value>,
}

fn pod(name: &str, test_pod: &TestPod) -> Pod {
    let ports = test_pod.ports.iter();
    let ports: Vec<Value> = ports
        .map(|(name, port)| json!({ "name": name, "containerPort": port }))
        .collect();
    let pod = json!({
        "metadata": { "name": name, "namespace": "shop", "labels": test_pod.labels },
        "spec": { "containers": [{ "name": "main", "ports": ports }] },
    });
    serde_json::from_value(pod).expect("a pod")
}

fn policy(name: &str, spec: &Value) -> NetworkPolicy {
    let policy = json!({ "metadata": { "name": name, "namespace": "shop" }, "spec": spec });
    serde_json::from_value(policy).expect("a policy")
}

/// Returns whether one direction's `rules` allow a connection with `peer`.
fn allows_connection(
    rules: Option<&Vec<Allowed>>,
    peer: IpAddr,
    protocol: ServiceProtocol,
    port: u16,
) -> bool {
    let matches = |allowed: &Allowed| {
        let within = |networks: &[ipnet::IpNet]| networks.iter().any(|it| it.contains(&peer));
        let peer_matches = allowed.networks.is_empty() || within(&allowed.networks);
        let ports = allowed.ports.is_empty()
            || allowed.ports.iter().any(|ports| {
                let range = ports.ports.as_ref();
                ports.protocol == protocol && range.is_none_or(|ports| ports.0.contains(&port))
            });
        peer_matches && !within(&allowed.except) && ports
    };
    rules.is_none_or(|rules| rules.iter().any(matches))
}

#[test]
fn resolved_policies_match_expected_connectivity() {
    let text = include_str!("../network-policies.yaml");
    let matrix: Matrix = serde_saphyr::from_str(text).expect("the cases");
    assert!(matrix.cases.len() > 30);
    let pods: Vec<(String, Pod, [IpAddr; 1])> = matrix
        .pods
        .iter()
        .zip(1..)
        .map(|((name, test_pod), number)| {
            (
                name.clone(),
                pod(name, test_pod),
                [IpAddr::from([10, 0, 0, number])],
            )
        })
        .collect();
    let namespace = &Labels::from([("team".to_owned(), "a".to_owned())]);
    let members: Vec<NetworkPolicyPodInfo<'_>> = pods
        .iter()
        .map(|(_, pod, addresses)| NetworkPolicyPodInfo {
            pod,
            addresses,
            namespace,
        })
        .collect();
    for case in &matrix.cases {
        let policies: Vec<NetworkPolicy> =
            case.specs.iter().map(|spec| policy("p", spec)).collect();
        for member in &members {
            // The operator omits the member pods of namespaces that no policy depends on, so
            // omitting them must not change the result.
            if !policies
                .iter()
                .any(|it| depends_on_namespace(member.pod, it, "shop", namespace))
            {
                assert_eq!(
                    compute_allowed_traffic(*member, &policies, &[]),
                    compute_allowed_traffic(*member, &policies, &members),
                    "{}",
                    case.name
                );
            }
        }
        let by_pod: BTreeMap<&str, (IpAddr, NetworkPolicies)> = pods
            .iter()
            .zip(&members)
            .map(|((name, _, [address]), member)| {
                (
                    name.as_str(),
                    (
                        *address,
                        compute_allowed_traffic(*member, &policies, &members),
                    ),
                )
            })
            .collect();
        let endpoint = |name: &str| match by_pod.get(name) {
            Some((address, policies)) => (*address, policies.clone()),
            None => (
                name.parse().expect("an address"),
                NetworkPolicies::default(),
            ),
        };
        let passing = matrix.connections.iter().filter(|(_, connection)| {
            let words: Vec<&str> = connection.split(' ').collect();
            let [from, "to", to, protocol, port] = words[..] else {
                panic!("{connection}");
            };
            let protocol = match protocol {
                "TCP" => ServiceProtocol::Tcp,
                _ => ServiceProtocol::Udp,
            };
            let port = port.parse().expect("a port");
            let ((from, sender), (to, receiver)) = (endpoint(from), endpoint(to));
            allows_connection(sender.egress.as_ref(), to, protocol, port)
                && allows_connection(receiver.ingress.as_ref(), from, protocol, port)
        });
        let passing: String = passing.map(|(letter, _)| *letter).collect();
        assert_eq!(passing, case.passes, "{}", case.name);
    }
}

#[test]
fn companion_policy_allows_esp_without_isolating_more_pods() {
    let spec = json!({ "podSelector": { "matchLabels": { "app": "db" } }, "egress": [{}] });
    let companion =
        build_vpn_traffic_policy(&policy("db", &spec), &VpnTrafficPolicyOptions::default())
            .expect("a companion policy");
    let companion = serde_json::to_value(companion).expect("JSON");
    assert_eq!(companion["metadata"]["name"], "getvpn-db");
    let spec = &companion["spec"];
    let pods = json!({ "matchLabels": { "app": "db", "getvpn.dev/role": "member" } });
    assert_eq!(spec["podSelector"], pods);
    assert_eq!(spec["policyTypes"], json!(["Ingress", "Egress"]));
    let esp = json!([{ "protocol": "UDP", "port": 4500 }]);
    let rekeys = json!({ "protocol": "UDP", "port": 10848 });
    assert_eq!(spec["ingress"], json!([{ "ports": [esp[0], rekeys] }]));
    assert_eq!(spec["egress"][0], json!({ "ports": esp }));
    let companion = serde_json::from_value(companion).expect("a policy");
    assert_eq!(
        build_vpn_traffic_policy(&companion, &VpnTrafficPolicyOptions::default()),
        None,
        "a companion policy gets no companion"
    );
}

#[test]
fn a_peer_without_a_namespace_selector_is_in_the_policys_namespace() {
    let pods = ["shop", "data"].map(|namespace| {
        let metadata = json!({ "namespace": namespace, "labels": { "app": "web" } });
        let pod: Pod = serde_json::from_value(json!({ "metadata": metadata })).expect("a pod");
        (
            pod,
            Labels::from([("name".to_owned(), namespace.to_owned())]),
        )
    });
    let addresses = [1, 2].map(|last| [IpAddr::from([10, 0, 0, last])]);
    let members = [0, 1].map(|index| NetworkPolicyPodInfo {
        pod: &pods[index].0,
        addresses: &addresses[index],
        namespace: &pods[index].1,
    });
    let admitted = |peer| {
        let spec = json!({ "podSelector": {}, "ingress": [{ "from": [peer] }] });
        let ingress = compute_allowed_traffic(members[0], [&policy("p", &spec)], &members).ingress;
        addresses.map(|[from]| allows_connection(ingress.as_ref(), from, ServiceProtocol::Tcp, 80))
    };
    let web = json!({ "matchLabels": { "app": "web" } });
    assert_eq!(admitted(json!({ "podSelector": web })), [true, false]);
    let data = json!({ "matchLabels": { "name": "data" } });
    assert_eq!(
        admitted(json!({ "namespaceSelector": data })),
        [false, true]
    );
    assert_eq!(
        admitted(json!({ "namespaceSelector": {}, "podSelector": web })),
        [true, true]
    );
}

#[test]
fn companion_policy_excludes_members_and_admits_external_key_servers() {
    let options = VpnTrafficPolicyOptions {
        excluded_members: vec!["db".to_owned()],
        external_key_servers: vec![([192, 0, 2, 1], 848).into()],
    };
    let deny = policy("deny", &json!({ "policyTypes": ["Ingress", "Egress"] }));
    let spec = &json!(build_vpn_traffic_policy(&deny, &options))["spec"];
    let excluded = json!([{ "key": "member.getvpn.dev/db", "operator": "DoesNotExist" }]);
    assert_eq!(spec["podSelector"]["matchExpressions"], excluded);
    assert_eq!(spec["ingress"][0]["ports"][2]["port"], 848);
    assert_eq!(
        spec["egress"][3]["to"][0]["ipBlock"]["cidr"],
        "192.0.2.1/32"
    );
}
