//! Tests which policies of network plugins are found.

use std::collections::BTreeSet;

use crds::link::find_overlap;
use operator_core::migration::plugin_policies::{
    Dialect, NamespacePods, Opening, PluginPolicies, Scan,
};
use operator_core::objects::labels::Labels;
use operator_core::pods::network_policies::OperatorPods;
use serde_json::{Value, json};

use crate::index::parse;

/// Scans a cluster that serves `resource` only in the second version of its API group. Each object
/// is on a page of its own.
pub(crate) fn scan(resource: &str, objects: Option<&[Value]>) -> PluginPolicies {
    let (plural, group) = resource.split_once('.').expect("a resource");
    let mut scan = Scan::default();
    while let Some(request) = scan.next_request() {
        let uri = request.uri();
        if uri.path() == "/apis" {
            let served = json!({ "version": "v1", "resources": [{ "resource": plural }] });
            let versions = json!([{ "version": "v2", "resources": [] }, served]);
            let group = json!({ "metadata": { "name": group }, "versions": versions });
            scan.handle_response(&json!({ "items": [group] }));
        } else if let Some(objects) = objects {
            assert_eq!(uri.path(), format!("/apis/{group}/v1/{plural}"));
            let token = uri.to_string();
            let token = token.rsplit('=').next();
            let page = token.and_then(|token| token.parse().ok()).unwrap_or(0);
            let next = (page + 1 < objects.len()).then(|| (page + 1).to_string());
            let page = json!({ "metadata": { "continue": next }, "items": [objects[page]] });
            scan.handle_response(&page);
        } else {
            assert!(scan.handle_error_status(403));
        }
    }
    scan.finish()
}

#[test]
fn failed_discovery_stops_the_scan() {
    let mut scan = Scan::default();
    assert!(!scan.handle_error_status(503));
    assert!(scan.next_request().is_some(), "the scan is not complete");
}

/// Returns the reason and the message of the condition in `shop`. The group has `spec`.
fn evaluate(policies: &PluginPolicies, has_pod: bool, spec: Value) -> (&'static str, String) {
    evaluate_with(policies, has_pod, false, spec)
}

fn evaluate_with(
    policies: &PluginPolicies,
    has_pod: bool,
    has_network_policies: bool,
    mut spec: Value,
) -> (&'static str, String) {
    spec["groupID"] = json!(7);
    let step = spec.get("flowAnnouncements").map(|_| "Enforced");
    let status = json!({ "flowAnnouncements": step });
    let group = parse(json!({ "metadata": {}, "spec": spec, "status": status }));
    let pod = Labels::from([("app".to_owned(), "web".to_owned())]);
    let pods = NamespacePods {
        name: "shop",
        labels: Some(&Labels::from([("team".to_owned(), "a".to_owned())])),
        pods: BTreeSet::from_iter(has_pod.then_some(&pod)),
        peer_networks: vec!["10.7.0.0/16".parse().expect("a network")],
        may_have_pods: &|network| {
            find_overlap(&[parse(json!("10.1.0.0/16"))], &[*network]).is_some()
        },
        has_network_policies,
    };
    let condition = policies.build_condition(&group, &pods);
    condition.map_or_else(Default::default, |found| (found.reason, found.message))
}

/// Returns the policies that the condition names.
fn describe(policies: &PluginPolicies, has_pod: bool) -> Option<String> {
    let (_, message) = evaluate(policies, has_pod, json!({}));
    Some(message.split_once(": ")?.1.split_once(';')?.0.to_owned())
}

#[test]
fn a_policy_is_found_if_it_may_select_a_pod() {
    let labels = |key: &str, value: &str| json!({ "matchLabels": { key: value } });
    let web = labels("app", "web");
    let db = labels("app", "db");
    let team = labels("team", "a");
    let other_team = labels("team", "b");
    for (resource, selecting, other) in [
        (
            "globalnetworkpolicies.crd.projectcalico.org",
            json!({}),
            json!({ "selector": "app == 'db'" }),
        ),
        (
            "globalnetworkpolicies.projectcalico.org",
            json!({ "selector": "projectcalico.org/serviceaccount == 'x'", "namespaceSelector": "team == 'a'" }),
            json!({ "selector": "projectcalico.org/namespace == 'bank'" }),
        ),
        (
            "ciliumclusterwidenetworkpolicies.cilium.io",
            json!({ "endpointSelector": labels("k8s:io.kubernetes.pod.namespace", "shop") }),
            json!({ "nodeSelector": {} }),
        ),
        (
            "ciliumnetworkpolicies.cilium.io",
            json!({ "endpointSelector": labels("any:app", "web") }),
            json!({ "endpointSelector": labels("io.cilium.k8s.namespace.labels.team", "b") }),
        ),
        (
            "clusternetworkpolicies.crd.antrea.io",
            json!({ "egress": [{ "appliedTo": [{ "group": "any" }] }] }),
            json!({ "appliedTo": [{ "podSelector": db }, { "namespaceSelector": other_team }] }),
        ),
        (
            "adminnetworkpolicies.policy.networking.k8s.io",
            json!({ "subject": { "pods": { "namespaceSelector": team, "podSelector": web } } }),
            json!({ "subject": { "namespaces": { "matchExpressions": [{ "key": "team", "operator": "DoesNotExist" }] } } }),
        ),
        (
            "clusternetworkpolicies.networking.k8s.aws",
            json!({ "subject": { "namespaces": team }, "ingress": [{ "action": "Deny" }] }),
            json!({ "subject": { "namespaces": other_team }, "ingress": [{ "action": "Deny" }] }),
        ),
        (
            "applicationnetworkpolicies.networking.k8s.aws",
            json!({ "podSelector": web }),
            json!({ "podSelector": db }),
        ),
    ] {
        let objects = [
            json!({ "metadata": { "name": "other" }, "spec": other }),
            json!({ "metadata": { "name": "elsewhere", "namespace": "bank" }, "spec": selecting }),
            json!({ "metadata": { "name": "selecting" }, "spec": selecting }),
        ];
        let found = scan(resource, Some(&objects));
        assert_eq!(describe(&found, true), Some(format!("`{resource}/selecting`")));
    }
}

