//! Cluster topology, saved in the state directory so that all commands use the same settings.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::binaries::Versions;
use crate::component::Component;
use crate::flavor::Like;
use crate::network::{Node, PodNetwork};
use crate::paths::Place;
use crate::{control_plane, node};

/// Settings that a cluster was created with, such as its node count and pod network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub nodes: u8,
    /// Port of the API server on the loopback address.
    pub port: u16,
    #[serde(default)]
    pub pods: PodNetwork,
    /// Kind of deployment that the cluster imitates.
    #[serde(default)]
    pub like: Like,
    #[serde(default)]
    pub versions: Versions,
}

impl Shape {
    /// Reads the saved topology. Returns `None` if there is no cluster.
    pub fn read(place: &Place) -> Result<Option<Self>> {
        place.description()
    }

    pub fn nodes(self) -> Vec<Node> {
        (1..=self.nodes)
            .map(|number| Node::number(number, self.pods, self.like))
            .collect()
    }

    /// Returns the names of the control plane machine and all nodes.
    pub fn machines(self) -> Vec<String> {
        std::iter::once(control_plane::MACHINE.to_owned())
            .chain(self.nodes().into_iter().map(|node| node.name))
            .collect()
    }

    /// Returns all cluster components in startup order.
    pub(crate) fn components(self, place: &Place) -> Result<Vec<Component>> {
        let programs = self.versions.directory(place)?;
        let mut all = control_plane::components(place, &programs, self.pods, self.like);
        for one in self.nodes() {
            all.extend(node::components(place, &programs, &one));
        }
        Ok(all)
    }
}
