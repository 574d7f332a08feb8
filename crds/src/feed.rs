//! The feed, a stream of cluster state from the operator to a group's members. It carries Services
//! and the addresses of all member pods.
//!
//! A subscriber sends an HTTP upgrade request (`POST`) to [`ENDPOINT_PATH`]. It authenticates with
//! its [`crate::enrolment`] token. The connection then carries newline-delimited JSON:
//! [`Response`]s from the operator and [`Request`]s from the subscriber.
//!
//! Only the operator's leader replica serves the feed, so all subscribers see a group's changes in
//! the same order. A node agent subscribes once and relays the stream to the members on its node.

mod peer_lists;
mod publisher;
mod report;
mod state;
mod traffic;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::enrolment::{MemberReport, RejectionBody, WatchResponse};
use crate::node_member::PodName;
use crate::pair_keys::PublicKey;

pub use crate::enrolment::{SubscribedGroup, SubscriptionSettings};
pub use peer_lists::{ListedPeer, PeerListId, PeerListReaders, PeerLists};
pub use publisher::Publisher;
pub use report::{
    DroppedFlow, ExposureReason, Flow, FlowDirection, LinkReport, MigrationProblem, PathReport,
    PlaintextReport, TrafficReport,
};
pub use state::{
    Endpoint, FeedState, Frontend, LinkState, MigrationStep, PortMap, PortMapping, TopologyHints,
    Update,
};
pub use traffic::{CountedFlow, TrafficCounts, Treatment, Verdict};

/// URL path of the endpoint that streams member addresses and Services.
pub const ENDPOINT_PATH: &str = "/v1/feed";

/// Protocol name in the HTTP `Upgrade` header. The same string is also the name of a request
/// header, which members send to advertise support for the protocol.
pub const UPGRADE_PROTOCOL: &str = "getvpn-feed";

/// The header that names the group, as `NAMESPACE/NAME`.
pub const GROUP_HEADER: &str = "getvpn-group";

/// Rejection reason that a non-leader operator replica returns to subscribers.
pub const NOT_LEADER_REASON: &str = "NotLeader";

/// Interval between heartbeats on an idle stream. A heartbeat is an empty update message.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The request header with which a node agent subscribes to fast heartbeats. They are the JSON value
/// `null`, and are neither acknowledged nor relayed. An older operator sends none.
pub const FAST_HEARTBEATS_HEADER: &str = "getvpn-fast-heartbeats";
/// Interval between fast heartbeats.
pub const FAST_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Idle timeout of a stream. A publisher or subscriber closes the stream if it receives nothing for
/// this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Time for which members block a former member's address, unless the feed names a new owner. The
/// block must end, because the address can go to a host that the operator does not see.
pub const FORMER_MEMBER_TIMEOUT: Duration = Duration::from_secs(600);

/// The maximum length of a [`Response`], in bytes.
pub const MAX_RESPONSE_BYTES: u64 = 32 << 20;

/// The maximum length of a [`Request`], in bytes.
pub const MAX_REQUEST_BYTES: u64 = 32 << 10;

/// A message encoded as newline-terminated JSON. All subscribers share one copy.
pub type EncodedMessage = Arc<[u8]>;

/// Encodes a message.
pub fn encode(message: &impl Serialize) -> EncodedMessage {
    let mut line = serde_json::to_vec(message).expect("all keys are strings");
    line.push(b'\n');
    line.into()
}

/// A message to a subscriber.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::large_enum_variant, reason = "most responses are updates")]
pub enum Response {
    /// A full copy of the group's member addresses and Services. Every stream starts with a
    /// snapshot.
    Snapshot(FeedState),
    /// An incremental change to the member addresses and Services.
    Update(Update),
    /// Notice that a new pod has been added to the group's member list and can start. The operator
    /// resends this notice as more members acknowledge the new pod's addresses.
    Admitted {
        /// The pod's UID.
        pod: String,
        /// Addresses of the members that have not yet acknowledged the update that added this pod.
        behind: Vec<IpAddr>,
    },
    /// The response to a [`Request::Watch`]. It is not acknowledged.
    Configured {
        /// The pod's UID.
        pod: String,
        /// The new configuration, or the reason why the pod gets none.
        result: Result<Box<WatchResponse>, RejectionBody>,
    },
}

