//! The Kubernetes operator of getvpn: turns resources into key servers, policy and members.
//!
//! `operator-core` decides what there should be; this crate reads the cluster through watches, applies objects, talks
//! to key servers, and serves what pods need. Every replica watches, so that each can answer admission and enrolment;
//! only the holder of the lease changes the cluster.

// `println!` panics when its reader has gone; see `runtime::standard_output`.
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
