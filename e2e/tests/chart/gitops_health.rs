//! Checks the Argo CD and Flux health checks against one table of cases, including objects that the
//! operator has not reconciled yet.
//!
//! The Argo CD script runs in Debian's Lua 5.4. The Flux expressions run in a CEL interpreter.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cel::{Context, Program};
use serde_json::{Value, json};

/// The health that a GitOps tool reports for an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Healthy,
    Degraded,
    Suspended,
    Progressing,
}

fn condition(kind: &str, status: &str) -> Value {
    json!({ "type": kind, "status": status, "reason": "Because", "message": format!("{kind} is {status}") })
}

/// Returns the test cases: a name, a partial object and its expected health.
fn health_cases() -> Vec<(&'static str, Value, Health)> {
    let ready = condition("Ready", "True");
    vec![
        ("no status", json!({}), Health::Progressing),
        ("an empty status", json!({ "status": {} }), Health::Progressing),
        ("never seen", json!({ "status": { "observedGeneration": -1 } }), Health::Progressing),
        (
            "ready",
            json!({ "status": { "observedGeneration": 3, "conditions": [ready] } }),
            Health::Healthy,
        ),
        (
            "ready in an earlier version",
            json!({ "status": { "observedGeneration": 2, "conditions": [ready] } }),
            Health::Progressing,
        ),
        (
            "not ready",
            json!({ "status": { "observedGeneration": 3, "conditions": [condition("Ready", "False")] } }),
            Health::Progressing,
        ),
        (
            "not known",
            json!({ "status": { "observedGeneration": 3, "conditions": [
                condition("Ready", "Unknown"), condition("Reconciling", "True"),
            ] } }),
            Health::Progressing,
        ),
        (
            "stalled",
            json!({ "status": { "observedGeneration": 3, "conditions": [
                condition("Ready", "False"), condition("Stalled", "True"),
            ] } }),
            Health::Degraded,
        ),
        (
            "not stalled any more",
            json!({ "status": { "observedGeneration": 3, "conditions": [
                condition("Stalled", "False"), condition("Ready", "True"),
            ] } }),
            Health::Healthy,
        ),
        (
            "paused while ready",
            json!({ "status": { "observedGeneration": 3, "conditions": [
                condition("Ready", "True"), condition("Paused", "True"),
            ] } }),
            Health::Suspended,
        ),
        (
            "paused while stalled",
            json!({ "status": { "observedGeneration": 3, "conditions": [
                condition("Paused", "True"), condition("Stalled", "True"),
            ] } }),
            Health::Degraded,
        ),
        (
            "conditions without a message",
            json!({ "status": { "observedGeneration": 3, "conditions": [
                { "type": "Ready", "status": "False" },
            ] } }),
            Health::Progressing,
        ),
        (
            "ready, and being deleted",
            json!({ "deleted": true, "status": { "observedGeneration": 3, "conditions": [ready] } }),
            Health::Degraded,
        ),
    ]
}

/// Builds a complete GetVpnGroup with the status of `part`, if it has a status.
fn group_with_status(part: &Value) -> Value {
    let mut object = json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "kind": "GetVpnGroup",
        "metadata": { "name": "voice", "namespace": "wan", "generation": 3 },
        "spec": { "groupID": 7 },
    });
    if let Some(status) = part.get("status") {
        object["status"] = status.clone();
    }
    if part["deleted"] == true {
        object["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
    }
    object
}

fn gitops_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/gitops")
}

fn read_example(path: &str) -> String {
    fs::read_to_string(gitops_dir().join(path)).expect("an example")
}

fn read_documents(path: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(&read_example(path)).expect("YAML")
}

/// Converts a JSON value to a Lua literal.
fn to_lua(value: &Value) -> String {
    match value {
        Value::Null => String::from("nil"),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(text) => format!("[==[{text}]==]"),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(to_lua).collect();
            format!("{{{}}}", items.join(","))
        }
        Value::Object(entries) => {
            let entries: Vec<String> = entries
                .iter()
                .map(|(key, value)| format!("[ {} ]={}", to_lua(&json!(key)), to_lua(value)))
                .collect();
            format!("{{{}}}", entries.join(","))
        }
    }
}

/// Runs the Argo CD health script on `object`. Returns the health status and the message.
fn run_argo_script(script: &str, object: &Value) -> (String, String) {
    let program = format!(
        "obj = {}\nlocal hs = (function()\n{script}\nend)()\nprint(hs.status)\nprint(hs.message)\n",
        to_lua(object)
    );
    let mut child = Command::new("lua5.4")
        .arg("-")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("lua5.4 starts; `xtask/setup --tests` installs it");
    child.stdin.take().expect("an input").write_all(program.as_bytes()).expect("written");
    let output = child.wait_with_output().expect("ended");
    assert!(output.status.success(), "the script fails");
    let stdout = String::from_utf8(output.stdout).expect("text");
    let mut lines = stdout.lines();
    let mut line = || lines.next().unwrap_or_default().to_owned();
    (line(), line())
}

