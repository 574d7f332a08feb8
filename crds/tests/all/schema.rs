//! Schema conventions which ensure that the API server accepts the CRDs and reports helpful errors.

use crds::{Kind, generate, manifest};
use serde_json::Value;

/// Calls `visit` for every node of every schema with its path.
fn for_each_node(mut visit: impl FnMut(&str, &Value)) {
    for kind in Kind::ALL {
        let schema = kind.schema();
        for part in ["spec", "status"] {
            walk(&schema["properties"][part], &format!("{kind}.{part}"), &mut visit);
        }
    }
}

fn walk(node: &Value, path: &str, visit: &mut impl FnMut(&str, &Value)) {
    visit(path, node);
    for (name, child) in node["properties"].as_object().into_iter().flatten() {
        walk(child, &format!("{path}.{name}"), visit);
    }
    if node["items"].is_object() {
        walk(&node["items"], &format!("{path}[]"), visit);
    }
    if node["additionalProperties"].is_object() {
        walk(&node["additionalProperties"], &format!("{path}{{}}"), visit);
    }
}

fn assert_no_node(message: &str, is_invalid: impl Fn(&str, &Value) -> bool) {
    let mut found = Vec::new();
    for_each_node(|path, node| {
        if is_invalid(path, node) {
            found.push(path.to_owned());
        }
    });
    assert!(found.is_empty(), "{message}: {found:#?}");
}

fn has_type(node: &Value, kind: &str) -> bool {
    node["type"] == kind
}

#[test]
fn every_node_has_one_known_type() {
    assert_no_node("without a known type", |_, node| {
        !["object", "array", "string", "integer"].iter().any(|kind| has_type(node, kind))
    });
}

#[test]
fn schemas_use_only_keywords_supported_offline() {
    const KNOWN: [&str; 20] = [
        "additionalProperties",
        "default",
        "description",
        "enum",
        "format",
        "items",
        "maxItems",
        "maxLength",
        "maxProperties",
        "maximum",
        "minItems",
        "minLength",
        "minimum",
        "properties",
        "required",
        "type",
        "x-kubernetes-list-map-keys",
        "x-kubernetes-list-type",
        "x-kubernetes-map-type",
        "x-kubernetes-validations",
    ];
    assert_no_node("with an unknown keyword", |_, node| {
        node.as_object().into_iter().flatten().any(|(key, _)| !KNOWN.contains(&key.as_str()))
    });
}

#[test]
fn every_string_is_bounded() {
    assert_no_node("an unbounded string", |_, node| {
        has_type(node, "string")
            && node["maxLength"].is_null()
            && node["enum"].is_null()
            && node["format"] != "date-time"
    });
}

#[test]
fn every_list_is_bounded_and_has_a_merge_strategy() {
    assert_no_node("an unbounded list", |_, node| {
        has_type(node, "array") && node["maxItems"].is_null()
    });
    assert_no_node("a list without a type", |_, node| {
        has_type(node, "array")
            && !["atomic", "set", "map"].iter().any(|kind| node["x-kubernetes-list-type"] == *kind)
    });
    assert_no_node("a keyed list without keys that are required", |_, node| {
        node["x-kubernetes-list-type"] == "map"
            && node["x-kubernetes-list-map-keys"].as_array().is_none_or(|keys| {
                keys.is_empty()
                    || keys.iter().any(|key| {
                        !node["items"]["required"]
                            .as_array()
                            .is_some_and(|required| required.contains(key))
                    })
            })
    });
}

#[test]
fn every_map_is_bounded() {
    assert_no_node("an unbounded map", |_, node| {
        node["additionalProperties"].is_object() && node["maxProperties"].is_null()
    });
}

#[test]
fn every_integer_has_minimum_and_maximum() {
    assert_no_node("an unbounded number", |_, node| {
        has_type(node, "integer") && !(node["minimum"].is_i64() && node["maximum"].is_i64())
    });
}

#[test]
fn every_field_is_documented() {
    assert_no_node("without a description", |path, node| {
        !path.ends_with("[]")
            && !path.ends_with("{}")
            && node["description"].as_str().is_none_or(|text| text.len() < 3)
    });
}

#[test]
fn object_defaults_include_nested_defaults() {
    assert_no_node("an empty object as default", |_, node| {
        node["default"].as_object().is_some_and(serde_json::Map::is_empty)
    });
    // An object's default must include the defaults of its fields, because not every tool applies
    // defaults recursively.
    for_each_node(|path, node| {
        if let Some(default) = node["default"].as_object().filter(|_| !path.ends_with(".status")) {
            for (name, child) in node["properties"].as_object().into_iter().flatten() {
                if !child["default"].is_null() {
                    assert_eq!(
                        default.get(name),
                        Some(&child["default"]),
                        "the default of {path} and of its field {name}"
                    );
                }
            }
        }
    });
}

