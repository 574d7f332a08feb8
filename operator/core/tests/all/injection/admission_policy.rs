//! The admission policies, evaluated without an API server.

use crds::v1alpha1::GroupMember;
use kube::core::cel::{KubeCelExt, cel};
use operator_core::pods::injection::{
    ADMISSION_POLICIES, InjectionDecision, LABEL_POLICY, build_strict_label_policy,
    detect_removed_namespace_label, find_sidecar_defect,
};
use operator_core::resources::pod_selection::build_status_pod_selectors;
use serde_json::{Value, json};

use super::{
    apply_patch, decide_pod, decide_pod_with, expect_patch, node_placement_objects, objects, phone,
    template,
};

fn policy(name: &str) -> Value {
    let documents: Vec<Value> =
        serde_saphyr::from_multiple(ADMISSION_POLICIES).expect("well-formed YAML");
    documents
        .into_iter()
        .find(|document| {
            document["kind"] == "ValidatingAdmissionPolicy" && document["metadata"]["name"] == name
        })
        .expect("the policy exists")
}

/// Evaluates one CEL expression. The library's evaluator for whole policies cannot be used, because
/// it renames keys that contain a slash, such as labels and annotations.
fn evaluate(expression: &Value, bindings: &[(&str, Value)]) -> cel::Value {
    let text = expression.as_str().expect("an expression");
    let mut context = cel::Context::default().with_all();
    for (name, value) in bindings {
        context.add_variable(*name, value).expect("plain data");
    }
    let program = cel::Program::compile(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let result = program.execute(&context);
    result.unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Returns the messages of the failed validations, or `None` if the policy does not match the pod.
fn violations(policy: &Value, pod: &Value, member: Option<&GroupMember>) -> Option<Vec<String>> {
    let selectors = build_status_pod_selectors(member, "voice");
    let group = json!({ "status": { "podSelectors": selectors } });
    violations_with_params(policy, pod, group)
}

fn violations_with_params(policy: &Value, pod: &Value, params: Value) -> Option<Vec<String>> {
    violations_in_namespace(policy, pod, params, &json!({}))
}

fn violations_in_namespace(
    policy: &Value,
    pod: &Value,
    params: Value,
    labels: &Value,
) -> Option<Vec<String>> {
    let namespace = json!({ "metadata": { "labels": labels } });
    let mut bindings =
        vec![("object", pod.clone()), ("params", params), ("namespaceObject", namespace)];
    let list = |field: &str| policy["spec"][field].as_array().cloned().unwrap_or_default();
    let is_true = |value: cel::Value| match value {
        cel::Value::Bool(passes) => passes,
        other => panic!("not a boolean: {other:?}"),
    };
    let condition_matches = |entry: &Value| is_true(evaluate(&entry["expression"], &bindings));
    if !list("matchConditions").iter().all(condition_matches) {
        return None;
    }
    bindings.push(("variables", json!({})));
    for entry in list("variables") {
        let value = evaluate(&entry["expression"], &bindings);
        let (_, variables) = bindings.last_mut().expect("just added");
        let name = entry["name"].as_str().expect("a name");
        variables[name] = value.json().expect("plain data");
    }
    let passes = |entry: &Value| is_true(evaluate(&entry["expression"], &bindings));
    let failed = list("validations").into_iter().filter(|entry| !passes(entry));
    let message = |entry: Value| match entry["message"].as_str() {
        Some(message) => message.to_owned(),
        None => match evaluate(&entry["messageExpression"], &bindings) {
            cel::Value::String(message) => message.to_string(),
            other => panic!("not a string: {other:?}"),
        },
    };
    Some(failed.map(message).collect())
}

fn injected_pod() -> Value {
    apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template())))
}

#[test]
fn accepts_intact_sidecar_and_ignores_other_pods() {
    let policy = policy("getvpn-intact-sidecar");
    assert_eq!(violations(&policy, &injected_pod(), None), Some(vec![]));
    assert_eq!(violations(&policy, &phone(), None), None);
    let mut bare = phone();
    bare["metadata"].as_object_mut().expect("a map").remove("labels");
    assert_eq!(violations(&policy, &bare, None), None);
}

