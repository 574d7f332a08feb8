//! Tests which connections the resolved NetworkPolicies allow.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::feed::FlowDirection;
use crds::member_config::network_policies::NetworkPolicies;
use crds::services::ServiceProtocol;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use operator_core::pods::network_policies::{
    IpBlocks, Labels, NamespacePolicies, OperatorPods, PodPolicies, VpnTrafficPolicyOptions,
    build_vpn_traffic_policy, to_address_rules,
};
use operator_core::workload::{Identity, Workload};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::{association, group, load, member, permit};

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
    let ports: Vec<Value> =
        ports.map(|(name, port)| json!({ "name": name, "containerPort": port })).collect();
    let pod = json!({
        "metadata": { "name": name, "namespace": "shop", "labels": test_pod.labels },
        "spec": { "containers": [{ "name": "main", "ports": ports }] },
    });
    serde_json::from_value(pod).expect("a pod")
}

/// Returns `pod` as a member with the address 10.0.0.`host`.
fn identity(mut pod: Pod, host: u8) -> Identity {
    pod.metadata
        .annotations
        .get_or_insert_default()
        .insert(crds::node_member::ANNOTATION.to_owned(), String::new());
    Identity { addresses: vec![IpAddr::from([10, 0, 0, host])], ..Workload::from_pod(pod).identity }
}

fn policy(name: &str, spec: &Value) -> NetworkPolicy {
    let policy = json!({ "metadata": { "name": name, "namespace": "shop" }, "spec": spec });
    serde_json::from_value(policy).expect("a policy")
}

#[derive(Clone, Copy)]
struct Peer<'a> {
    pod: &'a Identity,
    namespace: &'a Labels,
}

fn with_addresses(policies: PodPolicies, members: &[Peer<'_>]) -> Option<NetworkPolicies> {
    let resolved = policies.with_addresses(
        |selector| {
            let list =
                |peer: &Peer<'_>| selector.list(peer.pod, &peer.pod.addresses, peer.namespace);
            to_address_rules(members.iter().flat_map(list)).into()
        },
        || members.iter().flat_map(|peer| peer.pod.addresses.clone()).collect(),
    );
    resolved.ok()
}

fn resolve<'a>(
    local: Peer<'_>,
    policies: impl IntoIterator<Item = &'a NetworkPolicy>,
    members: &[Peer<'_>],
) -> NetworkPolicies {
    let policies = PodPolicies::new(local.pod, policies, IpBlocks::AllAddresses);
    with_addresses(policies.expect("small policies"), members).expect("few peers")
}

#[test]
fn resolved_policies_match_expected_connectivity() {
    let text = include_str!("../network-policies.yaml");
    let matrix: Matrix = serde_saphyr::from_str(text).expect("the cases");
    assert!(matrix.cases.len() > 30);
    let pods: Vec<(String, Identity, [IpAddr; 1])> = matrix
        .pods
        .iter()
        .zip(1..)
        .map(|((name, test_pod), number)| {
            (
                name.clone(),
                identity(pod(name, test_pod), number),
                [IpAddr::from([10, 0, 0, number])],
            )
        })
        .collect();
    let namespace = &Labels::from([("team".to_owned(), "a".to_owned())]);
    let members: Vec<Peer<'_>> = pods.iter().map(|(_, pod, _)| Peer { pod, namespace }).collect();
    for case in &matrix.cases {
        let policies: Vec<NetworkPolicy> =
            case.specs.iter().map(|spec| policy("p", spec)).collect();
        for member in &members {
            let named = PodPolicies::new(member.pod, &policies, IpBlocks::AllAddresses);
            let served = NamespacePolicies::new("shop", &policies).lists_for(&member.pod.labels);
            let named = named.expect("small policies").rules;
            let mut lists = named.rules().filter_map(|rule| rule.peer_list);
            assert!(lists.all(|list| served.contains(&list)), "{}", case.name);
        }
        let by_pod: BTreeMap<&str, (IpAddr, NetworkPolicies)> = pods
            .iter()
            .zip(&members)
            .map(|((name, _, [address]), member)| {
                (name.as_str(), (*address, resolve(*member, &policies, &members)))
            })
            .collect();
        let endpoint = |name: &str| match by_pod.get(name) {
            Some((address, policies)) => (*address, policies.clone()),
            None => (name.parse().expect("an address"), NetworkPolicies::default()),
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
            sender.allows(FlowDirection::Outbound, to, protocol.number(), port)
                && receiver.allows(FlowDirection::Inbound, from, protocol.number(), port)
        });
        let passing: String = passing.map(|(letter, _)| *letter).collect();
        assert_eq!(passing, case.passes, "{}", case.name);
    }
}

