//! The client side of the feed, the operator's stream of group member and Service updates
//! ([`crds::feed`]).
//!
//! * A [`MemberFeed`] makes all of a member's decisions that follow from the feed.
//! * A [`GroupReplica`] holds a member's copy of one group's state.
//! * A [`DnatTable`] derives Service DNAT entries from that state.
//! * A [`Relay`] forwards one stream to all members on a node.

mod key_ring;
mod member;
mod relay;
mod replica;
mod service_dnat;
mod traffic_meter;
mod traffic_report;

pub use crate::shared_map::SharedMap;
pub use key_ring::KeyRing;
pub use member::{
    Action, Adoption, DesiredState, Flush, Inherited, MemberFeed, Observation, OpenConnection,
    PodInfo,
};
pub use relay::{Relay, RelayOutput, Save};
pub use replica::{GroupReplica, HELLO_PORT, LEARNED_MEMBER_TIMEOUT, Peer, ReplicaChanges};
pub use service_dnat::{DnatEntry, DnatTable, ServiceFrontend};
pub use traffic_meter::{CounterKind, FlowCounter, TrafficMeter, find_bypass};
pub use traffic_report::{ProbeTracker, SOURCE_PORTS, report_unencrypted_flows};
