//! Tears down a cluster, leaving only the binary cache.

use std::fs;

use anyhow::{Context, Result, bail};

use crate::lock::Lock;
use crate::paths::Place;
use crate::record::Records;
use crate::topology::Shape;
use crate::{host, netns};

/// Kills all cluster processes and removes the cluster's state. Succeeds if there is no cluster.
///
/// Fails if a process cannot be killed or a resource cannot be removed.
pub fn down(place: &Place) -> Result<()> {
    if Shape::read(place)?.is_none() {
        return Ok(());
    }
    let _lock = Lock::cluster(&place.state)?;
    remove(place)
}

/// Tears down the cluster like [`down`]. The caller must hold the cluster lock.
pub(crate) fn remove(place: &Place) -> Result<()> {
    let Some(shape) = Shape::read(place)? else {
        return Ok(());
    };
    let records = Records::read(&place.state)?;
    // Killing a machine's init process kills its whole PID namespace, and init is the last process
    // to exit.
    for process in records.all().iter().filter(|process| process.is_first()) {
        process.kill()?;
    }
    for process in records.all().iter().filter(|process| !process.is_first()) {
        process.kill()?;
    }
    netns::take(place, &shape.machines())?;
    host::remove_groups(place)?;
    let mounts = mounts_below(place);
    if !mounts.is_empty() {
        bail!(
            "cannot remove the state directory because it still contains mounts: {}",
            mounts.join(", ")
        );
    }
    fs::remove_dir_all(&place.state)
        .with_context(|| format!("cannot remove {}", place.state.display()))
}

/// Lists the cluster's state directory, mounts and cgroups that still exist on the host. Used to
/// test that `down` cleans up.
pub fn left(place: &Place) -> Vec<String> {
    let mut left = Vec::new();
    if place.state.exists() {
        left.push(place.state.display().to_string());
    }
    left.extend(mounts_below(place));
    left.extend(
        host::groups_left(place)
            .iter()
            .map(|path| path.display().to_string()),
    );
    left
}

fn mounts_below(place: &Place) -> Vec<String> {
    let state = place.state.display().to_string();
    fs::read_to_string("/proc/mounts")
        .unwrap_or_default()
        .lines()
        .filter_map(|line| line.split(' ').nth(1))
        .filter(|path| path.starts_with(&state))
        .map(str::to_owned)
        .collect()
}
