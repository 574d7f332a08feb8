//! On-demand listing of non-member pods. These pods are not kept in a watch store, because a
//! cluster may have very many.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, Client, Resource};
use operator_core::objects::decode::Decoded;
use operator_core::objects::labels;
use runtime::lock;
use tokio::sync::OnceCell;

use crate::error::{Error, KubeResultExt as _};

/// Lifetime of a cached pod list. A change to one group can trigger a thousand GroupMember
/// reconciles. The cache lets them share one API request.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// Lifetime of a cached pod list that has no running or pending non-member pods. This longer
/// lifetime requires a watch that invalidates the list whenever a pod is created.
const EMPTY_POD_LIST_TTL: Duration = Duration::from_secs(120);

/// Field selector that matches pods that have not finished ([`PodListing::active`]).
const ACTIVE_PODS_FIELD_SELECTOR: &str = "status.phase!=Succeeded,status.phase!=Failed";
/// Field selector that matches succeeded and failed pods ([`PodListing::terminated`]).
const TERMINATED_PODS_FIELD_SELECTOR: &str =
    "status.phase!=Pending,status.phase!=Running,status.phase!=Unknown";

/// The pods in one namespace that lack the `getvpn.dev/role` label. Each entry keeps only the name,
/// labels, deletion timestamp and `getvpn.dev/group-members` annotation.
#[derive(Debug)]
pub struct PodListing {
    /// Pods that are running or pending.
    pub active: Vec<ObjectMeta>,
    pub terminated: Vec<ObjectMeta>,
}

/// The cached pod list of one namespace, or the in-flight request for it.
type CacheSlot = Arc<OnceCell<Arc<PodListing>>>;

/// A short-lived, per-namespace cache of the pods that lack the `getvpn.dev/role` label. Concurrent
/// callers share one API request. Clones share the cache.
#[derive(Clone, Default)]
pub struct UnwatchedPods(Arc<Mutex<HashMap<String, CacheSlot>>>);

impl UnwatchedPods {
    /// Lists the pods in `namespace` that lack the `getvpn.dev/role` label.
    ///
    /// Set `is_watched` if a watch calls [`Self::invalidate`] whenever a pod is created. This
    /// allows caching an empty list for longer.
    pub async fn list_in_namespace(
        &self,
        client: &Client,
        namespace: &str,
        is_watched: bool,
    ) -> Result<Arc<PodListing>, Error> {
        let listing = Arc::clone(lock(&self.0).entry(namespace.to_owned()).or_default());
        let fetch = async || {
            let without_role = || ListParams::default().labels(&format!("!{}", labels::ROLE_LABEL));
            let (active, terminated) = tokio::try_join!(
                list_pods(
                    client,
                    namespace,
                    without_role().fields(ACTIVE_PODS_FIELD_SELECTOR)
                ),
                list_pods(
                    client,
                    namespace,
                    without_role().fields(TERMINATED_PODS_FIELD_SELECTOR)
                )
            )?;
            let (cache, namespace) = (self.clone(), namespace.to_owned());
            let ttl = if is_watched && active.is_empty() {
                EMPTY_POD_LIST_TTL
            } else {
                CACHE_TTL
            };
            tokio::spawn(async move {
                tokio::time::sleep(ttl).await;
                cache.invalidate(&namespace);
            });
            Ok(Arc::new(PodListing { active, terminated }))
        };
        listing.get_or_try_init(fetch).await.cloned()
    }

    /// Drops the cached list of `namespace`, so that the next lookup queries the API server.
    pub fn invalidate(&self, namespace: &str) {
        lock(&self.0).remove(namespace);
    }
}

/// Lists the running pods. Skips host-network pods.
pub(crate) async fn list_running_pods(
    client: &Client,
    namespace: &str,
) -> Result<Vec<ObjectMeta>, Error> {
    let running = ListParams::default().fields("status.phase=Running,spec.hostNetwork=false");
    list_pods(client, namespace, running).await
}

/// Lists the pods that have no address yet, and so send nothing.
pub(crate) async fn list_pods_without_network(
    client: &Client,
    namespace: &str,
) -> Result<Vec<ObjectMeta>, Error> {
    let pending = ListParams::default().fields("status.phase=Pending,status.podIP=");
    list_pods(client, namespace, pending).await
}

async fn list_pods(
    client: &Client,
    namespace: &str,
    parameters: ListParams,
) -> Result<Vec<ObjectMeta>, Error> {
    // Allow a stale response from the API server's watch cache to reduce load. Pods are listed
    // often, so stale data is soon replaced.
    let parameters = parameters.match_any();
    let api: Api<Decoded<PartialObjectMeta<Pod>>> = Api::namespaced(client.clone(), namespace);
    let pods = api.list(&parameters).await;
    let pods = pods.api_context(|| format!("list the pods of {namespace}"))?;
    // Keep only the needed fields, to save memory.
    let strip = |metadata: ObjectMeta| ObjectMeta {
        annotations: metadata.annotations.and_then(|mut all| {
            let members = all.remove(labels::GROUP_MEMBERS_ANNOTATION)?;
            Some(BTreeMap::from([(
                labels::GROUP_MEMBERS_ANNOTATION.to_owned(),
                members,
            )]))
        }),
        labels: metadata.labels,
        name: metadata.name,
        uid: metadata.uid,
        deletion_timestamp: metadata.deletion_timestamp,
        ..ObjectMeta::default()
    };
    Ok(pods.iter().map(|pod| strip(pod.meta().clone())).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::extract::Query;
    use axum::{Json, Router};
    use futures::future::join_all;
    use serde_json::{Value, json};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_lookups_share_one_request() {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let pods = move |Query(query): Query<BTreeMap<String, String>>| {
            counter.fetch_add(1, Ordering::Relaxed);
            let items = json!([{ "metadata": {
                "name": query["labelSelector"],
                "annotations": { "a": "b", (labels::GROUP_MEMBERS_ANNOTATION): "phones" },
            } }]);
            let list =
                json!({ "apiVersion": "v1", "kind": "List", "metadata": {}, "items": items });
            async move { Json::<Value>(list) }
        };
        let client = Client::new(Router::<()>::new().fallback(pods), "default");
        let unwatched = UnwatchedPods::default();
        let fetch = || unwatched.list_in_namespace(&client, "wan", false);
        for listing in join_all((0..1_000).map(|_| fetch())).await {
            let listing = listing.expect("a pod list");
            assert_eq!(listing.active[0].name.as_deref(), Some("!getvpn.dev/role"));
            let annotations = listing.terminated[0].annotations.as_ref();
            assert_eq!(annotations.map(BTreeMap::len), Some(1));
        }
        assert_eq!(requests.load(Ordering::Relaxed), 2);
        unwatched
            .list_in_namespace(&client, "lan", false)
            .await
            .expect("a pod list for the second namespace");
        assert_eq!(requests.load(Ordering::Relaxed), 4);
    }
}
