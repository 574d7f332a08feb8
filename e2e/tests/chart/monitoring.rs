//! Checks that the alerts and the dashboard query only metrics that getvpn exports, and that every
//! alert has a runbook.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use e2e_exposition as exposition;
use serde_json::Value;

use crate::render::{Helm, OPTIONAL_FEATURES, find_object, repo_root};

const MONITORING_DIR: &str = "charts/getvpn/monitoring";

fn alerts() -> Value {
    let text =
        fs::read_to_string(repo_root().join(MONITORING_DIR).join("alerts.yaml")).expect("alerts");
    serde_saphyr::from_str(&text).expect("YAML")
}

/// Returns the alerting rules of all rule groups.
fn rules(alerts: &Value) -> Vec<&Value> {
    alerts["groups"]
        .as_array()
        .expect("groups")
        .iter()
        .flat_map(|group| group["rules"].as_array().expect("rules"))
        .collect()
}

/// Returns the series names in a PromQL expression that start with `getvpn_`.
fn referenced_series(expression: &str) -> BTreeSet<String> {
    expression
        .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| word.starts_with("getvpn_"))
        .map(ToOwned::to_owned)
        .collect()
}

/// Returns the names of all series that the key server, the member and the operator export.
fn exported_series() -> BTreeSet<String> {
    let all = [exposition::key_server(), exposition::member(), exposition::operator()];
    all.into_iter()
        .flat_map(|metrics| metrics.expect("metrics"))
        .flat_map(|(_, metric)| metric.series)
        .collect()
}

#[test]
fn alerts_query_only_exported_series() {
    let exported = exported_series();
    let alerts = alerts();
    let mut queried = BTreeSet::new();
    for rule in rules(&alerts) {
        queried.extend(referenced_series(rule["expr"].as_str().expect("an expression")));
    }
    let unknown: Vec<&String> = queried.difference(&exported).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
    assert!(queried.len() > 10, "{queried:?}");
}

#[test]
fn dashboard_queries_only_exported_series_and_panels_do_not_overlap() {
    let exported = exported_series();
    let text =
        fs::read_to_string(repo_root().join(MONITORING_DIR).join("dashboard.json")).expect("JSON");
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let mut queried = BTreeSet::new();
    let mut cells = BTreeSet::new();
    let mut panel_ids = BTreeSet::new();
    for panel in panels {
        assert!(panel_ids.insert(panel["id"].as_i64()), "{panel}");
        let grid_pos = |field: &str| panel["gridPos"][field].as_i64().expect("a number");
        assert!(grid_pos("x") + grid_pos("w") <= 24, "{}", panel["title"]);
        for x in grid_pos("x")..grid_pos("x") + grid_pos("w") {
            for y in grid_pos("y")..grid_pos("y") + grid_pos("h") {
                assert!(cells.insert((x, y)), "{} overlaps", panel["title"]);
            }
        }
        for target in panel["targets"].as_array().map(Vec::as_slice).unwrap_or_default() {
            let expression = target["expr"].as_str().expect("an expression");
            let found = referenced_series(expression);
            assert!(!found.is_empty(), "{expression}");
            queried.extend(found);
        }
    }
    let unknown: Vec<&String> = queried.difference(&exported).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
    assert!(queried.len() > 20, "{queried:?}");
}

#[test]
fn every_alert_has_severity_description_and_runbook() {
    let alerts = alerts();
    let directory = repo_root().join("docs/how-to/runbooks");
    let runbooks = fs::read_to_string(directory.join("index.md")).expect("the runbooks");
    let mut pages = BTreeSet::new();
    for rule in rules(&alerts) {
        let name = rule["alert"].as_str().expect("a name");
        let severity = rule["labels"]["severity"].as_str().expect("a severity");
        assert!(["info", "warning", "critical"].contains(&severity), "{name}");
        for field in ["summary", "description"] {
            assert!(rule["annotations"][field].is_string(), "{name}: {field}");
        }
        let url = rule["annotations"]["runbook_url"].as_str().expect("a page");
        let page = url.strip_prefix("RUNBOOKS/").expect("the URL starts with RUNBOOKS/");
        let link = fs::read_to_string(directory.join(page))
            .unwrap_or_else(|error| panic!("{name}: {page}: {error}"));
        let title = link.split(['[', ']']).nth(1).expect("a link");
        let runbook = runbooks.split("\n## ").find(|section| section.lines().next() == Some(title));
        assert!(runbook.is_some_and(|text| text.contains(name)), "`{title}` does not name {name}");
        pages.insert(page.to_owned());
    }
    let known = fs::read_dir(&directory).expect("pages");
    for entry in known {
        let file = entry.expect("a page").file_name().display().to_string();
        assert!(
            pages.contains(&file) || ["index.md", "emergency-exit.md"].contains(&file.as_str()),
            "no alert refers to the runbook {file}"
        );
    }
}

