//! Applies member registrations, removals and Sender-ID reservations to a group.

use super::{CommandContext, Group};
use crate::identity::MemberIdentity;
use crate::outcome::{CommandError, Outcome};
use crate::state::command::RegisterParams;
use crate::state::membership::Member;

impl Group {
    pub(in crate::state) fn register(
        &mut self,
        request: &RegisterParams,
        context: &CommandContext,
    ) -> Outcome {
        if self.rekey_sa.is_none() {
            return Outcome::Refused(CommandError::NoKeys);
        }
        let evicted = self.members.evicted_identities();
        let mut names = std::iter::once(&request.identity).chain(&request.other_names);
        if names.any(|name| evicted.contains(name)) {
            return Outcome::Refused(CommandError::Evicted);
        }
        // Reject a G-IKEv2 registration if the group became GDOI-only after the command was
        // proposed.
        //
        // To ban an identity that is not registered, the key server first registers a placeholder
        // with remote port 0. Exempt such placeholders from this check.
        if self.policy.registration.is_gdoi_only()
            && request.remote.port() != 0
            && !request.other_names.iter().any(MemberIdentity::is_gdoi_member_marker)
        {
            return Outcome::Refused(CommandError::Overtaken);
        }
        // Reject a command that is older than the member's current registration. The member may
        // have timed out and registered with another key server while this command was delayed.
        let existing = self.members.find_by_identity(&request.identity);
        if existing.is_some_and(|existing| context.proposed_at < existing.registered_at) {
            return Outcome::Refused(CommandError::Overtaken);
        }
        let mut sender_id_counter = self.sender_ids.clone();
        let Some(sender_ids) =
            sender_id_counter.allocate(request.sender_ids, self.policy.sender_id_bits)
        else {
            self.epoch_wanted = true;
            return Outcome::Refused(CommandError::SenderIdsExhausted);
        };
        let previous = existing.map(|m| (m.registration_id, m.leaf, m.epoch));
        let leaf = match previous {
            Some((_, leaf, epoch)) if epoch == self.epoch => {
                self.tree.replace_leaf_key(leaf, &request.tree_entropy).map(|()| leaf)
            }
            _ => self.tree.add_member(&request.tree_entropy),
        };
        let Some(leaf) = leaf else {
            self.exclusion_wanted = !self.members.former_member_leaves().is_empty();
            return Outcome::Refused(CommandError::GroupFull);
        };
        self.sender_ids = sender_id_counter;
        let replaced = previous
            .and_then(|(id, _, _)| self.members.remove(id))
            .map(|member| member.registration_id);
        self.members.insert(Member {
            registration_id: context.next_registration_id,
            identity: request.identity.clone(),
            other_names: request.other_names.clone(),
            leaf,
            epoch: self.epoch,
            local: request.local,
            remote: request.remote,
            acknowledges: request.acknowledges,
            acknowledgement_key: request.acknowledgement_key.clone(),
            fragmentation: request.fragmentation,
            sender_ids,
            registered_at: context.time,
            registered_unix_ms: context.unix_ms,
            key_server: request.key_server.clone(),
            missed_rekeys: 0,
        });
        // The policy can limit how much data a traffic key encrypts. The member reports the keys
        // that are near this limit. Flag those keys for early replacement.
        //
        // A member that exhausts a key may start using the next key up to `activation_delay_ms`
        // early. It cannot have used a key that activates later than that, so ignore such keys.
        // Also ignore deleted keys.
        let delay_ms = u64::from(self.policy.activation_delay_ms);
        let activation_limit = context.time.plus_millis(delay_ms);
        for spi in &request.used_traffic_keys {
            if let Some(key) = self.associations.key_mut(*spi)
                && key.activates <= activation_limit
                && key.retired.is_none()
            {
                key.used = true;
            }
        }
        self.pseudotime_origin.get_or_insert(context.time);
        Outcome::Registered { registration_id: context.next_registration_id, replaced }
    }

    /// Reserves a block of Sender-IDs that one key server can assign while Raft has no quorum.
    /// Normal registrations never get IDs from this block.
    pub(in crate::state) fn reserve_sender_ids(&mut self, count: u32) -> Outcome {
        if self.rekey_sa.is_none() {
            return Outcome::Refused(CommandError::NoKeys);
        }
        match self.sender_ids.reserve(count, self.policy.sender_id_bits) {
            Some(first) => Outcome::SenderIdsSetAside { first, count },
            None => Outcome::Refused(CommandError::SenderIdsExhausted),
        }
    }

    pub(in crate::state) fn remove_members(&mut self, registration_ids: &[u64]) {
        for id in registration_ids {
            let member = self.members.get(*id);
            let outdated = member.is_some_and(|member| member.epoch != self.epoch);
            if outdated {
                self.members.remove(*id)
            } else {
                self.members.mark_departed(*id)
            };
        }
    }
}
