//! Pods that no watch shows, as they have no part in a group: a cluster may have many.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::{Api, Client};
use operator_core::labels;
use runtime::lock;
use tokio::sync::OnceCell;

use crate::error::{Doing as _, Error};

/// How long an answer is good. A change of a group has each of its GroupMembers look, and there may be a thousand.
const FRESH: Duration = Duration::from_secs(2);
/// The same if there are no such pods, and a watch would report one.
const FRESH_IF_NONE: Duration = Duration::from_secs(120);

/// Field selector of [`Pods::alive`].
const ALIVE: &str = "status.phase!=Succeeded,status.phase!=Failed";
/// That of [`Pods::ended`].
const ENDED: &str = "status.phase!=Pending,status.phase!=Running,status.phase!=Unknown";

/// The pods of one namespace without a part, with their names, their labels, and what they say of GroupMembers.
#[derive(Debug)]
pub struct Pods {
    /// Those that run, or will.
    pub alive: Vec<ObjectMeta>,
    pub ended: Vec<ObjectMeta>,
}

/// The pods of one namespace, or whoever asks for them.
type Answer = Arc<OnceCell<Arc<Pods>>>;

/// Asks for the pods of a namespace without [`labels::ROLE`], once for all who want to know at the same time. Clones share what
/// was answered.
#[derive(Clone, Default)]
pub struct Unmarked(Arc<Mutex<HashMap<String, Answer>>>);

impl Unmarked {
    /// With `is_watched`, the caller calls [`Self::forget`] whenever such a pod appears.
    pub async fn within(
        &self,
        client: &Client,
        namespace: &str,
        is_watched: bool,
    ) -> Result<Arc<Pods>, Error> {
        let answer = Arc::clone(lock(&self.0).entry(namespace.to_owned()).or_default());
        let ask = async || {
            let (alive, ended) = tokio::try_join!(
                list(client, namespace, ALIVE),
                list(client, namespace, ENDED)
            )?;
            let (own, namespace) = (self.clone(), namespace.to_owned());
            let fresh = if is_watched && alive.is_empty() {
                FRESH_IF_NONE
            } else {
                FRESH
            };
            tokio::spawn(async move {
                tokio::time::sleep(fresh).await;
                own.forget(&namespace);
            });
            Ok(Arc::new(Pods { alive, ended }))
        };
        answer.get_or_try_init(ask).await.cloned()
    }

    /// The next question for a namespace goes to the API server: its pods have changed.
    pub fn forget(&self, namespace: &str) {
        lock(&self.0).remove(namespace);
    }
}

/// Lists the pods without a role that run in a network of their own.
pub(crate) async fn running(client: &Client, namespace: &str) -> Result<Vec<ObjectMeta>, Error> {
    list(
        client,
        namespace,
        "status.phase=Running,spec.hostNetwork=false",
    )
    .await
}

async fn list(client: &Client, namespace: &str, fields: &str) -> Result<Vec<ObjectMeta>, Error> {
    let parameters = ListParams::default()
        .labels(&format!("!{}", labels::ROLE))
        .fields(fields)
        // From the memory of the API server: this is asked often, and soon again.
        .match_any();
    let api: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let pods = api.list_metadata(&parameters).await;
    let pods = pods.doing(|| format!("list the pods of {namespace}"))?;
    // The rest is the larger part.
    let short = |metadata: ObjectMeta| ObjectMeta {
        annotations: metadata.annotations.and_then(|mut all| {
            let named = all.remove(labels::GROUP_MEMBERS)?;
            Some(BTreeMap::from([(labels::GROUP_MEMBERS.to_owned(), named)]))
        }),
        labels: metadata.labels,
        name: metadata.name,
        deletion_timestamp: metadata.deletion_timestamp,
        ..ObjectMeta::default()
    };
    let pods = pods.items.into_iter().map(|pod| short(pod.metadata));
    Ok(pods.collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::extract::Query;
    use axum::{Json, Router};
    use futures::future::join_all;
    use serde_json::{Value, json};

    use super::*;

    #[tokio::test]
    async fn a_thousand_who_want_to_know_are_one_question() {
        let questions = Arc::new(AtomicUsize::new(0));
        let counted = questions.clone();
        let pods = move |Query(asked): Query<BTreeMap<String, String>>| {
            counted.fetch_add(1, Ordering::Relaxed);
            let items = json!([{ "metadata": {
                "name": asked["labelSelector"],
                "annotations": { "a": "b", (labels::GROUP_MEMBERS): "phones" },
            } }]);
            let list =
                json!({ "apiVersion": "v1", "kind": "List", "metadata": {}, "items": items });
            async move { Json::<Value>(list) }
        };
        let client = Client::new(Router::<()>::new().fallback(pods), "default");
        let unmarked = Unmarked::default();
        let ask = || unmarked.within(&client, "wan", false);
        for answer in join_all((0..1_000).map(|_| ask())).await {
            let answer = answer.expect("an answer");
            assert_eq!(answer.alive[0].name.as_deref(), Some("!getvpn.dev/role"));
            let annotations = answer.ended[0].annotations.as_ref();
            assert_eq!(annotations.map(BTreeMap::len), Some(1));
        }
        assert_eq!(questions.load(Ordering::Relaxed), 2);
        unmarked
            .within(&client, "lan", false)
            .await
            .expect("another one");
        assert_eq!(questions.load(Ordering::Relaxed), 4);
    }
}