#[test]
#[ignore = "needs helm"]
fn prometheus_rule_matches_alerts_file_with_runbook_urls() {
    let helm = Helm::find();
    for (base, expected) in [
        ("", "docs/how-to/runbooks"),
        ("https://docs.example.com/runbooks/", "https://docs.example.com/runbooks"),
    ] {
        let value = format!("metrics.prometheusRule.runbookBaseURL={base}");
        let mut values = OPTIONAL_FEATURES.to_vec();
        values.push(&value);
        let objects = helm.objects("getvpn", &values);
        let rendered = &find_object(&objects, "PrometheusRule", "getvpn")["spec"];
        let text = alerts().to_string().replace("RUNBOOKS", expected);
        let expected_rules: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(*rendered, expected_rules);
    }
}

#[test]
#[ignore = "needs helm"]
fn monitors_and_config_maps_have_discovery_labels() {
    let helm = Helm::find();
    let mut values = OPTIONAL_FEATURES.to_vec();
    values.extend(["metrics.podMonitor.labels.release=mine", "watchNamespaces={blue}"]);
    let objects = helm.objects("getvpn", &values);
    for (name, role) in [("getvpn-key-servers", "key-server"), ("getvpn-members", "member")] {
        let monitor = find_object(&objects, "PodMonitor", name);
        assert_eq!(monitor["metadata"]["labels"]["release"], "mine");
        assert_eq!(monitor["spec"]["selector"]["matchLabels"]["getvpn.dev/role"], role);
        assert_eq!(monitor["spec"]["namespaceSelector"]["matchNames"][0], "blue");
        let job = &monitor["spec"]["podMetricsEndpoints"][0]["relabelings"][0];
        assert_eq!(job["replacement"], name);
    }
    let dashboard = find_object(&objects, "ConfigMap", "getvpn-dashboard");
    assert_eq!(dashboard["metadata"]["labels"]["grafana_dashboard"], "1");
    let text = dashboard["data"]["getvpn.json"].as_str().expect("JSON");
    serde_json::from_str::<Value>(text).expect("JSON");
    let states = find_object(&objects, "ConfigMap", "getvpn-kube-state-metrics");
    let text = states["data"]["getvpn.yaml"].as_str().expect("YAML");
    let states: Value = serde_saphyr::from_str(text).expect("YAML");
    assert_eq!(states["kind"], "CustomResourceStateMetrics");
}

#[test]
fn kube_state_metrics_config_reads_existing_crd_fields() {
    let text = fs::read_to_string(repo_root().join(MONITORING_DIR).join("kube-state-metrics.yaml"));
    let states: Value = serde_saphyr::from_str(&text.expect("a file")).expect("YAML");
    for resource in states["spec"]["resources"].as_array().expect("resources") {
        let kind = resource["groupVersionKind"]["kind"].as_str().expect("a kind");
        let schema = crds::Kind::ALL
            .into_iter()
            .find(|known| known.to_string() == kind)
            .map(crds::manifest)
            .expect("one of our kinds");
        let schema = &schema["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        for metric in resource["metrics"].as_array().expect("metrics") {
            for metric_type in ["gauge", "info"] {
                let each = &metric["each"][metric_type];
                let mut parent_schema = schema;
                for step in each["path"].as_array().map(Vec::as_slice).unwrap_or_default() {
                    parent_schema = field_schema(parent_schema, step);
                }
                for path in each["labelsFromPath"].as_object().into_iter().flatten() {
                    let steps = path.1.as_array().expect("a path");
                    steps.iter().fold(parent_schema, field_schema);
                }
            }
        }
    }
}

/// Returns the schema of the field named `step`. If `schema` is an array, looks the field up in its
/// item schema.
fn field_schema<'a>(schema: &'a Value, step: &Value) -> &'a Value {
    let step = step.as_str().expect("a name");
    let schema = if schema["items"].is_object() { &schema["items"] } else { schema };
    let found = &schema["properties"][step];
    assert!(found.is_object(), "the schema has no field `{step}`");
    found
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_classic_format_of_every_binary() {
    for (program, text) in exposition::render_classic_format().expect("written") {
        let mut promtool = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("promtool starts");
        let mut input = promtool.stdin.take().expect("piped");
        input.write_all(text.as_bytes()).expect("promtool reads its input");
        drop(input);
        let output = promtool.wait_with_output().expect("promtool exits");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program}: {stderr}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn every_alert_fires_when_it_should_and_not_otherwise() {
    let directory = repo_root().join(MONITORING_DIR);
    let alerts = alerts();
    let text = fs::read_to_string(directory.join("alerts.test.yaml")).expect("tests");
    for rule in rules(&alerts) {
        let name = rule["alert"].as_str().expect("a name");
        let tested = text.contains(&format!("alertname: {name}\n"));
        assert!(tested, "{name} has no test in alerts.test.yaml");
    }
    let output = Command::new("promtool")
        .current_dir(directory)
        .args(["test", "rules", "alerts.test.yaml"])
        .output()
        .expect("promtool starts");
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
