//! Checks the host's prerequisites for a cluster and manages the cluster's cgroups, which live
//! outside its state directory and namespaces.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::unistd::geteuid;

use crate::files;
use crate::paths::ClusterPaths;
use processes::find_executable;

/// Directory in which Debian installs the CNI plugins.
pub(crate) const CNI_PLUGIN_DIR: &str = "/usr/lib/cni";
/// Third-party binaries that must be installed on the host.
const REQUIRED_BINARIES: [&str; 15] = [
    "cc",
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "etcd",
    "ip",
    "ipset",
    "iptables",
    "mount",
    "nft",
    "nsenter",
    "openssl",
    "runc",
    "setsid",
    "unshare",
];

/// Checks that the host can run a cluster. The error lists every missing prerequisite with its
/// remedy.
pub fn check_prerequisites(paths: &ClusterPaths) -> Result<()> {
    let mut problems = Vec::new();
    if !geteuid().is_root() {
        problems.push(
            "not root: the cluster needs root to create namespaces, mounts and cgroups".to_owned(),
        );
    }
    let missing: Vec<&str> = REQUIRED_BINARIES
        .into_iter()
        .filter(|program| find_executable(program).is_none())
        .collect();
    if !missing.is_empty() {
        problems
            .push(format!("not installed: {}; run `xtask/setup --cluster`", missing.join(", ")));
    }
    let plugins: Vec<&str> = ["bridge", "host-local", "loopback"]
        .into_iter()
        .filter(|plugin| !Path::new(CNI_PLUGIN_DIR).join(plugin).is_file())
        .collect();
    if !plugins.is_empty() {
        problems.push(format!(
            "CNI plugins {} not found in {CNI_PLUGIN_DIR}; run `xtask/setup --cluster`",
            plugins.join(", ")
        ));
    }
    if !Path::new("/dev/net/tun").exists() {
        problems
            .push("/dev/net/tun does not exist: group members need it (modprobe tun)".to_owned());
    }
    if !Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables").exists() {
        problems.push(
            "the kernel's br_netfilter is missing: Services would not work between pods on the same node (modprobe br_netfilter)"
                .to_owned(),
        );
    }
    if cgroup_roots().is_empty() {
        problems.push("no cgroups are mounted under /sys/fs/cgroup".to_owned());
    }
    if paths.state == Path::new("/") || paths.state.parent().is_none() {
        problems.push(
            "GETVPN_CLUSTER_DIR must not be the root directory: `down` removes it".to_owned(),
        );
    }
    if !problems.is_empty() {
        bail!("a cluster cannot run here:\n  {}", problems.join("\n  "));
    }
    Ok(())
}

/// Checks that the loopback port for the API server is free.
pub(crate) fn check_port(port: u16) -> Result<()> {
    TcpListener::bind(("127.0.0.1", port)).map(drop).with_context(|| {
        format!("port {port} of 127.0.0.1 is in use: set GETVPN_CLUSTER_PORT to a free port")
    })
}

/// Returns whether the host uses the unified cgroup v2 hierarchy.
pub(crate) fn is_cgroup_v2() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

/// Returns the cluster's directory in the cgroup v2 hierarchy, which hosts with v1 also mount.
pub(crate) fn cgroup_v2_dir(paths: &ClusterPaths) -> Result<PathBuf> {
    let mut roots = cgroup_roots().into_iter();
    let root = roots.find(|root| root.join("cgroup.controllers").exists());
    Ok(root.context("cgroup v2 is not mounted")?.join(paths.name()))
}

/// Returns a node's cgroup path in the form that the kubelet expects.
pub(crate) fn node_cgroup(paths: &ClusterPaths, node: &str) -> String {
    format!("/{}/{node}", paths.name())
}

/// Creates a node's cgroup in every hierarchy.
pub(crate) fn create_cgroup(paths: &ClusterPaths, node: &str) -> Result<()> {
    for root in cgroup_roots() {
        let mut path = root.clone();
        for part in [paths.name().as_str(), node] {
            path = path.join(part);
            match fs::create_dir(&path) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(error).with_context(|| format!("cannot create {}", path.display()));
                }
                _ => {}
            }
            // With the default CPU weight, the whole cluster gets the same share as one terminal
            // session. Eight times that weight keeps the cluster responsive during a build without
            // starving a concurrent lab.
            for (file, weight) in [("cpu.shares", "8192"), ("cpu.weight", "800")] {
                if path.join(file).exists() {
                    fs::write(path.join(file), weight)
                        .with_context(|| format!("cannot write {file}"))?;
                }
            }
            // A new cgroup v1 cpuset has no CPUs or memory nodes, so copy them from the parent.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                if let Some(parent) = path.parent()
                    && path.join(file).exists()
                    && !is_cgroup_v2()
                {
                    let text = fs::read_to_string(parent.join(file)).unwrap_or_default();
                    fs::write(path.join(file), text.trim())
                        .with_context(|| format!("cannot write {file}"))?;
                }
            }
        }
    }
    Ok(())
}

/// Removes the cgroups of a node's pods, as a reboot does. The kubelet would spend seconds on each.
pub(crate) fn remove_pod_cgroups(paths: &ClusterPaths, node: &str) -> Result<()> {
    let pods = Path::new(&paths.name()).join(node).join("kubepods");
    cgroup_roots().iter().try_for_each(|root| remove_cgroup_tree(&root.join(&pods)))
}

/// Removes all of the cluster's cgroups.
pub(crate) fn remove_cgroups(paths: &ClusterPaths) -> Result<()> {
    for root in cgroup_roots() {
        remove_cgroup_tree(&root.join(paths.name()))?;
    }
    Ok(())
}

fn remove_cgroup_tree(group: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(group) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup_tree(&entry.path())?;
        }
    }
    // Retry on `EBUSY`: the kernel releases a cgroup shortly after its last process exits.
    for _ in 0..3_000 {
        match fs::remove_dir(group) {
            Err(error) if error.raw_os_error() == Some(nix::libc::EBUSY) => {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            done => return done.with_context(|| files::error_context("remove", group)),
        }
    }
    bail!("cannot remove cgroup {}: still in use", group.display())
}

/// Returns the cgroup mount points: one per controller with cgroup v1, a single one with v2.
fn cgroup_roots() -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let mut roots: Vec<PathBuf> = mounts
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(' ').skip(1);
            let path = fields.next()?;
            let kind = fields.next()?;
            (matches!(kind, "cgroup" | "cgroup2") && path.starts_with("/sys/fs/cgroup"))
                .then(|| PathBuf::from(path))
        })
        .collect();
    roots.sort();
    roots.dedup();
    roots
}
