//! Tears down a lab. All its resources are found by the lab's name alone.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::error::LabError;
use super::name::{LabName, STATE_ROOT};
use super::namespace;
use super::state::Lab;

/// Time allowed for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of cleanup attempts. Cleanup repeats because new processes can appear while old
/// ones are being killed.
const MAX_CLEANUP_PASSES: usize = 10;

/// Returns the names of all labs that still have a state directory or a network namespace.
pub fn list_existing_labs() -> Vec<LabName> {
    let mut names = Lab::list_names();
    names.extend(namespace::list_labs());
    names.sort();
    names.dedup();
    names
}

/// Kills the lab's processes and deletes its directory and network namespaces, including their
/// devices, rules and routes. Succeeds even if the lab is missing or incomplete.
///
/// Returns whether there was anything to remove.
pub fn tear_down(name: &LabName) -> Result<bool, LabError> {
    let namespaces = namespace::list(name);
    let existed = !namespaces.is_empty() || name.directory().exists();
    if let Ok(lab) = Lab::load(name) {
        let recorded = lab.nodes.iter().filter_map(|node| node.process);
        for record in recorded.chain(lab.multicast_router) {
            record.send_signal(nix::sys::signal::Signal::SIGKILL)?;
            record.wait_for_exit(EXIT_TIMEOUT)?;
        }
    }
    // Delete network namespaces until none remain. A leftover process from `lab up` may still be
    // creating new ones.
    let mut found = namespaces;
    for _ in 0..MAX_CLEANUP_PASSES {
        if found.is_empty() {
            break;
        }
        remove_namespaces(&found)?;
        found = namespace::list(name);
    }
    remove_directory(&name.directory())?;
    // Remove the parent directory of all labs. Ignore the error if other labs still use it.
    let _ = fs::remove_dir(STATE_ROOT);
    Ok(existed)
}

fn remove_namespaces(namespaces: &[String]) -> Result<(), LabError> {
    for _ in 0..MAX_CLEANUP_PASSES {
        let running = namespace::list_pids(namespaces);
        if running.is_empty() {
            break;
        }
        processes::kill_all(&running, EXIT_TIMEOUT)?;
    }
    for namespace in namespaces {
        namespace::delete(namespace)?;
    }
    Ok(())
}

fn remove_directory(path: &Path) -> Result<(), LabError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(LabError::wrap_file_error("remove", path)(error))
        }
        _ => Ok(()),
    }
}
