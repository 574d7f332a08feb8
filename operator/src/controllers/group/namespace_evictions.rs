//! Evicts the members of namespaces that a group no longer allows.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::{AdmitRequest, EvictRequest, EvictTogetherRequest};
use crds::admin::status::MemberRow;
use operator_core::resources::group_sharing::namespace_of_member;

use super::admin_sync::PrimaryKeyServerSession;
use crate::error::{AdminResultExt as _, Error};
use operator_core::cluster::groups::RegisteredMembers;

impl PrimaryKeyServerSession<'_> {
    /// Evicts the members outside `allowed_namespaces` and returns the remaining members.
    ///
    /// Eviction normally also bans a member from registering again. If `policy_active` is true, the
    /// key servers' policy already denies the member's namespace, so this function leaves no ban.
    /// The member can then rejoin as soon as its namespace is allowed again.
    pub(super) async fn evict_disallowed_members(
        &mut self,
        mut rows: Arc<RegisteredMembers>,
        allowed_namespaces: &BTreeSet<String>,
        policy_active: bool,
    ) -> Result<Arc<RegisteredMembers>, Error> {
        let is_disallowed = |name: &str| {
            namespace_of_member(name).is_some_and(|it| !allowed_namespaces.contains(it))
        };
        let disallowed = rows.iter().filter(|(name, _)| is_disallowed(name));
        let disallowed: Vec<&MemberRow> = disallowed.map(|(_, row)| row).collect();
        if disallowed.is_empty() {
            return Ok(rows);
        }
        self.group_state.last_member_listing = None;
        for batch in disallowed.chunks(1 + EvictTogetherRequest::MAX_OTHERS) {
            if policy_active && self.evict_members_in_one_rekey(batch).await? {
                continue;
            }
            for row in batch {
                let member = row.registration_id.clone();
                let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
                evicted.admin_context("evict a member whose namespace is not allowed")?;
                if policy_active {
                    self.remove_from_eviction_list(row).await?;
                }
            }
        }
        tracing::info!(
            namespace = self.namespace,
            group = self.name,
            members = disallowed.len(),
            "evicted the members of namespaces that the group no longer allows"
        );
        Arc::make_mut(&mut rows).retain(|name, _| !is_disallowed(name));
        Ok(rows)
    }

    /// Evicts several members with a single rekey. Returns `false` if the key server version does
    /// not support this.
    async fn evict_members_in_one_rekey(&self, rows: &[&MemberRow]) -> Result<bool, Error> {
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
            result => result.admin_context("evict members whose namespace is not allowed")?,
        };
        self.remove_from_eviction_list(first).await.map(|()| true)
    }

    async fn remove_from_eviction_list(&self, row: &MemberRow) -> Result<(), Error> {
        let member = row.identity.clone();
        let admitted = self.client.admit(self.name, &AdmitRequest { member }).await;
        admitted.admin_context("remove a member from the list of evicted members")
    }
}
