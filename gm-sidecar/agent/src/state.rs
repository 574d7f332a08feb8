//! The node agent's state files in [`NODE_DIRECTORY`]. Different releases of the agent and the CNI
//! plugin use the same files.
//!
//! | path | content |
//! |---|---|
//! | `members/ID/` | the state directory of a member, including its control socket |
//! | `members/ID/sandbox.json` | the member's [`Sandbox`] |
//! | `networks/ID` | the UID of the pod that owns a network namespace |

use std::path::{Path, PathBuf};
use std::{fs, io};

use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::{NODE_DIRECTORY, messages};
use runtime::log_event;

use crate::error::NodeError;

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
    list_directory(&members_directory())
        .into_iter()
        .filter_map(|path| load_sandbox(&path))
}

/// Returns whether no agent has removed this member. Its directory is no proof, because a member
/// that still runs can recreate it.
pub(crate) fn has_sandbox(id: &str) -> bool {
    member_directory(id).join(SANDBOX_FILE).exists()
}

fn load_sandbox(directory: &Path) -> Option<Sandbox> {
    let path = directory.join(SANDBOX_FILE);
    // Ignore an empty file, which is still being written.
    let json = ok_or_log(&path, fs::read(&path)).filter(|json| !json.is_empty())?;
    ok_or_log(
        &path,
        serde_json::from_slice(&json).map_err(io::Error::from),
    )
}

/// Saves `sandbox` as JSON in the member's state directory. Skips the write if nothing changed.
pub(crate) fn save_sandbox(directory: &Path, sandbox: &Sandbox) -> Result<(), NodeError> {
    if load_sandbox(directory).as_ref() == Some(sandbox) {
        return Ok(());
    }
    gm_sidecar_member::create_private_dir(directory)
        .and_then(|()| fs::write(directory.join(SANDBOX_FILE), serde_json::to_vec(sandbox)?))
        .map_err(NodeError::with_path(directory))
}

fn netns_owners_directory() -> PathBuf {
    Path::new(NODE_DIRECTORY).join("networks")
}

/// Records which pod owns a network namespace, whether or not that pod is a member.
pub(crate) fn save_netns_owner(id: &str, uid: &str) -> Result<(), NodeError> {
    let path = netns_owners_directory().join(id);
    gm_sidecar_member::create_private_dir(&netns_owners_directory())
        .and_then(|()| fs::write(&path, uid))
        .map_err(NodeError::with_path(&path))
}

pub(crate) fn load_netns_owner(id: &str) -> Option<String> {
    let path = netns_owners_directory().join(id);
    ok_or_log(&path, fs::read_to_string(&path))
}

pub(crate) fn remove_netns_owner(id: &str) -> Result<(), NodeError> {
    remove_file(&netns_owners_directory().join(id))
}

/// Deletes the state directory of a member. Failures are logged.
pub(crate) fn remove_member(id: &str) {
    let path = member_directory(id);
    ok_or_log(&path, fs::remove_dir_all(&path));
}

/// Deletes all state files and sockets. Failures are logged.
pub(crate) fn remove_all_files() {
    for path in list_directory(Path::new(NODE_DIRECTORY)) {
        let result = if path.is_dir() {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        };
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
    entries
        .filter_map(|entry| Some(ok_or_log(path, entry)?.path()))
        .collect()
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
    fn state_files_keep_their_paths_and_encoding() {
        assert_eq!(
            member_directory("a"),
            Path::new("/run/getvpn/node/members/a")
        );
        assert_eq!(
            netns_owners_directory(),
            Path::new("/run/getvpn/node/networks")
        );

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
