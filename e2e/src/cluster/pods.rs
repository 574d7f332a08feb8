//! Networks and processes of pods, seen from this machine.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use processes::ProcessRecord;
use serde_json::Value;

use super::Cluster;

/// The address of a pod.
pub fn ip(pod: &Value) -> Result<IpAddr> {
    let text = pod["status"]["podIP"]
        .as_str()
        .with_context(|| format!("{} has no address", pod["metadata"]["name"]))?;
    Ok(text.parse()?)
}

/// The oldest process of a pod: its control group carries the pod's identity. `program` narrows the choice to a program.
/// Younger ones may be commands of probes, which end at any moment.
pub fn pod_process(pod: &Value, program: Option<&str>) -> Result<i32> {
    let uid = pod["metadata"]["uid"].as_str().context("no uid")?;
    let mark = format!("pod{uid}");
    let mut found: Vec<ProcessRecord> = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Ok(id) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };
        let belongs = fs::read_to_string(entry.path().join("cgroup"))
            .is_ok_and(|groups| groups.contains(&mark));
        let fits = program.is_none_or(|program| {
            fs::read_to_string(entry.path().join("comm")).is_ok_and(|name| name.trim() == program)
        });
        if belongs && fits {
            // One that has ended meanwhile is not the one.
            found.extend(ProcessRecord::of(id));
        }
    }
    let oldest = found.iter().min_by_key(|process| process.start_time);
    oldest.map(|process| process.pid).with_context(|| {
        let runs = program.map(|program| format!(" that runs {program}"));
        let (name, runs) = (&pod["metadata"]["name"], runs.unwrap_or_default());
        format!("no process of pod {name} was found{runs}")
    })
}

/// A pod's network under a name, for threads that enter it. It keeps the network alive.
pub struct PodNetwork {
    /// The name, as `ip netns` knows it.
    pub name: String,
    path: PathBuf,
}

impl PodNetwork {
    /// Names the network of a pod.
    pub fn of(cluster: &Cluster, namespace: &str, pod: &str) -> Result<Self> {
        let object = cluster.json(&["-n", namespace, "pod", pod])?;
        let process = pod_process(&object, None)?;
        let name = format!("e2e-{}-{namespace}-{pod}", cluster.place.name());
        let path = Path::new("/run/netns").join(&name);
        fs::create_dir_all("/run/netns")?;
        // What a test that was killed has left.
        forget(&path);
        File::create(&path).with_context(|| format!("cannot make {}", path.display()))?;
        let (network, nothing) = (format!("/proc/{process}/ns/net"), None::<&str>);
        mount(Some(&*network), &path, nothing, MsFlags::MS_BIND, nothing)
            .with_context(|| format!("cannot name the network of {pod}"))?;
        Ok(Self { name, path })
    }
}

impl Drop for PodNetwork {
    fn drop(&mut self) {
        forget(&self.path);
    }
}

/// Takes the name of a network away, if there is one.
fn forget(path: &Path) {
    while umount2(path, MntFlags::MNT_DETACH).is_ok() {}
    let _ = fs::remove_file(path);
}