/// Returns the options for the GroupMember in `manifests`.
fn options(manifests: &str) -> VpnTrafficPolicyOptions {
    let objects = load(manifests);
    VpnTrafficPolicyOptions::new(
        OperatorPods { namespace: "system", port: 10251 },
        &Vec::from_iter(&objects.members),
        &Vec::from_iter(&objects.groups),
        &Vec::from_iter(&objects.security_associations),
    )
}

fn group_with_rule(rule: &str) -> String {
    let allowed = "  allowedNamespaces: { from: Selector, names: [data] }\n";
    group("g", 1, allowed) + &association("a", "g", 1, &[rule], "") + &member("m", "g", "")
}

const BETWEEN_MEMBERS: &str = "name: r, action: Permit, between: Members";

#[test]
fn companion_policy_opens_only_getvpns_ports_in_known_namespaces() {
    let spec = json!({ "podSelector": { "matchLabels": { "app": "db" } }, "egress": [{}] });
    let options = options(&group_with_rule(BETWEEN_MEMBERS));
    let companion = build_vpn_traffic_policy(&policy("db", &spec), &options).expect("a policy");
    assert_eq!(build_vpn_traffic_policy(&companion, &options), None);
    let companion = json!(companion);
    assert_eq!(companion["metadata"]["name"], "getvpn-db");
    let spec = &companion["spec"];
    let pods = json!({ "matchLabels": { "app": "db", "getvpn.dev/role": "member" } });
    assert_eq!(spec["podSelector"], pods);
    assert_eq!(spec["policyTypes"], json!(["Ingress", "Egress"]));
    let items = |list: &serde_json::Value| list.as_array().expect("a list").clone();
    for (side, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in items(&spec[side]) {
            assert!(items(&rule["ports"]).iter().all(|it| it["port"].is_number()), "{rule}");
            for peer in items(&rule[peers]) {
                assert!(peer["namespaceSelector"].to_string().contains("metadata.name"), "{rule}");
            }
        }
    }
    assert!(spec["egress"][0]["to"].to_string().contains("\"data\""));
}

#[test]
fn companion_policy_admits_esp_from_anywhere_if_hosts_may_be_members() {
    let rule = &permit("r", "10.0.0.0/8");
    let companion =
        build_vpn_traffic_policy(&policy("db", &json!({})), &options(&group_with_rule(rule)));
    let esp = json!({ "ports": [{ "protocol": "UDP", "port": 4500 }] });
    assert_eq!(json!(companion)["spec"]["ingress"][0], esp);
}

/// Resolves `policy` for one of two pods, which have the addresses 10.0.0.1 and 10.0.0.2.
fn resolve_egress(policy: &NetworkPolicy, ip_blocks: IpBlocks) -> Option<NetworkPolicies> {
    let labels = json!({ "getvpn.dev/role": "member" });
    let pod = json!({ "metadata": { "namespace": "data", "labels": labels } });
    let pod: Pod = serde_json::from_value(pod).expect("a pod");
    let namespace = &Labels::from([("kubernetes.io/metadata.name".to_owned(), "data".to_owned())]);
    let pods = [1, 2].map(|host| identity(pod.clone(), host));
    let members = pods.each_ref().map(|pod| Peer { pod, namespace });
    with_addresses(PodPolicies::new(members[0].pod, [policy], ip_blocks).ok()?, &members)
}

