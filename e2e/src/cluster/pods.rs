//! Accesses the network namespaces and processes of pods from the host.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use processes::ProcessRecord;
use serde_json::Value;

use super::Cluster;

/// Returns a pod's IP address.
pub fn parse_pod_ip(pod: &Value) -> Result<IpAddr> {
    let text = pod["status"]["podIP"]
        .as_str()
        .with_context(|| format!("{} has no pod IP", pod["metadata"]["name"]))?;
    Ok(text.parse()?)
}

/// Returns the processes of a pod, the oldest first, optionally only those named `program`.
///
/// Processes are found by the pod UID in their cgroup path.
pub fn pod_processes(uid: &str, program: Option<&str>) -> Vec<ProcessRecord> {
    let cgroup_marker = format!("pod{uid}");
    let mut found: Vec<ProcessRecord> = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };
        let read = |file| fs::read_to_string(entry.path().join(file)).unwrap_or_default();
        if program.is_none_or(|program| read("comm").trim() == program)
            && read("cgroup").contains(&cgroup_marker)
        {
            // Skip a process that has exited in the meantime.
            found.extend(ProcessRecord::from_pid(pid));
        }
    }
    found.sort_by_key(|process| process.start_time);
    found
}

/// Returns the PID of a pod's oldest process, optionally only among processes named `program`.
/// Newer processes may be exec probes, which can exit at any time.
pub fn find_pod_pid(pod: &Value, program: Option<&str>) -> Result<i32> {
    let uid = pod["metadata"]["uid"].as_str().context("pod has no UID")?;
    let oldest = pod_processes(uid, program).into_iter().next();
    oldest.map(|process| process.pid).with_context(|| {
        let runs = program.map(|program| format!(" that runs {program}"));
        let name = &pod["metadata"]["name"];
        let runs = runs.unwrap_or_default();
        format!("no process of pod {name} was found{runs}")
    })
}

/// A named bind mount of a pod's network namespace, which lets threads enter the namespace and
/// keeps it alive.
pub struct PodNetns {
    /// The namespace name, as listed by `ip netns`.
    pub name: String,
    path: PathBuf,
}

impl PodNetns {
    /// Creates an empty network namespace, for a host outside the cluster.
    pub fn create(cluster: &Cluster, host: &str) -> Result<Self> {
        let name = format!("e2e-{}-{host}", cluster.paths.name());
        let path = Path::new("/run/netns").join(&name);
        unmount_netns(&path);
        processes::run(std::process::Command::new("ip").args(["netns", "add", &name]))?;
        Ok(Self { name, path })
    }

    /// Bind-mounts a pod's network namespace under `/run/netns`.
    pub fn attach(cluster: &Cluster, namespace: &str, pod: &str) -> Result<Self> {
        let object = cluster.json(&["-n", namespace, "pod", pod])?;
        let pid = find_pod_pid(&object, None)?;
        let name = format!("e2e-{}-{namespace}-{pod}", cluster.paths.name());
        let path = Path::new("/run/netns").join(&name);
        fs::create_dir_all("/run/netns")?;
        // Remove any stale mount left by a killed test.
        unmount_netns(&path);
        File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let netns = format!("/proc/{pid}/ns/net");
        let none = None::<&str>;
        mount(Some(&*netns), &path, none, MsFlags::MS_BIND, none)
            .with_context(|| format!("cannot bind-mount the network namespace of {pod}"))?;
        Ok(Self { name, path })
    }

    /// Finds the pod's member by its network namespace, which needs no API server.
    pub fn member_pid(&self) -> Result<i32> {
        let mut list = std::process::Command::new("ip");
        let pids = processes::run(list.args(["netns", "pids", &self.name]))?;
        let is_member = |pid: &&str| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline"));
            command.is_ok_and(|command| command.ends_with(b"\0pod\0"))
        };
        let pid = pids.lines().find(is_member);
        Ok(pid.context("the pod has no member")?.parse()?)
    }
}

impl Drop for PodNetns {
    fn drop(&mut self) {
        unmount_netns(&self.path);
    }
}

/// Unmounts and removes the network namespace file at `path`, if it exists.
fn unmount_netns(path: &Path) {
    while umount2(path, MntFlags::MNT_DETACH).is_ok() {}
    let _ = fs::remove_file(path);
}
