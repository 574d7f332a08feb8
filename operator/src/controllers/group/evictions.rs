//! Records evictions in the group's status, so that they can be reapplied after all key servers
//! lose their state or are restored from snapshots.

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::EvictRequest;
use crds::admin::status::GroupStatus;
use crds::v1alpha1::EvictedStatus;

use super::admin_sync::Primary;
use crate::error::{Asking as _, Error};

/// Limits on the evicted identities stored in the status: their number, and the length of each in
/// bytes.
const MOST: usize = 1_000;
const LONGEST: usize = 1_024;

/// Returns whether the key servers may have lost evictions listed in `recorded`. If not, an
/// identity that they no longer list was readmitted.
fn may_be_lost(known: &EvictedStatus, formation: &str, view: &GroupStatus) -> bool {
    known.formation != formation
        || known
            .epoch
            .is_some_and(|epoch| Ok(epoch) != i64::try_from(view.epoch))
        || known.key_generation > i64::try_from(view.generation).ok()
}

impl Primary<'_> {
    /// Reapplies the evictions recorded in the status if the key servers may have lost their state.
    /// `cluster_id` identifies their current Raft cluster.
    pub(super) async fn restore_evictions(
        &self,
        formation: Option<&str>,
        view: &GroupStatus,
    ) -> Result<(), Error> {
        let status = self.group.status.as_ref();
        let known = status.and_then(|it| it.evicted.as_ref());
        let (Some(known), Some(formation)) = (known, formation) else {
            return Ok(());
        };
        if !may_be_lost(known, formation, view) || known.identities.is_empty() {
            return Ok(());
        }
        for member in known.identities.iter().cloned() {
            let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
            evicted.asking("restore evictions")?;
        }
        tracing::info!(
            group = self.name,
            members = known.identities.len(),
            "the key servers may have lost their state; reapplied the recorded evictions"
        );
        Ok(())
    }

    /// Returns the identities currently evicted in the Raft cluster `cluster_id`, or `None` if the
    /// key server version cannot list them.
    pub(super) async fn evicted(
        &mut self,
        formation: Option<String>,
        view: &GroupStatus,
    ) -> Result<Option<EvictedStatus>, Error> {
        let Some(formation) = formation else {
            return Ok(None);
        };
        if let Some(known) = self.memory.evicted.as_ref()
            && !may_be_lost(known, &formation, view)
        {
            return Ok(self.memory.evicted.clone());
        }
        let listed = match self.client.evicted(self.name).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::BadRequest => {
                return Ok(None);
            }
            other => other.asking("list evicted members")?,
        };
        let identities = listed.into_iter().map(|identity| identity.exact);
        self.memory.evicted = Some(EvictedStatus {
            formation,
            epoch: i64::try_from(view.epoch).ok(),
            key_generation: i64::try_from(view.generation).ok(),
            identities: identities
                .filter(|identity| identity.len() <= LONGEST)
                .take(MOST)
                .collect(),
        });
        Ok(self.memory.evicted.clone())
    }
}
