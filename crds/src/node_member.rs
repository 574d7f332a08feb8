//! Definitions for node mode (`placement: Node`), shared by the webhook, CNI plugin, node agent and
//! operator. In this mode, the node agent runs each pod's member process.
//!
//! The webhook annotates each new pod. The container runtime passes the annotation to the CNI
//! plugin. The plugin blocks container startup until the node agent has started a member in the
//! pod's network namespace. The member enrols with the node agent's token.
//!
//! The operator annotates pods that are already running. The node agent discovers these pods by
//! polling the [`CHANGES`] path.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::member_config::FailureMode;

/// Pod annotation that asks the node agent to run a member for the pod. The value is a
/// [`NodeMember`] in JSON. The webhook sets it on new pods, and the operator sets it on running
/// pods.
pub const ANNOTATION: &str = "getvpn.dev/node-member";

/// Label on the nodes that run a node agent. Its value is [`READY`]. Member pods that earlier
/// releases created are scheduled only on these nodes.
pub const NODE_LABEL: &str = "getvpn.dev/node-agent";

/// Annotation of a node whose pods would be cut off without its agent. An admission policy reads it.
pub const NEEDED_ANNOTATION: &str = "getvpn.dev/node-agent-needed";

/// Label value that marks a node as running a node agent (see [`NODE_LABEL`]).
pub const READY: &str = "ready";

/// Name of the init container that delays the pod's startup until its member process is ready. The
/// CNI plugin normally does this. The container is a fallback in case the runtime skips the plugin.
pub const WAIT_CONTAINER: &str = "getvpn-wait";

/// Environment variable of [`WAIT_CONTAINER`] that holds the value of the pod's [`ANNOTATION`].
/// Empty if the pod no longer belongs to any group.
pub const WAIT_VARIABLE: &str = "GETVPN_NODE_MEMBER";

/// Readiness gate of pods with `placement: Node`. The operator sets this condition to true while
/// the pod's node agent is running, unless its member reports that it is not ready.
pub const READINESS_GATE: &str = "getvpn.dev/node-agent-running";

/// Value of the `getvpn.dev/role` label on node agent pods.
pub const ROLE: &str = "node-agent";

/// Service account of the node agents, in the operator's namespace.
pub const SERVICE_ACCOUNT: &str = "getvpn-node-agent";

/// Header that a node agent adds to requests on behalf of a pod. The value is a [`PodName`].
pub const FOR_POD: &str = "getvpn-for-pod";

/// Request header in which the node agent sends a pod's IP addresses, separated by commas.
/// [`FOR_POD`] names the pod. The header is needed because the API server does not know the
/// addresses until the pod's containers start.
pub const POD_ADDRESSES: &str = "getvpn-pod-addresses";

/// Node agent subcommand that runs a `gm-sidecar` command for a given pod. Its arguments are the
/// pod's `metadata.uid` and the command.
pub const INSIDE_SUBCOMMAND: &str = "inside";

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `INSIDE_SUBCOMMAND`")]
pub const INSIDE: &str = INSIDE_SUBCOMMAND;

/// URL path that node agents long-poll on the operator's enrolment endpoint. The agent POSTs
/// [`RunningPods`]. The operator responds with [`Changes`] as soon as a member must start or stop.
/// Otherwise, it responds with status 204 after [`CHANGES_WAIT_SECONDS`].
pub const CHANGES: &str = "/v1/node";

/// Long-poll timeout of the [`CHANGES`] endpoint, in seconds.
pub const CHANGES_WAIT_SECONDS: u64 = 30;

/// URL path of a member's [status report](crate::member_report::Report).
///
/// The member serves this path, [`LOG_PATH`] and [`PROBE_PATH`] on its metrics port, but only over
/// loopback. Users reach these paths by port forwarding to the pod, so they need no access to the
/// node agent.
pub const STATUS_PATH: &str = "/v1/status";

/// URL path of a member's recent log lines.
pub const LOG_PATH: &str = "/v1/log";

/// URL path for connectivity probes. It accepts a [`ProbeRequest`] and returns the same output as
/// `gm-sidecar reach --watch`.
pub const PROBE_PATH: &str = "/v1/probe";

/// A request to test the encrypted path to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbeRequest {
    /// Address and port of the host. ICMP ignores the port.
    pub target: SocketAddr,
    /// IP protocol number. For protocols other than TCP and UDP, the probe is an ICMP echo request.
    pub protocol: u8,
    /// Local port, or 0 for any.
    pub source_port: u16,
}

/// The pods that a node agent currently manages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPods {
    /// Pods that have a running member process, in no particular order.
    pub pods: Vec<PodName>,
    /// The members that do not get far enough to report to the operator themselves.
    #[serde(default, rename = "startFailures")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub start_failures: Vec<StartFailure>,
}

/// The reason why a pod's member does not start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartFailure {
    /// The member's pod.
    pub pod: PodName,
    /// The member's last error.
    pub message: String,
}

impl StartFailure {
    /// The maximum length of `message`, in characters.
    pub const MAX_CHARS: usize = 512;
    /// The maximum length of [`RunningPods::start_failures`].
    pub const MAX_PER_REQUEST: usize = 16;
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `RunningPods`")]
pub type Running = RunningPods;

/// The operator's instructions to a node agent: which pods' member processes to start or stop.
/// Unlisted pods stay as they are, so omitting a pod by mistake cannot turn off its encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// Running pods that need the node agent to start a member process.
    pub join: Vec<JoiningPod>,
    /// Pods that must leave their groups. The node agent stops the member process, and the pod
    /// keeps running without encryption.
    pub leave: Vec<PodName>,
}

/// A running pod that is joining a group. The node agent must start its member process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoiningPod {
    /// The pod's namespace, name and UID.
    pub pod: PodName,
    /// The pod's addresses, used to find its network namespace. Empty if its status has none yet.
    pub addresses: Vec<IpAddr>,
    /// The settings from the pod's [`ANNOTATION`].
    pub member: NodeMember,
    /// Whether the pod is at the migration step `InboundOnly` in all its groups. It then keeps its
    /// unencrypted traffic even if its member never reaches the operator.
    #[serde(default, rename = "isInboundOnly")]
    #[serde(skip_serializing_if = "crate::is_default")]
    pub is_inbound_only: bool,
}

constructors! {
    ProbeRequest(target: SocketAddr, protocol: u8, source_port: u16) {}
    StartFailure(pod: PodName, message: impl Into<String>) {}
    JoiningPod(pod: PodName, addresses: Vec<IpAddr>, member: NodeMember) { is_inbound_only }
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `JoiningPod`")]
pub type Joining = JoiningPod;

/// Startup settings that the node agent gives a member process. They apply until the member has
/// fetched its configuration from the operator.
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
            (Some(namespace), Some(name), Some(uid)) if parts.next().is_none() => {
                Ok(Self { namespace, name, uid })
            }
            _ => Err("invalid pod reference; expected NAMESPACE/NAME/UID".to_owned()),
        }
    }
}
