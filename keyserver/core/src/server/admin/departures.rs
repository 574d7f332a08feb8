//! Removes members that terminated without deregistering.
//!
//! A member needs an IKE SA to deregister, but that SA is closed a few seconds after registration.
//! A later departure is reported through the admin API instead.

use std::time::Instant;

use gikev2::Entropy;

use super::{AdminRequestId, AdminResponse};
use crate::audit::AuditEvent;
use crate::server::KeyServer;
use crate::state::membership::Member;

impl KeyServer {
    /// Removes members as if they had deregistered. Skips registration IDs that no longer exist
    /// because the member left or re-registered.
    pub(super) fn remove_departed_members(
        &mut self,
        now: Instant,
        group_id: u32,
        registration_ids: &[u64],
        entropy: &mut dyn Entropy,
    ) -> AdminRequestId {
        let group = self.state.group(group_id);
        let departed: Vec<&Member> =
            registration_ids.iter().filter_map(|id| group?.members.get(*id)).collect();
        if departed.is_empty() {
            return self.admin_requests.respond_immediately(AdminResponse::Done);
        }
        let name = self.group_name(group_id);
        self.audit.extend(departed.iter().map(|member| AuditEvent::Left {
            group: name.clone(),
            identity: member.identity.to_string(),
            remote: member.remote,
            policy_unusable: false,
        }));
        let ids = departed.iter().map(|member| member.registration_id);
        let key = self.propose_member_removal(now, group_id, ids.collect(), entropy);
        self.admin_requests.add_pending_request(Some(key))
    }
}