#[test]
fn what_is_unknown_counts_as_selecting() {
    let resource = "networkpolicies.crd.projectcalico.org";
    let found = scan(resource, Some(&[json!({ "spec": { "selector": "app == 'db'" } })]));
    assert!(describe(&found, true).is_none() && describe(&found, false).is_some());
    let forbidden = describe(&scan(resource, None), true);
    assert_eq!(forbidden, Some(format!("`{resource}` (cannot be listed)")));
}

#[test]
fn a_resource_of_an_unknown_plugin_is_named() {
    let resource = "fqdnnetworkpolicies.example.com";
    let objects = [policy(json!({}))];
    let listed = describe(&scan(resource, Some(&objects)), true);
    assert_eq!(listed, Some(format!("`{resource}/rule`")));
    let (reason, message) = evaluate(&scan(resource, None), true, json!({}));
    assert!(reason == "UnknownResources" && message.contains(resource));
    for harmless in
        ["networkpolicies.networking.k8s.io", "stagednetworkpolicies.crd.projectcalico.org"]
    {
        assert_eq!(describe(&scan(harmless, Some(&objects)), true), None);
    }
}

fn policy(spec: Value) -> Value {
    json!({ "metadata": { "name": "rule" }, "spec": spec })
}

#[test]
fn a_policy_counts_only_if_it_can_affect_traffic_between_members() {
    const CILIUM: &str = "ciliumclusterwidenetworkpolicies.cilium.io";
    const ADMIN: &str = "adminnetworkpolicies.policy.networking.k8s.io";
    const ANTREA: &str = "clusternetworkpolicies.crd.antrea.io";
    const CALICO: &str = "globalnetworkpolicies.crd.projectcalico.org";
    let allow = json!({ "action": "Allow", "source": {}, "destination": {} });
    let deny = |network: &str| json!({ "action": "Deny", "destination": { "nets": [network] } });
    let antrea =
        |peer: Value| json!({ "appliedTo": [{}], "egress": [{ "action": "Drop", "to": [peer] }] });
    let with_rest = |rest: Value| json!({ "endpointSelector": {}, "egress": rest, "egressDeny": [{ "toCIDR": ["192.0.2.1/32"] }] });
    let cilium = |isolates: bool, rule: Value| json!({ "endpointSelector": {}, "enableDefaultDeny": { "egress": isolates }, "egressDeny": [rule] });
    let admin = |network: &str| json!({ "subject": { "namespaces": {} }, "egress": [{ "to": [{ "networks": [network] }] }] });
    for (resource, spec, counts) in [
        (CILIUM, cilium(false, json!({ "toCIDR": ["192.0.2.1/32"] })), false),
        (CILIUM, cilium(true, json!({ "toCIDR": ["192.0.2.1/32"] })), true),
        (CILIUM, cilium(false, json!({ "toCIDR": ["10.0.0.0/8"] })), true),
        (CILIUM, cilium(false, json!({ "toEntities": ["cluster"] })), true),
        (CILIUM, cilium(false, json!({ "toPorts": [{}] })), true),
        (CILIUM, cilium(false, json!({ "toCIDR": ["192.0.2.1/32"], "toServices": [{}] })), true),
        (ADMIN, admin("169.254.169.254/32"), false),
        (ADMIN, admin("192.0.2.0/24"), false),
        (ADMIN, admin("10.1.2.0/24"), true),
        (CILIUM, with_rest(json!([{ "toEntities": ["all"] }])), false),
        (CILIUM, with_rest(json!([{ "toEntities": ["all"], "toPorts": [{}] }])), true),
        (ANTREA, antrea(json!({ "ipBlock": { "cidr": "192.0.2.0/24" } })), false),
        (ANTREA, antrea(json!({ "podSelector": {} })), true),
        (CALICO, json!({ "types": ["Egress"], "egress": [deny("192.0.2.0/24"), allow] }), false),
        (CALICO, json!({ "egress": [{ "action": "Log" }, deny("10.50.0.0/16"), allow] }), false),
        // The rest is denied, in this direction or the other.
        (CALICO, json!({ "egress": [deny("192.0.2.0/24")] }), true),
        (
            CALICO,
            json!({ "types": ["Ingress", "Egress"], "egress": [deny("192.0.2.0/24"), allow] }),
            true,
        ),
        (
            CALICO,
            json!({ "egress": [deny("192.0.2.0/24"), { "action": "Allow", "protocol": "TCP" }] }),
            true,
        ),
        // These networks have pods or hosts, or are not those of the peers.
        (CALICO, json!({ "egress": [deny("10.1.0.0/24"), allow] }), true),
        (CALICO, json!({ "egress": [deny("10.7.0.0/24"), allow] }), true),
        (CALICO, json!({ "ingress": [deny("192.0.2.0/24"), allow] }), true),
        (
            CALICO,
            json!({ "egress": [{ "action": "Deny", "destination": { "notNets": ["192.0.2.0/24"] } }, allow] }),
            true,
        ),
    ] {
        let found = scan(resource, Some(&[policy(spec.clone())]));
        assert_eq!(describe(&found, true).is_some(), counts, "{spec}");
    }
    // The network ignores the NetworkPolicies of pods to which it allows everything.
    let found = scan(CALICO, Some(&[policy(json!({ "egress": [deny("192.0.2.0/24"), allow] }))]));
    assert_eq!(evaluate_with(&found, true, true, json!({})).0, "NotEnforced");
}