impl Response {
    /// Adds the keys of `known` that a snapshot lacks. A new leader learns a member's key only when
    /// that member reconnects.
    #[must_use]
    pub fn with_known_keys(mut self, known: Option<&FeedState>) -> Self {
        if let (Self::Snapshot(state), Some(known)) = (&mut self, known) {
            for (network, key) in &known.keys {
                if state.lists(network) {
                    state.keys.entry(*network).or_insert(*key);
                }
            }
        }
        self
    }

    /// Adds the peer lists of `known` to a snapshot, which has none. They stay in use until their
    /// replacements have arrived.
    #[must_use]
    pub fn with_known_peer_lists(mut self, known: Option<&FeedState>) -> Self {
        if let (Self::Snapshot(state), Some(known)) = (&mut self, known) {
            state.peer_lists.clone_from(&known.peer_lists);
            state.peer_list_readers.clone_from(&known.peer_list_readers);
        }
        self
    }
}

/// A message from a subscriber.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Acknowledgement of the oldest unacknowledged snapshot or update. One stream can serve
    /// several pods. The subscriber acknowledges only after all of them have applied the change to
    /// the kernel.
    Ack,
    /// Subscribes a pod to this stream.
    Join(JoinRequest),
    /// Unsubscribes the pod with the given UID. The pod remains in the group's member list.
    Leave(String),
    /// A pod's report of its unencrypted traffic. If an update from the operator causes a new
    /// report, the report is sent before the `Ack` of that update.
    Report(TrafficReport),
    /// Reports a member's status and requests its next configuration. Replaces the pod's previous
    /// request. Send it only if the snapshot has [`FeedState::serves_configuration`], because older
    /// publishers close the stream.
    Watch(Box<ConfigurationWatch>),
    /// Adds to the traffic of a pod that has joined. Send it only if the snapshot has
    /// [`FeedState::sums_traffic`].
    Traffic(TrafficCounts),
}

/// A member's status, and its request for a configuration that differs from the current one. The
/// request stays open until there is such a configuration, or the stream closes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ConfigurationWatch {
    /// The pod. Ignored if a sidecar sends it.
    pub pod: PodName,
    /// The pod's addresses, as in [`JoinRequest::addresses`].
    pub addresses: Vec<IpAddr>,
    /// The pod's gateways, as in [`crate::enrolment::NEXT_HOPS`].
    pub next_hops: Vec<IpAddr>,
    /// Revision of the member's current configuration.
    pub revision: String,
    /// State of the member.
    pub report: MemberReport,
    /// As [`crate::pair_keys::SUPPORTS_PAIR_KEYS`].
    pub supports_pair_keys: bool,
    /// As [`crate::link::SUPPORTS_LINKS`].
    pub supports_links: bool,
    /// Whether the member accepts NetworkPolicies that name [`PeerLists`]. No other request has this
    /// flag, because only the publisher of the stream is known to serve the lists.
    pub supports_peer_lists: bool,
}

/// A request to subscribe a pod to its group's updates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JoinRequest {
    /// The pod's UID. Ignored if a sidecar sends it, because the sidecar's service account token
    /// already identifies the pod.
    pub pod: String,
    /// The pod's IP addresses, which the API server may not know yet. Only a node agent can set
    /// this field; a value from a sidecar is ignored.
    pub addresses: Vec<IpAddr>,
    /// Whether the operator has already confirmed that all other members have this pod's addresses.
    /// If false, the operator sends [`Response::Admitted`] to report which members still lack the
    /// addresses.
    pub confirmed: bool,
    /// The key from which other members derive their pair keys with this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<PublicKey>,
}
