//! Checks that the host can run a lab, before anything is created.

use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use super::error::LabError;
use super::user_namespace;

/// Path of the TUN clone device.
const TUN_DEVICE: &str = "/dev/net/tun";

/// Environment variable with the directory of the getvpn binaries.
const BIN_DIR_VARIABLE: &str = "GETVPN_BIN_DIR";

/// System tools that a lab requires, each with its Debian package.
const REQUIRED_TOOLS: [(&str, &str); 4] =
    [("ip", "iproute2"), ("nft", "nftables"), ("setsid", "util-linux"), ("ping", "iputils-ping")];

/// Number and name of each Linux capability that a lab requires.
const REQUIRED_CAPABILITIES: [(u32, &str); 2] = [(12, "CAP_NET_ADMIN"), (21, "CAP_SYS_ADMIN")];

#[derive(Debug, Clone)]
pub struct LabBinaries {
    pub key_server: PathBuf,
    pub member: PathBuf,
    /// Path of the `kubectl-getvpn` plugin. The lab runs this binary as its multicast router.
    pub plugin: PathBuf,
}

/// Checks that this host can run a lab, and returns the paths of the getvpn binaries. Calls
/// `become_root` first, then checks the TUN device and the system tools.
///
/// Fails with a one-line [`LabError::Environment`] that names the missing requirement.
pub fn check_host_requirements() -> Result<LabBinaries, LabError> {
    become_root()?;
    if let Err(error) = OpenOptions::new().read(true).write(true).open(TUN_DEVICE) {
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied if user_namespace::is_in_lab_user_namespace() => {
                "run `sudo chmod 666 /dev/net/tun`, which is the mode that udev gives it"
            }
            _ => {
                "load the kernel module with `sudo modprobe tun`, or give the container the device"
            }
        };
        return Err(LabError::Environment(format!(
            "the lab needs {TUN_DEVICE}, which cannot be opened ({error}): {remedy}"
        )));
    }
    for (program, package) in REQUIRED_TOOLS {
        if processes::find_executable(program).is_none() {
            return Err(LabError::Environment(format!(
                "the lab needs the program `{program}`: install it with `apt-get install {package}`"
            )));
        }
    }
    Ok(LabBinaries {
        key_server: find_binary("keyserver")?,
        member: find_binary("gm-sidecar")?,
        plugin: find_binary("kubectl-getvpn")?,
    })
}

/// Obtains the privileges to manage network namespaces.
///
/// A non-root process enters a user namespace, which the kernel allows only for single-threaded
/// processes. Call [`user_namespace::destroy_if_unused`] before exiting.
///
/// Fails with [`LabError::Environment`] if user namespaces are disabled or a required capability is
/// missing.
pub fn become_root() -> Result<(), LabError> {
    if !geteuid().is_root() {
        user_namespace::enter()?;
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let missing = REQUIRED_CAPABILITIES
        .iter()
        .find(|(number, _)| effective.is_some_and(|mask| mask >> number & 1 == 0));
    missing.map_or(Ok(()), |(_, name)| {
        Err(LabError::Environment(format!(
            "the lab needs the capability {name}, which this process lacks even as root: run the lab on the host or in a privileged container"
        )))
    })
}

/// Locates a getvpn binary. If `GETVPN_BIN_DIR` is set, searches only that directory. Otherwise
/// searches next to the current executable, then in `PATH`.
fn find_binary(name: &str) -> Result<PathBuf, LabError> {
    let configured = std::env::var_os(BIN_DIR_VARIABLE);
    let (directories, on_path) = match configured {
        Some(directory) => (vec![PathBuf::from(directory)], None),
        None => (executable_directories(), processes::find_executable(name)),
    };
    directories
        .iter()
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
        .or(on_path)
        .ok_or_else(|| {
            let searched = directories
                .iter()
                .map(|directory| directory.display().to_string())
                .collect::<Vec<_>>()
                .join(" and ");
            LabError::Environment(format!(
                "the program `{name}` is not in {searched}: install it from a getvpn release, or build all programs with `cargo xtask build` and set {BIN_DIR_VARIABLE} to `target/programs`"
            ))
        })
}

/// Returns the current executable's directory. For a test binary in Cargo's `deps` directory, also
/// returns the parent of `deps`.
fn executable_directories() -> Vec<PathBuf> {
    let Ok(executable) = std::env::current_exe() else {
        return Vec::new();
    };
    let directory = executable.parent().map(Path::to_path_buf);
    let parent = directory
        .as_deref()
        .filter(|directory| directory.ends_with("deps"))
        .and_then(Path::parent)
        .map(Path::to_path_buf);
    directory.into_iter().chain(parent).collect()
}
