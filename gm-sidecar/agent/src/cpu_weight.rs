//! Gives each member the CPU weight of its pod.
//!
//! Members run in the agent's cgroup, whose weight Kubernetes derives from the agent's request. The
//! agent adds the weights of its pods to it, and divides it among the members with nice values.

use std::fs;
use std::path::{Path, PathBuf};

use gm_sidecar_member::messages;
use runtime::log_event;

use crate::error::NodeError;
use crate::state::list_directory;

/// Weight for the member of a pod that requests less. It equals a sidecar's default request.
const MIN_MILLICORES: u32 = 50;
/// Factor by which each nice level lowers a thread's weight (sched(7)).
const NICE_STEP: f64 = 1.25;
/// Maximum depth of a pod's cgroup. It is three, unless the kubelet has a `cgroupRoot`.
const MAX_DEPTH: usize = 8;

/// The file that holds a cgroup's CPU weight, and the values that the kubelet writes to it.
#[derive(Clone, Copy)]
struct Scale {
    file: &'static str,
    per_cpu: u32,
    max: u32,
}

const V1: Scale = Scale { file: "cpu.shares", per_cpu: 1024, max: 262_144 };
const V2: Scale = Scale { file: "cpu.weight", per_cpu: 39, max: 10_000 };

impl Scale {
    fn weight(self, millicores: u32) -> u32 {
        let millicores = millicores.max(MIN_MILLICORES);
        millicores.saturating_mul(self.per_cpu).div_ceil(1000)
    }
}

/// A member's share of the CPU. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CpuShare {
    weight: u32,
    pub(crate) nice: i32,
}

/// The cgroup of the agent's pod.
pub(crate) struct AgentCgroup {
    scale: Scale,
    directory: PathBuf,
    own_weight: u32,
}

impl AgentCgroup {
    /// Finds the pod `uid` in the node's `/sys/fs/cgroup`, which is mounted at `mount`.
    pub(crate) fn find(mount: &Path, uid: &str, millicores: u32) -> Result<Self, NodeError> {
        let (scale, root) = if mount.join("cgroup.controllers").exists() {
            (V2, mount.to_owned())
        } else {
            (V1, mount.join("cpu"))
        };
        let this = Self {
            scale,
            directory: find_pod(&root, uid, MAX_DEPTH)?,
            // The file may still have the sum from before a restart of the container.
            own_weight: scale.weight(millicores),
        };
        this.set_members([])?;
        Ok(this)
    }

    pub(crate) fn read_share(&self, uid: &str) -> Result<CpuShare, NodeError> {
        // Guaranteed pods are children of `kubepods`, and the others grandchildren.
        let mut ancestors = self.directory.ancestors().skip(1);
        let all_pods =
            ancestors.find(|it| !is_named(it, "burstable") && !is_named(it, "besteffort"));
        let pod = find_pod(all_pods.unwrap_or(&self.directory), uid, 2)?;
        let weight = read_weight(&pod.join(self.scale.file))?.max(self.scale.weight(0));
        let nice = (f64::from(self.own_weight) / f64::from(weight)).log(NICE_STEP);
        Ok(CpuShare { weight, nice: nice.round().clamp(-20.0, 19.0) as i32 })
    }

    pub(crate) fn set_members(
        &self,
        shares: impl IntoIterator<Item = CpuShare>,
    ) -> Result<(), NodeError> {
        let weights = shares.into_iter().map(|it| it.weight);
        let total = weights.fold(self.own_weight, u32::saturating_add);
        let file = self.directory.join(self.scale.file);
        fs::write(&file, total.min(self.scale.max).to_string()).map_err(NodeError::with_path(&file))
    }
}

/// Logs an error. Members work without their weights.
pub(crate) fn ok_or_warn<T>(result: Result<T, NodeError>) -> Option<T> {
    let log = |error: &NodeError| log_event!(&messages::NODE_CPU_WEIGHT_FAILED, %error);
    result.inspect_err(log).ok()
}

fn read_weight(file: &Path) -> Result<u32, NodeError> {
    fs::read_to_string(file)
        .and_then(|text| text.trim().parse().map_err(std::io::Error::other))
        .map_err(NodeError::with_path(file))
}

/// Searches breadth first, so that a cgroup that a container has created cannot pose as a pod's.
fn find_pod(root: &Path, uid: &str, max_depth: usize) -> Result<PathBuf, NodeError> {
    let name = format!("pod{uid}");
    let mut level = vec![root.to_owned()];
    for _ in 0..max_depth {
        let children = level.iter().flat_map(|it| list_directory(it));
        level = children.filter(|it| it.is_dir()).collect();
        if let Some(found) = level.iter().find(|it| is_named(it, &name)) {
            return Ok(found.clone());
        }
    }
    Err(NodeError::CgroupNotFound { uid: uid.to_owned(), root: root.to_owned() })
}

/// Compares a cgroup's name in the forms of both cgroup drivers, `cgroupfs` and `systemd`.
fn is_named(cgroup: &Path, name: &str) -> bool {
    let slice = format!("-{}.slice", name.replace('-', "_"));
    cgroup.ends_with(name) || cgroup.to_string_lossy().ends_with(&slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates `files`, of which the first is the agent's. Returns the nice values of the pods `b-1`
    /// and `c-1`, and the agent's new weight.
    fn apply(files: &[(&str, u32)]) -> ([i32; 2], u32) {
        let mount = tempfile::tempdir().expect("a directory");
        for (file, weight) in files {
            let file = mount.path().join(file);
            fs::create_dir_all(file.parent().expect("a parent")).expect("created");
            fs::write(file, format!("{weight}\n")).expect("written");
        }
        let agent = AgentCgroup::find(mount.path(), "a-1", 200).expect("the agent's cgroup");
        assert!(agent.read_share("1").is_err());
        let shares = ["b-1", "c-1"].map(|uid| agent.read_share(uid).expect(uid));
        agent.set_members(shares).expect("written");
        let total = read_weight(&mount.path().join(files[0].0));
        (shares.map(|it| it.nice), total.expect("a weight"))
    }

    #[test]
    fn adds_the_pods_weights_with_cgroup_v1_and_cgroupfs() {
        let files = [
            ("cpu/kubepods/burstable/poda-1/cpu.shares", 9999),
            ("cpu/kubepods/podb-1/cpu.shares", 2048),
            ("cpu/kubepods/besteffort/podc-1/cpu.shares", 2),
        ];
        assert_eq!(apply(&files), ([-10, 6], 205 + 2048 + 52));
    }

    #[test]
    fn stays_within_the_kernels_limits_with_cgroup_v2_and_systemd() {
        let files = [
            ("kubepods.slice/kubepods-poda_1.slice/cpu.weight", 8),
            ("kubepods.slice/kubepods-podb_1.slice/cpu.weight", 10_000),
            (
                "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-podc_1.slice/cpu.weight",
                10,
            ),
            ("cgroup.controllers", 0),
        ];
        assert_eq!(apply(&files), ([-20, -1], 10_000));
    }
}
