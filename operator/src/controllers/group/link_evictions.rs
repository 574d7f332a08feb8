//! Makes the key servers of a link follow the evictions of both sites' groups.

use std::collections::BTreeSet;

use crds::admin::request::{AdmitRequest, EvictRequest};
use operator_core::cluster::groups::RegisteredMembers;
use operator_core::link::key_servers::Access;

use super::admin_sync::PrimaryKeyServerSession;
use crate::error::{AdminResultExt as _, Error};

impl PrimaryKeyServerSession<'_> {
    /// Also evicts the `rows` whose namespace is no longer allowed. The policy keeps those out, so
    /// the next call lifts their ban.
    pub(super) async fn follow_evictions(
        &mut self,
        access: &Access,
        rows: &RegisteredMembers,
    ) -> Result<(), Error> {
        let listed = self.client.evicted(self.name).await;
        let listed = listed.admin_context("list evicted members")?.into_iter();
        let listed = BTreeSet::from_iter(listed.map(|identity| identity.exact));
        let disallowed = rows.iter().filter(|(name, _)| !access.allows(name));
        let disallowed = disallowed.map(|(_, row)| &row.identity);
        for member in access.evicted.difference(&listed).chain(disallowed).cloned() {
            tracing::info!(group = self.name, member, "evicting a member from a link");
            let evicted = self.client.evict(self.name, &EvictRequest { member }).await;
            evicted.admin_context("evict a member from a link")?;
            self.group_state.last_member_listing = None;
        }
        for member in listed.difference(&access.evicted).cloned() {
            let admitted = self.client.admit(self.name, &AdmitRequest { member }).await;
            admitted.admin_context("admit a member to a link")?;
            self.group_state.last_member_listing = None;
        }
        Ok(())
    }
}
