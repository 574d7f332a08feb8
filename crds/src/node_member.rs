//! Shared definitions for node mode (`placement: Node`), in which the node agent runs a pod's
//! member process. Used by the webhook, CNI plugin, node agent and operator.
//!
//! The webhook annotates each new pod, and the container runtime passes the annotation to the CNI
//! plugin. The plugin blocks container startup until the node agent has started a member in the
//! pod's network namespace. The member enrols using the node agent's token.
//!
//! If a pod is already running, the operator adds the annotation. The node agent discovers such
//! pods by polling [`CHANGES`].

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::member_config::FailureMode;

/// Pod annotation that asks the node agent to run a member for the pod. The value is a
/// [`NodeMember`] in JSON. The webhook sets it on new pods, and the operator sets it on running
/// pods.
pub const ANNOTATION: &str = "getvpn.dev/node-member";

/// Node label that is set to [`READY`] where the node agent runs. Pods with `placement: Node` are
/// scheduled only on labelled nodes.
pub const NODE_LABEL: &str = "getvpn.dev/node-agent";

/// Value of [`NODE_LABEL`].
pub const READY: &str = "ready";

/// Name of the init container that blocks pod startup until the member is ready. It is a safeguard
/// in case the container runtime skips the CNI plugin.
pub const WAIT_CONTAINER: &str = "getvpn-wait";

/// Environment variable of the [`WAIT_CONTAINER`] init container. Holds the value of the pod's
/// [`ANNOTATION`], or is empty if the pod has left its groups.
pub const WAIT_VARIABLE: &str = "GETVPN_NODE_MEMBER";

/// Readiness gate of pods with `placement: Node`. The operator sets this condition to true while
/// the pod's node agent is running.
pub const READINESS_GATE: &str = "getvpn.dev/node-agent-running";

/// Value of the `getvpn.dev/role` label on node agent pods.
pub const ROLE: &str = "node-agent";

/// Service account of the node agents, in the operator's namespace.
pub const SERVICE_ACCOUNT: &str = "getvpn-node-agent";

/// Request header that names the pod that a node agent is acting for. The value is a [`PodName`].
pub const FOR_POD: &str = "getvpn-for-pod";

/// Request header that lists a pod's IP addresses, separated by commas. Accompanies [`FOR_POD`],
/// because the API server does not know the addresses until the pod's containers start.
pub const POD_ADDRESSES: &str = "getvpn-pod-addresses";

/// Subcommand that runs a sidecar command for one pod from the node agent's container. Takes the
/// pod's `metadata.uid`, followed by the command to run.
pub const INSIDE_SUBCOMMAND: &str = "inside";

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `INSIDE_SUBCOMMAND`")]
pub const INSIDE: &str = INSIDE_SUBCOMMAND;

/// URL path on the enrolment endpoint that node agents long-poll. The agent POSTs [`RunningPods`].
/// The operator responds with [`Changes`] as soon as a member must start or stop, or with status
/// 204 after [`CHANGES_WAIT_SECONDS`].
pub const CHANGES: &str = "/v1/node";

/// Timeout of a node agent's long-poll request to the [`CHANGES`] path, in seconds.
pub const CHANGES_WAIT_SECONDS: u64 = 30;

/// The pods that a node agent currently manages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPods {
    /// Pods that have a running member process, in no particular order.
    pub pods: Vec<PodName>,
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `RunningPods`")]
pub type Running = RunningPods;

/// The member processes that a node agent must start or stop. Unlisted pods are left alone, so
/// omitting a pod never disables its encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// Running pods that need the node agent to start a member process.
    pub join: Vec<JoiningPod>,
    /// Pods that must leave their groups. The node agent stops the member process, and the pod
    /// keeps running without encryption.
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

/// Bootstrap settings for a member that the node agent runs. They apply before enrolment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeMember {
    /// Protected interfaces.
    pub interfaces: Vec<String>,
    /// Whether traffic is dropped or sent in plaintext until the member receives a group policy.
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
