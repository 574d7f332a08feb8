//! Tells the key servers which member pods have terminated.
//!
//! On their own, the key servers would drop such a member only after several missed rekeys.
//! Meanwhile they would send rekeys to an address that another pod may have reused.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::request::DepartedRequest;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use operator_core::cluster::groups::RegisteredMembers;
use operator_core::resources::group_member::orphans::find_orphaned_members;
use operator_core::resources::group_member::pods::is_former_member;
use operator_core::resources::group_sharing::{
    namespace_of_member, was_ever_shared_across_namespaces,
};

use super::admin_sync::PrimaryKeyServerSession;
use crate::controllers::shared_state::ControllerState;

/// Maximum number of pod lookups per namespace in one reconcile. The remaining pods are checked in
/// the next reconcile.
const MAX_POD_LOOKUPS: usize = 100;

impl PrimaryKeyServerSession<'_> {
    /// Tells the key servers which members no longer have a pod. Returns the remaining members.
    ///
    /// The next reconcile retries a failed report.
    pub(super) async fn report_terminated_member_pods(
        &mut self,
        rows: Arc<RegisteredMembers>,
    ) -> Arc<RegisteredMembers> {
        let namespace = self.namespace;
        let group = self.name;
        let mut namespaces = BTreeSet::from([namespace]);
        if was_ever_shared_across_namespaces(self.group) {
            let member_namespaces = rows.keys().filter_map(|name| namespace_of_member(name));
            namespaces.extend(
                member_namespaces.filter(|it| self.state.context.cache.is_namespace_synced(it)),
            );
        }
        let mut registration_ids = Vec::new();
        for namespace in namespaces {
            registration_ids.extend(
                find_members_without_pods(
                    self.state,
                    namespace,
                    &rows,
                    &self.group_state.memory.pod_identities,
                )
                .await,
            );
        }
        if registration_ids.is_empty() {
            return rows;
        }
        let request = DepartedRequest { registration_ids };
        if let Err(error) = self.client.report_departed(group, &request).await {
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
        // Invalidate the cached member list. Since the list was fetched, a new pod may have
        // registered under the name of a terminated pod.
        self.group_state.memory.expire_member_list();
        let mut remaining = Arc::unwrap_or_clone(rows);
        remaining.retain(|_, row| !registration_ids.contains(&row.registration_id));
        Arc::new(remaining)
    }
}

/// Returns the registration IDs of members whose pods are gone.
async fn find_members_without_pods(
    state: &ControllerState,
    namespace: &str,
    rows: &RegisteredMembers,
    seen: &BTreeSet<String>,
) -> Vec<String> {
    let cache = &state.context.cache;
    let seen = |name: &str| seen.contains(&crds::pod::identity(name, namespace));
    let candidates = cache.index.read(|view| {
        find_orphaned_members(rows, namespace, seen, |name| {
            let member = cache.members.get(namespace, name);
            view.pod(namespace, name).is_some_and(|pod| pod.pod.is_some() && !pod.is_finished)
                || member.is_some_and(|member| member.spec.pod_selector.is_none())
        })
    });
    // Confirm with the API server that each pod is gone, because the watch cache may not have a new
    // pod yet.
    let pods: &Api<Pod> = &Api::namespaced(state.context.client.clone(), namespace);
    let candidates = candidates.into_iter().take(MAX_POD_LOOKUPS);
    let lookups = candidates.map(|(name, row)| async move {
        match pods.get_opt(name).await {
            Ok(pod) => {
                let gone = pod.is_none_or(|pod| is_former_member(&pod));
                gone.then(|| row.registration_id.clone())
            }
            Err(error) => {
                tracing::debug!(namespace, pod = name, %error, "cannot look up a pod");
                None
            }
        }
    });
    join_all(lookups).await.into_iter().flatten().collect()
}
