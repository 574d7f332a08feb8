//! Reads the Kubernetes objects that the reconcile logic needs, from the watch caches or the API
//! server.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::ListParams;
use kube::{Api, Client};
use operator_core::cluster::{NamespaceResources, Selection};
use operator_core::key_server::inputs::MAX_REPLICAS;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::key_server::ownership::{self, ConflictingObject};
use operator_core::key_server::storage::ObservedVolumeClaim;
use operator_core::objects::{labels, names};
use operator_core::resources::deletion::is_in_effect;

use crate::cache::cluster_cache::ClusterCache;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::{self, NamespacedResource, by_name};

/// The term that error messages use for a PersistentVolumeClaim.
pub(crate) const PVC_DISPLAY_NAME: &str = "volume claim";

/// Lists the resources directly from the API server, for decisions that must not use a stale cache.
pub async fn fetch_live_resources(
    client: &Client,
    namespace: &str,
) -> Result<NamespaceResources, Error> {
    let (groups, associations, members) = tokio::try_join!(
        list_in_effect(client, namespace),
        list_in_effect(client, namespace),
        list_in_effect(client, namespace),
    )?;
    Ok(NamespaceResources { groups, associations, members, ..NamespaceResources::default() })
}

pub(crate) async fn list_in_effect<K: NamespacedResource>(
    client: &Client,
    namespace: &str,
) -> Result<Vec<Arc<K>>, Error> {
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    let mut objects = api
        .list(&ListParams::default())
        .await
        .api_context(|| format!("list {} in namespace {namespace}", K::plural(&())))?
        .items;
    objects.retain(|object| is_in_effect(object.meta()));
    Ok(objects.into_iter().map(Arc::new).collect())
}

/// Reads a group's key server StatefulSet and pods from the watch cache. Does not query the key
/// servers for their status.
pub fn cached_key_servers(
    cache: &ClusterCache,
    namespace: &str,
    group: &str,
) -> ObservedKeyServers {
    let set = cache.stateful_sets.get(namespace, &names::key_server_set_name(group));
    let selector = labels::for_key_server_pods(group);
    cache.index.read(|view| {
        let pods = view.pods(Selection::Role(namespace, labels::ROLE_KEY_SERVER)).into_iter();
        let own = pods.filter(|pod| labels::contains_all(&pod.labels, &selector));
        ObservedKeyServers::new(
            group,
            set.as_deref(),
            own.filter_map(|pod| pod.pod.as_deref()),
            BTreeMap::new(),
        )
    })
}

/// Fetches a group's key server StatefulSet and pods directly from the API server. Use this when
/// stale cached data would be unsafe.
pub async fn fetch_live_key_servers(
    client: &Client,
    namespace: &str,
    group: &str,
) -> Result<ObservedKeyServers, Error> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let name = names::key_server_set_name(group);
    let parameters = by_name(&name)
        // Use the same label filter as the watch, so that a third-party StatefulSet is ignored.
        .labels(&format!("app.kubernetes.io/managed-by={}", labels::FIELD_MANAGER));
    let sets = sets
        .list(&parameters)
        .await
        .api_context(|| format!("list StatefulSet {namespace}/{name}"))?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let selector = labels::for_key_server_pods(group).into_iter().collect();
    let pods = pods
        .list(&ListParams::default().labels_from(&selector))
        .await
        .api_context(|| format!("list the pods of {namespace}/{name}"))?;
    let set = sets.items.first();
    Ok(ObservedKeyServers::new(group, set, &pods.items, BTreeMap::new()))
}

/// Fetches the existing PVCs of a group's key servers.
pub async fn fetch_volume_claims(
    client: &Client,
    namespace: &str,
    group: &str,
) -> Result<Vec<ObservedVolumeClaim>, Error> {
    let mut views = Vec::new();
    for ordinal in 0..MAX_REPLICAS {
        let name = names::volume_claim_name(group, ordinal);
        let claim: Option<PersistentVolumeClaim> =
            kube_requests::read(client, PVC_DISPLAY_NAME, namespace, &name).await?;
        let claim = claim.filter(|claim| ownership::is_key_server_pvc(group, &claim.metadata));
        views.extend(claim.and_then(|claim| summarize_volume_claim(name, &claim)));
    }
    Ok(views)
}

