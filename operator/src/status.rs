//! Status of users' objects: written when it changed, by a manager of its own, and never anything else of the object.

use std::time::Duration;

use crds::v1alpha1::MigrationStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Api;
use kube::api::{Patch, PatchParams};
use operator_core::conditions::time_from_millis;
use operator_core::labels;
use serde::Serialize;
use serde_json::json;

use crate::api::Namespaced;
use crate::context::Context;
use crate::error::{Doing as _, Error};
use crate::metrics::KindLabel;

/// Writes `status` of `object` when it differs from `present`. Says whether it did.
/// Errors: What the API server refuses. An object that is gone is no error.
pub async fn write<K: Namespaced, S: Serialize + PartialEq>(
    context: &Context,
    object: &K,
    present: Option<&S>,
    status: &S,
    kind: &'static str,
) -> Result<bool, Error> {
    if present == Some(status) {
        return Ok(false);
    }
    let namespace = object.meta().namespace.clone().unwrap_or_default();
    let name = object.meta().name.clone().unwrap_or_default();
    let api: Api<K> = Api::namespaced(context.client.clone(), &namespace);
    let mut patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        // No other object of the name: one that was deleted and made again has its own status.
        "metadata": { "name": name, "uid": object.meta().uid },
        "status": status,
    });
    // With an old copy of the object, this would undo a step of its migration.
    let migration = &patch["status"]["migration"];
    if *migration != json!(present)["migration"] || !migration["from"].is_null() {
        patch["metadata"]["resourceVersion"] = json!(object.meta().resource_version);
    }
    let parameters = PatchParams::apply(labels::STATUS_MANAGER).force();
    match api
        .patch_status(&name, &parameters, &Patch::Apply(&patch))
        .await
    {
        Ok(_) => {
            let writes = &context.metrics.status_writes;
            writes.get_or_create(&KindLabel { kind }).inc();
            Ok(true)
        }
        // It is gone, has changed, or another object has its name.
        Err(kube::Error::Api(answer)) if matches!(answer.code, 404 | 409) => Ok(false),
        Err(error) => Err(error).doing(|| format!("write the status of {kind} {namespace}/{name}")),
    }
}

/// Returns when to reconcile an object again, if its migration is in progress or [`write()`] may have met a conflict.
pub(crate) fn migration_interval(
    before: Option<&MigrationStatus>,
    after: Option<&MigrationStatus>,
) -> Option<Duration> {
    if before != after {
        return Some(Duration::from_millis(300));
    }
    let waited = now().0.as_second()
        - after
            .filter(|it| it.from.is_some())?
            .since_time
            .0
            .as_second();
    Some(Duration::from_secs(if waited < 120 { 1 } else { 3 }))
}

/// The time of day in whole seconds, for status.
pub(crate) fn now() -> Time {
    let milliseconds = u64::try_from(runtime::clock::since_epoch().as_millis()).unwrap_or(0);
    time_from_millis(milliseconds).unwrap_or_else(|| Time(Default::default()))
}
