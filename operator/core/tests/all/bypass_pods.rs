//! Tests the pod queries for `bypassPods` and the flows generated from the pods' addresses.

use std::net::IpAddr;

use crds::v1alpha1::{GroupMember, PodFlow};
use operator_core::bypass_pods::{Labels, questions, written_out};
use serde_json::{Value, json};

use crate::support::{load, member};

fn asked(flow: Value) -> Vec<String> {
    let flow: PodFlow = serde_json::from_value(flow).expect("a flow");
    let labels = |pairs: &[(&str, &str)]| -> Labels {
        let pairs = pairs.iter();
        pairs
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    };
    let edge = labels(&[("kubernetes.io/metadata.name", "edge"), ("tier", "front")]);
    let shop = labels(&[("kubernetes.io/metadata.name", "shop")]);
    let all = [("edge", &edge), ("shop", &shop)];
    let questions = questions(&flow, "shop", all).into_iter();
    questions
        .map(|question| format!("{}: {}", question.namespace, question.selector))
        .collect()
}

#[test]
fn selectors_mean_what_they_mean_in_a_network_policy() {
    let pods = json!({
        "matchLabels": { "app": "ingress" },
        "matchExpressions": [
            { "key": "tier", "operator": "NotIn", "values": ["a", "b"] },
            { "key": "old", "operator": "DoesNotExist" },
        ],
    });
    let written = "app=ingress,tier notin (a,b),!old";
    assert_eq!(
        asked(json!({ "name": "a", "podSelector": pods })),
        [format!("shop: {written}")]
    );
    let namespaces = |selector: Value| {
        asked(json!({ "name": "a", "namespaceSelector": selector, "podSelector": pods }))
    };
    let edge = [format!("edge: {written}")];
    let by_name = json!({ "matchLabels": { "kubernetes.io/metadata.name": "edge" } });
    assert_eq!(namespaces(by_name), edge);
    for (expression, found) in [
        (json!({ "key": "tier", "operator": "Exists" }), 1),
        (
            json!({ "key": "tier", "operator": "In", "values": ["front"] }),
            1,
        ),
        (
            json!({ "key": "tier", "operator": "NotIn", "values": ["back"] }),
            2,
        ),
        (json!({ "key": "none", "operator": "DoesNotExist" }), 2),
        (json!({ "key": "none", "operator": "Exists" }), 0),
    ] {
        let found_now = namespaces(json!({ "matchExpressions": [expression] })).len();
        assert_eq!(found_now, found, "{expression}");
    }
    let whole = json!({ "name": "a", "namespaceSelector": { "matchLabels": { "tier": "front" } } });
    assert_eq!(asked(whole), ["edge: "]);
}

fn flows(ends: &[&[&str]]) -> Value {
    let text = member(
        "web",
        "data",
        "  bypass: [{ name: own }]\n  bypassPods: [{ name: in, podSelector: { matchLabels: { a: b } }, protocol: TCP, sourcePorts: ['8080'] }]\n",
    );
    let objects = load(&text);
    let member: &GroupMember = objects.members.first().expect("a GroupMember");
    let address = |text: &&str| text.parse::<IpAddr>().expect("an address");
    let ends: Vec<Vec<IpAddr>> = ends
        .iter()
        .map(|ends| ends.iter().map(address).collect())
        .collect();
    json!(written_out(member, &ends).spec.bypass)
}

#[test]
fn a_flow_is_written_for_the_addresses_of_its_pods_and_for_nothing_without_any() {
    let of = |number: u8, destination: &str| {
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
    let wanted = [
        of(0, "10.0.0.4/31"),
        of(1, "10.0.0.7/32"),
        of(2, "fd00::9/128"),
    ];
    assert_eq!(found, json!([own, wanted[0], wanted[1], wanted[2]]));
}