/// Checks that the key servers' PVC names are not taken by unrelated PVCs. `ordinals` is the range
/// of pod ordinals to check.
///
/// # Errors
/// Returns [`Error::NameConflict`] with the unrelated PVCs. Also fails if an API request fails.
pub async fn check_pvc_ownership(
    client: &Client,
    namespace: &str,
    group: &str,
    ordinals: Range<usize>,
) -> Result<(), Error> {
    let mut conflicts = Vec::new();
    for ordinal in ordinals {
        let name = names::volume_claim_name(group, ordinal);
        let claim = read_claim(client, namespace, &name).await?;
        if claim.is_some_and(|claim| !ownership::is_key_server_pvc(group, &claim)) {
            conflicts.push(ConflictingObject {
                kind: "PersistentVolumeClaim".to_owned(),
                name,
                group: Some(group.to_owned()),
            });
        }
    }
    if conflicts.is_empty() { Ok(()) } else { Err(Error::NameConflict(conflicts)) }
}

/// Infers the number of key servers from a group's PVCs. The result is the highest pod ordinal plus
/// one.
///
/// Ignores PVCs that are being deleted. If `created_before` is set, counts only PVCs created before
/// that time.
pub async fn infer_replicas_from_volumes(
    client: &Client,
    namespace: &str,
    group: &str,
    created_before: Option<&Time>,
) -> Result<usize, Error> {
    for ordinal in (0..MAX_REPLICAS).rev() {
        let name = names::volume_claim_name(group, ordinal);
        let claim = read_claim(client, namespace, &name).await?;
        let is_retained = claim.is_some_and(|claim| {
            let created = claim.creation_timestamp.as_ref();
            claim.deletion_timestamp.is_none()
                && ownership::is_key_server_pvc(group, &claim)
                && created_before.is_none_or(|time| created.is_some_and(|created| created < time))
        });
        if is_retained {
            return Ok(ordinal + 1);
        }
    }
    Ok(0)
}

fn summarize_volume_claim(
    name: String,
    claim: &PersistentVolumeClaim,
) -> Option<ObservedVolumeClaim> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    let status = claim.status.as_ref();
    let capacity = status.and_then(|status| status.capacity.as_ref()?.get("storage"));
    Some(ObservedVolumeClaim {
        name,
        requested: requests.get("storage")?.0.clone(),
        capacity: capacity.map(|capacity| capacity.0.clone()),
    })
}

async fn read_claim(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<Option<ObjectMeta>, Error> {
    kube_requests::read_metadata::<PersistentVolumeClaim>(client, PVC_DISPLAY_NAME, namespace, name)
        .await
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router};
    use http::{StatusCode, Uri};
    use serde_json::{Value, json};

    use super::*;

    /// Simulates an API server with three PVCs: one created before 2 January, one after that date,
    /// and one that is being deleted.
    async fn handle_request(uri: Uri) -> (StatusCode, Json<Value>) {
        let mut metadata = match uri.path().rsplit('/').next() {
            Some("state-wan-ks-1") => json!({ "creationTimestamp": "2030-01-01T00:00:00Z" }),
            Some("state-wan-ks-2") => json!({ "creationTimestamp": "2030-01-03T00:00:00Z" }),
            Some("state-wan-ks-3") => json!({
                "creationTimestamp": "2030-01-01T00:00:00Z",
                "deletionTimestamp": "2030-01-04T00:00:00Z",
            }),
            _ => {
                let not_found = json!({ "status": "Failure", "code": 404, "reason": "NotFound" });
                return (StatusCode::NOT_FOUND, Json(not_found));
            }
        };
        metadata["labels"] = json!(labels::for_key_server_pods("wan"));
        (StatusCode::OK, Json(json!({ "metadata": metadata })))
    }

    #[tokio::test]
    async fn infers_previous_replica_count_from_retained_volumes() {
        let router: Router = Router::new().fallback(handle_request);
        let client = Client::new(router, "default");
        let created: Time = serde_json::from_value(json!("2030-01-02T00:00:00Z")).expect("a time");
        for (created_before, expected) in [(Some(&created), 2), (None, 3)] {
            let retained =
                infer_replicas_from_volumes(&client, "default", "wan", created_before).await;
            assert_eq!(retained.ok(), Some(expected));
        }
    }
}
