//! The Security Association Database (SAD) and per-packet ESP processing.
//!
//! [`InstalledDataPlane`] holds the rules and SAs of a [`crate::DataPlane`] as lookup tables.
//! [`Outbound`] and [`Inbound`] hold the state of a sending and a receiving thread.
//! [`CounterRegistry`] and [`ReplayWindows`] hold the state that must outlive those tables.

mod gso_batch;
mod icmp_rate_limit;
mod inbound;
mod installed_data_plane;
mod outbound;
mod outer_header;
mod packet_too_big;
mod pair_ciphers;
mod path_mtu;
mod peer_table;
mod pmtu_black_hole;
mod pmtu_probes;
mod replay;
mod replay_windows;
mod route;
mod sa_counters;
mod send_stats;

pub use gso_batch::{GsoLimit, MAX_GSO_SEGMENTS};
pub use inbound::{Inbound, RejectedPacket};
pub use installed_data_plane::{InstallError, InstalledDataPlane, InstalledSa};
pub use outbound::{Outbound, OutboundOutcome};
pub use outer_header::OuterHeader;
pub use packet_too_big::IcmpPacketTooBig;
pub use path_mtu::PathMtuCache;
pub use peer_table::PeerTable;
pub use replay::{ReplaySaId, ReplayTable};
pub use replay_windows::{QueueCount, ReplayWindowUsage, ReplayWindows};
pub use route::{PacketSink, Route, SendOutcome};
pub use sa_counters::{
    CounterRegistry, IvCounterExhausted, SenderCounter, TrafficCounters, TrafficTotals,
};
