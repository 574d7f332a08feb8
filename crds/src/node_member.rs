//! Members that run outside of their pods, by an agent on each node (`placement: Node`): what webhook, network plugin, agent and
//! operator agree on.
//!
//! The webhook annotates the pod. The container runtime hands the annotation to the network plugin, which lets no container
//! start before the agent has a member in the pod's network. The member enrols with the agent's token and names its pod.
//!
//! Pods that run already are annotated by the operator, and the agent hears of them at [`CHANGES`].

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::member_config::FailureMode;

/// Annotation of a pod whose member runs on the node: [`NodeMember`] as JSON. The webhook sets it, or the operator for a pod
/// that runs.
pub const ANNOTATION: &str = "getvpn.dev/node-member";

/// Label of nodes whose agent is there, with the value [`READY`]: such pods run on no other.
pub const NODE_LABEL: &str = "getvpn.dev/node-agent";

/// Value of [`NODE_LABEL`].
pub const READY: &str = "ready";

/// Name of the init container that waits until the pod's member is ready, in case the runtime did not call the network plugin.
pub const WAIT_CONTAINER: &str = "getvpn-wait";

/// Environment variable of [`WAIT_CONTAINER`] that holds [`ANNOTATION`]. It is empty once the pod has left.
pub const WAIT_VARIABLE: &str = "GETVPN_NODE_MEMBER";

/// Readiness gate of such a pod. The operator sets its condition to whether the agent of the pod's node runs.
pub const READINESS_GATE: &str = "getvpn.dev/node-agent-running";

/// Value of the label `getvpn.dev/role` of the agents' pods.
pub const ROLE: &str = "node-agent";

/// Service account of the agents, in the operator's namespace.
pub const SERVICE_ACCOUNT: &str = "getvpn-node-agent";

/// Header by which an agent says for which pod it asks: [`PodName`] as text.
pub const FOR_POD: &str = "getvpn-for-pod";

/// Header with the addresses of that pod, separated by commas: the API server learns them when its containers start.
pub const POD_ADDRESSES: &str = "getvpn-pod-addresses";

/// First argument of the program in an agent's container that runs the rest as the sidecar of a pod would; the pod's
/// `metadata.uid` follows.
pub const INSIDE: &str = "inside";

/// Route of the enrolment endpoint for agents: `POST` [`Running`], answered by [`Changes`] once there are any, or by status 204 after
/// [`CHANGES_WAIT_SECONDS`].
pub const CHANGES: &str = "/v1/node";

/// Longest time that an agent waits at [`CHANGES`], in seconds.
pub const CHANGES_WAIT_SECONDS: u64 = 30;

/// The pods whose members an agent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// In any order.
    pub pods: Vec<PodName>,
}

/// What an agent is to change. A pod that is in neither list stays as it is: silence never ends the encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// Pods that run on its node and lack their member.
    pub join: Vec<Joining>,
    /// Pods that go on without one, unencrypted.
    pub leave: Vec<PodName>,
}

/// A running pod that is to get a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// Which one.
    pub pod: PodName,
    /// Its addresses, by which its network is found.
    pub addresses: Vec<IpAddr>,
    /// What its [`ANNOTATION`] says.
    pub member: NodeMember,
}

/// What a member has to know before it is enrolled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeMember {
    /// Protected interfaces.
    pub interfaces: Vec<String>,
    /// What happens until there is a policy.
    pub failure_mode: FailureMode,
    /// What it logs.
    pub log: String,
}

/// Which pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodName {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its `metadata.uid`: another pod may have had the name.
    pub uid: String,
}

impl fmt::Display for PodName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}/{}", self.namespace, self.name, self.uid)
    }
}

impl FromStr for PodName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.split('/').map(str::to_owned);
        let part = |part: Option<String>| part.filter(|part| !part.is_empty());
        match (part(parts.next()), part(parts.next()), part(parts.next())) {
            (Some(namespace), Some(name), Some(uid)) if parts.next().is_none() => Ok(Self {
                namespace,
                name,
                uid,
            }),
            _ => Err("a pod is named as NAMESPACE/NAME/UID".to_owned()),
        }
    }
}
