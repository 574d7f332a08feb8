//! Resource requests and limits of key server pods.

use std::collections::BTreeMap;

use crds::v1alpha1::Resources;
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::objects::labels::from_pairs;

/// Builds the container's resource requests and limits. If `configured` is empty, requests a little
/// CPU and memory so that the scheduler accounts for the pod.
pub(super) fn build_resource_requirements(configured: &Resources) -> ResourceRequirements {
    let defaults = from_pairs(&[("cpu", "50m"), ("memory", "64Mi")]);
    let requests = if configured.is_empty() { &defaults } else { &configured.requests };
    ResourceRequirements {
        requests: to_quantity_map(requests),
        limits: to_quantity_map(&configured.limits),
        claims: None,
    }
}

pub(super) fn to_quantity_map(
    values: &BTreeMap<String, String>,
) -> Option<BTreeMap<String, Quantity>> {
    let quantity = |(name, value): (&String, &String)| (name.clone(), Quantity(value.clone()));
    (!values.is_empty()).then(|| values.iter().map(quantity).collect())
}
