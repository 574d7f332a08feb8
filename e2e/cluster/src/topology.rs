//! Cluster topology, saved in the state directory so that all commands use the same settings.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::binaries::Versions;
use crate::component::Component;
use crate::flavor::ClusterFlavor;
use crate::network::{Node, PodNetwork};
use crate::paths::ClusterPaths;
use crate::{control_plane, kube_router, node};

/// Settings that a cluster was created with, such as its node count and pod network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTopology {
    pub nodes: u8,
    /// Port of the API server on the loopback address.
    pub port: u16,
    #[serde(default)]
    pub pods: PodNetwork,
    /// Kind of deployment that the cluster imitates.
    #[serde(default)]
    pub like: ClusterFlavor,
    #[serde(default)]
    pub versions: Versions,
}

impl ClusterTopology {
    /// Reads the saved topology. Returns `None` if there is no cluster.
    pub fn read(paths: &ClusterPaths) -> Result<Option<Self>> {
        paths.read_metadata()
    }

    pub fn nodes(self) -> Vec<Node> {
        (1..=self.nodes)
            .map(|number| Node::from_number(number, self.pods, self.like))
            .collect()
    }

    /// Returns the names of the control plane machine and all nodes.
    pub fn machine_names(self) -> Vec<String> {
        std::iter::once(control_plane::MACHINE_NAME.to_owned())
            .chain(self.nodes().into_iter().map(|node| node.name))
            .collect()
    }

    /// Returns all cluster components in startup order.
    pub(crate) fn components(self, paths: &ClusterPaths) -> Result<Vec<Component>> {
        let bin_dir = self.versions.bin_dir(paths)?;
        let mut all = control_plane::components(paths, &bin_dir, self.pods, self.like);
        for node in self.nodes() {
            all.extend(node::components(paths, &bin_dir, &node));
            if self.like == ClusterFlavor::Production {
                all.push(kube_router::component(paths, &node)?);
            }
        }
        Ok(all)
    }
}
