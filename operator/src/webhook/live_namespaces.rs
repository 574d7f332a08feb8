//! Lists a namespace's resources directly from the API server for the webhook.
//!
//! Any client can trigger these lists, so each namespace is listed at most once per second and
//! waiting requests share the result.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::v1alpha1::GroupMember;
use kube::api::ListParams;
use kube::{Api, Client};
use runtime::lock;
use tokio::sync::{Mutex as Turn, Semaphore};
use tokio::time::Instant;

use crate::fetch::Namespace;
use crate::validation_cache::Judged;

/// Minimum time between the starts of two lists of the same namespace.
const PAUSE: Duration = Duration::from_secs(1);
/// Timeout of a list request. It must stay below the webhook's own timeout of five seconds.
const PATIENCE: Duration = Duration::from_secs(3);
/// Maximum number of namespaces that are listed concurrently.
const AT_ONCE: usize = 8;

/// Rate-limited, uncached reads of namespace resources. Clones share the same state.
#[derive(Clone)]
pub(super) struct Views {
    client: Client,
    places: Arc<Semaphore>,
    namespaces: Arc<Mutex<HashMap<String, Waiting>>>,
}

/// The last list result of one namespace. Its lock queues concurrent requests.
type Waiting = Arc<Turn<Option<View>>>;

/// The start time and result of a namespace's most recent list.
struct View {
    begun: Instant,
    all: Result<Arc<Judged>, String>,
}

impl Views {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            places: Arc::new(Semaphore::new(AT_ONCE)),
            namespaces: Arc::default(),
        }
    }

    /// Counts the GroupMembers in `namespace` with a new API request. Returns `None` if the API
    /// server does not report the count.
    pub(super) async fn members(&self, namespace: &str) -> Result<Option<usize>, String> {
        let _place = self.places.acquire().await;
        let api: Api<GroupMember> = Api::namespaced(self.client.clone(), namespace);
        let one = ListParams::default().limit(1);
        let listed = in_time(api.list_metadata(&one)).await?;
        let more = listed.metadata.continue_.is_some_and(|it| !it.is_empty());
        let others = match (listed.metadata.remaining_item_count, more) {
            (Some(count), _) => usize::try_from(count).ok(),
            (None, false) => Some(0),
            (None, true) => None,
        };
        Ok(others.map(|others| listed.items.len() + others))
    }

    /// Returns the resources of `namespace` from a list that started after this call. `add_shared`
    /// adds the shared groups of other namespaces.
    pub(super) async fn now(
        &self,
        namespace: &str,
        complete: impl FnOnce(Namespace) -> Namespace,
    ) -> Result<Arc<Judged>, String> {
        let asked = Instant::now();
        let turn = self.turn(namespace);
        let mut view = turn.lock().await;
        if let Some(view) = &*view {
            if view.begun >= asked {
                return view.all.clone();
            }
            tokio::time::sleep_until(view.begun + PAUSE).await;
        }
        let _place = self.places.acquire().await;
        let begun = Instant::now();
        let listed = in_time(Namespace::now(&self.client, namespace)).await;
        let all = listed.map(|all| Arc::new(Judged::of(complete(all))));
        *view = Some(View {
            begun,
            all: all.clone(),
        });
        all
    }

    /// Returns the slot of `namespace`, and evicts slots that have no waiters and no recent list.
    fn turn(&self, namespace: &str) -> Waiting {
        let mut known = lock(&self.namespaces);
        let now = Instant::now();
        known.retain(|_, turn| {
            let recent = |view: &Option<View>| {
                let begun = view.as_ref().map(|view| view.begun);
                begun.is_some_and(|begun| now.duration_since(begun) < PAUSE)
            };
            Arc::strong_count(turn) > 1 || turn.try_lock().is_ok_and(|view| recent(&view))
        });
        Arc::clone(known.entry(namespace.to_owned()).or_default())
    }
}

/// Awaits an API request for up to `LIST_TIMEOUT`, converting errors to strings.
async fn in_time<T>(question: impl Future<Output = Result<T, impl ToString>>) -> Result<T, String> {
    let answer = tokio::time::timeout(PATIENCE, question).await;
    let answer = answer.map_err(|_| "the API request timed out")?;
    answer.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::convert::identity;

    use super::*;
    use crate::fake_api_server::ApiServer;

    #[tokio::test]
    async fn all_who_wait_for_a_namespace_are_answered_by_one_list_that_is_younger_than_their_question()
     {
        let server = ApiServer::default();
        let views = Views::new(server.client());
        views.now("shop", identity).await.expect("listed");
        let first = server.requests().len();
        assert_eq!(first, 3, "a list for each kind");
        let questions = (0..50).map(|_| views.now("shop", identity));
        for answer in futures::future::join_all(questions).await {
            answer.expect("listed");
        }
        // The first list predates these requests, so each kind is listed once more.
        assert_eq!(server.requests().len(), 3);
    }

    #[tokio::test]
    async fn a_namespace_that_nobody_waits_for_is_forgotten() {
        let views = Views::new(ApiServer::default().client());
        views.now("a", identity).await.expect("listed");
        tokio::time::sleep(PAUSE).await;
        views.now("b", identity).await.expect("listed");
        let known = views.namespaces.lock().expect("mutex is not poisoned");
        assert_eq!(known.keys().collect::<Vec<_>>(), ["b"]);
    }
}
