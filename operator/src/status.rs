//! Writes the status of user resources when it changes, using a dedicated field manager. No other
//! part of the object is modified.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{Patch, PatchParams};
use operator_core::objects::labels;
use operator_core::objects::status_writes::needs_precondition;
use serde::Serialize;
use serde_json::json;

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::NamespacedResource;
use crate::metrics::ResourceKindLabel;

/// Updates an object's status if the status has changed. Returns whether a write happened.
///
/// Returns `Ok(false)` if the object was deleted or the write hit a conflict. Returns all other API
/// errors.
pub async fn write_if_changed<K: NamespacedResource, S: Serialize + PartialEq>(
    context: &Context,
    object: &K,
    current: Option<&S>,
    status: &S,
    kind: &'static str,
) -> Result<bool, Error> {
    if current == Some(status) {
        return Ok(false);
    }
    let namespace = object.meta().namespace.clone().unwrap_or_default();
    let name = object.meta().name.clone().unwrap_or_default();
    let api: Api<K> = Api::namespaced(context.client.clone(), &namespace);
    let mut patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        // Include the UID, so that the status is never written to a recreated object with the same
        // name.
        "metadata": { "name": name, "uid": object.meta().uid },
        "status": status,
    });
    if needs_precondition(&json!(current), &patch["status"]) {
        patch["metadata"]["resourceVersion"] = json!(object.meta().resource_version);
    }
    let parameters = PatchParams::apply(labels::STATUS_FIELD_MANAGER).force();
    match api.patch_status(&name, &parameters, &Patch::Apply(&patch)).await {
        Ok(_) => {
            let writes = &context.metrics.status_writes;
            writes.get_or_create(&ResourceKindLabel { kind }).inc();
            Ok(true)
        }
        // Skip the write: the object was deleted, modified or recreated in the meantime.
        Err(kube::Error::Api(api_status)) if matches!(api_status.code, 404 | 409) => Ok(false),
        Err(error) => {
            Err(error).api_context(|| format!("write the status of {kind} {namespace}/{name}"))
        }
    }
}

/// Returns the current time in whole seconds, for status timestamps.
pub(crate) fn now() -> Time {
    crate::cache::shared_index::now().time()
}
