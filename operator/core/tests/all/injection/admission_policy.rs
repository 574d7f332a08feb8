//! The admission policies, evaluated without an API server.

use crds::v1alpha1::GroupMember;
use kube::core::cel::{KubeCelExt, cel};
use operator_core::injection::{ADMISSION_POLICIES, Decision, defect};
use operator_core::selection::pod_selectors;
use serde_json::{Value, json};

use super::{judge, judge_among, objects, on_node, operations, patched, phone, template};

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
fn evaluate(expression: &Value, given: &[(&str, Value)]) -> cel::Value {
    let text = expression.as_str().expect("an expression");
    let mut context = cel::Context::default().with_all();
    for (name, value) in given {
        context.add_variable(*name, value).expect("plain data");
    }
    let program = cel::Program::compile(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let result = program.execute(&context);
    result.unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Returns the messages of the failed validations, or `None` if the policy does not match the pod.
fn verdict(policy: &Value, pod: &Value, member: Option<&GroupMember>) -> Option<Vec<String>> {
    let selectors = pod_selectors(member, "voice");
    let group = json!({ "status": { "podSelectors": selectors } });
    let mut given = vec![("object", pod.clone()), ("params", group)];
    let list = |field: &str| {
        policy["spec"][field]
            .as_array()
            .cloned()
            .unwrap_or_default()
    };
    let is_true = |value: cel::Value| match value {
        cel::Value::Bool(holds) => holds,
        other => panic!("not a boolean: {other:?}"),
    };
    let concerns = |entry: &Value| is_true(evaluate(&entry["expression"], &given));
    if !list("matchConditions").iter().all(concerns) {
        return None;
    }
    given.push(("variables", json!({})));
    for entry in list("variables") {
        let value = evaluate(&entry["expression"], &given);
        let (_, variables) = given.last_mut().expect("just added");
        let name = entry["name"].as_str().expect("a name");
        variables[name] = value.json().expect("plain data");
    }
    let holds = |entry: &Value| is_true(evaluate(&entry["expression"], &given));
    let failed = list("validations")
        .into_iter()
        .filter(|entry| !holds(entry));
    let message = |entry: Value| match entry["message"].as_str() {
        Some(message) => message.to_owned(),
        None => match evaluate(&entry["messageExpression"], &given) {
            cel::Value::String(message) => message.to_string(),
            other => panic!("not a string: {other:?}"),
        },
    };
    Some(failed.map(message).collect())
}

fn injected() -> Value {
    patched(&phone(), &operations(judge(&phone(), &template())))
}

#[test]
fn an_intact_sidecar_passes_and_other_pods_are_no_concern() {
    let policy = policy("getvpn-intact-sidecar");
    assert_eq!(verdict(&policy, &injected(), None), Some(vec![]));
    assert_eq!(verdict(&policy, &phone(), None), None);
    let mut bare = phone();
    bare["metadata"]
        .as_object_mut()
        .expect("a map")
        .remove("labels");
    assert_eq!(verdict(&policy, &bare, None), None);
}

#[test]
fn a_pod_that_names_its_group_members_is_refused_without_a_sidecar_unless_the_webhook_lets_it_in() {
    let policy = policy("getvpn-intact-sidecar");
    let mut named = phone();
    named["metadata"]["annotations"] = json!({ "getvpn.dev/group-members": " files" });
    let messages = verdict(&policy, &named, None).expect("the policy matches");
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert!(messages[0].contains("has no sidecar"), "{messages:?}");
    let whole = patched(&named, &operations(judge(&named, &template())));
    assert_eq!(verdict(&policy, &whole, None), Some(vec![]));

    let changes: [fn(&mut Value); 5] = [
        |pod| pod["metadata"]["annotations"]["getvpn.dev/group-members"] = json!(" , "),
        |pod| pod["metadata"]["annotations"]["kubernetes.io/config.mirror"] = json!("1"),
        |pod| pod["spec"]["hostNetwork"] = json!(true),
        |pod| pod["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled"),
        |pod| pod["metadata"]["labels"]["getvpn.dev/role"] = json!("key-server"),
    ];
    for change in changes {
        let mut pod = named.clone();
        change(&mut pod);
        assert_eq!(verdict(&policy, &pod, None), None, "{pod}");
    }
}

#[test]
fn each_damage_is_refused_with_its_own_message_as_the_webhook_does() {
    let policy = policy("getvpn-intact-sidecar");
    let sidecar = "/spec/initContainers/0";
    let cases: [(&str, &str, Value); 6] = [
        (
            "has no sidecar",
            "/spec/initContainers",
            json!([{ "name": "migrate" }]),
        ),
        (
            "must be the first",
            "/spec/initContainers",
            json!([{ "name": "early" }, "sidecar"]),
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
    for (word, place, value) in cases {
        let mut pod = injected();
        let container = pod.pointer(sidecar).cloned().expect("a sidecar");
        if place.starts_with('/') {
            let at = pod.pointer_mut(place).expect("the path exists");
            *at = value;
            if let Some(list) = at.as_array_mut() {
                for entry in list.iter_mut().filter(|entry| **entry == json!("sidecar")) {
                    *entry = container.clone();
                }
            }
        } else {
            let container = pod.pointer_mut(sidecar).expect("a sidecar");
            container.as_object_mut().expect("a map").remove(place);
        }
        let messages = verdict(&policy, &pod, None).expect("the pod is annotated as injected");
        assert_eq!(messages.len(), 1, "{word}: {messages:?}");
        assert!(messages[0].contains(word), "{word}: {messages:?}");
        assert!(
            defect(&pod).is_some(),
            "{word}: the webhook also detects the defect"
        );
    }
}

#[test]
fn a_chosen_pod_without_a_sidecar_is_refused_even_when_no_webhook_was_asked() {
    let policy = policy("getvpn-members-have-a-sidecar");
    let objects = objects();
    let by_name = |name: &str| {
        let member = objects
            .members
            .iter()
            .find(|member| member.metadata.name.as_deref() == Some(name));
        member.expect("a member")
    };
    let phones = by_name("phones");
    let messages = verdict(&policy, &phone(), Some(phones)).expect("the policy matches");
    assert_eq!(messages.len(), 1);
    assert!(messages[0].contains("GroupMember `phones`"), "{messages:?}");
    assert_eq!(verdict(&policy, &injected(), Some(phones)), None);
    // A pod is not selected if its label differs or the GroupMember has no selector.
    let mut fax = phone();
    fax["metadata"]["labels"] = json!({ "app": "fax" });
    assert_eq!(verdict(&policy, &fax, Some(phones)), Some(vec![]));
    assert_eq!(
        verdict(&policy, &phone(), Some(by_name("files"))),
        Some(vec![])
    );
    // An empty selector matches all pods, as in the webhook.
    let mut all = phones.clone();
    all.spec.pod_selector = Some(crds::v1alpha1::PodSelector::default());
    assert_eq!(
        verdict(&policy, &fax, Some(&all)).map(|messages| messages.len()),
        Some(1)
    );
}

#[test]
fn pods_that_the_webhook_lets_in_without_a_sidecar_pass() {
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
            judge(&pod, &template()),
            Decision::Skip { .. } | Decision::NotSelected
        ));
        assert_eq!(verdict(&policy, &pod, Some(&objects.members[0])), None);
    }
}

#[test]
fn a_pod_with_a_member_on_its_node_passes_if_it_can_run_on_no_other_and_keeps_it() {
    let objects = on_node();
    let member = objects.members.first();
    let pod = patched(
        &phone(),
        &operations(judge_among(&phone(), &template(), &objects)),
    );
    let intact = policy("getvpn-intact-sidecar");
    let chosen = policy("getvpn-members-have-a-sidecar");
    assert_eq!(verdict(&intact, &pod, None), Some(vec![]));
    assert_eq!(verdict(&chosen, &pod, member), None);
    let mut anywhere = pod.clone();
    anywhere["spec"]["nodeSelector"] = json!({});
    assert_eq!(
        verdict(&intact, &anywhere, None)
            .expect("the policy matches")
            .len(),
        1
    );
    assert_eq!(
        verdict(&chosen, &anywhere, member)
            .expect("the policy matches")
            .len(),
        1
    );

    let stays = policy("getvpn-node-members-stay");
    let may = |after: &Value| {
        let given = [("oldObject", pod.clone()), ("object", after.clone())];
        evaluate(&stays["spec"]["validations"][0]["expression"], &given) == cel::Value::Bool(true)
    };
    assert!(may(&pod));
    let mut without = pod.clone();
    without["metadata"]["annotations"] = json!({});
    assert!(!may(&without));
    without["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
    assert!(may(&without), "the pod has opted out");
}