#[test]
fn names_are_camel_case_with_acronyms_in_one_case() {
    const ACRONYMS: [&str; 4] = ["Id", "Ip", "Mtu", "Dns"];
    assert_no_node("a misspelt name", |path, node| {
        node["properties"].as_object().into_iter().flatten().any(|(name, _)| {
            !name.starts_with(|letter: char| letter.is_ascii_lowercase())
                || !name.chars().all(|letter| letter.is_ascii_alphanumeric())
                || ACRONYMS.iter().any(|acronym| {
                    name.match_indices(acronym).any(|(at, _)| {
                        let after = name.get(at + acronym.len()..).unwrap_or_default();
                        after.is_empty()
                            || after.starts_with(|letter: char| {
                                letter.is_ascii_uppercase() || letter == 's'
                            })
                    })
                }) && !path.is_empty()
        })
    });
    let group = &Kind::GetVpnGroup.schema()["properties"]["spec"]["properties"];
    assert!(group["groupID"].is_object());
    assert!(group["traffic"]["properties"]["senderIDBits"].is_object());
}

#[test]
fn schemas_have_no_booleans_and_prune_unknown_fields() {
    assert_no_node("a boolean", |_, node| has_type(node, "boolean"));
    for (name, yaml) in generate() {
        assert!(!yaml.contains("preserve-unknown-fields"), "{name}");
        assert!(!yaml.contains("nullable"), "{name}");
    }
}

#[test]
fn every_cel_rule_has_a_message_and_a_valid_field_path() {
    let mut rules = 0;
    for kind in Kind::ALL {
        walk(kind.schema(), kind.name(), &mut |path, node| {
            for rule in node["x-kubernetes-validations"].as_array().into_iter().flatten() {
                rules += 1;
                assert!(
                    rule["message"].is_string() || rule["messageExpression"].is_string(),
                    "{path}: {rule}"
                );
                if let Some(field) = rule["fieldPath"].as_str() {
                    let mut target = node;
                    for part in field.split('.').skip(1) {
                        target = &target["properties"][part];
                    }
                    assert!(target.is_object(), "{path}: {field} does not exist");
                }
            }
        });
    }
    assert!(rules >= 60, "the walk found only {rules} rules");
}

#[test]
fn every_status_starts_as_not_observed() {
    for kind in Kind::ALL {
        let status = &kind.schema()["properties"]["status"];
        assert_eq!(status["default"], serde_json::json!({ "observedGeneration": -1 }), "{kind}");
        assert_eq!(
            status["properties"]["conditions"]["x-kubernetes-list-map-keys"],
            serde_json::json!(["type"])
        );
    }
}

#[test]
fn every_crd_is_under_200_kb() {
    for (name, yaml) in generate() {
        assert!(yaml.len() < 200_000, "{name} has {} bytes", yaml.len());
    }
}

#[test]
fn crds_have_expected_names_columns_and_subresources() {
    let names = |kind| {
        let manifest = manifest(kind);
        let names = &manifest["spec"]["names"];
        (
            names["shortNames"][0].clone(),
            names["categories"][0].clone(),
            manifest["spec"]["scope"].clone(),
        )
    };
    for (kind, short) in [
        (Kind::GetVpnGroup, "gvg"),
        (Kind::SecurityAssociation, "gvsa"),
        (Kind::GroupMember, "gvm"),
    ] {
        assert_eq!(names(kind), (short.into(), "getvpn".into(), "Namespaced".into()));
        let version = &manifest(kind)["spec"]["versions"][0];
        assert!(version["subresources"]["status"].is_object(), "{kind}");
        assert!(
            version["additionalPrinterColumns"]
                .as_array()
                .is_some_and(|columns| columns.len() >= 9),
            "{kind}"
        );
    }
    let group = manifest(Kind::GetVpnGroup);
    let scale = &group["spec"]["versions"][0]["subresources"]["scale"];
    assert_eq!(scale["specReplicasPath"], ".spec.keyServers.replicas");
    assert_eq!(scale["statusReplicasPath"], ".status.keyServers.replicas");
    assert_eq!(scale["labelSelectorPath"], ".status.keyServers.selector");
    for kind in [Kind::SecurityAssociation, Kind::GroupMember] {
        let selectable = &manifest(kind)["spec"]["versions"][0]["selectableFields"];
        assert_eq!(selectable[0]["jsonPath"], ".spec.groupRef.name", "{kind}");
    }
}

#[test]
fn generated_files_are_current() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut expected: Vec<_> = generate()
        .into_iter()
        .map(|(name, text)| (root.join("generated").join(name), text))
        .collect();
    expected.push((root.join("../docs/reference/crds.md"), crds::reference_markdown()));
    for (path, text) in expected {
        let found = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            found == text,
            "{} is not current; run `cargo run -p crds -F resources --example generate`",
            path.display()
        );
    }
}
