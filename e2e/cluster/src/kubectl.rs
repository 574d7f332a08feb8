//! Runs kubectl as the cluster administrator.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::binaries::cluster_bin_dir;
use crate::paths::ClusterPaths;

/// Returns the path of the cached kubectl that matches the cluster's version.
pub fn kubectl_path(paths: &ClusterPaths) -> Result<PathBuf> {
    Ok(cluster_bin_dir(paths)?.join("kubectl"))
}

/// Returns a kubectl command that uses the cluster's admin kubeconfig. The caller adds the
/// arguments.
pub fn kubectl(paths: &ClusterPaths) -> Result<Command> {
    let mut command = Command::new(kubectl_path(paths)?);
    command.arg("--kubeconfig").arg(paths.kubeconfig());
    // These Go runtime settings cut kubectl's CPU time by a quarter.
    command.envs([("GOGC", "400"), ("GOMAXPROCS", "1")]);
    Ok(command)
}

/// Returns the path of the cached helm binary.
pub fn helm_path(paths: &ClusterPaths) -> Result<PathBuf> {
    Ok(cluster_bin_dir(paths)?.join("helm"))
}
