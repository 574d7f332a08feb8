//! Selects crun as the OCI runtime of plain clusters, because it needs much less CPU time than
//! runc. Other clusters use runc, so the tests cover both.

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use anyhow::Result;

use crate::conda::Packages;
use crate::paths::ClusterPaths;

const PACKAGES: Packages<'_> = Packages(&["crun==1.27"]);

/// Makes a new cluster use crun. Does nothing if conda-forge cannot provide it.
pub(crate) fn enable(paths: &ClusterPaths) -> Result<()> {
    if cfg!(target_arch = "x86_64")
        && let Some(bin_dir) = PACKAGES.install(paths)?
    {
        symlink(bin_dir.join("crun"), link_path(paths))?;
    }
    Ok(())
}

/// Returns the path of crun if the cluster uses it.
pub(crate) fn path(paths: &ClusterPaths) -> Option<PathBuf> {
    link_path(paths).read_link().ok()
}

fn link_path(paths: &ClusterPaths) -> PathBuf {
    paths.state.join("crun")
}
