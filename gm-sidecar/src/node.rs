//! Node mode: an agent on each node runs one member process in each pod's network namespace.
//!
//! ```text
//! kubelet ─▶ container runtime ─▶ CNI plugins ─▶ getvpn plugin ─ socket ─▶ agent ─▶ member
//! ```
//!
//! No container of a member pod starts before the member has keys: the CNI plugin waits for the
//! agent's response, and fails if no agent is running. The agent's state is in a directory that
//! survives a restart of the agent but not a reboot. The operator decides which running pods join
//! and leave.

pub(crate) mod agent;
mod cni;
mod error;
mod feed;
pub(crate) mod inside;
mod installer;
mod member;
mod members;
mod netns;
pub(crate) mod plugin;
pub(crate) mod readiness;
mod running_pods;
mod state;
mod uninstall;
pub(crate) mod wait;
