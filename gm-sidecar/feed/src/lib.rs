//! The client side of the feed, the operator's stream of group member and Service updates
//! ([`crds::feed`]).
//!
//! * A [`MemberFeed`] makes all of a member's decisions that follow from the feed.
//! * A [`GroupReplica`] holds a member's copy of one group's state.
//! * A [`DnatTable`] derives Service DNAT entries from that state.
//! * A [`Relay`] forwards one stream to all members on a node.
//! * [`node`] has the state machines with which a node agent supervises those members.

// Forbid I/O and clock access outside of tests. `clippy.toml` lists the forbidden APIs.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]

mod flow_selectors;
mod group_state;
mod key_ring;
mod member;
pub mod node;
mod path_watch;
mod relay;
mod replica;
mod service_dnat;
mod service_ports;
mod traffic_meter;
mod traffic_report;

pub use flow_selectors::build_selectors;
pub use gm_core::shared_map::SharedMap;
pub use group_state::GroupState;
pub use key_ring::KeyRing;
pub use member::{
    Action, Adoption, DesiredState, Flush, Inherited, ListedPeers, MemberFeed, Observation,
    OpenConnection, PodInfo,
};
pub use path_watch::LARGE_PROBE;
pub use relay::{Relay, RelayOutput, Save};
pub use replica::{GroupReplica, HELLO_PORT, LEARNED_MEMBER_TIMEOUT, Peer, ReplicaChanges};
pub use service_dnat::{DnatEntry, DnatTable, ServiceFrontend};
pub use traffic_meter::{CounterKind, FlowCounter, TrafficMeter, find_bypass};
pub use traffic_report::{ProbeTracker, SOURCE_PORTS, report_unencrypted_flows};
