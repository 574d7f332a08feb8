//! Checks that the charts cause no spurious diffs in Argo CD, Flux or `kubectl diff`.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::render::{Helm, OPTIONAL_FEATURES, parse_documents, repo_root};

#[test]
#[ignore = "needs helm"]
fn rendering_is_deterministic() {
    let helm = Helm::find();
    for chart in ["getvpn", "getvpn-crds"] {
        let values = if chart == "getvpn" { OPTIONAL_FEATURES } else { &[] };
        assert_eq!(helm.render(chart, values), helm.render(chart, values));
    }
}

#[test]
#[ignore = "needs helm"]
fn both_charts_pass_helm_lint() {
    let helm = Helm::find();
    for chart in ["charts/getvpn", "charts/getvpn-crds"] {
        let output = helm.run(&["lint", "--strict", chart]);
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{stdout}");
        assert!(!stdout.contains("[WARNING]"), "{stdout}");
    }
}

#[test]
fn only_tests_and_guards_use_hooks_or_lookups_and_nothing_is_random() {
    let mut templates = Vec::new();
    for chart in ["getvpn", "getvpn-crds"] {
        collect_files(&repo_root().join("charts").join(chart).join("templates"), &mut templates);
    }
    assert!(templates.len() > 15);
    for (path, text) in templates {
        let is_guard = path.contains("/templates/guards/");
        // A template that renders no object cannot cause drift.
        let may_look_up = is_guard && !text.contains("apiVersion");
        for forbidden in [
            "lookup",
            "rand",
            "genCA",
            "genSelf",
            "genSigned",
            "genPrivateKey",
            "uuidv4",
            "now |",
            "htpasswd",
            "bcrypt",
            "getHostByName",
        ] {
            let used = text
                .split("{{")
                .skip(1)
                .filter_map(|rest| rest.split("}}").next())
                .any(|action| action.contains(forbidden));
            let is_allowed = may_look_up && forbidden == "lookup";
            assert!(!used || is_allowed, "{path}: {forbidden}");
        }
        let may_be_hook = is_guard || path.contains("/templates/tests/");
        assert!(may_be_hook || !text.contains("helm.sh/hook"), "{path}: a hook");
    }
}

#[test]
#[ignore = "needs helm"]
fn no_object_has_an_empty_list_map_or_null_that_the_api_server_would_drop() {
    let helm = Helm::find();
    for object in helm.objects("getvpn", OPTIONAL_FEATURES) {
        let name = format!("{} {}", object["kind"], object["metadata"]["name"]);
        assert_no_empty_values(&object, &name);
    }
}

/// Asserts that `value` contains no null, empty map or empty list that the API server would drop.
///
/// The empty selector of a generated policy's `paramRef` is allowed: it selects everything, and the
/// API server keeps it.
fn assert_no_empty_values(value: &Value, path: &str) {
    let may_be_empty = path.ends_with(".paramRef.selector")
        || path.contains("CustomResourceDefinition") && path.ends_with(".subresources.status");
    match value {
        Value::Null => panic!("{path} is null"),
        Value::Object(entries) => {
            let default = path.ends_with(".default");
            assert!(!entries.is_empty() || may_be_empty || default, "{path} is an empty map");
            for (key, entry) in entries {
                assert_no_empty_values(entry, &format!("{path}.{key}"));
            }
        }
        Value::Array(items) => {
            let default = path.ends_with(".default");
            assert!(!items.is_empty() || default, "{path} is an empty list");
            for (index, item) in items.iter().enumerate() {
                assert_no_empty_values(item, &format!("{path}[{index}]"));
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[test]
#[ignore = "needs helm"]
fn both_charts_contain_generated_crds_and_keep_them_on_uninstall() {
    let helm = Helm::find();
    let mut expected: Vec<Value> = fs::read_dir(repo_root().join("crds/generated"))
        .expect("definitions")
        .map(|entry| fs::read_to_string(entry.expect("a file").path()).expect("text"))
        .flat_map(|text| parse_documents(&text))
        .collect();
    expected.sort_by_key(|crd| crd["metadata"]["name"].to_string());
    assert_eq!(expected.len(), 3);
    for (chart, keep_disabled) in [("getvpn", "crds.keep=false"), ("getvpn-crds", "keep=false")] {
        let mut found = helm.objects(chart, &[]);
        found.retain(|object| object["kind"] == "CustomResourceDefinition");
        found.sort_by_key(|crd| crd["metadata"]["name"].to_string());
        assert_eq!(found.len(), expected.len());
        for (crd, expected_crd) in found.iter().zip(&expected) {
            assert_eq!(crd["spec"], expected_crd["spec"], "{chart}");
            let annotations = &crd["metadata"]["annotations"];
            assert_eq!(annotations["helm.sh/resource-policy"], "keep");
            assert_eq!(annotations["argocd.argoproj.io/sync-options"], "Prune=false");
        }
        let mut keep_disabled = helm.objects(chart, &[keep_disabled]);
        keep_disabled.retain(|object| object["kind"] == "CustomResourceDefinition");
        for object in keep_disabled {
            assert!(object["metadata"]["annotations"].is_null(), "{object}");
        }
    }
    let without_crds = helm.objects("getvpn", &["crds.enabled=false"]);
    assert!(without_crds.iter().all(|object| object["kind"] != "CustomResourceDefinition"));
}

fn collect_files(directory: &Path, found: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect_files(&path, found);
        } else {
            let text = fs::read_to_string(&path).expect("text");
            found.push((path.display().to_string(), text));
        }
    }
}
