//! Gives processes a CPU cgroup each, as containers have.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// A cgroup with one process. On drop, the process returns to this program's cgroup.
pub(super) struct CpuCgroup {
    directory: PathBuf,
    original: PathBuf,
    pid: u32,
}

impl CpuCgroup {
    pub(super) fn create_for(pid: u32) -> Result<Self> {
        let (root, controller) = match Path::new("/sys/fs/cgroup/cpu") {
            version_1 if version_1.exists() => (version_1, "cpu"),
            _ => (Path::new("/sys/fs/cgroup"), ""),
        };
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let original = memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers
                .split(',')
                .any(|it| it == controller)
                .then(|| root.join(path))
        });
        let cgroup = Self {
            directory: root.join(format!("getvpn-bench-{pid}")),
            original: original.context("this process has no CPU cgroup")?,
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