#[test]
#[ignore = "needs lua5.4"]
fn argo_cd_script_reports_expected_health() {
    let script = read_example("argocd/health.lua");
    for (name, part, expected) in health_cases() {
        let (status, message) = run_argo_script(&script, &group_with_status(&part));
        assert_eq!(status, format!("{expected:?}"), "{name}");
        assert!(!message.is_empty() && message != "nil", "{name}");
    }
    let (_, stalled) = run_argo_script(&script, &group_with_status(&health_cases()[7].1));
    assert_eq!(stalled, "Stalled is True");
}

#[test]
fn argo_cd_gets_the_script_for_every_kind() {
    let script = read_example("argocd/health.lua");
    let config = &read_documents("argocd/argocd-cm.yaml")[0];
    let checks = config["data"].as_object().expect("entries");
    assert_eq!(checks.len(), crds::Kind::ALL.len());
    for kind in crds::Kind::ALL {
        let entry = format!("resource.customizations.health.getvpn.dev_{kind}");
        assert_eq!(checks[&entry].as_str(), Some(script.as_str()), "{kind}");
    }
}

/// Returns whether a CEL expression is true for `object`. As in Flux, an evaluation error counts as
/// false.
fn evaluates_to_true(expression: &str, object: &Value) -> bool {
    let program = Program::compile(expression).expect("a valid expression");
    let mut context = Context::default();
    for (name, value) in object.as_object().expect("an object") {
        context.add_variable(name.as_str(), value).expect("a value");
    }
    program.execute(&context).is_ok_and(|value| value == true.into())
}

#[test]
fn flux_expressions_report_expected_health_for_every_kind() {
    let documents = read_documents("flux/group.yaml");
    let checks: Vec<&Value> = documents
        .iter()
        .filter_map(|document| document["spec"]["healthCheckExprs"].as_array())
        .flatten()
        .collect();
    let mut kinds: Vec<&str> = checks.iter().filter_map(|it| it["kind"].as_str()).collect();
    let mut known: Vec<String> = crds::Kind::ALL.map(|kind| kind.to_string()).to_vec();
    kinds.sort_unstable();
    known.sort_unstable();
    assert_eq!(kinds, known);
    for check in checks {
        assert_eq!(check["apiVersion"], "getvpn.dev/v1alpha1");
        let failed = check["failed"].as_str().expect("an expression");
        let current = check["current"].as_str().expect("an expression");
        for (name, part, expected) in health_cases() {
            let object = group_with_status(&part);
            // Flux evaluates `failed` before `current`.
            let actual = if evaluates_to_true(failed, &object) {
                Health::Degraded
            } else if evaluates_to_true(current, &object) {
                Health::Healthy
            } else {
                Health::Progressing
            };
            // Flux has no suspended state, so it reports a paused object as progressing.
            let expected =
                if expected == Health::Suspended { Health::Progressing } else { expected };
            assert_eq!(actual, expected, "{name}");
        }
    }
}

#[test]
fn flux_applies_groups_before_protected_applications() {
    let documents = read_documents("flux/group.yaml");
    let excluding_kind = |kind: &str| {
        let mut documents = documents.iter();
        let found = documents.find(|document| {
            let kinds = document["spec"]["patches"][0]["target"]["kind"].as_str();
            kinds.is_some_and(|kinds| kinds.split('|').any(|candidate| candidate == kind))
        });
        found.unwrap_or_else(|| panic!("no Kustomization excludes {kind}"))
    };
    let group = &excluding_kind("Deployment")["metadata"]["name"];
    for kind in crds::Kind::ALL {
        let applications = excluding_kind(&kind.to_string());
        assert_eq!(applications["spec"]["dependsOn"][0]["name"], *group, "{kind}");
    }
}

/// Self-healing would undo a Pod Security label that someone raises by hand.
#[test]
fn both_examples_install_node_agents_in_a_namespace_that_admits_them() {
    let argo = read_documents("argocd/application.yaml");
    let flux = read_documents("flux/operator/operator.yaml");
    for (values, namespace) in [
        (
            &argo[0]["spec"]["source"]["helm"]["valuesObject"],
            &argo[0]["spec"]["syncPolicy"]["managedNamespaceMetadata"],
        ),
        (&flux[1]["spec"]["values"], &flux[0]["metadata"]),
    ] {
        assert_eq!(values["protect"]["all"], true);
        assert_eq!(values["nodeAgent"]["enabled"], true);
        assert_eq!(namespace["labels"]["pod-security.kubernetes.io/enforce"], "privileged");
    }
}

#[test]
fn flux_retries_within_seconds_and_keeps_the_namespace_that_helm_uninstalls_from() {
    let documents = ["flux/cluster.yaml", "flux/group.yaml"].map(read_documents).concat();
    for kustomization in documents.iter().filter(|document| document["kind"] == "Kustomization") {
        assert_eq!(kustomization["spec"]["retryInterval"], "10s");
    }
    let namespace = &read_documents("flux/operator/operator.yaml")[0]["metadata"];
    assert_eq!(namespace["annotations"]["kustomize.toolkit.fluxcd.io/prune"], "disabled");
}