#[test]
fn rejects_annotated_pod_without_sidecar_unless_exempt() {
    let policy = policy("getvpn-intact-sidecar");
    let mut annotated = phone();
    annotated["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": " files" });
    let messages = violations(&policy, &annotated, None).expect("the policy matches");
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert!(messages[0].contains("has no sidecar"), "{messages:?}");
    let intact = apply_patch(&annotated, &expect_patch(decide_pod(&annotated, &template())));
    assert_eq!(violations(&policy, &intact, None), Some(vec![]));

    let changes: [fn(&mut Value); 5] = [
        |pod| pod["metadata"]["annotations"]["getvpn.dev/group-members"] = json!(" , "),
        |pod| pod["metadata"]["annotations"]["kubernetes.io/config.mirror"] = json!("1"),
        |pod| pod["spec"]["hostNetwork"] = json!(true),
        |pod| pod["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled"),
        |pod| pod["metadata"]["labels"]["getvpn.dev/role"] = json!("key-server"),
    ];
    for change in changes {
        let mut pod = annotated.clone();
        change(&mut pod);
        assert_eq!(violations(&policy, &pod, None), None, "{pod}");
    }
}

#[test]
fn rejects_each_sidecar_defect_like_the_webhook() {
    let policy = policy("getvpn-intact-sidecar");
    let sidecar = "/spec/initContainers/0";
    let cases: [(&str, &str, Value); 6] = [
        ("has no sidecar", "/spec/initContainers", json!([{ "name": "migrate" }])),
        (
            "Istio put a container before it",
            "/spec/initContainers",
            json!([{ "name": "istio-init" }, "sidecar"]),
        ),
        ("restartPolicy: Always", "restartPolicy", Value::Null),
        (
            "capability NET_ADMIN",
            "/spec/initContainers/0/securityContext/capabilities/add",
            json!(["NET_RAW"]),
        ),
        ("capability NET_ADMIN", "securityContext", Value::Null),
        ("startupProbe", "startupProbe", Value::Null),
    ];
    for (expected, path, value) in cases {
        let mut pod = injected_pod();
        let container = pod.pointer(sidecar).cloned().expect("a sidecar");
        if path.starts_with('/') {
            let target = pod.pointer_mut(path).expect("the path exists");
            *target = value;
            if let Some(list) = target.as_array_mut() {
                for entry in list.iter_mut().filter(|entry| **entry == json!("sidecar")) {
                    *entry = container.clone();
                }
            }
        } else {
            let container = pod.pointer_mut(sidecar).expect("a sidecar");
            container.as_object_mut().expect("a map").remove(path);
        }
        let messages = violations(&policy, &pod, None).expect("the pod is annotated as injected");
        assert_eq!(messages.len(), 1, "{expected}: {messages:?}");
        assert!(messages[0].contains(expected), "{expected}: {messages:?}");
        assert!(
            find_sidecar_defect(&pod).is_some(),
            "{expected}: the webhook also detects the defect"
        );
    }
}

#[test]
fn rejects_selected_pod_that_bypassed_the_webhook() {
    let policy = policy("getvpn-members-have-a-sidecar");
    let objects = objects();
    let by_name = |name: &str| {
        let member =
            objects.members.iter().find(|member| member.metadata.name.as_deref() == Some(name));
        member.expect("a member")
    };
    let phones = by_name("phones");
    let messages = violations(&policy, &phone(), Some(phones)).expect("the policy matches");
    assert_eq!(messages.len(), 1);
    assert!(messages[0].contains("GroupMember `phones`"), "{messages:?}");
    assert_eq!(violations(&policy, &injected_pod(), Some(phones)), None);
    // A pod is not selected if its label differs or the GroupMember has no selector.
    let mut fax = phone();
    fax["metadata"]["labels"] = json!({ "app": "fax" });
    assert_eq!(violations(&policy, &fax, Some(phones)), Some(vec![]));
    assert_eq!(violations(&policy, &phone(), Some(by_name("files"))), Some(vec![]));
    // An empty selector matches all pods, as in the webhook.
    let mut all = phones.clone();
    all.spec.pod_selector = Some(crds::v1alpha1::PodSelector::default());
    assert_eq!(violations(&policy, &fax, Some(&all)).map(|messages| messages.len()), Some(1));
}

