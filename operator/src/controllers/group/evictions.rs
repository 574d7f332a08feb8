//! Keeps evictions when all key servers lose their state: the status of the group remembers them.

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::EvictRequest;
use crds::v1alpha1::EvictedStatus;

use super::program::Primary;
use crate::error::{Asking as _, Error};

/// Identities that a status takes, and octets of one.
const MOST: usize = 1_000;
const LONGEST: usize = 1_024;

impl Primary<'_> {
    /// Evicts again who was evicted before the key servers began again. `formation` names the state that they hold now.
    pub(super) async fn restore_evictions(&self, formation: Option<&str>) -> Result<(), Error> {
        let status = self.group.status.as_ref();
        let known = status.and_then(|it| it.evicted.as_ref());
        let (Some(known), Some(formation)) = (known, formation) else {
            return Ok(());
        };
        if known.formation == formation || known.identities.is_empty() {
            return Ok(());
        }
        for member in known.identities.iter().cloned() {
            let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
            evicted.asking("evict again who was evicted")?;
        }
        tracing::info!(
            group = self.name,
            members = known.identities.len(),
            "the key servers had lost their state; evicted members are evicted again"
        );
        Ok(())
    }

    /// Who is evicted now, by the state `formation`; `None` where key servers are too old to say.
    pub(super) async fn evicted(
        &mut self,
        formation: Option<String>,
    ) -> Result<Option<EvictedStatus>, Error> {
        let Some(formation) = formation else {
            return Ok(None);
        };
        if let Some(known) = self.memory.evicted.as_ref()
            && known.formation == formation
        {
            return Ok(self.memory.evicted.clone());
        }
        let listed = match self.client.evicted(self.name).await {
            Err(ClientError::Refused { body, .. }) if body.code == ErrorCode::BadRequest => {
                return Ok(None);
            }
            other => other.asking("list who was evicted")?,
        };
        let identities = listed.into_iter().map(|identity| identity.exact);
        self.memory.evicted = Some(EvictedStatus {
            formation,
            identities: identities
                .filter(|identity| identity.len() <= LONGEST)
                .take(MOST)
                .collect(),
        });
        Ok(self.memory.evicted.clone())
    }
}
