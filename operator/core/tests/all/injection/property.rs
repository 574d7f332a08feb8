//! Property tests for injection into arbitrary pods.

use std::collections::BTreeMap;

use operator_core::objects::labels;
use operator_core::pods::injection::InjectionDecision;
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::{apply_patch, decide_pod, expect_patch, template};

/// Generates arbitrary JSON values of limited depth.
fn any_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "[ -~]{0,12}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::btree_map("[a-zA-Z/~.]{1,8}", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect::<Map<_, _>>())),
        ]
    })
}

/// Generates unknown fields. The `x-` prefix prevents collisions with real pod fields.
fn unknown_fields() -> impl Strategy<Value = BTreeMap<String, Value>> {
    prop::collection::btree_map("x-[a-z~/]{1,6}", any_value(), 0..4)
}

fn strings() -> impl Strategy<Value = BTreeMap<String, String>> {
    prop::collection::btree_map("[a-z]{1,6}(/[a-z~]{1,6})?", "[ -~]{0,8}", 0..4)
}

fn containers(prefix: &'static str) -> impl Strategy<Value = Vec<Value>> {
    prop::collection::vec(unknown_fields(), 0..3).prop_map(move |list| {
        list.into_iter()
            .enumerate()
            .map(|(index, fields)| {
                let mut container: Map<String, Value> = fields.into_iter().collect();
                container.insert("name".to_owned(), json!(format!("{prefix}-{index}")));
                Value::Object(container)
            })
            .collect()
    })
}

fn pods() -> impl Strategy<Value = Value> {
    (
        (unknown_fields(), unknown_fields(), unknown_fields()),
        (strings(), prop::option::of(strings())),
        (
            containers("app"),
            prop::option::of(containers("init")),
            prop::option::of(containers("volume")),
        ),
    )
        .prop_map(|((top, metadata, spec), (labels, annotations), lists)| {
            let (main, init, volumes) = lists;
            let mut pod: Map<String, Value> = top.into_iter().collect();
            let mut metadata: Map<String, Value> = metadata.into_iter().collect();
            let mut labels: BTreeMap<String, String> = labels;
            labels.insert("app".to_owned(), "phone".to_owned());
            metadata.insert("labels".to_owned(), json!(labels));
            if let Some(annotations) = annotations {
                metadata.insert("annotations".to_owned(), json!(annotations));
            }
            let mut spec: Map<String, Value> = spec.into_iter().collect();
            spec.insert("containers".to_owned(), json!(main));
            if let Some(init) = init {
                spec.insert("initContainers".to_owned(), json!(init));
            }
            if let Some(volumes) = volumes {
                spec.insert("volumes".to_owned(), json!(volumes));
            }
            pod.insert("metadata".to_owned(), Value::Object(metadata));
            pod.insert("spec".to_owned(), Value::Object(spec));
            Value::Object(pod)
        })
}

/// Removes everything that injection added from `after`. The result must equal `before`, including
/// list order.
fn strip_injection(mut after: Value, before: &Value) -> Value {
    let is_injected =
        |value: &Value| value["name"].as_str().is_some_and(|name| name.starts_with("getvpn"));
    for list in ["initContainers", "volumes"] {
        let Some(values) = after["spec"][list].as_array_mut() else {
            continue;
        };
        values.retain(|value| !is_injected(value));
        if before["spec"].get(list).is_none() {
            after["spec"].as_object_mut().expect("a map").remove(list);
        }
    }
    for map in ["labels", "annotations"] {
        let Some(values) = after["metadata"][map].as_object_mut() else {
            continue;
        };
        values.retain(|key, _| {
            !key.contains("getvpn.dev/") && key != labels::SAFE_TO_EVICT_LOCAL_VOLUMES_ANNOTATION
        });
        if before["metadata"].get(map).is_none() {
            after["metadata"].as_object_mut().expect("a map").remove(map);
        }
    }
    after
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn injection_is_idempotent(pod in pods()) {
        let once = apply_patch(&pod, &expect_patch(decide_pod(&pod, &template())));
        prop_assert_eq!(decide_pod(&once, &template()), InjectionDecision::AlreadyInjected);
    }

    #[test]
    fn patch_is_deterministic(pod in pods()) {
        let first = serde_json::to_vec(&expect_patch(decide_pod(&pod, &template()))).expect("plain data");
        let second = serde_json::to_vec(&expect_patch(decide_pod(&pod, &template()))).expect("plain data");
        prop_assert_eq!(first, second);
    }

    #[test]
    fn every_field_survives_and_the_sidecar_comes_first(pod in pods()) {
        let after = apply_patch(&pod, &expect_patch(decide_pod(&pod, &template())));
        prop_assert_eq!(&after["spec"]["initContainers"][0]["name"], "getvpn");
        prop_assert_eq!(strip_injection(after, &pod), pod);
    }

    #[test]
    fn arbitrary_json_does_not_panic(value in any_value()) {
        let _ = decide_pod(&value, &template());
    }
}
