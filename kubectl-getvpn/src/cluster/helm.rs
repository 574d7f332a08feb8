//! Runs Helm against the cluster that the plugin's flags select.

use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::arguments::ClusterArguments;
use super::error::ClusterError;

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
        let mut command = self.command();
        command.args(["get", "values", "--output=json", "--", release]);
        let output = command.output().map_err(describe_start_failure)?;
        let message = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() && message.contains("release: not found") {
            return Ok(None);
        }
        serde_json::from_slice(&output.stdout)
            .map(Some)
            .map_err(|_| {
                ClusterError::Usage(format!(
                    "`helm get values {release}` failed: {}",
                    message.trim()
                ))
            })
    }

    /// Runs `helm upgrade --install` with exactly `values` and `arguments`, and shows its output.
    /// Returns whether it succeeded.
    pub fn upgrade(&self, values: &Value, arguments: &[String]) -> Result<bool, ClusterError> {
        let mut command = self.command();
        command.args(["upgrade", "--install", "--reset-values", "--values=-"]);
        command.args(arguments).stdin(Stdio::piped());
        let mut child = command.spawn().map_err(describe_start_failure)?;
        if let Some(mut input) = child.stdin.take() {
            // Helm says why if it exits before it has read them.
            let _ = input.write_all(values.to_string().as_bytes());
        }
        Ok(child.wait().map_err(describe_start_failure)?.success())
    }
}

fn describe_start_failure(error: std::io::Error) -> ClusterError {
    ClusterError::Usage(match error.kind() {
        ErrorKind::NotFound => "`helm` is not on the PATH; install Helm 3.19 or later".to_owned(),
        _ => format!("cannot run `helm`: {error}"),
    })
}
