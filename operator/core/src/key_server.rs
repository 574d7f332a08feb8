//! Manages a group's key servers: their Kubernetes objects, quorum-safe rollouts and status.

pub mod admission;
pub mod build;
pub mod ca_rotation;
pub mod certificates;
pub mod warnings;

pub mod events;
pub mod inputs;
pub mod observed_state;
pub mod ownership;
pub mod pre_shared_keys;
pub mod recovery;
pub mod rollout;
pub mod status;

pub mod storage;
