//! Checks that the schema rejects invalid values before anything is applied, and that the chart
//! works as a subchart.

use std::fs;

use serde_json::Value;

use crate::render::{Helm, repo_root};

#[test]
#[ignore = "needs helm"]
fn invalid_value_is_rejected_with_its_path() {
    let helm = Helm::find();
    for (value, expected) in [
        ("replicas=3", "'replicas' not allowed"),
        ("operator.replcas=3", "at '/operator'"),
        ("operator.replicas=two", "at '/operator/replicas'"),
        ("operator.replicas=99", "at '/operator/replicas'"),
        ("operator.image.digest=latest", "at '/operator/image/digest'"),
        ("operator.image.pullPolicy=Sometimes", "at '/operator/image/pullPolicy'"),
        ("operator.logFormat=xml", "at '/operator/logFormat'"),
        ("operator.maxConcurrentReconciles=0", "at '/operator/maxConcurrentReconciles'"),
        ("operator.leaseDurationSeconds=1", "at '/operator/leaseDurationSeconds'"),
        (
            "operator.podDisruptionBudget.maxUnavailable=most",
            "at '/operator/podDisruptionBudget/maxUnavailable'",
        ),
        ("operator.resources.request.cpu=1", "at '/operator/resources'"),
        ("injection.mode=Magic", "at '/injection/mode'"),
        ("injection.tunDevice=none", "at '/injection/tunDevice'"),
        ("injection.failurePolicy=Retry", "at '/injection/failurePolicy'"),
        ("injection.timeoutSeconds=60", "at '/injection/timeoutSeconds'"),
        ("ports.webhook=443", "at '/ports/webhook'"),
        ("watchNamespaces={UPPER}", "at '/watchNamespaces/0'"),
        ("watchNamespaces={a,a}", "at '/watchNamespaces'"),
        ("metrics.podMonitor.interval=often", "at '/metrics/podMonitor/interval'"),
        (
            "metrics.prometheusRule.runbookBaseURL=here",
            "at '/metrics/prometheusRule/runbookBaseURL'",
        ),
        ("traces.endpoint=collector:4317", "at '/traces/endpoint'"),
        ("commonLabels.a.b=c", "at '/commonLabels/a'"),
        ("crds.keep=maybe", "at '/crds/keep'"),
    ] {
        let stderr = helm.render_error("getvpn", &[value]);
        assert!(stderr.contains(expected), "{value}: {stderr}");
    }
    let stderr = helm.render_error("getvpn-crds", &["crds.keep=true"]);
    assert!(stderr.contains("'crds' not allowed"), "{stderr}");
}

#[test]
#[ignore = "needs helm"]
fn protect_is_refused_without_what_keeps_new_pods_encrypted() {
    let helm = Helm::find();
    let valid = ["nodeAgent.enabled=true", "defaultKeying=Pairs", "protect.all=true"];
    for (value, expected) in [
        ("nodeAgent.enabled=false", "set nodeAgent.enabled=true"),
        ("defaultKeying=Group", "set defaultKeying=Pairs"),
        ("watchNamespaces={shop}", "leave watchNamespaces empty"),
        ("injection.mode=Manual", "set injection.mode=Webhook"),
        ("injection.failurePolicy=Ignore", "set injection.failurePolicy=Fail"),
        ("groupNamespaces={other}", "to groupNamespaces"),
        ("protect.namespaces={shop}", "leave it empty with protect.all"),
        ("protect.all=false,protect.namespaces={kube-system}", "must start without getvpn"),
        ("protect.all=false,protect.outsiders=Deny", "need protect.all or protect.namespaces"),
        ("protect.except={a.*}", "at '/protect/except/0'"),
        ("protect.clusterNetworks={10.0.0.300/8}", "at '/protect/clusterNetworks/0'"),
    ] {
        let stderr = helm.render_error("getvpn", &[&valid[..], &[value]].concat());
        assert!(stderr.contains(expected), "{value}: {stderr}");
    }
    let may_label = |values| helm.render("getvpn", values).contains("getvpn-operator-namespaces");
    assert_eq!([may_label(&valid), may_label(&valid[..2])], [true, false]);
}

