//! Gives processes a CPU cgroup each, as containers have.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Returns the root of the CPU controller, and its name in `/proc/PID/cgroup`.
fn hierarchy() -> (&'static Path, &'static str) {
    match Path::new("/sys/fs/cgroup/cpu") {
        version_1 if version_1.exists() => (version_1, "cpu"),
        _ => (Path::new("/sys/fs/cgroup"), ""),
    }
}

fn find_cgroup(pid: u32) -> Result<PathBuf> {
    let (root, controller) = hierarchy();
    let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let found = memberships.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let mut controllers = controllers.split(',');
        controllers.any(|name| name == controller).then(|| root.join(path))
    });
    found.with_context(|| format!("process {pid} has no CPU cgroup"))
}

/// Gives the pod of a process the weight that the kubelet derives from this CPU request.
pub(super) fn set_pod_weight(pid: u32, millicores: u32) -> Result<()> {
    let (name, per_cpu) = match hierarchy() {
        (_, "cpu") => ("cpu.shares", 1024),
        _ => ("cpu.weight", 39),
    };
    let file = find_cgroup(pid)?.with_file_name(name);
    fs::write(&file, (millicores * per_cpu).div_ceil(1000).to_string())
        .with_context(|| format!("cannot write {}", file.display()))
}

/// A cgroup with one process. On drop, the process returns to this program's cgroup.
pub(super) struct CpuCgroup {
    directory: PathBuf,
    original: PathBuf,
    pid: u32,
}

impl CpuCgroup {
    pub(super) fn create_for(pid: u32) -> Result<Self> {
        let (root, _) = hierarchy();
        let cgroup = Self {
            directory: root.join(format!("getvpn-bench-{pid}")),
            original: find_cgroup(std::process::id())?,
            pid,
        };
        fs::create_dir_all(&cgroup.directory)
            .and_then(|()| fs::write(cgroup.directory.join("cgroup.procs"), pid.to_string()))
            .with_context(|| format!("cannot create the cgroup {}", cgroup.directory.display()))?;
        Ok(cgroup)
    }
}

impl Drop for CpuCgroup {
    fn drop(&mut self) {
        // This fails if the process has exited.
        let _ = fs::write(self.original.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.directory);
    }
}
