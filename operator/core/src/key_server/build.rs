//! Builds the key servers' Kubernetes objects from [`KeyServerInputs`]. The output is
//! deterministic.

pub mod config;
mod container;
mod disruption_budget;
mod meta;
mod network_policy;
mod resources;
pub mod secrets;
mod services;
mod stateful_set;
mod volumes;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde::Serialize;

use super::inputs::KeyServerInputs;
use crate::objects::names;

pub use container::CONTAINER_NAME as CONTAINER;
pub use meta::{build_common_metadata, build_group_owner_reference, build_object_meta};
pub use stateful_set::{template_hash, with_existing_volume_claim_templates, with_replicas};

/// TCP port for Raft traffic between key servers.
pub const RAFT_PORT: u16 = 9443;
/// TCP port of the admin API.
pub const ADMIN_PORT: u16 = 9444;
/// TCP port of probes and metrics.
pub const METRICS_PORT: u16 = 9445;

/// The Kubernetes objects that run a group's key servers. Secrets are built separately, because
/// they need key material.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyServerObjects {
    /// The pods' ServiceAccount. It has no permissions, and its token is not mounted.
    pub service_account: ServiceAccount,
    pub config_map: ConfigMap,
    /// The headless Service that gives each key server its DNS name.
    pub peers: Service,
    /// The Service that members can use for registration.
    pub register: Service,
    /// The PodDisruptionBudget, which allows one unavailable key server.
    pub disruption_budget: PodDisruptionBudget,
    /// The NetworkPolicy that restricts ingress to the key servers.
    pub network_policy: NetworkPolicy,
    /// The key server StatefulSet. Its replica count is the target, which a rollout may reach in
    /// several steps.
    pub stateful_set: StatefulSet,
}

pub fn build_objects(inputs: &KeyServerInputs) -> KeyServerObjects {
    KeyServerObjects {
        service_account: ServiceAccount {
            metadata: meta::build_object_meta(inputs, names::key_server_set_name(&inputs.group)),
            automount_service_account_token: Some(false),
            ..ServiceAccount::default()
        },
        config_map: config::build_config_map(inputs),
        peers: services::build_peer_service(inputs),
        register: services::build_registration_service(inputs),
        disruption_budget: disruption_budget::build(inputs),
        network_policy: network_policy::build(inputs),
        stateful_set: stateful_set::build(inputs),
    }
}

/// Returns the serialized name of an enum variant. Used to copy a CRD enum into a string field of a
/// Kubernetes object.
fn variant_name(variant: impl Serialize) -> String {
    let value = serde_json::json!(variant);
    value.as_str().expect("a unit variant serializes to a string").to_owned()
}
