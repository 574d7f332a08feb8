//! Tests which connections the resolved NetworkPolicies allow.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::member_config::network_policies::{Allowed, NetworkPolicies};
use crds::services::ServiceProtocol;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use operator_core::network_policies::{Labels, PolicyPod, allowed, depends_on, for_the_network};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Matrix {
    pods: BTreeMap<String, PodFacts>,
    connections: BTreeMap<char, String>,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct PodFacts {
    labels: Labels,
    ports: BTreeMap<String, u16>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    passes: String,
    specs: Vec<Value>,
}

fn pod(name: &str, facts: &PodFacts) -> Pod {
    let ports = facts.ports.iter();
    let ports: Vec<Value> = ports
        .map(|(name, port)| json!({ "name": name, "containerPort": port }))
        .collect();
    let pod = json!({
        "metadata": { "name": name, "namespace": "shop", "labels": facts.labels },
        "spec": { "containers": [{ "name": "main", "ports": ports }] },
    });
    serde_json::from_value(pod).expect("a pod")
}

fn policy(name: &str, spec: &Value) -> NetworkPolicy {
    let policy = json!({ "metadata": { "name": name, "namespace": "shop" }, "spec": spec });
    serde_json::from_value(policy).expect("a policy")
}

/// Returns whether one direction's `rules` allow a connection with `peer`.
fn passes(
    side: Option<&Vec<Allowed>>,
    other: IpAddr,
    protocol: ServiceProtocol,
    port: u16,
) -> bool {
    let fits = |allowed: &Allowed| {
        let within = |networks: &[ipnet::IpNet]| networks.iter().any(|it| it.contains(&other));
        let ends = allowed.networks.is_empty() || within(&allowed.networks);
        let ports = allowed.ports.is_empty()
            || allowed.ports.iter().any(|ports| {
                let at = ports.ports.as_ref();
                ports.protocol == protocol && at.is_none_or(|ports| ports.0.contains(&port))
            });
        ends && !within(&allowed.except) && ports
    };
    side.is_none_or(|side| side.iter().any(fits))
}

#[test]
fn members_decide_as_the_policies_say() {
    let text = include_str!("../network-policies.yaml");
    let matrix: Matrix = serde_saphyr::from_str(text).expect("the cases");
    assert!(matrix.cases.len() > 30);
    let pods: Vec<(String, Pod, [IpAddr; 1])> = matrix
        .pods
        .iter()
        .zip(1..)
        .map(|((name, facts), number)| {
            (
                name.clone(),
                pod(name, facts),
                [IpAddr::from([10, 0, 0, number])],
            )
        })
        .collect();
    let namespace = &Labels::from([("team".to_owned(), "a".to_owned())]);
    let members: Vec<PolicyPod<'_>> = pods
        .iter()
        .map(|(_, pod, addresses)| PolicyPod {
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
                .any(|it| depends_on(member.pod, it, "shop", namespace))
            {
                assert_eq!(
                    allowed(*member, &policies, &[]),
                    allowed(*member, &policies, &members),
                    "{}",
                    case.name
                );
            }
        }
        let of: BTreeMap<&str, (IpAddr, NetworkPolicies)> = pods
            .iter()
            .zip(&members)
            .map(|((name, _, [address]), member)| {
                (
                    name.as_str(),
                    (*address, allowed(*member, &policies, &members)),
                )
            })
            .collect();
        let end = |name: &str| match of.get(name) {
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
            let ((from, sender), (to, receiver)) = (end(from), end(to));
            passes(sender.egress.as_ref(), to, protocol, port)
                && passes(receiver.ingress.as_ref(), from, protocol, port)
        });
        let passing: String = passing.map(|(letter, _)| *letter).collect();
        assert_eq!(passing, case.passes, "{}", case.name);
    }
}

#[test]
fn the_network_gets_a_policy_that_closes_nothing_and_lets_encrypted_packets_through() {
    let spec = json!({ "podSelector": { "matchLabels": { "app": "db" } }, "egress": [{}] });
    let beside = for_the_network(&policy("db", &spec)).expect("a companion policy");
    let beside = serde_json::to_value(beside).expect("JSON");
    assert_eq!(beside["metadata"]["name"], "getvpn-db");
    let spec = &beside["spec"];
    let pods = json!({ "matchLabels": { "app": "db", "getvpn.dev/role": "member" } });
    assert_eq!(spec["podSelector"], pods);
    assert_eq!(spec["policyTypes"], json!(["Ingress", "Egress"]));
    let esp = json!([{ "protocol": "UDP", "port": 4500 }]);
    assert_eq!(spec["ingress"], json!([{ "ports": esp }]));
    assert_eq!(spec["egress"][0], json!({ "ports": esp }));
    let beside = serde_json::from_value(beside).expect("a policy");
    assert_eq!(
        for_the_network(&beside),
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
    let members = [0, 1].map(|index| PolicyPod {
        pod: &pods[index].0,
        addresses: &addresses[index],
        namespace: &pods[index].1,
    });
    let admitted = |peer| {
        let spec = json!({ "podSelector": {}, "ingress": [{ "from": [peer] }] });
        let ingress = allowed(members[0], [&policy("p", &spec)], &members).ingress;
        addresses.map(|[from]| passes(ingress.as_ref(), from, ServiceProtocol::Tcp, 80))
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
