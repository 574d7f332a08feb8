//! Reports members whose pods are gone to the key servers.
//!
//! Without the report, such members count as unresponsive until they have missed several rekeys.
//! Those rekeys go to addresses that may already belong to other pods.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::request::DepartedRequest;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use operator_core::group_member::departures::without_pod;
use operator_core::group_member::pods::{has_departed, has_ended};
use operator_core::sharing::{namespace_of_member, was_shared};

use super::admin_sync::Primary;
use crate::controllers::shared_state::Worker;
use crate::member_lists::Rows;

/// Maximum number of pod lookups per namespace in one reconcile. The remaining pods are checked in
/// the next reconcile.
const MOST_AT_ONCE: usize = 100;

impl Primary<'_> {
    /// Reports members whose pods are gone to the key servers, and returns `rows` without them.
    /// Failures are retried in the next reconcile.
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
                "cannot report members of terminated pods to the key servers; retrying"
            );
            return rows;
        }
        let registration_ids = request.registration_ids;
        tracing::info!(
            namespace,
            group,
            members = registration_ids.len(),
            "reported members of terminated pods to the key servers"
        );
        // Invalidate the cached member list, because a new pod with the same name may have
        // registered since it was fetched.
        self.memory.members_listed = None;
        let mut others = Arc::unwrap_or_clone(rows);
        others.retain(|_, row| !registration_ids.contains(&row.registration_id));
        Arc::new(others)
    }
}

/// Returns the registration IDs of members whose pods are gone.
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
    // Confirm with the API server that each pod is gone, because the watch cache may not have a new
    // pod yet.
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
