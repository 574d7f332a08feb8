//! Tells key servers which members ended with their pods. Otherwise these count as silent until they missed some rekeys, which
//! go to addresses that other pods may have by then.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::request::DepartedRequest;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use operator_core::group_member::departures::without_pod;
use operator_core::group_member::pods::{has_departed, has_ended};
use operator_core::sharing::{namespace_of_member, was_shared};

use super::program::Primary;
use crate::controllers::worker::Worker;
use crate::observations::Rows;

/// Pods that are looked for at once. The others wait for the next look at the group.
const MOST_AT_ONCE: usize = 100;

impl Primary<'_> {
    /// The listed members without those that the key servers now know to be gone. What fails is done with the next look at the
    /// group.
    pub(super) async fn report_departures(&mut self, rows: Arc<Rows>) -> Arc<Rows> {
        let (namespace, group) = (self.namespace, self.name);
        let mut namespaces = BTreeSet::from([namespace]);
        if was_shared(self.group) {
            let of_members = rows.keys().filter_map(|name| namespace_of_member(name));
            namespaces.extend(of_members.filter(|it| self.worker.context.stores.knows(it)));
        }
        let mut registration_ids = Vec::new();
        for namespace in namespaces {
            registration_ids
                .extend(departed(self.worker, namespace, &rows, &self.memory.pods).await);
        }
        if registration_ids.is_empty() {
            return rows;
        }
        let request = DepartedRequest { registration_ids };
        if let Err(error) = self.client.departed(group, &request).await {
            tracing::warn!(
                namespace,
                group,
                %error,
                "cannot tell the key servers about members whose pods are gone; retrying"
            );
            return rows;
        }
        let registration_ids = request.registration_ids;
        tracing::info!(
            namespace,
            group,
            members = registration_ids.len(),
            "told the key servers about members whose pods are gone"
        );
        // The list may be old: a later pod of the same name may have registered since.
        self.memory.members_listed = None;
        let mut others = Arc::unwrap_or_clone(rows);
        others.retain(|_, row| !registration_ids.contains(&row.registration_id));
        Arc::new(others)
    }
}

/// Registration IDs of members whose pods are gone.
async fn departed(
    worker: &Worker,
    namespace: &str,
    rows: &Rows,
    seen: &BTreeSet<String>,
) -> Vec<String> {
    let stores = &worker.context.stores;
    let seen = |name: &str| seen.contains(&crds::pod::identity(name, namespace));
    let missed = without_pod(rows, namespace, seen, |name| {
        let pod = stores.pods.get(namespace, name);
        let member = stores.members.get(namespace, name);
        pod.is_some_and(|pod| !has_ended(&pod))
            || member.is_some_and(|member| member.spec.pod_selector.is_none())
    });
    // The watch may not show a new pod yet. The API server knows every pod whose member is listed, unless it is gone.
    let pods: &Api<Pod> = &Api::namespaced(worker.context.client.clone(), namespace);
    let missed = missed.into_iter().take(MOST_AT_ONCE);
    let questions = missed.map(|(name, row)| async move {
        match pods.get_opt(name).await {
            Ok(pod) => {
                let gone = pod.is_none_or(|pod| has_departed(&pod));
                gone.then(|| row.registration_id.clone())
            }
            Err(error) => {
                tracing::debug!(namespace, pod = name, %error, "cannot look up a pod");
                None
            }
        }
    });
    join_all(questions).await.into_iter().flatten().collect()
}
