//! Gives a state directory to the user of its member.
//!
//! The group stays root, and can read and write everything. Older releases need that after a
//! rollback, because their members run as root without `DAC_OVERRIDE`.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// With the setgid bit, so that new files have the group root too.
const DIRECTORY_MODE: u32 = 0o2770;
const FILE_MODE: u32 = 0o660;
/// A state directory has one directory for each group.
const MAX_DEPTH: usize = 2;

/// Transfers `path` and what root owns below it, except entries named `kept`.
pub(crate) fn transfer(path: &Path, user: u32, kept: &str) -> io::Result<()> {
    transfer_tree(path, user, kept, MAX_DEPTH)
}

fn transfer_tree(path: &Path, user: u32, kept: &str, depth: usize) -> io::Result<()> {
    // A running member can replace an entry by a link at any time, so each name is resolved once.
    let flags = libc::O_PATH | libc::O_NOFOLLOW;
    let entry = match File::options().read(true).custom_flags(flags).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let resolved = PathBuf::from(format!("/proc/self/fd/{}", entry.as_raw_fd()));
    let metadata = entry.metadata()?;
    if metadata.is_dir() && depth > 0 {
        for child in fs::read_dir(&resolved)? {
            let child = child?;
            if child.file_name() != kept {
                transfer_tree(&child.path(), user, kept, depth - 1)?;
            }
        }
    }
    if metadata.uid() == 0 && !metadata.is_symlink() {
        let mode = if metadata.is_dir() { DIRECTORY_MODE } else { FILE_MODE };
        fs::set_permissions(&resolved, Permissions::from_mode(mode))?;
        chown(&resolved, Some(user), Some(0))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn transfers_the_files_of_a_released_member_but_follows_no_link() {
        let root = tempfile::tempdir().expect("a directory");
        let path = |name: &str| root.path().join(name);
        gm_sidecar_member::create_private_dir(&path("state/wan")).expect("created");
        for name in ["state/wan/chain.pem", "state/sandbox.json", "plugin"] {
            fs::write(path(name), "").expect("written");
            fs::set_permissions(path(name), Permissions::from_mode(0o600)).expect("private");
        }
        std::os::unix::fs::symlink(path("plugin"), path("state/file")).expect("a link");
        std::os::unix::fs::symlink(root.path(), path("state/directory")).expect("a link");

        transfer(&path("state"), 7, "sandbox.json").expect("transferred");
        for (name, user, mode) in [
            ("state", 7, 0o2770),
            ("state/wan", 7, 0o2770),
            ("state/wan/chain.pem", 7, 0o660),
            ("state/sandbox.json", 0, 0o600),
            ("plugin", 0, 0o600),
        ] {
            let found = path(name).metadata().expect("there");
            let found = (found.uid(), found.gid(), found.mode() & 0o7777);
            assert_eq!(found, (user, 0, mode), "{name}");
        }
    }
}