#[test]
fn accepts_pods_that_the_webhook_exempts() {
    let policy = policy("getvpn-members-have-a-sidecar");
    let objects = objects();
    let changes: [fn(&mut Value); 4] = [
        |pod| pod["spec"]["hostNetwork"] = json!(true),
        |pod| pod["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "1" }),
        |pod| pod["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled"),
        |pod| pod["metadata"]["labels"]["getvpn.dev/role"] = json!("key-server"),
    ];
    for change in changes {
        let mut pod = phone();
        change(&mut pod);
        assert!(matches!(
            decide_pod(&pod, &template()),
            InjectionDecision::Skip { .. } | InjectionDecision::NotSelected
        ));
        assert_eq!(violations(&policy, &pod, Some(&objects.members[0])), None);
    }
}

#[test]
fn node_member_pod_must_wait_for_its_member_and_must_keep_its_annotation() {
    let objects = node_placement_objects();
    let member = objects.members.first();
    let pod =
        apply_patch(&phone(), &expect_patch(decide_pod_with(&phone(), &template(), &objects)));
    let intact = policy("getvpn-intact-sidecar");
    let selected = policy("getvpn-members-have-a-sidecar");
    assert_eq!(violations(&intact, &pod, None), Some(vec![]));
    assert_eq!(violations(&selected, &pod, member), None);
    let mut anywhere = pod.clone();
    anywhere["spec"]["initContainers"] = json!([]);
    assert_eq!(violations(&intact, &anywhere, None).expect("the policy matches").len(), 1);
    assert_eq!(violations(&selected, &anywhere, member).expect("the policy matches").len(), 1);
    anywhere["spec"]["nodeSelector"] = json!({ "getvpn.dev/node-agent": "ready" });
    assert_eq!(violations(&intact, &anywhere, None), Some(vec![]));
    assert_eq!(violations(&selected, &anywhere, member), None);

    let stays = policy("getvpn-node-members-stay");
    assert_eq!(stays["spec"]["matchConstraints"].get("namespaceSelector"), None);
    let allows_update_by = |user: &str, after: &Value| {
        let request = json!({ "userInfo": { "username": user } });
        let bindings =
            [("oldObject", pod.clone()), ("object", after.clone()), ("request", request)];
        evaluate(&stays["spec"]["validations"][0]["expression"], &bindings)
            == cel::Value::Bool(true)
    };
    let allows_update = |after: &Value| allows_update_by("admin", after);
    assert!(allows_update(&pod));
    let mut without = pod.clone();
    without["metadata"]["annotations"] = json!({});
    assert!(!allows_update(&without));
    assert!(allows_update_by("OPERATOR_ACCOUNT", &without));
    without["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
    assert!(allows_update(&without), "the pod has opted out");
}

/// Returns a GroupMember for all pods, with the given reason of `InjectionAllowed`.
fn member_with_status(reason: &str, pods: u32, step: &str) -> Value {
    let time = "2030-01-01T00:00:00Z";
    json!({
        "metadata": { "name": "phones" },
        "spec": { "groupRef": { "name": "voice" }, "podSelector": {} },
        "status": {
            "conditions": [{ "type": "InjectionAllowed", "status": "False", "reason": reason, "message": "", "lastTransitionTime": time }],
            "pods": { "injected": pods },
            "migration": { "step": step, "sinceTime": time },
        },
    })
}

fn is_refused_without_label(pod: &Value, member: &Value) -> bool {
    violations_with_params(&policy(LABEL_POLICY), pod, member.clone()) != Some(vec![])
}

#[test]
fn namespace_without_label_refuses_pods_only_if_it_was_encrypting() {
    for (previous, pods, step, expected) in [
        ("Allowed", 1, "Bidirectional", true),
        ("Allowed", 0, "Bidirectional", true),
        ("NamespaceLabelRemoved", 0, "Bidirectional", true),
        ("WebhookDisabled", 0, "Bidirectional", false),
        ("Allowed", 1, "InboundOnly", false),
    ] {
        let member =
            serde_json::from_value(member_with_status(previous, pods, step)).expect("a member");
        let removed = detect_removed_namespace_label(&member, &[].into(), pods > 0);
        assert_eq!(removed.is_some(), expected, "{previous} {pods} {step}");
        let reason = removed.map_or("WebhookDisabled", |it| it.reason);
        assert_eq!(
            is_refused_without_label(&phone(), &member_with_status(reason, pods, step)),
            expected
        );
        let disabled = [("getvpn.dev/injection".to_owned(), "disabled".to_owned())];
        assert!(detect_removed_namespace_label(&member, &disabled.into(), pods > 0).is_none());
    }
}

#[test]
fn pod_that_the_webhook_skipped_is_refused_although_the_label_is_back() {
    let member = member_with_status("Allowed", 1, "Bidirectional");
    let refusals = |pod: &Value, label: &str| {
        let labels = json!({ "getvpn.dev/injection": label });
        violations_in_namespace(&policy(LABEL_POLICY), pod, member.clone(), &labels)
            .expect("matches")
    };
    let mut on_node = phone();
    on_node["metadata"]["annotations"] = json!({ "getvpn.dev/injected": "{}" });
    for label in ["enabled", "protect"] {
        assert!(refusals(&phone(), label)[0].ends_with("create the pod again"));
        assert_eq!(refusals(&injected_pod(), label), [""; 0]);
        assert_eq!(refusals(&on_node, label), [""; 0]);
    }
    assert_eq!(refusals(&phone(), "off"), [""; 0]);
}

#[test]
fn strict_label_policy_matches_only_namespaces_with_member_pods() {
    let mut original = policy(LABEL_POLICY);
    original["metadata"]["uid"] = json!("1");
    let original = serde_json::from_value(original).expect("a policy");
    let not_released = json!({ "key": "getvpn.dev/released", "operator": "DoesNotExist" });
    let requirements = |failure_policy: &str, members: &[(&str, &Value)]| {
        let members = members.iter().map(|(namespace, spec)| {
            json!({ "metadata": { "name": "m", "namespace": namespace }, "spec": spec })
        });
        let members: Vec<GroupMember> = serde_json::from_value(members.collect()).expect("members");
        let enabled =
            json!({ "key": "getvpn.dev/injection", "operator": "In", "values": ["enabled"] });
        let webhook = json!({ "webhooks": [{
            "failurePolicy": failure_policy, "namespaceSelector": { "matchExpressions": [enabled, not_released] },
        }] });
        let webhook = serde_json::from_value(webhook).expect("a webhook");
        let mut copy = json!(build_strict_label_policy(&original, Some(&webhook), &members));
        assert_eq!(copy["spec"]["failurePolicy"], "Fail");
        assert_eq!(copy["metadata"]["ownerReferences"][0]["name"], LABEL_POLICY);
        copy["spec"]["matchConstraints"]["namespaceSelector"]["matchExpressions"].take()
    };
    let names = |operator: &str, values: &[&str]| json!({ "key": "kubernetes.io/metadata.name", "operator": operator, "values": values });
    let not_system = names("NotIn", &["kube-node-lease", "kube-public", "kube-system"]);
    let pods = json!({ "groupRef": { "name": "voice" }, "podSelector": {} });
    let token = json!({ "sha256": "0", "expiryTime": "2030-01-01T00:00:00Z" });
    let host = json!({ "addresses": [], "podNetworks": [], "token": token });
    let host = json!({ "groupRef": { "name": "voice" }, "host": host });
    let mut members = vec![("red", &pods), ("blue", &pods), ("red", &host), ("vms", &host)];
    members.extend([("large", &pods); 101]);

    let not_disabled =
        json!({ "key": "getvpn.dev/injection", "operator": "NotIn", "values": ["disabled"] });
    assert_eq!(
        requirements("Fail", &members),
        json!([not_system, not_released, not_disabled, names("In", &["blue", "red"])])
    );
    let unlabelled = json!({ "key": "getvpn.dev/injection", "operator": "DoesNotExist" });
    assert_eq!(requirements("Ignore", &[]), json!([unlabelled, not_system, names("In", &[""])]));
}

#[test]
fn namespace_without_label_refuses_only_selected_pods() {
    let mut member = member_with_status("Allowed", 1, "Bidirectional");
    let expression = |key, operator, values: &[&str]| json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": values }] });
    for (selector, expected) in [
        (json!({ "matchLabels": { "app": "phone" } }), true),
        (json!({ "matchLabels": { "app": "fax" } }), false),
        (expression("app", "In", &["phone"]), true),
        (expression("app", "NotIn", &["phone"]), false),
        (expression("zone", "NotIn", &["a"]), true),
        (expression("app", "Exists", &[]), true),
        (expression("app", "DoesNotExist", &[]), false),
    ] {
        member["spec"]["podSelector"] = selector;
        assert_eq!(is_refused_without_label(&phone(), &member), expected, "{member}");
    }
    let mut named = phone();
    named["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": "files, phones" });
    assert!(is_refused_without_label(&named, &member));
    named["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
    assert!(!is_refused_without_label(&named, &member));
}
