//! Tests which policies of network plugins are found.

use std::collections::BTreeSet;

use kube::core::Status;
use operator_core::migration::plugin_policies::{NamespacePods, PluginPolicies, Scan};
use operator_core::objects::labels::Labels;
use serde_json::{Value, json};

/// Scans a cluster that serves `resource` only in the second version of its API group. Each object
/// is on a page of its own.
fn scan(resource: &str, objects: Option<&[Value]>) -> PluginPolicies {
    let (plural, group) = resource.split_once('.').expect("a resource");
    let error = |code| {
        Err(kube::Error::Api(Box::new(Status {
            code,
            ..Status::default()
        })))
    };
    let mut scan = Scan::default();
    while let Some(request) = scan.next_request() {
        let uri = request.uri();
        let response = if uri.path() == "/apis" {
            Ok(
                json!({ "groups": [{ "name": group, "versions": [{ "version": "v2" }, { "version": "v1" }] }] }),
            )
        } else if uri.path() != format!("/apis/{group}/v1/{plural}") {
            error(404)
        } else if let Some(objects) = objects {
            let page = uri
                .to_string()
                .rsplit('=')
                .next()
                .and_then(|it| it.parse().ok())
                .unwrap_or(0);
            let next = (page + 1 < objects.len()).then(|| (page + 1).to_string());
            Ok(json!({ "metadata": { "continue": next }, "items": [objects[page]] }))
        } else {
            error(403)
        };
        scan.handle_response(response).expect("handled");
    }
    scan.finish()
}

fn describe(policies: &PluginPolicies, has_pod: bool) -> Option<String> {
    let pod = Labels::from([("app".to_owned(), "web".to_owned())]);
    policies.describe_selecting(&NamespacePods {
        name: "shop",
        labels: Some(&Labels::from([("team".to_owned(), "a".to_owned())])),
        pods: BTreeSet::from_iter(has_pod.then_some(&pod)),
    })
}

#[test]
fn a_policy_is_found_if_it_may_select_a_pod() {
    let labels = |key: &str, value: &str| json!({ "matchLabels": { key: value } });
    let (web, db) = (labels("app", "web"), labels("app", "db"));
    let (team, other_team) = (labels("team", "a"), labels("team", "b"));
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
    ] {
        let objects = [
            json!({ "metadata": { "name": "other" }, "spec": other }),
            json!({ "metadata": { "name": "elsewhere", "namespace": "bank" }, "spec": selecting }),
            json!({ "metadata": { "name": "selecting" }, "spec": selecting }),
        ];
        let found = scan(resource, Some(&objects));
        assert_eq!(
            describe(&found, true),
            Some(format!("`{resource}/selecting`"))
        );
        assert_eq!(found.has_cilium, resource.ends_with("cilium.io"));
    }
}

#[test]
fn what_is_unknown_counts_as_selecting() {
    let resource = "networkpolicies.crd.projectcalico.org";
    let found = scan(
        resource,
        Some(&[json!({ "spec": { "selector": "app == 'db'" } })]),
    );
    assert!(describe(&found, true).is_none() && describe(&found, false).is_some());
    let forbidden = describe(&scan(resource, None), true);
    assert_eq!(forbidden, Some(format!("`{resource}` (cannot be listed)")));
}
