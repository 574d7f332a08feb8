//! Helpers that run Helm and parse the rendered charts.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use e2e_cluster::kubectl;
use e2e_cluster::paths::ClusterPaths;
use serde_json::Value;

pub(crate) fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Values that enable the optional monitoring objects and the NetworkPolicy.
pub(crate) const OPTIONAL_FEATURES: &[&str] = &[
    "metrics.podMonitor.enabled=true",
    "metrics.serviceMonitor.enabled=true",
    "metrics.prometheusRule.enabled=true",
    "metrics.dashboard.enabled=true",
    "metrics.kubeStateMetrics.enabled=true",
    "networkPolicy.enabled=true",
];

/// The path of a Helm binary.
pub(crate) struct Helm(PathBuf);

impl Helm {
    /// Finds the Helm binary that `cargo xtask cluster build` installs, falling back to `helm` on
    /// the PATH.
    pub(crate) fn find() -> Self {
        let cached = ClusterPaths::from_environment().and_then(|place| kubectl::helm_path(&place));
        let cached = cached.ok().filter(|program| program.is_file());
        Self(cached.unwrap_or_else(|| PathBuf::from("helm")))
    }

    /// Runs Helm in the repository root.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        Command::new(&self.0)
            .current_dir(repo_root())
            .args(arguments)
            .output()
            .expect("helm starts")
    }

    /// Renders a chart to YAML, passing each of `values` with `--set`.
    pub(crate) fn render(&self, chart: &str, values: &[&str]) -> String {
        let output = self.template(chart, values);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Renders a chart and parses its objects.
    pub(crate) fn objects(&self, chart: &str, values: &[&str]) -> Vec<Value> {
        parse_documents(&self.render(chart, values))
    }

    /// Asserts that rendering fails with `values`, and returns Helm's stderr.
    pub(crate) fn render_error(&self, chart: &str, values: &[&str]) -> String {
        let output = self.template(chart, values);
        assert!(!output.status.success(), "Helm unexpectedly accepted {values:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    fn template(&self, chart: &str, values: &[&str]) -> Output {
        let chart = Path::new("charts").join(chart).display().to_string();
        let mut arguments = vec!["template", "getvpn", &chart, "--namespace", "getvpn-system"];
        arguments.extend(["--set", "global.imagesOnNodes=true"]);
        for value in values {
            arguments.extend(["--set", value]);
        }
        self.run(&arguments)
    }
}

/// Parses a multi-document YAML string, skipping empty documents.
pub(crate) fn parse_documents(text: &str) -> Vec<Value> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(text).expect("valid YAML");
    documents.into_iter().filter(|document| !document.is_null()).collect()
}

pub(crate) fn find_object<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found: Vec<&Value> = objects
        .iter()
        .filter(|object| object["kind"] == kind && object["metadata"]["name"] == name)
        .collect();
    assert_eq!(found.len(), 1, "{kind} {name}");
    found[0]
}

pub(crate) fn filter_by_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects.iter().filter(|object| object["kind"] == kind).collect()
}
