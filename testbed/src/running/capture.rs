//! Packet capture and leak auditing on the lab's core router.
//!
//! Each packet is captured once, as it enters the router from the sending node.

mod audit;
mod classify;
mod file;
mod frame;
mod live_capture;
mod offload;

pub use audit::{AuditReport, PlaintextFlow, TrafficAuditor, contains_subslice};
pub use classify::{PacketClassifier, PacketKind};
pub use file::PcapngWriter;
pub use frame::{Packet, protocol};
pub use live_capture::{Frame, LiveCapture};
