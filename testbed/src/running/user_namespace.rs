//! Runs labs without root, in a user namespace.
//!
//! All labs of one Unix user share a user, network and mount namespace. The mount namespace has a
//! private `/run`. A background `sleep` process, the holder, keeps these namespaces alive between
//! CLI invocations.
//!
//! Each `lab` command joins the namespaces. Once all labs are removed, the last running command
//! kills the holder.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use nix::unistd::{fchdir, geteuid};
use processes::ProcessRecord;

use super::down;
use super::error::LabError;
use super::wait;

/// Timeout for starting or stopping the `sleep` process that keeps the user namespace alive.
const NAMESPACE_HOLDER_TIMEOUT: Duration = Duration::from_secs(30);
/// File whose existence signals that the namespaces for rootless labs are set up.
const READY_FILE: &str = "/run/getvpn-lab.ready";

static JOINED_NAMESPACES: OnceLock<JoinedNamespaces> = OnceLock::new();

struct JoinedNamespaces {
    directory: PathBuf,
    /// A shared `flock` on `directory`, which shows other `lab` commands that the namespaces are in
    /// use.
    lock: File,
    holder: ProcessRecord,
}

/// Moves this process into the user, mount and network namespaces for rootless labs. The process
/// becomes root there. It must be single-threaded.
pub(super) fn enter() -> Result<(), LabError> {
    let directory = std::env::temp_dir().join(format!("getvpn-lab-{}", geteuid()));
    let lock = lock_directory(&directory).map_err(LabError::wrap_file_error("use", &directory))?;
    let holder = match find_or_start_namespace_holder(&directory) {
        Ok(holder) => holder,
        Err(error) => {
            if lock.try_lock().is_ok() {
                let _ = fs::remove_dir_all(&directory);
            }
            return Err(error);
        }
    };
    join_namespaces(holder)
        .map_err(|error| user_namespace_unavailable_error(&error.to_string()))?;
    JOINED_NAMESPACES.get_or_init(|| JoinedNamespaces { directory, lock, holder });
    Ok(())
}

/// Returns whether this process has entered the user namespace for rootless labs.
pub fn is_in_lab_user_namespace() -> bool {
    JOINED_NAMESPACES.get().is_some()
}

/// Destroys the namespaces for rootless labs, unless a lab or another command still uses them. Call
/// this function before the process exits.
pub fn destroy_if_unused() {
    let Some(joined) = JOINED_NAMESPACES.get() else {
        return;
    };
    if joined.lock.try_lock().is_ok() && down::list_existing_labs().is_empty() {
        // Kill the process that keeps the namespaces alive, and remove its files. Ignore errors,
        // because the next `lab` command reuses whatever remains.
        let _ = joined.holder.send_signal(Signal::SIGKILL);
        let _ = joined.holder.wait_for_exit(NAMESPACE_HOLDER_TIMEOUT);
        let _ = fs::remove_dir_all(&joined.directory);
    }
}

/// Creates the directory if necessary, and takes a shared lock on it.
fn lock_directory(directory: &Path) -> io::Result<File> {
    loop {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let file = File::open(directory)?;
        file.lock_shared()?;
        let found = match fs::symlink_metadata(directory) {
            // Retry if a concurrent `lab` command has removed the directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?,
        };
        if !found.is_dir() || found.uid() != geteuid().as_raw() || found.mode() & 0o077 != 0 {
            return Err(io::Error::other(
                "the path is not a private directory owned by the current user; remove it, or set TMPDIR",
            ));
        }
        if found.ino() == file.metadata()?.ino() {
            return Ok(file);
        }
    }
}

fn find_or_start_namespace_holder(directory: &Path) -> Result<ProcessRecord, LabError> {
    let path = directory.join("holder.json");
    let file = OpenOptions::new().create(true).append(true).open(&path);
    // Take an exclusive lock, so that concurrent commands do not each create their own namespaces.
    let _lock = file
        .and_then(|file| file.lock().map(|()| file))
        .map_err(LabError::wrap_file_error("lock", &path))?;
    let text = fs::read(&path).map_err(LabError::wrap_file_error("read", &path))?;
    let recorded = serde_json::from_slice::<ProcessRecord>(&text).ok();
    if let Some(holder) = recorded.filter(ProcessRecord::is_alive) {
        return Ok(holder);
    }

    let log = directory.join("holder.log");
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "--net", "sh", "-c"]);
    command.arg(format!(
        "mount -t tmpfs -o mode=755 lab /run && : >{READY_FILE} && exec sleep infinity"
    ));
    let holder = ProcessRecord::start(&command, &log)?;
    let record = serde_json::to_vec(&holder).map_err(io::Error::from);
    record
        .and_then(|record| fs::write(&path, record))
        .map_err(LabError::wrap_file_error("write", &path))?;
    wait::until("the user namespace", NAMESPACE_HOLDER_TIMEOUT, || {
        if Path::new(&format!("/proc/{}/root{READY_FILE}", holder.pid)).exists() {
            Ok(Ok(holder))
        } else if holder.is_alive() {
            Ok(Err("`unshare` is starting".to_owned()))
        } else {
            Err(user_namespace_unavailable_error(processes::tail_file(&log, 1).trim()))
        }
    })
}

fn join_namespaces(holder: ProcessRecord) -> io::Result<()> {
    // Save the working directory, because joining a mount namespace resets it.
    let working_directory = std::env::current_dir().ok();
    let open = |name| File::open(format!("/proc/{}/ns/{name}", holder.pid));
    let namespaces = [
        (open("user")?, CloneFlags::CLONE_NEWUSER),
        (open("net")?, CloneFlags::CLONE_NEWNET),
        (open("mnt")?, CloneFlags::CLONE_NEWNS),
    ];
    let outside = File::open(".");
    for (namespace, kind) in namespaces {
        setns(namespace, kind)?;
    }
    // Restore the working directory by path, or else by file descriptor. The path may be missing,
    // because the mount namespace hides the host's `/run` and any later host mounts.
    if working_directory.is_none_or(|path| std::env::set_current_dir(path).is_err())
        && let Ok(outside) = outside
    {
        fchdir(outside)?;
    }
    Ok(())
}

fn user_namespace_unavailable_error(cause: &str) -> LabError {
    // Suggest the full executable path, because `sudo` searches only the system directories.
    let executable = std::env::current_exe().unwrap_or_else(|_| "kubectl-getvpn".into());
    LabError::Environment(format!(
        "the lab needs root or a user namespace, and this user cannot create a user namespace \
         ({cause}): run `sudo {}` with the same arguments, or allow user namespaces with the \
         sysctls user.max_user_namespaces=1000 and, where they exist, \
         kernel.unprivileged_userns_clone=1 and kernel.apparmor_restrict_unprivileged_userns=0",
        executable.display()
    ))
}
