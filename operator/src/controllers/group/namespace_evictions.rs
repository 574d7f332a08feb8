//! Evicts the members of namespaces that a group no longer allows.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::{AdmitRequest, EvictRequest, EvictTogetherRequest};
use crds::admin::status::MemberRow;
use operator_core::sharing::namespace_of_member;

use super::admin_sync::Primary;
use crate::error::{Asking as _, Error};
use crate::member_lists::Rows;

impl Primary<'_> {
    /// Evicts the members outside the `admitted` namespaces and returns the remaining members.
    ///
    /// If the active policy already rejects those namespaces, the members are then removed from the
    /// eviction list. That lets the pods rejoin when their namespace is allowed again.
    pub(super) async fn evict_withdrawn(
        &mut self,
        mut rows: Arc<Rows>,
        admitted: &BTreeSet<String>,
        policy_in_force: bool,
    ) -> Result<Arc<Rows>, Error> {
        let is_withdrawn =
            |name: &str| namespace_of_member(name).is_some_and(|it| !admitted.contains(it));
        let withdrawn = rows.iter().filter(|(name, _)| is_withdrawn(name));
        let withdrawn: Vec<&MemberRow> = withdrawn.map(|(_, row)| row).collect();
        if withdrawn.is_empty() {
            return Ok(rows);
        }
        self.memory.members_listed = None;
        for batch in withdrawn.chunks(1 + EvictTogetherRequest::MAX_OTHERS) {
            if policy_in_force && self.evict_together(batch).await? {
                continue;
            }
            for row in batch {
                let member = row.registration_id.clone();
                let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
                evicted.asking("evict a member whose namespace is not allowed")?;
                if policy_in_force {
                    self.admit(row).await?;
                }
            }
        }
        tracing::info!(
            namespace = self.namespace,
            group = self.name,
            members = withdrawn.len(),
            "evicted the members of namespaces that the group no longer allows"
        );
        Arc::make_mut(&mut rows).retain(|name, _| !is_withdrawn(name));
        Ok(rows)
    }

    /// Evicts several members with a single rekey. Returns `false` if the key server version does
    /// not support this.
    async fn evict_together(&self, rows: &[&MemberRow]) -> Result<bool, Error> {
        let Some((first, others)) = rows.split_first() else {
            return Ok(true);
        };
        let request = EvictTogetherRequest {
            member: first.registration_id.clone(),
            others: others.iter().map(|it| it.registration_id.clone()).collect(),
        };
        match self.client.evict_together(self.name, &request).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::BadRequest => {
                return Ok(false);
            }
            result => result.asking("evict members whose namespace is not allowed")?,
        };
        self.admit(first).await.map(|()| true)
    }

    async fn admit(&self, row: &MemberRow) -> Result<(), Error> {
        let member = row.identity.clone();
        let admitted = self.client.admit(self.name, &AdmitRequest { member }).await;
        admitted.asking("remove a member from the list of evicted members")
    }
}
