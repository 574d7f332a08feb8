//! Tests which pods are sent to the injection webhook and which are always excluded.

use operator_core::objects::labels;
use operator_core::rbac::WEBHOOK_CONFIGURATIONS;
use serde_json::{Value, json};

use crate::render::{Helm, filter_by_kind, find_object};

/// Returns whether a label selector matches `labels`.
fn selector_matches(selector: &Value, labels: &[(&str, &str)]) -> bool {
    let value = |key: &str| labels.iter().find(|(name, _)| *name == key).map(|it| it.1);
    let labels_match = selector["matchLabels"].as_object().is_none_or(|required| {
        required.iter().all(|(key, required)| value(key) == required.as_str())
    });
    let list = selector["matchExpressions"].as_array();
    let expressions = list.map(Vec::as_slice).unwrap_or_default();
    labels_match
        && expressions.iter().all(|expression| {
            let key = expression["key"].as_str().expect("a key");
            let mut values = expression["values"].as_array().into_iter().flatten();
            let is_listed = values.any(|candidate| candidate.as_str() == value(key));
            match expression["operator"].as_str() {
                Some("In") => is_listed,
                Some("NotIn") => !is_listed,
                Some("DoesNotExist") => value(key).is_none(),
                other => panic!("unsupported selector operator {other:?}"),
            }
        })
}

fn namespace_labels(name: &str) -> [(&str, &str); 2] {
    [("kubernetes.io/metadata.name", name), ("getvpn.dev/injection", "enabled")]
}

#[test]
#[ignore = "needs helm"]
fn webhook_selects_opted_in_namespaces_but_no_system_namespaces() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &[]);
    let [webhook, protection] = WEBHOOK_CONFIGURATIONS.map(|name| {
        let webhooks = &find_object(&objects, "MutatingWebhookConfiguration", name)["webhooks"];
        assert!(webhooks[1].is_null(), "a second webhook in {name} breaks `helm rollback`");
        &webhooks[0]
    });
    let mut expected = webhook.clone();
    expected["name"] = json!("protection.getvpn.dev");
    expected["clientConfig"]["service"]["path"] =
        json!(operator_core::pods::injection::PROTECT_WEBHOOK_PATH);
    expected["namespaceSelector"]["matchLabels"][labels::NAMESPACE_INJECTION_LABEL] =
        json!(labels::INJECTION_PROTECT);
    assert_eq!(*protection, expected);
    let selector = &webhook["namespaceSelector"];
    assert!(selector_matches(selector, &namespace_labels("wan")));
    assert!(!selector_matches(selector, &[("kubernetes.io/metadata.name", "wan")]));
    let released = [&namespace_labels("wan")[..], &[(crds::pod::RELEASED_LABEL, "1")]].concat();
    assert!(!selector_matches(selector, &released));
    for excluded in ["getvpn-system", "kube-system", "kube-public", "kube-node-lease"] {
        assert!(!selector_matches(selector, &namespace_labels(excluded)), "{excluded}");
    }
    let pods = &webhook["objectSelector"];
    assert!(selector_matches(pods, &[]));
    assert!(selector_matches(pods, &[("getvpn.dev/inject", "enabled")]));
    assert!(!selector_matches(pods, &[("getvpn.dev/inject", "disabled")]));
    // Key server pods bypass the webhook, so they can be recreated while the operator is down.
    assert!(!selector_matches(pods, &[(labels::ROLE_LABEL, labels::ROLE_KEY_SERVER)]));
    assert!(selector_matches(pods, &[(labels::ROLE_LABEL, labels::ROLE_MEMBER)]));
    assert_eq!(
        webhook["matchConditions"][0]["expression"],
        "!request.namespace.startsWith('kube-')"
    );
    assert_eq!(
        webhook["rules"],
        json!([{
            "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"],
            "scope": "Namespaced",
        }])
    );
    assert_eq!(webhook["failurePolicy"], "Fail");
    assert_eq!(webhook["reinvocationPolicy"], "IfNeeded");
    assert_eq!(webhook["sideEffects"], "NoneOnDryRun");
    assert_eq!(webhook["timeoutSeconds"], 5);
}

#[test]
#[ignore = "needs helm"]
fn webhook_targets_operator_service_and_omits_ca_bundle() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &["ports.webhook=9443"]);
    let configuration =
        find_object(&objects, "MutatingWebhookConfiguration", WEBHOOK_CONFIGURATIONS[0]);
    let client = &configuration["webhooks"][0]["clientConfig"];
    assert_eq!(
        *client,
        json!({ "service": {
            "name": "getvpn-webhook", "namespace": "getvpn-system", "path": "/mutate-pods", "port": 443,
        }})
    );
    let service = find_object(&objects, "Service", "getvpn-webhook");
    assert_eq!(service["spec"]["ports"][0]["port"], 443);
    assert_eq!(service["spec"]["ports"][0]["targetPort"], "webhook");
    let pod = &find_object(&objects, "Deployment", "getvpn-operator")["spec"]["template"];
    let ports = pod["spec"]["containers"][0]["ports"].as_array().expect("ports");
    assert!(ports.iter().any(|port| port["name"] == "webhook" && port["containerPort"] == 9443));
    assert!(selector_matches(
        &json!({ "matchLabels": service["spec"]["selector"] }),
        &pod["metadata"]["labels"]
            .as_object()
            .expect("labels")
            .iter()
            .filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
            .collect::<Vec<_>>()
    ));
}

#[test]
#[ignore = "needs helm"]
fn watch_namespaces_also_restricts_webhook() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &["watchNamespaces={blue}"]);
    let configuration =
        find_object(&objects, "MutatingWebhookConfiguration", WEBHOOK_CONFIGURATIONS[0]);
    let selector = &configuration["webhooks"][0]["namespaceSelector"];
    assert!(selector_matches(selector, &namespace_labels("blue")));
    assert!(!selector_matches(selector, &namespace_labels("green")));
    // In unwatched namespaces no sidecar is injected, so the admission policies must not reject
    // pods there for lacking a sidecar. The `…-stay` policies affect only existing members and
    // their namespaces.
    let policies = filter_by_kind(&objects, "ValidatingAdmissionPolicy");
    let constraints = policies
        .iter()
        .filter(|policy| {
            !policy["metadata"]["name"].as_str().is_some_and(|it| it.ends_with("-stay"))
        })
        .map(|policy| &policy["spec"]["matchConstraints"]);
    let pod_constraints: Vec<_> = constraints
        .filter(|constraints| constraints["resourceRules"][0]["resources"][0] == "pods")
        .collect();
    assert_eq!(pod_constraints.len(), 2);
    for constraints in pod_constraints {
        let expected_selector = json!({ "matchExpressions": selector["matchExpressions"] });
        assert_eq!(constraints["namespaceSelector"], expected_selector);
    }
}

#[test]
#[ignore = "needs helm"]
fn manual_injection_mode_disables_webhook() {
    let helm = Helm::find();
    let objects = helm.objects("getvpn", &["injection.mode=Manual"]);
    assert!(filter_by_kind(&objects, "MutatingWebhookConfiguration").is_empty());
    let deployment = find_object(&objects, "Deployment", "getvpn-operator");
    let arguments = deployment["spec"]["template"]["spec"]["containers"][0]["args"].to_string();
    assert!(arguments.contains("--webhook=disabled"), "{arguments}");
}
