//! The policy APIs that getvpn can read.

use serde_json::Value;

use crate::objects::list_utils::array_items;

pub(super) const CILIUM: &str = "cilium.io";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    Calico,
    Cilium,
    Antrea,
    /// The API of Kubernetes for administrators, `policy.networking.k8s.io`.
    Admin,
    /// Amazon's variant of that API.
    Eks,
}

impl Dialect {
    pub(super) fn find(api_group: &str) -> Option<Self> {
        match api_group {
            "crd.projectcalico.org" | "projectcalico.org" => Some(Self::Calico),
            CILIUM => Some(Self::Cilium),
            "crd.antrea.io" => Some(Self::Antrea),
            "policy.networking.k8s.io" => Some(Self::Admin),
            "networking.k8s.aws" => Some(Self::Eks),
            _ => None,
        }
    }
}

/// Returns a policy's `spec`, and the `specs` that Cilium allows beside it.
pub(super) fn specs(policy: &Value) -> impl Iterator<Item = &Value> {
    array_items(&policy["specs"]).chain([&policy["spec"]]).filter(|spec| spec.is_object())
}