#[test]
fn announcements_keep_all_but_layer_7_rules_and_a_policy_is_accepted_by_name() {
    let resource = "ciliumnetworkpolicies.cilium.io";
    let announced = json!({ "flowAnnouncements": {} });
    let ignoring = |entry: &str| json!({ "ignorePluginPolicies": [entry.replace('*', resource)] });
    for (rules, group, expected) in [
        (json!({ "dns": [{}] }), &announced, ""),
        (json!({ "http": [{}] }), &announced, "NotEnforced"),
        (json!({}), &ignoring("shop/*/rule"), "Ignored"),
        (json!({}), &ignoring("shop/*/other"), "NotEnforced"),
        (json!({}), &ignoring("bank/*/rule"), "NotEnforced"),
    ] {
        let spec =
            json!({ "endpointSelector": {}, "ingress": [{ "toPorts": [{ "rules": rules }] }] });
        let found = scan(resource, Some(&[policy(spec)]));
        assert_eq!(evaluate(&found, true, group.clone()).0, expected, "{rules} {group}");
    }
}

/// `GETVPN_BLESS=1` rewrites the file.
#[test]
fn the_opening_is_of_the_plugins_own_kind_and_is_not_reported_itself() {
    let spec = json!({ "groupID": 7, "keyServers": {} });
    let group = parse(json!({ "metadata": { "namespace": "keys", "name": "wan" }, "spec": spec }));
    let token = json!({ "sha256": "", "expiryTime": "2030-01-01T00:00:00Z" });
    let spec = json!({ "addresses": ["10.7.0.5/32"], "podNetworks": [], "token": token });
    let host = parse(json!({
        "metadata": { "namespace": "keys", "name": "db" },
        "spec": { "groupRef": { "name": "wan" }, "host": spec },
        "status": { "host": { "addresses": ["10.7.0.5/32"] } },
    }));
    let operator = OperatorPods { namespace: "getvpn-system", port: 10251 };
    let opening = Opening::new(&group, &group, &[host], &["shop".to_owned()], operator);
    let mut text = String::new();
    for (dialect, resource) in [
        (Dialect::Calico, "globalnetworkpolicies.crd.projectcalico.org"),
        (Dialect::Cilium, "ciliumclusterwidenetworkpolicies.cilium.io"),
        (Dialect::Antrea, "clusternetworkpolicies.crd.antrea.io"),
        (Dialect::Admin, "adminnetworkpolicies.policy.networking.k8s.io"),
        (Dialect::Admin, "clusternetworkpolicies.policy.networking.k8s.io"),
        (Dialect::Eks, "clusternetworkpolicies.networking.k8s.aws"),
    ] {
        let mut manifests = scan(resource, Some(&[policy(json!({}))])).build_opening(&opening);
        text.extend(manifests.iter().map(|manifest| format!("{manifest}\n")));
        manifests.retain(|manifest| manifest["kind"] != "Tier");
        let applied = scan(resource, Some(&manifests));
        assert_eq!(describe(&applied, true), None);
        let has = |namespace| applied.has_opening(dialect, "keys/wan", namespace);
        assert!(has("shop") && !has("bank"), "{resource}");
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/openings.jsonl");
    if std::env::var_os("GETVPN_BLESS").is_some() {
        std::fs::write(path, &text).expect("written");
    }
    assert_eq!(text, std::fs::read_to_string(path).expect(path));
}
