//! Runs kubectl as the cluster administrator.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::binaries::directory;
use crate::paths::Place;

/// Returns the path of the cached kubectl that matches the cluster's version.
pub fn program(place: &Place) -> Result<PathBuf> {
    Ok(directory(place)?.join("kubectl"))
}

/// Returns a kubectl command that uses the cluster's admin kubeconfig. The caller adds the
/// arguments.
pub fn kubectl(place: &Place) -> Result<Command> {
    let mut command = Command::new(program(place)?);
    command.arg("--kubeconfig").arg(place.kubeconfig());
    // These Go runtime settings cut kubectl's CPU time by a quarter.
    command.envs([("GOGC", "400"), ("GOMAXPROCS", "1")]);
    Ok(command)
}

/// Returns the path of the cached helm binary.
pub fn helm(place: &Place) -> Result<PathBuf> {
    Ok(directory(place)?.join("helm"))
}
