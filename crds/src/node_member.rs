//! Definitions shared by the webhook, CNI plugin, node agent and operator for members that run
//! outside their pods (`placement: Node`).
//!
//! The webhook annotates the pod. The container runtime passes the annotation to the CNI plugin,
//! which delays container startup until the agent runs a member in the pod's network namespace. The
//! member enrols with the agent's token on behalf of its pod.
//!
//! The operator annotates pods that are already running, and the agent discovers them by polling
//! [`CHANGES`].

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::member_config::FailureMode;

/// Annotation on a pod whose member runs on the node, containing [`NodeMember`] as JSON. Set by the
/// webhook, or by the operator if the pod is already running.
pub const ANNOTATION: &str = "getvpn.dev/node-member";

/// Label, with the value [`READY`], on nodes that run the agent. Pods with `placement: Node` are
/// scheduled only on these nodes.
pub const NODE_LABEL: &str = "getvpn.dev/node-agent";

/// Value of [`NODE_LABEL`].
pub const READY: &str = "ready";

/// Name of the init container that waits until the pod's member is ready, in case the runtime did
/// not invoke the CNI plugin.
pub const WAIT_CONTAINER: &str = "getvpn-wait";

/// Environment variable that exposes [`ANNOTATION`] to [`WAIT_CONTAINER`]. It is empty once the pod
/// has left its groups.
pub const WAIT_VARIABLE: &str = "GETVPN_NODE_MEMBER";

/// Readiness gate of pods with `placement: Node`. The operator sets the condition to whether the
/// agent on the pod's node is running.
pub const READINESS_GATE: &str = "getvpn.dev/node-agent-running";

/// Value of the label `getvpn.dev/role` of the agents' pods.
pub const ROLE: &str = "node-agent";

/// Service account of the agents, in the operator's namespace.
pub const SERVICE_ACCOUNT: &str = "getvpn-node-agent";

/// Header that identifies the pod on whose behalf an agent sends a request, formatted as a
/// [`PodName`].
pub const FOR_POD: &str = "getvpn-for-pod";

/// Header with the comma-separated addresses of the pod in [`FOR_POD`]. The API server learns them
/// only when the pod's containers start.
pub const POD_ADDRESSES: &str = "getvpn-pod-addresses";

/// Subcommand, run in an agent's container, that executes the remaining arguments as if in a pod's
/// sidecar. The next argument is the pod's `metadata.uid`.
pub const INSIDE_SUBCOMMAND: &str = "inside";

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `INSIDE_SUBCOMMAND`")]
pub const INSIDE: &str = INSIDE_SUBCOMMAND;

/// Long-poll route for node agents on the enrolment endpoint. `POST` [`RunningPods`] returns
/// [`Changes`] as soon as there are any, or status 204 after [`CHANGES_WAIT_SECONDS`].
pub const CHANGES: &str = "/v1/node";

/// Timeout of an agent's long poll at [`CHANGES`], in seconds.
pub const CHANGES_WAIT_SECONDS: u64 = 30;

/// The pods whose members an agent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPods {
    /// The pods, in no particular order.
    pub pods: Vec<PodName>,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `RunningPods`")]
pub type Running = RunningPods;

/// Members that a node agent must start or stop. Pods in neither list are left unchanged, so an
/// omission never disables encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// Running pods on the agent's node that need a member.
    pub join: Vec<JoiningPod>,
    /// Pods whose member must be stopped. They keep running unencrypted.
    pub leave: Vec<PodName>,
}

/// A running pod for which the agent must start a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoiningPod {
    /// The pod's namespace, name and UID.
    pub pod: PodName,
    /// The pod's addresses, used to find its network namespace.
    pub addresses: Vec<IpAddr>,
    /// The settings from the pod's [`ANNOTATION`].
    pub member: NodeMember,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `JoiningPod`")]
pub type Joining = JoiningPod;

/// Settings that a member on the node needs before enrolment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeMember {
    /// Protected interfaces.
    pub interfaces: Vec<String>,
    /// Handling of traffic until the member has a policy.
    pub failure_mode: FailureMode,
    /// The member's log filter.
    pub log: String,
}

/// A unique reference to a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodName {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's `metadata.uid`, which distinguishes it from earlier pods with the same name.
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
            _ => Err("invalid pod reference; expected NAMESPACE/NAME/UID".to_owned()),
        }
    }
}
