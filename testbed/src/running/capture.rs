//! Captures packets and checks them for plaintext leaks.
//!
//! The capture runs on the core router, which connects all lab nodes. Each packet is captured once,
//! as it enters the router.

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
