//! Lists and evicts members, as `operator_core::cluster::group::evictions` decides.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::{AdmitRequest, EvictRequest, EvictTogetherRequest};
use crds::admin::status::{GroupStatus, MemberRow};
use crds::v1alpha1::EvictedStatus;
use operator_core::cluster::group::evictions::{is_disallowed, plan_link_evictions};
use operator_core::cluster::groups::RegisteredMembers;
use operator_core::link::key_servers::Access;

use super::admin_sync::PrimaryKeyServerSession;
use crate::error::{AdminResultExt as _, Error};

impl PrimaryKeyServerSession<'_> {
    /// Returns `None` if the key servers are too old to list their evicted members.
    pub(super) async fn list_evicted_members(
        &mut self,
        formation: &str,
        status: &GroupStatus,
    ) -> Result<Option<EvictedStatus>, Error> {
        let memory = &mut self.group_state.memory;
        if let Some(current) = memory.current_evictions(formation, status) {
            return Ok(Some(current));
        }
        let listed = match self.client.evicted(self.name).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::BadRequest => {
                return Ok(None);
            }
            other => other.admin_context("list evicted members")?,
        };
        let identities = listed.into_iter().map(|identity| identity.exact);
        Ok(Some(memory.record_evictions(formation, status, identities)))
    }

    /// Makes the key servers of a link follow the evictions of both sites' groups.
    pub(super) async fn follow_evictions(
        &mut self,
        access: &Access,
        rows: &RegisteredMembers,
    ) -> Result<(), Error> {
        let listed = self.client.evicted(self.name).await.admin_context("list evicted members")?;
        let banned = listed.into_iter().map(|identity| identity.exact).collect();
        let plan = plan_link_evictions(access, &banned, rows);
        for member in plan.evict {
            tracing::info!(group = self.name, member, "evicting a member from a link");
            let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
            evicted.admin_context("evict a member from a link")?;
            self.group_state.memory.expire_member_list();
        }
        for member in plan.admit {
            let admitted = self.client.admit(self.name, &AdmitRequest { member }).await;
            admitted.admin_context("admit a member to a link")?;
            self.group_state.memory.expire_member_list();
        }
        Ok(())
    }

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
        let disallowed = rows.iter().filter(|(name, _)| is_disallowed(name, allowed_namespaces));
        let disallowed: Vec<&MemberRow> = disallowed.map(|(_, row)| row).collect();
        if disallowed.is_empty() {
            return Ok(rows);
        }
        self.group_state.memory.expire_member_list();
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
        Arc::make_mut(&mut rows).retain(|name, _| !is_disallowed(name, allowed_namespaces));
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
