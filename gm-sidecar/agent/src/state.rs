//! The node agent's state files in [`NODE_DIRECTORY`]. Different releases of the agent and the CNI
//! plugin use the same files.
//!
//! | path | content |
//! |---|---|
//! | `members/ID/` | the state directory of a member, which belongs to its user |
//! | `members/ID/sandbox.json` | the member's [`Sandbox`], which counts only if it belongs to root |
//! | `networks/ID` | the UID of the pod that owns a network namespace |
//! | `networks/ID.addresses` | the addresses that the network plugin gave it, one per line |

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::{NODE_DIRECTORY, messages};
use nix::unistd::geteuid;
use runtime::{lock, log_event};

use crate::error::NodeError;
use crate::ownership;

const SANDBOX_FILE: &str = "sandbox.json";

/// Returns whether a sandbox ID is safe to use as a file name.
pub(crate) fn is_valid_sandbox_id(id: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !id.is_empty() && id.len() <= 128 && !id.starts_with('.') && id.bytes().all(is_allowed)
}

pub(crate) fn members_directory() -> PathBuf {
    Path::new(NODE_DIRECTORY).join("members")
}

pub(crate) fn member_directory(id: &str) -> PathBuf {
    members_directory().join(id)
}

pub(crate) fn control_socket(id: &str) -> PathBuf {
    member_directory(id).join(crds::pod::CONTROL_SOCKET_FILE)
}

/// Returns the sandboxes of member pods, including those recorded by the previous agent.
///
/// The iterator reads the state files lazily, so it skips sandboxes that are removed during
/// iteration.
pub(crate) fn sandboxes() -> impl Iterator<Item = Sandbox> {
    list_directory(&members_directory()).into_iter().filter_map(|path| load_sandbox(&path))
}

/// Returns whether no agent has removed this member. Its directory is no proof, because a member
/// that still runs can recreate it.
pub(crate) fn has_sandbox(id: &str) -> bool {
    member_directory(id).join(SANDBOX_FILE).exists()
}

fn load_sandbox(directory: &Path) -> Option<Sandbox> {
    let path = directory.join(SANDBOX_FILE);
    // Ignore an empty file, which an older release is still writing.
    let json = ok_or_log(&path, read_own_file(&path)).filter(|json| !json.is_empty())?;
    ok_or_log(&path, serde_json::from_str(&json).map_err(io::Error::from))
}

/// Reads a file in a member's directory, unless the member has replaced it.
fn read_own_file(path: &Path) -> io::Result<String> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    if file.metadata()?.uid() != geteuid().as_raw() {
        return Err(io::Error::other("the file does not belong to the agent"));
    }
    io::read_to_string(file)
}

/// Saves `sandbox` as JSON in the member's state directory. Skips the write if nothing changed.
fn save_sandbox(directory: &Path, sandbox: &Sandbox) -> Result<(), NodeError> {
    if load_sandbox(directory).as_ref() == Some(sandbox) {
        return Ok(());
    }
    let path = directory.join(SANDBOX_FILE);
    gm_sidecar_member::create_private_dir(directory)
        .and_then(|()| gm_sidecar_member::replace_file(&path, &serde_json::to_vec(sandbox)?))
        .map(drop)
        .map_err(NodeError::with_path(directory))
}

/// The [`Sandbox`] of a member that this agent runs.
pub(crate) struct SandboxRecord(Mutex<Sandbox>);

impl SandboxRecord {
    pub(crate) fn new(sandbox: Sandbox) -> Self {
        Self(Mutex::new(sandbox))
    }

    pub(crate) fn get(&self) -> Sandbox {
        lock(&self.0).clone()
    }

    pub(crate) fn save(&self) -> Result<(), NodeError> {
        let sandbox = lock(&self.0);
        save_sandbox(&member_directory(&sandbox.id), &sandbox)
    }

    /// Adds to [`Sandbox::groups`]. It does not restore a record that another agent has removed.
    pub(crate) fn allow_groups(
        &self,
        groups: impl Iterator<Item = String>,
    ) -> Result<(), NodeError> {
        let mut sandbox = lock(&self.0);
        sandbox.groups.get_or_insert_default().extend(groups);
        if has_sandbox(&sandbox.id) {
            save_sandbox(&member_directory(&sandbox.id), &sandbox)
        } else {
            Ok(())
        }
    }
}

/// Gives `user` everything in the state directory of a member, except its record.
pub(crate) fn transfer_member_directory(id: &str, user: u32) -> Result<(), NodeError> {
    let directory = member_directory(id);
    ownership::transfer(&directory, user, SANDBOX_FILE).map_err(NodeError::with_path(&directory))
}

fn netns_owners_directory() -> PathBuf {
    Path::new(NODE_DIRECTORY).join("networks")
}

