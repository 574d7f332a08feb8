//! Installs Kubernetes, Helm and CoreDNS from conda-forge, or builds them from source as a
//! fallback.

use std::path::PathBuf;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::conda::Packages;
use crate::paths::ClusterPaths;
use crate::source_build;

/// The versions of Kubernetes and Helm that a cluster runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Versions {
    #[default]
    Current,
    /// The oldest versions that getvpn supports.
    Oldest,
    /// The newest versions, which conda-forge does not have.
    Newest,
}

/// Returns the directory with the running cluster's binaries, or with the default versions if there
/// is no cluster.
pub(crate) fn cluster_bin_dir(paths: &ClusterPaths) -> Result<PathBuf> {
    #[derive(Default, Deserialize)]
    struct StoredVersions {
        #[serde(default)]
        versions: Versions,
    }
    let stored: StoredVersions = paths.read_metadata()?.unwrap_or_default();
    stored.versions.bin_dir(paths)
}

impl Versions {
    fn packages(self) -> Option<Packages<'static>> {
        Some(Packages(match self {
            Self::Newest => return None,
            Self::Current => &[
                "kubernetes-server==1.34.3",
                "kubernetes-client==1.34.3",
                "kubernetes-helm==4.0.5",
                "coredns==1.8.4",
            ],
            Self::Oldest => &[
                "kubernetes-server==1.31.4",
                "kubernetes-client==1.31.4",
                "kubernetes-helm==3.19.0",
                "coredns==1.8.4",
            ],
        }))
    }

    /// Returns the directory in which [`Self::install`] puts the binaries.
    pub fn bin_dir(self, paths: &ClusterPaths) -> Result<PathBuf> {
        match self.packages().and_then(|it| it.installed_bin_dir(paths)) {
            Some(directory) => Ok(directory),
            None => source_build::output_dir(paths),
        }
    }

    /// Installs the binaries unless they are cached, and returns their directory.
    pub fn install(self, paths: &ClusterPaths) -> Result<PathBuf> {
        let installed = self.packages().map(|it| it.install(paths)).transpose()?;
        match (installed.flatten(), self) {
            (Some(directory), _) => Ok(directory),
            (None, Self::Current | Self::Newest) => source_build::build(paths),
            (None, Self::Oldest) => {
                bail!(
                    "the oldest supported Kubernetes is only available from conda-forge: put `micromamba` on the PATH"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_kube_version_matches_oldest_tested_version() {
        let (_, version) = Versions::Oldest.packages().expect("packages").0[0]
            .split_once("==")
            .expect("a version");
        let (minor, _) = version.rsplit_once('.').expect("a patch number");
        for chart in ["getvpn", "getvpn-crds"] {
            let file = ClusterPaths::source_dir().join(format!("../../charts/{chart}/Chart.yaml"));
            let text = std::fs::read_to_string(file).expect("a chart");
            assert!(text.contains(&format!("kubeVersion: \">={minor}.0-0\"")), "{text}");
        }
    }
}
