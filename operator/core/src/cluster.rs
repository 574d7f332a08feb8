//! The operator's model of the cluster (ADR 29).
//!
//! The watches fill one [`Index`]. Every decision is a function of a [`View`] of it. A view records
//! what it was used to read, so the caller repeats a decision only when one of its inputs changes.

pub mod companions;
pub mod configuration;
pub mod counts;
pub mod coverage;
pub mod feeds;
pub mod group;
pub mod groups;
mod index;
pub mod links;
pub mod member;
pub mod node_agents;
mod services;

use std::time::{Duration, Instant};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use crate::pods::namespace_protection::coverage::Coverage;

pub use index::{
    Index, NamespaceResources, Object, ObjectKind, Reads, ReportSource, Selection,
    ValidatedNamespace, ValidationResults, View, Waiters,
};

/// One moment on both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub instant: Instant,
    pub since_epoch: Duration,
}

impl Now {
    pub fn seconds(self) -> i64 {
        self.since_epoch.as_secs().cast_signed()
    }

    /// Returns the time in whole seconds, as a status has it.
    pub fn time(self) -> Time {
        Time(Timestamp::from_second(self.seconds()).unwrap_or_default())
    }
}

/// The operator's settings that its decisions depend on.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The operator's own namespace.
    pub namespace: String,
    /// Empty if the operator watches all namespaces. Otherwise, it cannot read Namespaces.
    pub watch_namespaces: Vec<String>,
    pub sidecar_image: String,
    pub has_webhook: bool,
    pub has_node_agents: bool,
    pub coverage: Coverage,
    /// The DNS servers of the operator's own pod.
    pub name_servers: Vec<std::net::IpAddr>,
    /// The API server's address in the environment of the operator's own pod.
    pub api_servers: Vec<(std::net::IpAddr, u16)>,
}
