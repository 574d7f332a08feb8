//! Applies member registrations, removals and Sender-ID reservations to a group.

use super::{Group, Moment};
use crate::identity::MemberIdentity;
use crate::outcome::{Outcome, Refused};
use crate::state::command::Register;
use crate::state::membership::Member;

impl Group {
    pub(in crate::state) fn register(&mut self, request: &Register, moment: &Moment) -> Outcome {
        if self.rekey_sa.is_none() {
            return Outcome::Refused(Refused::NoKeys);
        }
        let evicted = self.members.evicted();
        let mut names = std::iter::once(&request.identity).chain(&request.other_names);
        if names.any(|name| evicted.contains(name)) {
            return Outcome::Refused(Refused::Evicted);
        }
        // Reject a G-IKEv2 registration if the group became GDOI-only while the command was
        // pending. Port 0 marks a placeholder registration for an eviction, which is exempt.
        if self.policy.registration.is_gdoi_only()
            && request.remote.port() != 0
            && !request.other_names.iter().any(MemberIdentity::is_gdoi)
        {
            return Outcome::Refused(Refused::Overtaken);
        }
        // A delayed command may be committed after its member timed out and registered with another
        // key server. It must not replace the newer registration.
        let known = self.members.by_identity(&request.identity);
        if known.is_some_and(|known| moment.proposed < known.registered_at) {
            return Outcome::Refused(Refused::Overtaken);
        }
        let mut sender_id_counter = self.sender_ids.clone();
        let Some(sender_ids) =
            sender_id_counter.grant(request.sender_ids, self.policy.sender_id_bits)
        else {
            self.epoch_wanted = true;
            return Outcome::Refused(Refused::SenderIdsExhausted);
        };
        let previous = known.map(|m| (m.registration_id, m.leaf, m.epoch));
        let leaf = match previous {
            Some((_, leaf, epoch)) if epoch == self.epoch => {
                self.tree.rejoin(leaf, &request.tree_entropy).map(|()| leaf)
            }
            _ => self.tree.join(&request.tree_entropy),
        };
        let Some(leaf) = leaf else {
            self.exclusion_wanted = !self.members.departed().is_empty();
            return Outcome::Refused(Refused::GroupFull);
        };
        self.sender_ids = sender_id_counter;
        let replaced = previous
            .and_then(|(id, _, _)| self.members.take(id))
            .map(|member| member.registration_id);
        self.members.insert(Member {
            registration_id: moment.next_registration_id,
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
            registered_at: moment.time,
            registered_unix_ms: moment.unix_ms,
            key_server: request.key_server.clone(),
            missed_rekeys: 0,
        });
        // Accept volume reports only for keys that the member can have used. A member that exhausts
        // a key switches to the next key up to one activation delay early. Keys that activate
        // later, or are retired, are ignored.
        let delay_ms = u64::from(self.policy.activation_delay_ms);
        let soon = moment.time.plus_millis(delay_ms);
        for spi in &request.used_traffic_keys {
            if let Some(key) = self.associations.key_mut(*spi)
                && key.activates <= soon
                && key.retired.is_none()
            {
                key.used = true;
            }
        }
        self.pseudotime_origin.get_or_insert(moment.time);
        Outcome::Registered {
            registration_id: moment.next_registration_id,
            replaced,
        }
    }

    /// Reserves Sender-IDs for one key server. `Register` commands never allocate reserved
    /// Sender-IDs.
    pub(in crate::state) fn set_sender_ids_aside(&mut self, count: u32) -> Outcome {
        if self.rekey_sa.is_none() {
            return Outcome::Refused(Refused::NoKeys);
        }
        match self.sender_ids.set_aside(count, self.policy.sender_id_bits) {
            Some(first) => Outcome::SenderIdsSetAside { first, count },
            None => Outcome::Refused(Refused::SenderIdsExhausted),
        }
    }

    pub(in crate::state) fn remove_members(&mut self, registration_ids: &[u64]) {
        for id in registration_ids {
            let member = self.members.get(*id);
            let outdated = member.is_some_and(|member| member.epoch != self.epoch);
            if outdated {
                self.members.take(*id)
            } else {
                self.members.depart(*id)
            };
        }
    }
}
