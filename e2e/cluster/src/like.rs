//! Clusters as others run them: what works on one must work on all.

use anyhow::bail;
use serde::{Deserialize, Serialize};

/// What a cluster is like, beside the addresses of its pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Like {
    /// As a developer's own: short names of nodes, one bridge on each, no rules.
    #[default]
    Plain,
    /// As in a cloud: nodes have long names and are in zones, and each pod has a link of its own to its node.
    Cloud,
    /// Like `Cloud`, with Pod Security `restricted` wherever a namespace does not say otherwise, and quotas for namespaces.
    Hardened,
}

impl Like {
    pub const ALL: [Self; 3] = [Self::Plain, Self::Cloud, Self::Hardened];

    pub(crate) fn is_in_cloud(self) -> bool {
        self != Self::Plain
    }

    /// Its name on command lines.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Cloud => "cloud",
            Self::Hardened => "hardened",
        }
    }
}

impl std::str::FromStr for Like {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        match Self::ALL.into_iter().find(|like| like.name() == text) {
            Some(like) => Ok(like),
            None => bail!("`{text}`: it is {}", Self::ALL.map(Self::name).join(", ")),
        }
    }
}
