//! Tests the pod queries for `bypassPods` and the flows generated from the pods' addresses.

use std::net::IpAddr;

use crds::v1alpha1::{GroupMember, PodFlow};
use operator_core::pods::bypass_pods::{
    Labels, convert_bypass_pods_to_cidrs, selects_namespace, selects_pod,
};
use serde_json::{Value, json};

use crate::support::{load, member};

fn select(flow: Value) -> Vec<String> {
    let flow: PodFlow = serde_json::from_value(flow).expect("a flow");
    let labels = |pairs: &[(&str, &str)]| -> Labels {
        let pairs = pairs.iter();
        pairs.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    };
    let edge = labels(&[("kubernetes.io/metadata.name", "edge"), ("tier", "front")]);
    let shop = labels(&[("kubernetes.io/metadata.name", "shop")]);
    let all = [("edge", &edge), ("shop", &shop)];
    let pods = [
        ("ingress", labels(&[("app", "ingress"), ("tier", "c")])),
        ("old", labels(&[("app", "ingress"), ("old", "")])),
        ("a", labels(&[("app", "ingress"), ("tier", "a")])),
        ("web", labels(&[("app", "web")])),
    ];
    let pods = pods.iter().filter(|(_, labels)| selects_pod(&flow, labels));
    let pods = pods.map(|(name, _)| *name).collect::<Vec<_>>().join(",");
    all.iter()
        .filter(|(name, labels)| selects_namespace(&flow, "shop", name, labels))
        .map(|(name, _)| format!("{name}: {pods}"))
        .collect()
}

#[test]
fn selectors_follow_network_policy_semantics() {
    let pods = json!({
        "matchLabels": { "app": "ingress" },
        "matchExpressions": [
            { "key": "tier", "operator": "NotIn", "values": ["a", "b"] },
            { "key": "old", "operator": "DoesNotExist" },
        ],
    });
    let selected = "ingress";
    assert_eq!(select(json!({ "name": "a", "podSelector": pods })), [format!("shop: {selected}")]);
    let namespaces = |selector: Value| {
        select(json!({ "name": "a", "namespaceSelector": selector, "podSelector": pods }))
    };
    let edge = [format!("edge: {selected}")];
    let by_name = json!({ "matchLabels": { "kubernetes.io/metadata.name": "edge" } });
    assert_eq!(namespaces(by_name), edge);
    for (expression, expected) in [
        (json!({ "key": "tier", "operator": "Exists" }), 1),
        (json!({ "key": "tier", "operator": "In", "values": ["front"] }), 1),
        (json!({ "key": "tier", "operator": "NotIn", "values": ["back"] }), 2),
        (json!({ "key": "none", "operator": "DoesNotExist" }), 2),
        (json!({ "key": "none", "operator": "Exists" }), 0),
    ] {
        let actual = namespaces(json!({ "matchExpressions": [expression] })).len();
        assert_eq!(actual, expected, "{expression}");
    }
    let whole_namespace =
        json!({ "name": "a", "namespaceSelector": { "matchLabels": { "tier": "front" } } });
    assert_eq!(select(whole_namespace), ["edge: ingress,old,a,web"]);
}

fn flows(peers: &[&[&str]]) -> Value {
    let text = member(
        "web",
        "data",
        "  bypass: [{ name: own }]\n  bypassPods: [{ name: in, podSelector: { matchLabels: { a: b } }, protocol: TCP, sourcePorts: ['8080'] }]\n",
    );
    let objects = load(&text);
    let member: &GroupMember = objects.members.first().expect("a GroupMember");
    let address = |text: &&str| text.parse::<IpAddr>().expect("an address");
    let peers: Vec<Vec<IpAddr>> =
        peers.iter().map(|peers| peers.iter().map(address).collect()).collect();
    json!(convert_bypass_pods_to_cidrs(member, &peers).spec.bypass)
}

#[test]
fn generates_flows_only_for_resolved_pod_addresses() {
    let flow = |number: u8, destination: &str| {
        json!({
            "name": format!("in.{number}"),
            "protocol": "TCP",
            "destination": destination,
            "sourcePorts": ["8080"],
        })
    };
    let own = json!({ "name": "own", "protocol": "Any" });
    assert_eq!(flows(&[&[]]), json!([own]));
    let found = flows(&[&["fd00::9", "10.0.0.5", "10.0.0.4", "10.0.0.7"]]);
    let expected = [flow(0, "10.0.0.4/31"), flow(1, "10.0.0.7/32"), flow(2, "fd00::9/128")];
    assert_eq!(found, json!([own, expected[0], expected[1], expected[2]]));
}
