//! Node mode: an agent on each node runs one member process in each pod's network namespace.
//!
//! ```text
//! kubelet ─▶ container runtime ─▶ CNI plugins ─▶ getvpn plugin ─ socket ─▶ agent ─▶ member
//!                                                                            └────▶ worker
//! ```
//!
//! A pod's containers start only after the member has keys. To ensure this, the CNI plugin waits
//! for the agent's response, and fails if no agent is running. The agent's state directory survives
//! an agent restart but not a reboot. The operator decides which running pods join or leave a
//! group.

// Deny `println!`, because it panics if stdout is a closed pipe. Use `runtime::standard_output`
// instead.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod agent;
mod api_server;
mod client_tags;
mod cni;
pub mod confinement;
mod cpu_weight;
mod error;
mod feed_relay;
mod installer;
mod member;
mod member_calls;
mod members;
mod netns;
mod ownership;
pub mod plugin;
pub mod readiness;
mod released_namespaces;
pub mod run_in_pod;
mod running_pods;
mod service_watch;
mod state;
mod takeover;
mod uninstall;
pub mod wait_for_member;
mod watchdog;
pub mod worker;
mod worker_api;
mod worker_supervisor;

/// Delay after a failed `accept`, which usually lacks file descriptors.
const ACCEPT_BACKOFF: std::time::Duration = std::time::Duration::from_millis(200);