#[test]
#[ignore = "needs helm"]
fn image_source_is_required_on_install_but_not_on_upgrade() {
    let helm = Helm::find();
    let no_preloaded_images = "global.imagesOnNodes=false";
    let stderr = helm.render_error("getvpn", &[no_preloaded_images]);
    assert!(stderr.contains("global.imageRegistry: name the registry"), "{stderr}");
    // A custom repository for one image is not enough, because the other images still have no
    // source.
    let stderr = helm
        .render_error("getvpn", &[no_preloaded_images, "operator.image.repository=own/operator"]);
    assert!(stderr.contains("global.imageRegistry"), "{stderr}");
    for values in [
        &["global.imageRegistry=registry.example.com"][..],
        &[
            "operator.image.repository=own/operator",
            "keyServer.image.repository=own/keyserver",
            "groupMember.image.repository=own/gm-sidecar",
        ],
    ] {
        let text = helm.render("getvpn", &[&[no_preloaded_images], values].concat());
        assert!(text.contains("imagePullPolicy: IfNotPresent"), "{values:?}");
        assert!(!text.contains("--image-pull-policy"), "{values:?}");
    }
    // Releases that were installed before this value existed can still be upgraded.
    let upgrade = helm.run(&["template", "getvpn", "charts/getvpn", "--is-upgrade"]);
    assert!(upgrade.status.success(), "{upgrade:?}");
    let text = String::from_utf8_lossy(&upgrade.stdout);
    assert!(text.contains("imagePullPolicy: Never") && !text.contains("imagePullPolicy: IfNot"));
}

#[test]
#[ignore = "needs helm"]
fn a_published_chart_names_its_registry_unless_the_user_names_a_source() {
    let helm = Helm::find();
    let copy = tempfile::tempdir().expect("a directory");
    let chart = copy.path().join("getvpn");
    let mut cp = std::process::Command::new("cp");
    processes::run(cp.arg("-R").arg(crate::render::repo_root().join("charts/getvpn")).arg(&chart))
        .expect("copied");
    let file = chart.join("Chart.yaml");
    let text = std::fs::read_to_string(&file).expect("a chart");
    std::fs::write(&file, text + "  getvpn.dev/image-registry: published.example/a\n")
        .expect("written");
    let digest = format!("sha256:{}", "0".repeat(64));
    for (value, expected) in [
        ("operator.image.tag=v1", "published.example/a/getvpn/operator:v1"),
        ("global.imageRegistry=own.example", "own.example/getvpn/operator:"),
        ("global.imagesOnNodes=true", "getvpn/operator:"),
        ("operator.image.repository=own/operator", "own/operator:"),
        (&format!("operator.image.digest={digest}"), "getvpn/operator@"),
    ] {
        let output = helm.run(&["template", "getvpn", &chart.to_string_lossy(), "--set", value]);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(&format!(" image: {expected}")), "{value}: {output:?}");
    }
}

#[test]
#[ignore = "needs helm"]
fn accepts_values_injected_by_parent_chart() {
    let helm = Helm::find();
    for chart in ["getvpn", "getvpn-crds"] {
        let values = ["global.something.of.others=1", "enabled=true"];
        assert!(!helm.objects(chart, &values).is_empty());
    }
}

#[test]
fn schema_properties_match_values_yaml() {
    for chart in ["getvpn", "getvpn-crds"] {
        let directory = repo_root().join("charts").join(chart);
        let text = fs::read_to_string(directory.join("values.yaml")).expect("values");
        let values: Value = serde_saphyr::from_str(&text).expect("YAML");
        let text = fs::read_to_string(directory.join("values.schema.json")).expect("a schema");
        let schema: Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(schema["additionalProperties"], false);
        assert_schema_matches(&schema, &schema, &values, chart);
    }
}

/// Asserts recursively that every schema property has a default value, and that every default value
/// has a schema property.
fn assert_schema_matches(root: &Value, schema: &Value, value: &Value, path: &str) {
    let schema = match schema["$ref"].as_str() {
        Some(reference) => {
            let pointer = reference.strip_prefix('#').expect("a local reference");
            root.pointer(pointer).expect("a definition")
        }
        None => schema,
    };
    let Some(properties) = schema["properties"].as_object() else {
        return;
    };
    let defaults = value.as_object().expect("a map");
    // The user chooses the keys of `resources` and `global`, so they are not compared.
    if path.ends_with(".resources") || path.ends_with(".global") {
        return;
    }
    let (mut schema_keys, mut value_keys): (Vec<_>, Vec<_>) =
        (properties.keys().collect(), defaults.keys().collect());
    schema_keys.sort();
    value_keys.sort();
    assert_eq!(schema_keys, value_keys, "{path}");
    for (name, property) in properties {
        assert_schema_matches(root, property, &defaults[name], &format!("{path}.{name}"));
    }
}
