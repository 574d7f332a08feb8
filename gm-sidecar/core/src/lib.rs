//! Sans-I/O logic of the group member: registration, SAs, policy and ESP.
//!
//! This crate never opens a socket, reads a clock or generates random numbers. The packet path
//! (`sad`, `spd`, `esp`, `ip`) works in caller-provided buffers and reports every dropped packet
//! with a [`DropReason`].

// Forbid I/O and clock access outside of tests. `clippy.toml` lists the forbidden APIs.
#![cfg_attr(
    not(test),
    forbid(clippy::disallowed_macros, clippy::disallowed_methods, clippy::disallowed_types)
)]

pub mod announcements;
pub mod backlog;
pub mod data_plane;
pub mod delivery_queue;
pub mod drop_reason;
pub mod drop_sources;
pub mod esp;
pub mod heard_peers;
pub mod ip;
pub mod member;
pub mod recent_drops;
pub mod sad;
pub mod shared_map;
pub mod spd;

pub use data_plane::DataPlane;
pub use drop_reason::DropReason;
