//! kubectl with the administrator's rights.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::place::Place;
use crate::programs::directory;

/// The kubectl of the cluster's own version, in the cache.
pub fn program(place: &Place) -> Result<PathBuf> {
    Ok(directory(place)?.join("kubectl"))
}

/// A command that asks the cluster at `place`: add its arguments.
pub fn kubectl(place: &Place) -> Result<Command> {
    let mut command = Command::new(program(place)?);
    command.arg("--kubeconfig").arg(place.kubeconfig());
    // This saves a quarter of its CPU time.
    command.envs([("GOGC", "400"), ("GOMAXPROCS", "1")]);
    Ok(command)
}

/// The helm that comes with the cluster's programs, in the cache.
pub fn helm(place: &Place) -> Result<PathBuf> {
    Ok(directory(place)?.join("helm"))
}
