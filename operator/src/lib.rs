//! The Kubernetes operator of getvpn: reconciles custom resources into key servers, policy and
//! members.
//!
//! `operator-core` computes the desired state. This crate watches the cluster, applies objects,
//! calls the key servers, and serves the endpoints that pods use. Every replica runs the watches,
//! so any replica can serve admission and enrolment requests. Only the leader modifies the cluster.

// Forbid `println!`, which panics on a broken pipe. Use `runtime::standard_output` instead.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod backoff;
pub mod ca;
pub mod cache;
mod catch_up;
pub mod cli;
pub mod context;
pub mod controllers;
pub mod enrolment;
pub mod entry_point;
pub mod error;
mod feed;
mod host_records;
pub mod install_check;
pub mod k8s;
pub mod key_server_client;
pub mod lease;
mod links;
pub mod messages;
pub mod metrics;
mod node_agents;
mod pair_keys;
pub mod pki;
pub mod status;
pub mod supervisor;
#[cfg(test)]
mod test_support;
mod traffic;
mod uninstall_check;
mod unprotected_namespaces;
pub mod webhook;
