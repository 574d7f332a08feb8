//! Uncached reads of a namespace's getvpn resources, used by the webhook.
//!
//! Any client can trigger these API requests. Each namespace is therefore read at most once per
//! second, and concurrent callers share the result.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::v1alpha1::GroupMember;
use kube::api::ListParams;
use kube::{Api, Client};
use runtime::lock;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::Instant;

use crate::cache::fetch::fetch_live_resources;
use operator_core::cluster::NamespaceResources;
use operator_core::cluster::ValidatedNamespace;

/// Minimum interval between list requests for one namespace, measured from start to start.
const MIN_LIST_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a list request. It must stay below the webhook's own timeout of five seconds.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of namespaces that are listed concurrently.
const MAX_CONCURRENT_LISTS: usize = 8;

/// Rate-limited, uncached reads of namespace resources. Clones share the same state.
#[derive(Clone)]
pub(super) struct UncachedNamespaceReader {
    client: Client,
    permits: Arc<Semaphore>,
    namespaces: Arc<Mutex<HashMap<String, SharedListResult>>>,
}

/// The latest result of listing a namespace's resources. The mutex serializes concurrent callers.
type SharedListResult = Arc<AsyncMutex<Option<LatestListResult>>>;

/// The start time and result of the latest list request for a namespace.
struct LatestListResult {
    started: Instant,
    result: Result<Arc<ValidatedNamespace>, String>,
}

impl UncachedNamespaceReader {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LISTS)),
            namespaces: Arc::default(),
        }
    }

    /// Counts the GroupMembers in `namespace` with a new API request. Returns `None` if the API
    /// server does not report the count.
    pub(super) async fn count_members(&self, namespace: &str) -> Result<Option<usize>, String> {
        let _permit = self.permits.acquire().await;
        let api: Api<GroupMember> = Api::namespaced(self.client.clone(), namespace);
        let first_only = ListParams::default().limit(1);
        let listed = with_timeout(api.list_metadata(&first_only)).await?;
        let has_more = listed.metadata.continue_.is_some_and(|it| !it.is_empty());
        let remaining = match (listed.metadata.remaining_item_count, has_more) {
            (Some(count), _) => usize::try_from(count).ok(),
            (None, false) => Some(0),
            (None, true) => None,
        };
        Ok(remaining.map(|remaining| listed.items.len() + remaining))
    }

    /// Fetches a namespace's getvpn resources from the API server.
    ///
    /// Reuses the result of a concurrent caller's API request if that request started after this
    /// call began.
    ///
    /// The resources may reference groups in other namespaces. `add_shared` adds those groups.
    pub(super) async fn fetch_resources(
        &self,
        namespace: &str,
        add_shared: impl FnOnce(NamespaceResources) -> NamespaceResources,
    ) -> Result<Arc<ValidatedNamespace>, String> {
        let requested_at = Instant::now();
        let slot = self.get_or_create_namespace_entry(namespace);
        let mut last_list = slot.lock().await;
        if let Some(last_list) = &*last_list {
            if last_list.started >= requested_at {
                return last_list.result.clone();
            }
            tokio::time::sleep_until(last_list.started + MIN_LIST_INTERVAL).await;
        }
        let _permit = self.permits.acquire().await;
        let started = Instant::now();
        let listed = with_timeout(fetch_live_resources(&self.client, namespace)).await;
        let resources = listed
            .map(|resources| Arc::new(ValidatedNamespace::from_resources(add_shared(resources))));
        *last_list = Some(LatestListResult { started, result: resources.clone() });
        resources
    }

    /// Returns the map entry that holds a namespace's latest list result, creating the entry if
    /// needed. Also removes unused entries that have no recent result.
    fn get_or_create_namespace_entry(&self, namespace: &str) -> SharedListResult {
        let mut slots = lock(&self.namespaces);
        let now = Instant::now();
        slots.retain(|_, slot| {
            let recent = |last_list: &Option<LatestListResult>| {
                let started = last_list.as_ref().map(|last_list| last_list.started);
                started.is_some_and(|started| now.duration_since(started) < MIN_LIST_INTERVAL)
            };
            Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|last_list| recent(&last_list))
        });
        Arc::clone(slots.entry(namespace.to_owned()).or_default())
    }
}

/// Awaits an API request for up to `LIST_TIMEOUT`, converting errors to strings.
async fn with_timeout<T>(
    request: impl Future<Output = Result<T, impl ToString>>,
) -> Result<T, String> {
    let response = tokio::time::timeout(LIST_TIMEOUT, request).await;
    let response = response.map_err(|_| "the list request to the API server timed out")?;
    response.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::convert::identity;

    use super::*;
    use crate::test_support::fake_api_server::FakeApiServer;

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_share_one_fresh_list() {
        let server = FakeApiServer::default();
        let live = UncachedNamespaceReader::new(server.client());
        live.fetch_resources("shop", identity).await.expect("listed");
        let first = server.take_requests().len();
        assert_eq!(first, 3, "a list for each kind");
        tokio::time::advance(MIN_LIST_INTERVAL / 2).await;
        let requests = (0..50).map(|_| live.fetch_resources("shop", identity));
        for response in futures::future::join_all(requests).await {
            response.expect("listed");
        }
        // The first list predates these requests, so each kind is listed once more.
        assert_eq!(server.take_requests().len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn evicts_idle_namespace() {
        let live = UncachedNamespaceReader::new(FakeApiServer::default().client());
        live.fetch_resources("a", identity).await.expect("listed");
        tokio::time::sleep(MIN_LIST_INTERVAL).await;
        live.fetch_resources("b", identity).await.expect("listed");
        let slots = live.namespaces.lock().expect("mutex is not poisoned");
        assert_eq!(slots.keys().collect::<Vec<_>>(), ["b"]);
    }
}
