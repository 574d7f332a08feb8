//! The Kubernetes operator of getvpn: reconciles custom resources into key servers, policy and
//! members.
//!
//! `operator-core` computes the desired state. This crate watches the cluster, applies objects,
//! calls the key servers, and serves the endpoints that pods use. Every replica runs the watches,
//! so any replica can serve admission and enrolment requests. Only the leader modifies the cluster.

// `println!` panics on a broken pipe. Use `runtime::standard_output` instead.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod api;
#[cfg(test)]
mod api_server;
pub mod apply;
pub mod authority;
mod back_off;
pub mod ca_bundle;
pub mod certificate_requests;
pub mod check;
pub mod cli;
pub mod cluster;
pub mod context;
pub mod controllers;
pub mod definitions;
pub mod enrolment;
pub mod error;
pub mod events;
pub mod fetch;
mod group_pods;
pub mod judged;
pub mod key_servers;
pub mod lease;
pub mod messages;
pub mod metrics;
mod node_agents;
pub mod observations;
pub mod process;
pub mod program;
pub mod reports;
#[cfg(test)]
mod samples;
pub mod secrets;
pub mod serving;
mod sharing;
pub mod status;
pub mod store;
pub mod stores;
#[cfg(test)]
mod threat_model;
pub mod unmarked;
pub mod webhook;