#[test]
fn companion_policy_allows_nothing_inside_esp() {
    let deny = policy("deny", &json!({ "policyTypes": ["Egress"] }));
    let companion = build_vpn_traffic_policy(&deny, &options(&group_with_rule(BETWEEN_MEMBERS)));
    let allowed = resolve_egress(&companion.expect("a policy"), IpBlocks::AllAddresses);
    assert_eq!(allowed.expect("rules").egress, Some(Vec::new()));
}

#[test]
fn ip_block_matches_no_member_on_cilium() {
    let member = IpAddr::from([10, 0, 0, 2]);
    let host = IpAddr::from([192, 0, 2, 1]);
    let spec = json!({ "egress": [{ "to": [{ "ipBlock": { "cidr": "0.0.0.0/0" } }] }] });
    for (ip_blocks, expected) in [
        (IpBlocks::AllAddresses, [true, true]),
        (IpBlocks::ExceptMembers, [false, true]),
        (IpBlocks::Nothing, [false, false]),
    ] {
        let allowed = resolve_egress(&policy("p", &spec), ip_blocks).expect("rules");
        assert_eq!(
            [member, host].map(|it| allowed.allows(FlowDirection::Outbound, it, 6, 80)),
            expected
        );
    }
}

#[test]
fn policies_beyond_the_budget_are_refused() {
    for (size, fits) in [(100, true), (200, false)] {
        let to = (0..size).map(|it| json!({ "ipBlock": { "cidr": format!("192.0.2.{it}/32") } }));
        let ports = (1..=size).map(|it| json!({ "port": it }));
        let rule = json!({ "to": to.collect::<Vec<_>>(), "ports": ports.collect::<Vec<_>>() });
        let allowed =
            resolve_egress(&policy("p", &json!({ "egress": [rule] })), IpBlocks::AllAddresses);
        assert_eq!(allowed.is_some(), fits);
    }
}

#[test]
fn a_peer_without_a_namespace_selector_is_in_the_policys_namespace() {
    let pods = ["shop", "data"].map(|namespace| {
        let metadata = json!({ "namespace": namespace, "labels": { "app": "web" } });
        let pod: Pod = serde_json::from_value(json!({ "metadata": metadata })).expect("a pod");
        (pod, Labels::from([("name".to_owned(), namespace.to_owned())]))
    });
    let identities = [identity(pods[0].0.clone(), 1), identity(pods[1].0.clone(), 2)];
    let members = [0, 1].map(|index| Peer { pod: &identities[index], namespace: &pods[index].1 });
    let admitted = |peer| {
        let spec = json!({ "podSelector": {}, "ingress": [{ "from": [peer] }] });
        let allowed = resolve(members[0], [&policy("p", &spec)], &members);
        identities
            .each_ref()
            .map(|from| allowed.allows(FlowDirection::Inbound, from.addresses[0], 6, 80))
    };
    let web = json!({ "matchLabels": { "app": "web" } });
    assert_eq!(admitted(json!({ "podSelector": web })), [true, false]);
    let data = json!({ "matchLabels": { "name": "data" } });
    assert_eq!(admitted(json!({ "namespaceSelector": data })), [false, true]);
    assert_eq!(admitted(json!({ "namespaceSelector": {}, "podSelector": web })), [true, true]);
}

#[test]
fn companion_policy_excludes_members_and_admits_external_key_servers() {
    let external = group(
        "g",
        1,
        "  externalKeyServers: { protocol: GDOI, addresses: [192.0.2.1] }\n  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: psk } }\n",
    );
    let mut options = options(&(external + &member("m", "g", "")));
    options.excluded_members = vec!["db".to_owned()];
    let deny = policy("deny", &json!({ "policyTypes": ["Ingress", "Egress"] }));
    let spec = &json!(build_vpn_traffic_policy(&deny, &options))["spec"];
    let excluded = json!([{ "key": "member.getvpn.dev/db", "operator": "DoesNotExist" }]);
    assert_eq!(spec["podSelector"]["matchExpressions"], excluded);
    assert_eq!(spec["ingress"][0]["ports"][2]["port"], 848);
    assert_eq!(spec["egress"][1]["to"][0]["ipBlock"]["cidr"], "192.0.2.1/32");
}
