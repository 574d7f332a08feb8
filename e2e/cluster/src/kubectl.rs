//! kubectl with the administrator's rights.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::place::Place;
use crate::shape::Shape;

/// Returns the directory with the programs of the cluster at `place`, or of a default one if none runs.
pub(crate) fn directory(place: &Place) -> Result<PathBuf> {
    Shape::read(place)?
        .unwrap_or_default()
        .versions
        .directory(place)
}

/// The kubectl of the cluster's own version, in the cache.
pub fn program(place: &Place) -> Result<PathBuf> {
    Ok(directory(place)?.join("kubectl"))
}

/// A command that asks the cluster at `place`: add its arguments.
pub fn kubectl(place: &Place) -> Result<Command> {
    let mut command = Command::new(program(place)?);
    command.arg("--kubeconfig").arg(place.kubeconfig());
    Ok(command)
}

/// The helm that comes with the cluster's programs, in the cache.
pub fn helm(place: &Place) -> Result<PathBuf> {
    Ok(directory(place)?.join("helm"))
}
