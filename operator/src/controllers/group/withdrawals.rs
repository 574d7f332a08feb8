//! Evicts the members of namespaces that a group no longer allows.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::request::{AdmitRequest, EvictRequest};
use operator_core::sharing::namespace_of_member;

use super::program::Primary;
use crate::error::{Asking as _, Error};
use crate::observations::Rows;

impl Primary<'_> {
    /// Evicts the members that are not in the `admitted` namespaces, and returns the others.
    ///
    /// If the key servers hold the policy that refuses these namespaces, the names need not stay on the list of evicted members.
    /// They are removed from it, so that the pods can join when their namespace is allowed again.
    pub(super) async fn evict_withdrawn(
        &mut self,
        mut rows: Arc<Rows>,
        admitted: &BTreeSet<String>,
        policy_in_force: bool,
    ) -> Result<Arc<Rows>, Error> {
        let listed = Arc::clone(&rows);
        let is_withdrawn =
            |name| namespace_of_member(name).is_some_and(|it| !admitted.contains(it));
        for (name, row) in listed.iter().filter(|(name, _)| is_withdrawn(name)) {
            self.memory.members_listed = None;
            let member = row.registration_id.clone();
            let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
            evicted.asking("evict a member whose namespace is not allowed")?;
            tracing::info!(
                namespace = self.namespace,
                group = self.name,
                member = name,
                "evicted a member because the group no longer allows its namespace"
            );
            if policy_in_force {
                let member = row.identity.clone();
                let admitted = self.client.admit(self.name, &AdmitRequest { member }).await;
                admitted.asking("remove a member from the list of evicted members")?;
            }
            Arc::make_mut(&mut rows).remove(name);
        }
        Ok(rows)
    }
}
