//! The report that the `preflight` command prints.

use std::collections::BTreeMap;
use std::fmt;

use crds::v1alpha1::{Problem, Severity};
use operator_core::health::Recorder;
use operator_core::objects::list_utils::counted;
use serde::Serialize;

use super::state::ClusterState;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Whether the preflight checks found no errors.
    pub passed: bool,
    pub(super) cluster: ClusterSummary,
    pub(super) findings: Vec<Problem>,
    /// Recommended Helm values. Keys use the dotted syntax of `helm --set`.
    pub helm_values: BTreeMap<&'static str, String>,
    #[serde(skip)]
    pub agents_unsupported: bool,
}

/// The detected properties of the cluster. A field is `None` if the Kubernetes API does not expose
/// it.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterSummary {
    pub(super) kubernetes: String,
    pub(super) runtimes: Vec<String>,
    pub(super) network_plugins: Vec<&'static str>,
    pub(super) proxy_mode: Option<String>,
    pub(super) cni_config_directory: Option<String>,
    pub(super) cni_binary_directory: Option<String>,
    pub(super) mtu: Option<u16>,
    pub(super) meshes: Vec<&'static str>,
    pub(super) default_storage_class: Option<bool>,
}

impl Report {
    /// Removes the findings that an installation resolves, or must be able to repair.
    pub fn plan_installation(&mut self, adds_agents: bool) {
        self.findings.retain(|finding| match finding.reason.as_str() {
            "PodSecurityForbids" | "QuotaForbids" => !adds_agents,
            _ => true,
        });
        for finding in &mut self.findings {
            // These concern single namespaces, or agents that an upgrade may repair or remove.
            if ["PodSecurityForbids", "QuotaForbids"].contains(&finding.reason.as_str())
                || finding.object.ends_with("node-agents")
            {
                finding.severity = finding.severity.max(Severity::Warning);
            }
        }
        self.update_verdict();
    }

    pub(super) fn update_verdict(&mut self) {
        self.findings.sort();
        self.passed = self.findings.iter().all(|finding| finding.severity != Severity::Error);
    }

    pub(super) fn finding_recorder(&mut self, kind: &str, name: &str) -> Recorder<'_> {
        Recorder::new(kind, name, &mut self.findings)
    }

    pub(super) fn set_helm_value(&mut self, key: &'static str, value: &str) {
        self.helm_values.insert(key, value.to_owned());
    }

    /// Records why node agents cannot work in this cluster. Reports an error if node agents are
    /// installed, and a warning otherwise.
    pub(super) fn mark_node_agents_unsupported(
        &mut self,
        state: &ClusterState,
        reason: &str,
        message: &str,
        remedy: &str,
    ) {
        self.agents_unsupported = true;
        let severity = state.node_agent().map_or(Severity::Warning, |_| Severity::Error);
        self.finding_recorder("Cluster", "node-agents").add(severity, reason, message, remedy);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cluster = &self.cluster;
        for (name, value) in [
            ("Kubernetes", Some(cluster.kubernetes.clone())),
            ("Container runtime", Some(cluster.runtimes.join(", "))),
            ("Network plugin", Some(cluster.network_plugins.join(", "))),
            ("Service proxy", cluster.proxy_mode.clone()),
            ("CNI configuration", cluster.cni_config_directory.clone()),
            ("CNI binaries", cluster.cni_binary_directory.clone()),
            ("Pod MTU", cluster.mtu.map(|mtu| mtu.to_string())),
            ("Service mesh", Some(cluster.meshes.join(", "))),
            (
                "Default StorageClass",
                cluster
                    .default_storage_class
                    .map(|exists| if exists { "yes" } else { "no" }.to_owned()),
            ),
        ] {
            let value = value.as_deref().filter(|it| !it.is_empty()).unwrap_or("not detected");
            writeln!(formatter, "{name:22}{}", value.escape_debug())?;
        }
        for Problem { severity, object, reason, message, remedy, .. } in &self.findings {
            let message = message.replace(char::is_control, " ");
            writeln!(
                formatter,
                "\n{severity:?}  {object}  {reason}\n  {message}\n  what to do: {remedy}"
            )?;
        }
        writeln!(formatter, "\nHelm values:")?;
        for (key, value) in &self.helm_values {
            writeln!(formatter, "  --set {key}={value}")?;
        }
        let count = |severity| self.findings.iter().filter(|it| it.severity == severity).count();
        let verdict = match (count(Severity::Error), count(Severity::Warning)) {
            (0, 0) => "Passed: no check found a problem".to_owned(),
            (0, warnings) => format!("Passed with {}", counted(warnings, "warning", "warnings")),
            (errors, _) => format!("Failed: fix {} first", counted(errors, "error", "errors")),
        };
        writeln!(formatter, "\n{verdict}.")
    }
}
