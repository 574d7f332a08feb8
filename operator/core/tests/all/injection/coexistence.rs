//! Tests injection next to service meshes, `kubectl debug` and the application's own ports.

use operator_core::pods::injection::{InjectionDecision, InjectionFailureReason};
use serde_json::{Value, json};

use super::{
    apply_patch, decide_pod, decide_pod_with, expect_patch, node_placement_objects, objects, phone,
    template,
};

fn rejection(pod: &Value) -> Option<InjectionFailureReason> {
    match decide_pod(pod, &template()) {
        InjectionDecision::Reject(failure) => Some(failure.reason),
        _ => None,
    }
}

#[test]
fn moves_its_container_before_those_of_a_mesh() {
    for objects in [objects(), &node_placement_objects()] {
        let inject = |pod: &Value| {
            apply_patch(pod, &expect_patch(decide_pod_with(pod, &template(), objects)))
        };
        let mut pod = inject(&phone());
        let own = pod["spec"]["initContainers"][0].take();
        let [init, proxy] = ["istio-init", "istio-proxy"].map(|name| json!({ "name": name }));
        pod["spec"]["initContainers"] = json!([init, proxy, own]);
        assert_eq!(inject(&pod)["spec"]["initContainers"], json!([own, init, proxy]));
    }
}

#[test]
fn rejects_a_copy_without_labels_or_annotations() {
    let pod = apply_patch(&phone(), &expect_patch(decide_pod(&phone(), &template())));
    for dropped in ["labels", "annotations"] {
        let mut copy = pod.clone();
        copy["metadata"][dropped].take();
        assert_eq!(rejection(&copy), Some(InjectionFailureReason::IncompleteCopy));
    }
}

#[test]
fn rejects_only_the_ports_that_the_member_uses() {
    for (port, conflicts) in [
        (json!({ "containerPort": 9446 }), true),
        (json!({ "containerPort": 4500, "protocol": "UDP" }), true),
        (json!({ "containerPort": 4500 }), false),
        // The group has only address rules.
        (json!({ "containerPort": 10849, "protocol": "UDP" }), false),
        (json!({ "containerPort": 9446, "name": "getvpn-metrics" }), false),
    ] {
        let mut pod = phone();
        pod["spec"]["containers"][0]["ports"] = json!([port]);
        assert_eq!(
            rejection(&pod),
            conflicts.then_some(InjectionFailureReason::PortConflict),
            "{port}"
        );
    }
}

#[test]
fn match_expressions_select_like_kubernetes() {
    for (key, operator, values, selects) in [
        ("app", "In", &["fax", "phone"][..], true),
        ("app", "In", &["fax"], false),
        ("app", "NotIn", &["phone"], false),
        ("tier", "NotIn", &["phone"], true),
        ("app", "Exists", &[], true),
        ("app", "DoesNotExist", &[], false),
    ] {
        let selector =
            json!({ "matchExpressions": [{ "key": key, "operator": operator, "values": values }] });
        let mut objects = node_placement_objects();
        objects.members[0].spec.pod_selector =
            serde_json::from_value(selector).expect("a selector");
        let decision = decide_pod_with(&phone(), &template(), &objects);
        assert_eq!(
            decision != InjectionDecision::NotSelected,
            selects,
            "{key} {operator} {values:?}"
        );
    }
}
