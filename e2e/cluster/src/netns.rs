//! Registers the machines' network namespaces by name, so that
//! `ip netns exec getvpn-cluster-node-1 …` works.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::files;
use crate::machine::Machine;
use crate::paths::ClusterPaths;

/// Directory in which `ip netns` looks up named namespaces.
const NETNS_DIR: &str = "/run/netns";

/// Returns the name of a machine's network namespace.
pub fn name_for(paths: &ClusterPaths, machine: &str) -> String {
    format!("{}-{machine}", paths.name())
}

/// Checks that no running cluster uses the same netns names. Removes stale names left by a stopped
/// cluster whose state is gone.
pub(crate) fn ensure_available(paths: &ClusterPaths, machines: &[String]) -> Result<()> {
    for machine in machines {
        let path = path(paths, machine);
        if !path.exists() {
            continue;
        }
        if has_processes(&path).with_context(|| format!("cannot inspect {}", path.display()))? {
            bail!(
                "network namespace {} belongs to another cluster of this name that is still running; set GETVPN_CLUSTER_DIR to use a different name",
                path.display()
            );
        }
        println!("removing stale network namespace {} left by a stopped cluster", path.display());
        unregister(paths, std::slice::from_ref(machine))?;
    }
    Ok(())
}

/// Returns whether any process is in the network namespace at `path`. A running machine always has
/// at least its init process.
fn has_processes(path: &Path) -> io::Result<bool> {
    let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    let network = identity(path)?;
    for entry in fs::read_dir("/proc")?.flatten() {
        // Ignore errors: not every `/proc` entry is a process, and a process may exit during the
        // scan.
        if identity(&entry.path().join("ns/net")).is_ok_and(|netns| netns == network) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Bind-mounts the machine's network namespace under `/run/netns`.
pub(crate) fn register(paths: &ClusterPaths, machine: &Machine) -> Result<()> {
    share_directory().with_context(|| format!("cannot prepare {NETNS_DIR}"))?;
    let path = path(paths, &machine.name);
    File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    let network = machine.network_namespace();
    let none = None::<&Path>;
    mount(Some(&network), &path, none, MsFlags::MS_BIND, none)
        .with_context(|| format!("cannot mount {}", path.display()))
}

/// Makes `/run/netns` a shared mount, as the first `ip netns add` does. If `ip` did so later, the
/// new mount would hide the cluster's bind mounts and they could not be unmounted.
fn share_directory() -> Result<()> {
    fs::create_dir_all(NETNS_DIR)?;
    let none = None::<&Path>;
    let directory = Path::new(NETNS_DIR);
    let share = || {
        let flags = MsFlags::MS_SHARED | MsFlags::MS_REC;
        mount(none, directory, none, flags, none)
    };
    match share() {
        // The directory is not a mount point yet, so bind-mount it onto itself first.
        Err(Errno::EINVAL) => {
            let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
            mount(Some(directory), directory, none, flags, none)?;
            share()?;
        }
        other => other?,
    }
    Ok(())
}

/// Unmounts and removes the machines' entries in `/run/netns`.
pub(crate) fn unregister(paths: &ClusterPaths, machines: &[String]) -> Result<()> {
    for machine in machines {
        let path = path(paths, machine);
        // Unmount in a loop, because the path may have been mounted more than once.
        loop {
            match umount2(&path, MntFlags::MNT_DETACH) {
                Ok(()) => {}
                Err(Errno::ENOENT | Errno::EINVAL) => break,
                Err(error) => {
                    return Err(error).with_context(|| files::error_context("unmount", &path));
                }
            }
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.with_context(|| files::error_context("remove", &path))?,
        }
    }
    Ok(())
}

fn path(paths: &ClusterPaths, machine: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(name_for(paths, machine))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_processes_is_true_for_own_netns_and_false_for_regular_file() {
        assert!(has_processes(Path::new("/proc/self/ns/net")).expect("readable"));
        assert!(!has_processes(Path::new("/proc/self/status")).expect("readable"));
    }
}
