//! The Security Association Database of the packet path.
//!
//! [`InstalledDataPlane`] is a [`crate::DataPlane`] prepared for the packet threads. [`Outbound`]
//! and [`Inbound`] hold the state of a sending and a receiving thread. State that must survive a
//! data plane update lives in [`CounterRegistry`] and [`ReplayWindows`].

mod black_hole;
mod burst;
mod counter;
mod icmp_rate_limit;
mod inbound;
mod installed;
mod outbound;
mod outer_header;
mod path_mtu;
mod path_report;
mod pmtu_probes;
mod replay;
mod replay_attribution;
mod replay_windows;
mod route;
mod send_stats;

pub use burst::MAX_SEGMENTS;
pub use counter::{
    CounterRegistry, IvCounterExhausted, SenderCounter, TrafficCounters, TrafficTotals,
};
pub use inbound::{Inbound, RejectedPacket};
pub use installed::{InstallError, InstalledDataPlane, InstalledSa};
pub use outbound::{Outbound, OutboundOutcome};
pub use outer_header::OuterHeader;
pub use path_mtu::PathMtuCache;
pub use path_report::IcmpPacketTooBig;
pub use replay::{ReplaySaId, ReplayTable, SenderWindow};
pub use replay_windows::{QueueCount, ReplayWindows, WindowUsage};
pub use route::{PacketSink, Route, SendOutcome};
