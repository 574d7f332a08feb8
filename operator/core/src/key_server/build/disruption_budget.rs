//! The PodDisruptionBudget of the key servers.

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::meta;
use crate::key_server::inputs::KeyServerInputs;
use crate::objects::names;

/// Builds a PodDisruptionBudget that allows evicting one key server at a time. An unready key
/// server adds no availability and can always be evicted.
pub(super) fn build(inputs: &KeyServerInputs) -> PodDisruptionBudget {
    PodDisruptionBudget {
        metadata: meta::build_object_meta(inputs, names::key_server_set_name(&inputs.group)),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: Some(IntOrString::Int(1)),
            selector: Some(meta::key_server_pod_selector(inputs)),
            unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        status: None,
    }
}
