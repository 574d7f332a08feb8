//! Names for the machines' networks, so that `ip netns exec getvpn-cluster-node-1 …` works.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::files;
use crate::machine::Machine;
use crate::place::Place;

/// Where `ip netns` looks.
const DIRECTORY: &str = "/run/netns";

/// The name of a machine's network.
pub fn of(place: &Place, machine: &str) -> String {
    format!("{}-{machine}", place.name())
}

/// Makes sure that no other cluster has the names. Names of an ended one, whose state is gone, are taken away.
pub(crate) fn check(place: &Place, machines: &[String]) -> Result<()> {
    for machine in machines {
        let path = path(place, machine);
        if !path.exists() {
            continue;
        }
        if is_inhabited(&path).with_context(|| format!("cannot look at {}", path.display()))? {
            bail!(
                "{} is the network of another cluster of this name, which runs: give this one another name by GETVPN_CLUSTER_DIR",
                path.display()
            );
        }
        println!(
            "{} was left by a cluster that has ended: removing it",
            path.display()
        );
        take(place, std::slice::from_ref(machine))?;
    }
    Ok(())
}

/// Whether any process is in the network that a path names. A machine that runs always has its first one.
fn is_inhabited(path: &Path) -> io::Result<bool> {
    let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    let network = identity(path)?;
    for entry in fs::read_dir("/proc")?.flatten() {
        // What is no process has no network, and a process may end while we look.
        if identity(&entry.path().join("ns/net")).is_ok_and(|own| own == network) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Names a machine's network.
pub(crate) fn give(place: &Place, machine: &Machine) -> Result<()> {
    share_directory().with_context(|| format!("cannot prepare {DIRECTORY}"))?;
    let path = path(place, &machine.name);
    File::create(&path).with_context(|| format!("cannot make {}", path.display()))?;
    let (network, nothing) = (machine.network_namespace(), None::<&Path>);
    mount(Some(&network), &path, nothing, MsFlags::MS_BIND, nothing)
        .with_context(|| format!("cannot mount {}", path.display()))
}

/// Makes the directory a shared mount, as the first `ip netns add` does. Done later it would hide our mounts beneath it,
/// where nobody can take them away.
fn share_directory() -> Result<()> {
    fs::create_dir_all(DIRECTORY)?;
    let nothing = None::<&Path>;
    let directory = Path::new(DIRECTORY);
    let share = || {
        let flags = MsFlags::MS_SHARED | MsFlags::MS_REC;
        mount(nothing, directory, nothing, flags, nothing)
    };
    match share() {
        // Not a mount of its own yet.
        Err(Errno::EINVAL) => {
            let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
            mount(Some(directory), directory, nothing, flags, nothing)?;
            share()?;
        }
        other => other?,
    }
    Ok(())
}

/// Takes the names of machines away.
pub(crate) fn take(place: &Place, machines: &[String]) -> Result<()> {
    for machine in machines {
        let path = path(place, machine);
        // What was mounted twice is taken away twice.
        loop {
            match umount2(&path, MntFlags::MNT_DETACH) {
                Ok(()) => {}
                Err(Errno::ENOENT | Errno::EINVAL) => break,
                Err(error) => return Err(error).with_context(|| files::cannot("unmount", &path)),
            }
        }
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.with_context(|| files::cannot("remove", &path))?,
        }
    }
    Ok(())
}

fn path(place: &Place, machine: &str) -> PathBuf {
    Path::new(DIRECTORY).join(of(place, machine))
}

#[cfg(test)]
mod self_tests {
    use super::*;

    #[test]
    fn the_network_of_this_process_has_somebody_in_it_and_a_plain_file_has_nobody() {
        assert!(is_inhabited(Path::new("/proc/self/ns/net")).expect("readable"));
        assert!(!is_inhabited(Path::new("/proc/self/status")).expect("readable"));
    }
}
