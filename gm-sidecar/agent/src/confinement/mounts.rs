//! Removes the agent's volumes from a member's mount namespace.
//!
//! Nothing is mounted, because the default AppArmor profiles of container runtimes forbid that.
//! The working directory stays usable when its volume is unmounted.

use std::io;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// Mounts that the container runtime makes for every container. Those below `/proc` and `/sys`
/// hide something, or make it read-only.
const KEPT_TREES: [&str; 3] = ["/etc", "/proc", "/sys"];
/// In a user namespace, the runtime cannot create devices, and mounts them onto empty files.
const KEPT_MOUNTS: [&str; 5] = ["/", "/dev", "/dev/null", "/dev/random", "/dev/urandom"];

pub(super) fn unmount_volumes() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let mut table = std::fs::read_to_string("/proc/thread-self/mountinfo")?;
    // Unmounting below a shared mount would also unmount for the agent.
    if table.contains(" shared:") {
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        table = std::fs::read_to_string("/proc/thread-self/mountinfo")?;
    }
    for path in list_volumes(&table) {
        umount2(path.as_str(), MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// Returns the mount points to unmount. The mounts below each of them go with it.
fn list_volumes(mountinfo: &str) -> Vec<String> {
    let paths = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    let is_kept = |path: &&str| {
        KEPT_MOUNTS.contains(path)
            || KEPT_TREES.iter().any(|tree| Path::new(path).starts_with(tree))
    };
    let volumes: Vec<_> = paths.filter(|path| !is_kept(path)).collect();
    let is_below_another = |path: &str| {
        let mut parents = Path::new(path).ancestors().skip(1);
        parents.any(|parent| volumes.iter().any(|volume| parent == Path::new(volume)))
    };
    let outermost = volumes.iter().filter(|path| !is_below_another(path));
    outermost.map(|path| path.replace(r"\040", " ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_but_the_runtimes_own_mounts_is_a_volume() {
        let mounts = r"/ /proc /proc/kcore /dev /dev/urandom /dev/shm /dev/net/tun /sys/fs/cgroup /etc/hosts
            /host/cgroup /host/cgroup/cpu /run/netns /run/netns/cni-1 /run/netns /system /a\040b";
        let lines = mounts.split_whitespace();
        let lines = lines.map(|path| format!("7 1 0:1 / {path} rw - tmpfs tmpfs rw\n"));
        assert_eq!(
            list_volumes(&lines.collect::<String>()).join(","),
            "/dev/shm,/dev/net/tun,/host/cgroup,/run/netns,/run/netns,/system,/a b"
        );
    }
}
