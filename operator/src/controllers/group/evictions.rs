//! Backs up the list of evicted members, which are banned from registering again.
//!
//! The backup is in the group's status. The operator reapplies it if all key servers lose their
//! state or are restored from snapshots.

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::EvictRequest;
use crds::admin::status::GroupStatus;
use crds::v1alpha1::EvictedStatus;
use operator_core::resources::host;

use super::admin_sync::PrimaryKeyServerSession;
use crate::error::{AdminResultExt as _, Error};
use crate::host_records;

/// Maximum number of evicted (banned) members that a group's status lists.
const MAX_EVICTED_IDENTITIES: usize = 1_000;
/// Maximum length of a member identity in a group's status, in bytes.
const MAX_IDENTITY_LEN: usize = 1_024;

/// Returns whether the key servers may have lost their list of evicted (banned) members. `recorded`
/// is the backup of that list in the group's status.
///
/// The caller must not restore the backup unless this returns `true`. The backup may still list
/// members that were deliberately readmitted, and restoring it would ban them again.
fn may_have_lost_evictions(
    recorded: &EvictedStatus,
    cluster_id: &str,
    group_status: &GroupStatus,
) -> bool {
    recorded.formation != cluster_id
        || recorded.epoch.is_some_and(|epoch| Ok(epoch) != i64::try_from(group_status.epoch))
        || recorded.key_generation > i64::try_from(group_status.generation).ok()
}

impl PrimaryKeyServerSession<'_> {
    /// Returns whether the group has identities to evict if its key servers start empty.
    pub(super) fn has_evictions(&self) -> bool {
        let status = self.group.status.as_ref();
        let recorded = status.and_then(|status| status.evicted.as_ref());
        let hosts = self.state.context.cache.list_hosts(self.group);
        recorded.is_some_and(|recorded| !recorded.identities.is_empty())
            || (hosts.iter()).any(|object| host::retired_names(object).into_iter().next().is_some())
    }

    /// Restores the list of evicted members from the group's status if the key servers may have
    /// lost that list. `cluster_id` is the ID of the current Raft cluster.
    pub(super) async fn restore_evictions(
        &self,
        cluster_id: Option<&str>,
        group_status: &GroupStatus,
    ) -> Result<(), Error> {
        let status = self.group.status.as_ref();
        let recorded = status.and_then(|it| it.evicted.as_ref());
        let (Some(recorded), Some(cluster_id)) = (recorded, cluster_id) else {
            return Ok(());
        };
        if !may_have_lost_evictions(recorded, cluster_id, group_status)
            || recorded.identities.is_empty()
        {
            return Ok(());
        }
        for member in recorded.identities.iter().cloned() {
            let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
            evicted.admin_context("restore evictions")?;
        }
        tracing::info!(
            group = self.name,
            members = recorded.identities.len(),
            "the key servers may have lost their state; reapplied the recorded evictions"
        );
        Ok(())
    }

    /// Evicts the hosts whose GroupMember is deleted or has a new token, and removes their records.
    pub(super) async fn evict_retired_hosts(&mut self) -> Result<(), Error> {
        let context = &self.state.context;
        for object in context.cache.list_hosts(self.group) {
            for name in host::retired_names(&object) {
                let member = format!("FQDN:{}", name.identity());
                tracing::info!(group = self.name, member, "evicting a removed host");
                let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
                evicted.admin_context("evict a removed host")?;
                self.group_state.last_member_listing = None;
            }
            host_records::forget_retired(context, &object).await?;
        }
        Ok(())
    }

    /// Fetches the list of evicted (banned) members from the key servers. `cluster_id` identifies
    /// their Raft cluster. Returns `None` if their version does not support the request.
    pub(super) async fn list_evicted_members(
        &mut self,
        cluster_id: Option<String>,
        group_status: &GroupStatus,
    ) -> Result<Option<EvictedStatus>, Error> {
        let Some(cluster_id) = cluster_id else {
            return Ok(None);
        };
        if let Some(recorded) = self.group_state.evicted.as_ref()
            && !may_have_lost_evictions(recorded, &cluster_id, group_status)
        {
            return Ok(self.group_state.evicted.clone());
        }
        let listed = match self.client.evicted(self.name).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::BadRequest => {
                return Ok(None);
            }
            other => other.admin_context("list evicted members")?,
        };
        let identities = listed.into_iter().map(|identity| identity.exact);
        self.group_state.evicted = Some(EvictedStatus {
            formation: cluster_id,
            epoch: i64::try_from(group_status.epoch).ok(),
            key_generation: i64::try_from(group_status.generation).ok(),
            identities: identities
                .filter(|identity| identity.len() <= MAX_IDENTITY_LEN)
                .take(MAX_EVICTED_IDENTITIES)
                .collect(),
        });
        Ok(self.group_state.evicted.clone())
    }
}
