//! Writes the status of user resources when it changes, using a dedicated field manager. No other
//! part of the object is modified.

use std::time::Duration;

use crds::v1alpha1::MigrationStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{Patch, PatchParams};
use operator_core::objects::labels;
use serde::Serialize;
use serde_json::json;

use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::NamespacedResource;
use crate::metrics::ResourceKindLabel;

/// Delay between a status that takes a step and the next decision.
pub(crate) const NEXT_STEP_DELAY: Duration = Duration::from_millis(300);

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
    // The status is the only record of a migration's step, and of the namespaces that have
    // encrypted. Add a `resourceVersion` precondition, so that a stale write cannot undo either.
    let migration = &patch["status"]["migration"];
    if *migration != json!(current)["migration"]
        || !migration["from"].is_null()
        || patch["status"]["leaving"] != json!(current)["leaving"]
        || !patch["status"]["host"].is_null()
        || patch["status"]["links"] != json!(current)["links"]
        || !patch["status"]["links"].is_null()
        || !patch["status"]["encryptedNamespaces"].is_null()
    {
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

/// Returns the delay until the next reconciliation of a migration between plaintext and encryption.
///
/// Returns a short delay if the migration is in progress or its status has just changed. Otherwise
/// returns `None`. If [`write_if_changed`] skipped a status update after a conflict, the next
/// reconciliation also retries that update.
pub(crate) fn migration_requeue_delay(
    before: Option<&MigrationStatus>,
    after: Option<&MigrationStatus>,
) -> Option<Duration> {
    if before != after {
        return Some(NEXT_STEP_DELAY);
    }
    let waited =
        now().0.as_second() - after.filter(|it| it.from.is_some())?.since_time.0.as_second();
    Some(Duration::from_secs(if waited < 120 { 1 } else { 3 }))
}

/// Returns the current time in whole seconds, for status timestamps.
pub(crate) fn now() -> Time {
    crate::cache::shared_index::now().time()
}
