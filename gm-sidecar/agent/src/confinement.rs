//! Confines a member process to its pod and its state directory (ADR 14).
//!
//! The process starts as the agent's child, and does this itself before it reads any input.

mod mounts;
mod seccomp;

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use gm_sidecar_member::{agent_channel, privileges};
use landlock::{ABI, Access, AccessFs, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

use crate::error::NodeError;

/// What the member and `nft` read of the agent's container.
const READABLE_PATHS: [&str; 11] = [
    "/bin",
    // In a static program, the crate `getrandom` reads these instead of using the system call.
    "/dev/random",
    "/dev/urandom",
    "/etc",
    "/lib",
    "/lib64",
    "/proc/self",
    "/proc/sys",
    "/sbin",
    "/sys/fs/cgroup",
    "/usr",
];

/// Returns the user and group ID for the member in this thread's network namespace.
///
/// The namespace's inode number is unique on the node for as long as any process is in it, so two
/// agents agree without sharing state.
pub(crate) fn user_id() -> io::Result<u32> {
    let inode = fs::metadata("/proc/thread-self/ns/net")?.ino();
    let uid_map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    Ok(choose_user_id(inode, &uid_map))
}

fn choose_user_id(inode: u64, uid_map: &str) -> u32 {
    // A node that is itself a rootless container has only 65,536 IDs. Otherwise, the range is above
    // those of logins and containers.
    let (first, count) = match uid_map.split_whitespace().collect::<Vec<_>>()[..] {
        [] | ["0", "0", "4294967295"] => (0x7000_0000, 0x0800_0000),
        _ => (0x8000, 0x7000),
    };
    first + (inode % count) as u32
}

/// Returns the path at which the member finds `state_dir` from now on.
pub fn apply(state_dir: &Path) -> Result<PathBuf, NodeError> {
    agent_channel::attach().map_err(NodeError::with_operation("connect to the node agent"))?;
    env::set_current_dir(state_dir).map_err(NodeError::with_path(state_dir))?;
    umask(Mode::S_IRWXO);
    mounts::unmount_volumes()
        .map_err(NodeError::with_operation("unmount the agent's volumes for the member"))?;
    switch_user().map_err(NodeError::with_operation(
        "give the member its own user, for which the agent needs SETUID and SETGID",
    ))?;
    privileges::drop_unneeded_capabilities()?;
    prctl::set_no_new_privs().map_err(NodeError::with_operation("set no_new_privs"))?;
    restrict_paths().map_err(NodeError::with_operation("apply the member's Landlock rules"))?;
    seccomp::apply().map_err(NodeError::with_operation("apply the member's seccomp filter"))?;
    Ok(PathBuf::from("."))
}

fn switch_user() -> io::Result<()> {
    let id = user_id()?;
    let user = Uid::from_raw(id);
    let group = Gid::from_raw(id);
    prctl::set_keepcaps(true)?;
    setgroups(&[])?;
    setresgid(group, group, group)?;
    Ok(setresuid(user, user, user)?)
}

/// Hides the other processes in `/proc`, and the rest of the container. Does nothing on a kernel
/// without Landlock.
fn restrict_paths() -> io::Result<()> {
    const VERSION: ABI = ABI::V3;
    let readable = READABLE_PATHS.map(|path| (path, AccessFs::from_read(VERSION)));
    let own = AccessFs::from_all(VERSION) & !(AccessFs::Execute | AccessFs::MakeSym);
    let ruleset = Ruleset::default().handle_access(AccessFs::from_all(VERSION));
    let mut ruleset = ruleset.and_then(Ruleset::create).map_err(io::Error::other)?;
    for (path, access) in readable.into_iter().chain([(".", own)]) {
        let directory = match fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let rule = PathBeneath::new(directory.as_fd(), access);
        ruleset = ruleset.add_rule(rule).map_err(io::Error::other)?;
        // A rule belongs to an inode, and procfs replaces those of directories that are not open.
        if path.starts_with("/proc") {
            std::mem::forget(directory);
        }
    }
    ruleset.restrict_self().map(drop).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confined_member_can_read_random_bytes_from_the_devices() {
        let confined = std::thread::spawn(|| {
            restrict_paths()?;
            for device in ["/dev/random", "/dev/urandom"] {
                io::Read::read_exact(&mut fs::File::open(device)?, &mut [0; 8])?;
            }
            io::Result::Ok(())
        });
        confined.join().expect("no panic").expect("readable");
    }

    #[test]
    fn namespaces_get_different_users_that_the_node_has() {
        let inodes = [4_026_532_001, 4_026_532_310];
        let [first, second] = inodes.map(|inode| choose_user_id(inode, "  0  0 4294967295\n"));
        assert!(first != second && first.min(second) >= 0x7000_0000);
        let rootless = "0 1000 1\n1 100000 65536\n";
        let [first, second] = inodes.map(|inode| choose_user_id(inode, rootless));
        assert!(first != second && first.min(second) > 0 && first.max(second) < 65_532);
    }
}
