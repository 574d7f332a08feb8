//! Named network namespaces: creating, listing, entering and deleting them, and finding their
//! processes.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, setns};

pub use processes::build_netns_command as command;

use super::command::run_ip_batch;
use super::error::LabError;
use super::name::{LabName, NETNS_DIRECTORY};

/// Creates the given network namespaces with a single `ip` invocation.
pub fn create(namespaces: &[String]) -> Result<(), LabError> {
    let lines: Vec<String> =
        namespaces.iter().map(|namespace| format!("netns add {namespace}")).collect();
    run_ip_batch(None, &lines)
}

/// Deletes a network namespace. Succeeds if it does not exist.
pub fn delete(namespace: &str) -> Result<(), LabError> {
    if !netns_path(namespace).exists() {
        return Ok(());
    }
    match processes::run(Command::new("ip").args(["netns", "delete", namespace])) {
        Err(error) if netns_path(namespace).exists() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the sorted names of a lab's existing network namespaces.
pub fn list(lab: &LabName) -> Vec<String> {
    let mut found: Vec<String> = list_all().filter(|name| lab.owns_namespace(name)).collect();
    found.sort();
    found
}

/// Returns the sorted names of all labs that have a network namespace.
pub fn list_labs() -> Vec<LabName> {
    let mut found: Vec<LabName> =
        list_all().filter_map(|name| LabName::from_namespace(&name)).collect();
    found.sort();
    found.dedup();
    found
}

fn list_all() -> impl Iterator<Item = String> {
    fs::read_dir(NETNS_DIRECTORY)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}

fn netns_path(namespace: &str) -> PathBuf {
    Path::new(NETNS_DIRECTORY).join(namespace)
}

/// Permanently moves the calling thread into a network namespace. Call this only on a dedicated
/// thread.
///
/// New sockets belong to that namespace, even after the thread exits.
pub fn enter(namespace: &str) -> Result<(), LabError> {
    let path = netns_path(namespace);
    let file = File::open(&path).map_err(LabError::wrap_file_error("open", &path))?;
    setns(file, CloneFlags::CLONE_NEWNET)
        .map_err(LabError::wrap_syscall_error(format!("enter network namespace {namespace}")))
}

/// Runs `work` on a new thread inside the namespace and waits for its result.
pub fn run_in<T, F>(namespace: &str, work: F) -> Result<T, LabError>
where
    T: Send,
    F: FnOnce() -> Result<T, LabError> + Send,
{
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter(namespace)?;
            work()
        });
        let result = thread.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Resolves interface names to kernel indices in a network namespace, preserving their order.
pub fn interface_indices(namespace: &str, names: &[String]) -> Result<Vec<usize>, LabError> {
    run_in(namespace, || {
        let index = |name: &String| match nix::net::if_::if_nametoindex(name.as_str()) {
            Ok(index) => Ok(index as usize),
            Err(error) => {
                Err(LabError::wrap_syscall_error(format!("find the interface {name}"))(error))
            }
        };
        names.iter().map(index).collect()
    })
}

/// Returns the PIDs of the processes in the given network namespaces. Checks only each process's
/// main thread.
///
/// A lab's namespaces contain only that lab's processes.
pub fn list_pids(namespaces: &[String]) -> Vec<i32> {
    let inodes: Vec<u64> = namespaces
        .iter()
        .filter_map(|name| Some(fs::metadata(netns_path(name)).ok()?.ino()))
        .collect();
    let own_pid = std::process::id();
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| u32::try_from(*pid).is_ok_and(|pid| pid != own_pid))
        .filter(|pid| {
            fs::metadata(format!("/proc/{pid}/ns/net"))
                .is_ok_and(|namespace| inodes.contains(&namespace.ino()))
        })
        .collect()
}
