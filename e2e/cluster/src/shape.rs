//! What a cluster consists of: remembered in its state directory, so that every command agrees.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::component::Component;
use crate::like::Like;
use crate::network::{Node, PodNetwork};
use crate::place::Place;
use crate::programs::Versions;
use crate::{control, node};

/// What a cluster is like.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub nodes: u8,
    /// Port of the API server on the loopback address.
    pub port: u16,
    #[serde(default)]
    pub pods: PodNetwork,
    /// What else makes it different.
    #[serde(default)]
    pub like: Like,
    #[serde(default)]
    pub versions: Versions,
}

impl Shape {
    /// The shape of the cluster at a place; none when there is no cluster.
    pub fn read(place: &Place) -> Result<Option<Self>> {
        place.description()
    }

    pub fn nodes(self) -> Vec<Node> {
        (1..=self.nodes)
            .map(|number| Node::number(number, self.pods, self.like))
            .collect()
    }

    /// Names of all machines.
    pub fn machines(self) -> Vec<String> {
        std::iter::once(control::MACHINE.to_owned())
            .chain(self.nodes().into_iter().map(|node| node.name))
            .collect()
    }

    /// Every program, in the order in which they start.
    pub(crate) fn components(self, place: &Place) -> Result<Vec<Component>> {
        let programs = self.versions.directory(place)?;
        let mut all = control::components(place, &programs, self.pods, self.like);
        for one in self.nodes() {
            all.extend(node::components(place, &programs, &one));
        }
        Ok(all)
    }
}
