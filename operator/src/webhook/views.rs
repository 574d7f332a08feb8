//! The objects of a namespace as the API server has them now. Anybody can make us ask, so that one list a second answers all
//! who wait for the same namespace.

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
use crate::judged::Judged;

/// Time between the beginnings of two lists of one namespace.
const PAUSE: Duration = Duration::from_secs(1);
/// How long the API server may take: who makes the pod waits for five seconds.
const PATIENCE: Duration = Duration::from_secs(3);
/// Namespaces that are listed at the same time.
const AT_ONCE: usize = 8;

/// Views of namespaces. Clones share them.
#[derive(Clone)]
pub(super) struct Views {
    client: Client,
    places: Arc<Semaphore>,
    namespaces: Arc<Mutex<HashMap<String, Waiting>>>,
}

/// Those who wait for a namespace, one after the other, and what the last list gave.
type Waiting = Arc<Turn<Option<View>>>;

/// What the last list gave.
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

    /// How many GroupMembers a namespace has, counted after this was called; `None` when the API server does not say.
    /// Errors: Why they could not be counted.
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

    /// The objects of a namespace, listed after this was called. `complete` adds those of other namespaces.
    /// Errors: Why they could not be listed.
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

    /// Where those who ask for a namespace wait. Others that nobody waits for are forgotten.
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

/// The answer of the API server, or why there is none.
async fn in_time<T>(question: impl Future<Output = Result<T, impl ToString>>) -> Result<T, String> {
    let answer = tokio::time::timeout(PATIENCE, question).await;
    let answer = answer.map_err(|_| "the API server did not answer in time")?;
    answer.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::convert::identity;

    use super::*;
    use crate::api_server::ApiServer;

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
        // What was listed before them was no answer to their question.
        assert_eq!(server.requests().len(), 3);
    }

    #[tokio::test]
    async fn a_namespace_that_nobody_waits_for_is_forgotten() {
        let views = Views::new(ApiServer::default().client());
        views.now("a", identity).await.expect("listed");
        tokio::time::sleep(PAUSE).await;
        views.now("b", identity).await.expect("listed");
        let known = views.namespaces.lock().expect("no panic");
        assert_eq!(known.keys().collect::<Vec<_>>(), ["b"]);
    }
}
