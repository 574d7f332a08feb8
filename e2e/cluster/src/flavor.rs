//! Test cluster flavors that imitate common deployments. The product must work on all of them.

use anyhow::bail;
use serde::{Deserialize, Serialize};

/// Kind of deployment that the test cluster imitates. The pod network is configured separately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterFlavor {
    /// A development cluster with short node names, one pod bridge per node and no policies.
    #[default]
    Plain,
    /// A cloud cluster with long node names, zones and a point-to-point link between each pod and
    /// its node.
    Cloud,
    /// Like `Cloud`, plus namespace quotas and Pod Security `restricted` by default.
    Hardened,
    /// Like `Hardened`, plus a VXLAN overlay with a smaller MTU, kube-proxy in iptables mode, and
    /// NetworkPolicies that kube-router enforces.
    Production,
}

impl ClusterFlavor {
    pub const ALL: [Self; 4] = [Self::Plain, Self::Cloud, Self::Hardened, Self::Production];

    /// Returns whether namespaces have quotas and Pod Security `restricted` by default.
    pub fn is_hardened(self) -> bool {
        matches!(self, Self::Hardened | Self::Production)
    }

    pub(crate) fn is_cloud(self) -> bool {
        self != Self::Plain
    }

    /// Returns the flavor's command-line name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Cloud => "cloud",
            Self::Hardened => "hardened",
            Self::Production => "production",
        }
    }
}

impl std::str::FromStr for ClusterFlavor {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        match Self::ALL.into_iter().find(|flavor| flavor.name() == text) {
            Some(flavor) => Ok(flavor),
            None => bail!(
                "unknown cluster flavor `{text}`; expected one of: {}",
                Self::ALL.map(Self::name).join(", ")
            ),
        }
    }
}
