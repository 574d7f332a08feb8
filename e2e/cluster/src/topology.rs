//! Cluster topology, saved in the state directory so that all commands use the same settings.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::addresses::{IpFamilies, Node, PodNetwork};
use crate::binaries::Versions;
use crate::flavor::ClusterFlavor;
use crate::paths::ClusterPaths;

/// Name of the machine that runs the control plane.
pub const CONTROL_MACHINE: &str = "control";

/// Settings that a cluster was created with, such as its node count and pod network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterTopology {
    pub nodes: u8,
    /// The numbers of the nodes start after this, so that two clusters can share a network.
    #[serde(default)]
    pub skipped_nodes: u8,
    /// Port of the API server on the loopback address.
    pub port: u16,
    #[serde(default)]
    pub pods: PodNetwork,
    /// Kind of deployment that the cluster imitates.
    #[serde(default)]
    pub like: ClusterFlavor,
    #[serde(default)]
    pub versions: Versions,
    #[serde(default)]
    pub families: IpFamilies,
}

impl ClusterTopology {
    /// Reads the saved topology. Returns `None` if there is no cluster.
    pub fn read(paths: &ClusterPaths) -> Result<Option<Self>> {
        paths.read_metadata()
    }

    pub fn nodes(self) -> Vec<Node> {
        (1..=self.nodes).map(|number| self.node(number)).collect()
    }

    /// Returns the node with the given 1-based number.
    pub fn node(self, number: u8) -> Node {
        Node::from_number(self.skipped_nodes + number, self.pods, self.like, self.families)
    }

    /// Returns the names of the control plane machine and all nodes.
    pub fn machine_names(self) -> Vec<String> {
        std::iter::once(CONTROL_MACHINE.to_owned())
            .chain(self.nodes().into_iter().map(|node| node.name))
            .collect()
    }
}
