//! The feed: a stream that keeps members informed about the roster and the Services of a group.
//!
//! A subscriber upgrades a `POST` to [`PATH`], with the token of [`crate::enrolment`]. Both sides
//! then send one JSON value per line: the operator sends [`Response`]s, and the subscriber sends
//! [`Request`]s. Only the operator's leader serves the feed, so all subscribers see the changes of
//! a group in the same order. A node agent subscribes once and relays the stream to its members.

mod items;
mod publisher;
mod report;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use items::{Endpoint, Frontend, Hints, Items, Port, Ports, Update};
pub use publisher::Publisher;
pub use report::{Flow, Problem, Report};

/// The route of the feed.
pub const PATH: &str = "/v1/feed";

/// The value of the `Upgrade` header. Members that support the feed also send a header of this name
/// with every other request.
pub const PROTOCOL: &str = "getvpn-feed";

/// The header that names the group, as `NAMESPACE/NAME`.
pub const GROUP_HEADER: &str = "getvpn-group";

/// The rejection reason returned when a subscription reaches an operator replica that is not the
/// leader.
pub const NOT_LEADER: &str = "NotLeader";

/// A stream without changes carries an empty update at this interval.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// Either side closes a stream on which it has received nothing for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum length of a [`Response`], in bytes.
pub const MAX_RESPONSE_BYTES: u64 = 32 << 20;

/// The maximum length of a [`Request`], in bytes.
pub const MAX_REQUEST_BYTES: u64 = 32 << 10;

/// An encoded message with its line break. All subscribers share one copy.
pub type Line = Arc<[u8]>;

/// Encodes a message.
pub fn encode(message: &impl Serialize) -> Line {
    let mut line = serde_json::to_vec(message).expect("all keys are strings");
    line.push(b'\n');
    line.into()
}

/// The feeds that a member subscribes to, and the location of its pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    /// The pod's groups.
    pub groups: Vec<Group>,
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's addresses.
    pub addresses: Vec<IpAddr>,
    /// The name of the pod's node.
    pub node: String,
    /// The topology zone of the pod's node.
    pub zone: Option<String>,
    /// The member does not translate an [optional](Frontend::optional) Service that has one of
    /// these addresses.
    pub left_to_node: Vec<IpAddr>,
    /// Whether a migration of the pod is in progress. The member then probes its peers, and reports
    /// every second.
    pub is_migrating: bool,
    /// Whether the pod rejects connections from outsiders.
    pub denies_outsiders: bool,
}

/// A group that a pod belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group ID.
    #[serde(rename = "groupID")]
    pub group_id: u32,
    /// `NAMESPACE/NAME` of the GetVpnGroup.
    pub name: String,
}

/// A message to a subscriber.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    /// The whole state. Every stream starts with a snapshot.
    Snapshot(Items),
    /// An incremental change to the state.
    Update(Update),
    /// The pod is on the roster and may start. The message is sent again whenever `behind` shrinks.
    Admitted {
        /// The pod's UID.
        pod: String,
        /// Addresses of the members that have not yet acknowledged the pod's roster entry.
        behind: Vec<IpAddr>,
    },
}

/// A message from a subscriber.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Acknowledges the oldest outstanding snapshot or update, after every pod on this stream has
    /// applied it to the kernel.
    Ack,
    /// Subscribes a pod's member to this stream.
    Join(Join),
    /// Unsubscribes the pod with this UID from this stream. The pod stays on the roster.
    Leave(String),
    /// A status report from a subscribed pod. A report caused by an update is sent before that
    /// update's acknowledgement.
    Report(Report),
}

/// A request to subscribe a pod to a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Join {
    /// The pod's UID. Ignored for sidecars, because their token identifies the pod.
    pub pod: String,
    /// The pod's addresses, which the node agent learns before the API server does. Ignored for
    /// sidecars.
    pub addresses: Vec<IpAddr>,
    /// Whether all members have already acknowledged the pod's roster entry. If not, the operator
    /// sends [`Response::Admitted`].
    pub confirmed: bool,
}
