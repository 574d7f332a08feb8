//! The Kubernetes operator of getvpn: reconciles custom resources into key servers, policy and
//! members.
//!
//! `operator-core` computes the desired state. This crate watches the cluster, applies objects,
//! calls the key servers, and serves the endpoints that pods use. Every replica runs the watches,
//! so any replica can serve admission and enrolment requests. Only the leader modifies the cluster.

// `println!` panics on a broken pipe. Use `runtime::standard_output` instead.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod apply;
mod backoff;
pub mod ca;
pub mod ca_bundle;
pub mod certificate_requests;
pub mod check;
pub mod cli;
pub mod cluster_addresses;
pub mod cluster_cache;
pub mod context;
pub mod controllers;
pub mod crd_discovery;
pub mod enrolment;
pub mod entry_point;
pub mod error;
pub mod events;
#[cfg(test)]
mod fake_api_server;
pub mod fetch;
#[cfg(test)]
mod fixtures;
mod group_pods;
pub mod key_server_client;
pub mod kube_requests;
pub mod lease;
pub mod member_lists;
pub mod messages;
pub mod metrics;
mod node_agents;
pub mod reports;
pub mod secrets;
pub mod serving;
mod sharing;
pub mod status;
pub mod supervisor;
#[cfg(test)]
mod threat_model;
pub mod unwatched_pods;
pub mod validation_cache;
pub mod watch_store;
pub mod webhook;
