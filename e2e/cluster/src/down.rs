//! Tears down a cluster, leaving only the binary cache.

use std::fs;

use anyhow::{Context, Result, bail};

use crate::lock::FileLock;
use crate::paths::ClusterPaths;
use crate::record::ProcessTable;
use crate::topology::ClusterTopology;
use crate::{host, netns};

/// Kills all cluster processes and removes the cluster's state. Succeeds if there is no cluster.
///
/// Fails if a process cannot be killed or a resource cannot be removed.
pub fn down(paths: &ClusterPaths) -> Result<()> {
    if ClusterTopology::read(paths)?.is_none() {
        return Ok(());
    }
    let _lock = FileLock::for_cluster(&paths.state)?;
    down_locked(paths)
}

/// Tears down the cluster like [`down`]. The caller must hold the cluster lock.
pub(crate) fn down_locked(paths: &ClusterPaths) -> Result<()> {
    let Some(topology) = ClusterTopology::read(paths)? else {
        return Ok(());
    };
    let records = ProcessTable::read(&paths.state)?;
    // Killing a machine's init process kills its whole PID namespace, and init is the last process
    // to exit.
    for process in records.all().iter().filter(|process| process.is_init()) {
        process.kill()?;
    }
    for process in records.all().iter().filter(|process| !process.is_init()) {
        process.kill()?;
    }
    netns::unregister(paths, &topology.machine_names())?;
    host::remove_cgroups(paths)?;
    let mounts = mounts_under_state_dir(paths);
    if !mounts.is_empty() {
        bail!(
            "cannot remove the state directory because it still contains mounts: {}",
            mounts.join(", ")
        );
    }
    fs::remove_dir_all(&paths.state)
        .with_context(|| format!("cannot remove {}", paths.state.display()))
}

fn mounts_under_state_dir(paths: &ClusterPaths) -> Vec<String> {
    let state = paths.state.display().to_string();
    fs::read_to_string("/proc/mounts")
        .unwrap_or_default()
        .lines()
        .filter_map(|line| line.split(' ').nth(1))
        .filter(|path| path.starts_with(&state))
        .map(str::to_owned)
        .collect()
}
