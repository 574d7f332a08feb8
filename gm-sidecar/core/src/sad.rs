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
pub use counter::{CounterRegistry, Exhausted, SenderCounter, Totals, TrafficCounters};
pub use inbound::{Inbound, RejectedPacket};
pub use installed::{InstallError, InstalledPlane, InstalledSa};
pub use outbound::{Outbound, Outcome};
pub use outer_header::OuterHeader;
pub use path_mtu::PathMtu;
pub use path_report::PathMtuReport;
pub use replay::{ReplayTable, SenderWindow, WindowOwner};
pub use replay_windows::{Queues, ReplayWindows, WindowUsage};
pub use route::{PacketSink, Route, SendOutcome};
