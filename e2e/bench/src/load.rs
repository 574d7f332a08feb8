//! The `getvpn-load` load generator. It runs thousands of simulated members against real key
//! servers, using real sockets and the production protocol code.
//!
//! It is not part of `kubectl-getvpn` because the layering rules forbid the plugin to depend on
//! `gikev2`. Administering groups needs no key exchange, and this keeps the plugin small.
//!
//! Each member is a task with its own socket and loopback address. Key servers therefore see one
//! source per member and count half-open IKE SAs as on a real network. Members share this machine's
//! CPUs with the key servers, so measured rates include the cost of both sides.

pub mod credentials;
pub mod failover;
pub mod feed;
pub mod fleet;
pub mod growth;
pub mod member;
pub mod pods;
pub mod process;
pub mod registrations;
pub mod rekey;
pub mod roster;
pub mod servers;
pub mod stats;
pub mod webhook;

/// The ID of the group that simulated members join.
pub const GROUP_ID: u32 = 8_008;
/// The name of the group that simulated members join.
pub const GROUP_NAME: &str = "load";