fn netns_addresses_path(id: &str) -> PathBuf {
    netns_owners_directory().join(format!("{id}.addresses"))
}

/// Records which pod owns a network namespace, whether or not that pod is a member.
pub(crate) fn save_netns_owner(id: &str, uid: &str, addresses: &[IpAddr]) -> Result<(), NodeError> {
    let path = netns_owners_directory().join(id);
    let lines: String = addresses.iter().map(|address| format!("{address}\n")).collect();
    gm_sidecar_member::create_private_dir(&netns_owners_directory())
        // First, so that whoever finds the owner reads all addresses.
        .and_then(|()| fs::write(netns_addresses_path(id), lines))
        .and_then(|()| fs::write(&path, uid))
        .map_err(NodeError::with_path(&path))
}

pub(crate) fn load_netns_owner(id: &str) -> Option<String> {
    let path = netns_owners_directory().join(id);
    ok_or_log(&path, fs::read_to_string(&path))
}

/// Returns `None` if the namespace has none, or an earlier release has recorded it.
pub(crate) fn load_netns_addresses(id: &str) -> Option<Vec<IpAddr>> {
    let path = netns_addresses_path(id);
    let text = ok_or_log(&path, fs::read_to_string(&path))?;
    let addresses: Vec<_> = text.lines().filter_map(|line| line.parse().ok()).collect();
    (!addresses.is_empty()).then_some(addresses)
}

pub(crate) fn remove_netns_owner(id: &str) -> Result<(), NodeError> {
    remove_file(&netns_owners_directory().join(id))?;
    remove_file(&netns_addresses_path(id))
}

/// Deletes the state directory of a member. Failures are logged.
pub(crate) fn remove_member(id: &str) {
    let path = member_directory(id);
    ok_or_log(&path, fs::remove_dir_all(&path));
}

/// Deletes all state files and sockets. Failures are logged.
pub(crate) fn remove_all_files() {
    for path in list_directory(Path::new(NODE_DIRECTORY)) {
        let result = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        ok_or_log(&path, result);
    }
}

/// Deletes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<(), NodeError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(NodeError::with_path(path)),
    }
}

/// Lists the paths in a directory. Treats a missing directory as empty, and logs other errors.
pub(crate) fn list_directory(path: &Path) -> Vec<PathBuf> {
    let entries = ok_or_log(path, fs::read_dir(path)).into_iter().flatten();
    entries.filter_map(|entry| Some(ok_or_log(path, entry)?.path())).collect()
}

/// Converts a result to an option, and logs any error other than a missing file.
fn ok_or_log<T>(path: &Path, result: io::Result<T>) -> Option<T> {
    if let Err(error) = &result
        && error.kind() != io::ErrorKind::NotFound
    {
        log_event!(&messages::NODE_FILE_FAILED, path = %path.display(), %error);
    }
    result.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use test_support::sandboxes::{CURRENT_SANDBOX, RELEASED_SANDBOX};

    #[test]
    fn an_id_cannot_escape_the_directory() {
        assert!(is_valid_sandbox_id("0a1b-c"));
        for id in ["", ".", "..", "a/b", "/etc", "a b"] {
            assert!(!is_valid_sandbox_id(id), "{id}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_record_that_the_member_has_replaced_is_ignored() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join(SANDBOX_FILE);
        let log = directory.path().join("log");
        fs::write(&file, RELEASED_SANDBOX).expect("written");
        assert!(load_sandbox(directory.path()).is_some());
        std::os::unix::fs::chown(&file, Some(7), None).expect("the member's file");
        assert_eq!(load_sandbox(directory.path()), None);
        fs::remove_file(&file).expect("removed");
        fs::write(&log, RELEASED_SANDBOX).expect("written");
        std::os::unix::fs::symlink(log, file).expect("a link");
        assert_eq!(load_sandbox(directory.path()), None);
    }

    #[test]
    fn state_files_keep_their_paths_and_encoding() {
        assert_eq!(member_directory("a"), Path::new("/run/getvpn/node/members/a"));
        assert_eq!(netns_owners_directory(), Path::new("/run/getvpn/node/networks"));

        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("sandbox.json");
        fs::write(&file, RELEASED_SANDBOX).expect("written");
        let sandbox = load_sandbox(directory.path()).expect("a sandbox");
        save_sandbox(directory.path(), &sandbox).expect("saved");
        assert_eq!(fs::read_to_string(&file).expect("read"), RELEASED_SANDBOX);

        fs::write(&file, "{").expect("written");
        assert_eq!(load_sandbox(directory.path()), None);
        save_sandbox(directory.path(), &sandbox).expect("saved");
        assert_eq!(fs::read_to_string(&file).expect("read"), CURRENT_SANDBOX);
    }
}
