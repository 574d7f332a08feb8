//! Test fixtures: objects in the form that the API server returns.

use crds::v1alpha1::GetVpnGroup;
use serde_json::{Value, json};

/// Builds a GetVpnGroup with the given spec in the namespace `wan`.
pub(crate) fn group(name: &str, spec: &Value) -> GetVpnGroup {
    let group = json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "kind": "GetVpnGroup",
        "metadata": { "name": name, "namespace": "wan" },
        "spec": spec,
    });
    serde_json::from_value(group).expect("a group")
}
