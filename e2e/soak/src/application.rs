//! The parts of the application. Both copies run each workload on the same node, so that a fault of
//! a node hits them alike.

use serde::{Deserialize, Serialize};

/// Namespace of the client that is never a member.
pub(crate) const OUTSIDE: &str = "outside";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Twin {
    Protected,
    Plain,
}

impl Twin {
    pub(crate) const BOTH: [Self; 2] = [Self::Protected, Self::Plain];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Protected => "protected",
            Self::Plain => "plain",
        }
    }

    pub(crate) fn namespace(self, tier: Tier) -> String {
        format!("{}-{}", self.name(), name_of(&tier))
    }

    /// Returns the text that starts each marked payload.
    pub(crate) fn marker(self) -> String {
        format!("soak-marker-{}", self.name())
    }
}

/// One of a copy's namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Tier {
    Front,
    Shop,
    Data,
}

impl Tier {
    pub(crate) const ALL: [Self; 3] = [Self::Front, Self::Shop, Self::Data];

    pub(crate) fn from_protected_namespace(namespace: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|tier| Twin::Protected.namespace(*tier) == namespace)
    }
}

/// A node, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub(crate) struct Node(pub(crate) u8);

impl Node {
    pub(crate) const ALL: [Self; 3] = [Self(1), Self(2), Self(3)];

    pub(crate) fn workloads(self) -> Vec<Workload> {
        let all = Workload::ALL.into_iter();
        all.filter(|workload| workload.node() == self).collect()
    }
}

impl TryFrom<u8> for Node {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        let node = Self::ALL.into_iter().find(|node| node.0 == number);
        node.ok_or("the node must be 1, 2 or 3")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    #[serde(rename = "client-1")]
    Client1,
    #[serde(rename = "client-2")]
    Client2,
    #[serde(rename = "web-1")]
    Web1,
    #[serde(rename = "web-2")]
    Web2,
    #[serde(rename = "api-2")]
    Api2,
    #[serde(rename = "api-3")]
    Api3,
    Echo,
    Pool,
    Job,
    Primary,
    Standby,
    #[serde(rename = "etcd-1")]
    Etcd1,
    #[serde(rename = "etcd-2")]
    Etcd2,
    #[serde(rename = "etcd-3")]
    Etcd3,
}

impl Workload {
    pub(crate) const ALL: [Self; 14] = {
        use Workload::*;
        [
            Client1, Client2, Web1, Web2, Api2, Api3, Echo, Pool, Job, Primary, Standby, Etcd1,
            Etcd2, Etcd3,
        ]
    };

    /// Returns the workloads whose pods keep running.
    pub(crate) fn lasting() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|it| *it != Self::Job)
    }

    pub(crate) fn name(self) -> String {
        name_of(&self)
    }

    /// Returns the name of the program and of its Service.
    pub(crate) fn role(self) -> String {
        let name = self.name();
        name.split('-').next().unwrap_or_default().to_owned()
    }

    pub(crate) fn tier(self) -> Tier {
        use Workload::*;
        match self {
            Client1 | Client2 | Web1 | Web2 => Tier::Front,
            Api2 | Api3 | Echo | Pool | Job => Tier::Shop,
            Primary | Standby | Etcd1 | Etcd2 | Etcd3 => Tier::Data,
        }
    }

    pub(crate) fn node(self) -> Node {
        use Workload::*;
        Node(match self {
            Client1 | Web1 | Standby | Etcd1 | Job => 1,
            Client2 | Web2 | Api2 | Pool | Etcd2 => 2,
            Api3 | Echo | Primary | Etcd3 => 3,
        })
    }

    pub(crate) fn port(self) -> Option<u16> {
        use Workload::*;
        match self {
            Client1 | Client2 | Job => None,
            Web1 | Web2 | Api2 | Api3 => Some(8080),
            Echo => Some(7000),
            Pool | Primary | Standby => Some(5432),
            Etcd1 | Etcd2 | Etcd3 => Some(2379),
        }
    }

    pub(crate) fn is_stateful(self) -> bool {
        self.tier() == Tier::Data
    }

    /// Returns the object as kubectl names it.
    pub(crate) fn object(self) -> String {
        let kind = if self.is_stateful() { "statefulset" } else { "deployment" };
        format!("{kind}/{}", self.name())
    }
}

fn name_of(variant: &impl Serialize) -> String {
    let name = serde_json::json!(variant);
    name.as_str().unwrap_or_default().to_owned()
}
