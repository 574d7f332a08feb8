//! Runs Helm against the cluster that the plugin's flags select.

use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::process::{Command, Output, Stdio};

use kube::api::DynamicObject;
use serde_json::Value;

use super::arguments::ClusterArguments;
use super::error::ClusterError;

pub const DEFAULT_RELEASE: &str = "getvpn";
/// The annotations in which Helm names the release of an object, and its namespace.
pub const RELEASE_ANNOTATION: &str = "meta.helm.sh/release-name";
pub const RELEASE_NAMESPACE_ANNOTATION: &str = "meta.helm.sh/release-namespace";

pub struct Helm {
    flags: Vec<OsString>,
}

impl Helm {
    pub fn new(cluster: &ClusterArguments, namespace: &str) -> Self {
        let mut flags = vec![OsString::from("--namespace"), namespace.into()];
        let mut add = |flag: &str, value: OsString| flags.extend([flag.into(), value]);
        if let Some(path) = &cluster.kubeconfig {
            add("--kubeconfig", path.into());
        }
        if let Some(context) = &cluster.context {
            add("--kube-context", context.into());
        }
        if let Some(user) = &cluster.user {
            add("--kube-as-user", user.into());
        }
        for group in &cluster.user_groups {
            add("--kube-as-group", group.into());
        }
        Self { flags }
    }

    fn command(&self) -> Command {
        let mut command = Command::new("helm");
        command.args(&self.flags);
        command
    }

    /// Returns the values that the user has set in `release`, or `None` if it does not exist.
    pub fn read_values(&self, release: &str) -> Result<Option<Value>, ClusterError> {
        self.get("values", release)
    }

    /// Returns the name of the chart of `release`, or `None` if that does not exist.
    pub fn read_chart_name(&self, release: &str) -> Result<Option<String>, ClusterError> {
        let metadata = self.get("metadata", release)?;
        Ok(metadata.map(|metadata| metadata["chart"].as_str().unwrap_or_default().to_owned()))
    }

    /// Restores a release whose removal was refused or interrupted, because Helm does not upgrade
    /// it. Returns whether it was such a release.
    pub fn restore_if_uninstalling(&self, release: &str) -> Result<bool, ClusterError> {
        let metadata = self.get("metadata", release)?.unwrap_or_default();
        if metadata["status"] != "uninstalling" {
            return Ok(false);
        }
        let mut command = self.command();
        command.args(["rollback", "--", release, &metadata["revision"].to_string()]);
        let output = command.output().map_err(describe_start_failure)?;
        if output.status.success() {
            Ok(true)
        } else {
            Err(ClusterError::Usage(format!(
                "release {release} is partly removed, and `helm rollback` failed: {}; run `kubectl getvpn uninstall` first",
                String::from_utf8_lossy(&output.stderr).trim()
            )))
        }
    }

    fn get(&self, part: &str, release: &str) -> Result<Option<Value>, ClusterError> {
        let mut command = self.command();
        command.args(["get", part, "--output=json", "--", release]);
        let output = command.output().map_err(describe_start_failure)?;
        let message = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() && message.contains("release: not found") {
            return Ok(None);
        }
        serde_json::from_slice(&output.stdout).map(Some).map_err(|_| {
            ClusterError::Usage(format!("`helm get {part} {release}` failed: {}", message.trim()))
        })
    }

    /// Runs `helm upgrade --install` with exactly `values` and `arguments`, and shows its output.
    /// Returns whether it succeeded.
    pub fn upgrade(&self, values: &Value, arguments: &[String]) -> Result<bool, ClusterError> {
        let output = self.run_upgrade(values, arguments, Stdio::inherit())?;
        Ok(output.status.success())
    }

    /// Returns the objects that [`Self::upgrade`] would apply, or `None` after showing why Helm or
    /// one of the chart's guards refuses.
    pub fn render(
        &self,
        values: &Value,
        arguments: &[String],
    ) -> Result<Option<Vec<DynamicObject>>, ClusterError> {
        let dry_run = ["--dry-run=server", "--output=json"].map(str::to_owned);
        let output = self.run_upgrade(values, &[arguments, &dry_run].concat(), Stdio::piped())?;
        if !output.status.success() {
            return Ok(None);
        }
        // A pull from a registry prints lines of its own first.
        let text = String::from_utf8_lossy(&output.stdout);
        let release = serde_json::from_str::<Value>(text.lines().last().unwrap_or_default()).ok();
        let manifest = release.as_ref().and_then(|release| release["manifest"].as_str());
        match manifest.map(serde_saphyr::from_multiple) {
            Some(Ok(objects)) => Ok(Some(objects)),
            _ => Err(ClusterError::Usage(
                "cannot read the output of `helm upgrade --dry-run`; use Helm 3.19 or later"
                    .to_owned(),
            )),
        }
    }

    fn run_upgrade(
        &self,
        values: &Value,
        arguments: &[String],
        output: Stdio,
    ) -> Result<Output, ClusterError> {
        let mut command = self.command();
        command.args(["upgrade", "--install", "--reset-values", "--values=-"]);
        command.args(arguments).stdin(Stdio::piped()).stdout(output);
        let mut child = command.spawn().map_err(describe_start_failure)?;
        if let Some(mut input) = child.stdin.take() {
            // Helm says why if it exits before it has read them.
            let _ = input.write_all(values.to_string().as_bytes());
        }
        child.wait_with_output().map_err(describe_start_failure)
    }

    /// Runs `helm uninstall` without the chart's guard, which cannot start in a broken installation.
    /// Returns whether it succeeded.
    pub fn uninstall(&self, release: &str) -> Result<bool, ClusterError> {
        let mut command = self.command();
        command.args(["uninstall", "--no-hooks", "--ignore-not-found", "--", release]);
        // Helm would list the CRDs as kept.
        let status = command.stdout(Stdio::null()).status();
        Ok(status.map_err(describe_start_failure)?.success())
    }
}

fn describe_start_failure(error: std::io::Error) -> ClusterError {
    ClusterError::Usage(match error.kind() {
        ErrorKind::NotFound => "`helm` is not on the PATH; install Helm 3.19 or later".to_owned(),
        _ => format!("cannot run `helm`: {error}"),
    })
}
