//! Applies rekeys and their delivery results to a group.

use std::collections::BTreeSet;

use crds_base::policy::RekeyTransport;

use super::{CommandContext, Group};
use crate::outcome::{CommandError, Outcome};
use crate::state::command::{NewTrafficKey, Rekey, RekeyDatagrams, RekeyReason};
use crate::state::key_tree::GroupKeyTree;
use crate::state::sender_id::SenderIdAllocator;
use crate::state::sent_rekeys::SentRekey;
use crate::state::signing_key::SigningKeyAnnouncement;
use crate::state::traffic_key::GroupSaTable;

impl Group {
    /// Checks that a rekey is internally consistent and was built from the current state.
    pub(in crate::state) fn check_rekey(&self, rekey: &Rekey) -> Result<(), Outcome> {
        let inconsistent = Err(Outcome::Refused(CommandError::Inconsistent));
        let expected = &rekey.expected;
        let next_key_id = self.tree.tree().next_key_id();
        if expected.generation != self.generation
            || expected.next_key_id.is_some_and(|id| id != next_key_id)
        {
            return Err(Outcome::Superseded);
        }
        match (&self.rekey_sa, &rekey.message) {
            (None, None)
                if rekey.rekey_sa.is_some() && rekey.reason == RekeyReason::Established => {}
            (Some(sa), Some(message))
                if sa.spi == message.spi && sa.next_message_id == message.message_id => {}
            (Some(_), Some(_)) => return Err(Outcome::Superseded),
            _ => return inconsistent,
        }
        if rekey.reason == RekeyReason::Epoch && rekey.rekey_sa.is_none() {
            return inconsistent;
        }
        // Reject the rekey if it evicts a member that has already left. The eviction would have no
        // effect, so the rekey must be rebuilt.
        let mut excluded = rekey.excluded_members();
        if excluded.any(|it| self.members.get(it.registration_id).is_none()) {
            return Err(Outcome::Superseded);
        }
        // Reject a fragmented rekey unless all members support IKE fragmentation. A member without
        // support may have registered after the rekey was built.
        let fragmented = rekey.message.as_ref().is_some_and(RekeyDatagrams::is_fragmented);
        if fragmented && !self.members.all_support_fragmentation() {
            return Err(Outcome::Superseded);
        }
        let is_valid_key = |key: &NewTrafficKey| {
            let added = rekey.new_associations.iter().map(|new| new.number);
            let mut numbers = added.chain(self.associations.iter_active().map(|it| it.number));
            let known = numbers.any(|number| number == key.association);
            known && [4, 6].contains(&key.family) && key.activates < key.ends
        };
        if !rekey.traffic_keys.iter().all(is_valid_key) {
            return inconsistent;
        }
        let policy = rekey.policy.as_deref().unwrap_or(&self.policy);
        let mut highest = self.associations.highest_sa_number();
        for new in &rekey.new_associations {
            let mut associations = policy.security_associations.iter();
            let known = associations.any(|sa| sa.name == new.name);
            // Use checked arithmetic. Every key server applies this Raft entry, so an overflow
            // panic would crash them all.
            if highest.checked_add(1) != Some(new.number) || !known {
                return inconsistent;
            }
            highest = new.number;
        }
        Ok(())
    }

    /// Applies a rekey that [`Self::check_rekey`] accepted.
    pub(in crate::state) fn apply_rekey(
        &mut self,
        rekey: &Rekey,
        context: &CommandContext,
    ) -> Outcome {
        let recipient_epoch = self.epoch;
        let transport = self.policy.rekey.transport.clone();
        let last_expiry = self.associations.keys().map(|key| key.ends).max();
        self.associations = self.security_associations_after_rekey(rekey);
        if let Some(policy) = &rekey.policy {
            if policy.rekey.transport != self.policy.rekey.transport {
                // Forget which members have received the next signing key. Delivery is tracked
                // differently for unicast and multicast rekeys, because members do not acknowledge
                // multicast rekeys.
                self.announcement = None;
            }
            self.policy = policy.as_ref().clone();
            self.policy_revision += 1;
        }
        if rekey.reason == RekeyReason::Epoch {
            self.invalidate_all_registrations();
        }
        if rekey.adopts_signing_key
            && let Some(key) = self.next_signing_key.take()
        {
            self.signing_key = Some(key);
            self.announcement = None;
        }
        if let (Some(sa), Some(_)) = (&mut self.rekey_sa, &rekey.message) {
            sa.next_message_id = sa.next_message_id.saturating_add(1);
        }
        if let Some(new) = &rekey.rekey_sa {
            let mut excluded = new.excluded.iter().map(|it| it.registration_id);
            if let Some(evicted) = excluded.next() {
                self.members.evict(evicted);
            }
            // The first excluded member was banned above. Remove the others without banning them.
            // They may register again, but not with the banned member's certificate while the ban
            // lasts.
            for id in excluded {
                self.members.remove(id);
            }
            if let Some(update) = &new.tree {
                // Apply the key tree update. This cannot fail, because `check_rekey` verified that
                // the update matches the current tree.
                if self.tree.apply(update).is_ok() {
                    self.members.release_key_tree_leaves(update.removed_leaves());
                    self.exclusion_wanted = false;
                }
            }
            self.rekey_sa = Some(new.to_rekey_sa(context.time));
        }
        match rekey.reason {
            RekeyReason::Eviction => self.eviction_pending = true,
            RekeyReason::EvictionTrafficKeys | RekeyReason::Epoch => self.eviction_pending = false,
            _ => {}
        }
        self.generation += 1;
        let number = rekey.message.as_ref().map(|message| {
            *self.rekeys.entry(rekey.reason).or_default() += 1;
            // Every member that is currently registered is a recipient of the rekey.
            let addressed = self.members.count_members_in_epoch(recipient_epoch);
            let number = self.sent.next_sequence_number();
            self.sent.push(SentRekey {
                number,
                reason: rekey.reason,
                message: message.clone(),
                transport,
                committed: context.time,
                committed_unix_ms: context.unix_ms,
                epoch: recipient_epoch,
                before_registration: context.next_registration_id,
                addressed,
                silent: 0,
                delivered: addressed == 0,
            });
            if self.announcement.is_none() && self.announced_signing_key().is_some() {
                self.announcement = Some(SigningKeyAnnouncement {
                    first_rekey: number,
                    until: last_expiry.unwrap_or(context.time),
                    unaware: self.members_awaiting_signing_key(),
                });
            }
            number
        });
        Outcome::Rekeyed { generation: self.generation, number }
    }

    /// Returns the members that must receive a new signing key before the key server signs with it.
    ///
    /// With unicast rekeys, members confirm receipt of the key by acknowledging the rekey. Members
    /// that never send acknowledgements are therefore omitted. They get the key when it becomes
    /// active, as in RFC 9838.
    fn members_awaiting_signing_key(&self) -> BTreeSet<u64> {
        let unicast = self.policy.rekey.transport == RekeyTransport::Unicast;
        self.members_with_valid_registration()
            .filter(|member| member.acknowledges || !unicast)
            .map(|member| member.registration_id)
            .collect()
    }

    /// Returns the security associations and their keys as they will be after `rekey` is applied.
    pub(crate) fn security_associations_after_rekey(&self, rekey: &Rekey) -> GroupSaTable {
        let policy = rekey.policy.as_deref().unwrap_or(&self.policy);
        let policies = &policy.security_associations;
        let mut after = self.associations.clone();
        if rekey.reason == RekeyReason::Epoch {
            after.remove_all_traffic_keys();
        }
        after.apply_policies(policies);
        for new in &rekey.new_associations {
            if let Some(policy) = policies.iter().find(|policy| policy.name == new.name) {
                after.insert(new.number, policy.clone());
            }
        }
        for change in &rekey.rescheduled {
            if let Some(key) = after.key_mut(change.spi) {
                key.activates = change.activates;
                key.ends = change.ends;
            }
        }
        for (spi, at) in &rekey.retired {
            if let Some(key) = after.key_mut(*spi) {
                key.retired = Some(*at);
            }
        }
        for new in &rekey.traffic_keys {
            if let Some(chain) = after.chain_mut(new.association, new.family) {
                chain.push(new);
            }
        }
        after
    }

    /// Forces all members to re-register by incrementing the group's epoch counter. Their keys, key
    /// tree positions and Sender-IDs become invalid.
    fn invalidate_all_registrations(&mut self) {
        self.epoch += 1;
        self.epoch_wanted = false;
        self.exclusion_wanted = false;
        self.sender_ids = SenderIdAllocator::default();
        self.tree = GroupKeyTree::default();
        self.members.clear_former_member_leaves();
    }

    pub(in crate::state) fn mark_delivered(&mut self, number: u64, unacknowledged: &[u64]) {
        let Some(rekey) = self.sent.mark_delivered(number, unacknowledged.len()).cloned() else {
            return;
        };
        // Record which members have received the next signing key. Skip multicast rekeys, because
        // members do not acknowledge them.
        if rekey.transport == RekeyTransport::Unicast
            && let Some(announcement) = &mut self.announcement
        {
            announcement.record_delivery(&rekey, unacknowledged, &self.members);
        }
        if self.policy.registration.gdoi.is_none()
            && rekey.message.datagrams_for_protocol(true).next().is_some()
        {
            // Remove the GDOI members. This rekey told them that the group no longer allows GDOI.
            let gdoi_members = self.members.iter().filter(|it| it.uses_gdoi());
            let gdoi_members: Vec<u64> =
                gdoi_members.map(|member| member.registration_id).collect();
            self.remove_members(&gdoi_members);
        }
        if rekey.epoch == self.epoch {
            self.members.update_missed_rekeys(unacknowledged, |member| rekey.has_recipient(member));
        } else if rekey.reason == RekeyReason::Epoch {
            // This rekey told all members to re-register. Their old registrations were kept only to
            // deliver it, so remove them now.
            let recipients = self.members.iter().filter(|member| rekey.has_recipient(member));
            let outdated: Vec<u64> = recipients.map(|member| member.registration_id).collect();
            for id in outdated {
                self.members.remove(id);
            }
        }
        self.sent.prune_delivered();
    }
}

#[cfg(test)]
mod tests {
    use crds_base::policy::GroupPolicy;

    use super::*;
    use crate::log_time::LogTime;
    use crate::secret::SecretBytes;
    use crate::state::command::{NewRekeySa, NewSecurityAssociation, RekeyPrecondition};
    use crate::state::spi::RekeySaSpi;

    #[test]
    fn rekey_succeeds_when_association_numbers_are_exhausted() {
        let policy: GroupPolicy = serde_json::from_value(serde_json::json!({
            "name": "voice", "groupId": 7,
            "securityAssociations": [{ "name": "all", "order": 1, "rules": [] }],
        }))
        .expect("a policy");
        let association = policy.security_associations[0].clone();
        let mut group = Group::new(policy);
        for number in 1..u16::MAX {
            assert!(group.associations.insert(number, association.clone()));
        }
        let check = |numbers: &[u16]| {
            let added = numbers
                .iter()
                .map(|number| NewSecurityAssociation { number: *number, name: "all".to_owned() });
            group.check_rekey(&Rekey {
                group_id: 7,
                expected: RekeyPrecondition {
                    generation: group.generation,
                    spis_allocated: 0,
                    next_key_id: None,
                },
                reason: RekeyReason::Established,
                policy: None,
                new_associations: added.collect(),
                rekey_sa: Some(NewRekeySa {
                    spi: RekeySaSpi([1; 16]),
                    keying_material: SecretBytes::new(Vec::new()),
                    ends: LogTime::ZERO,
                    excluded: Vec::new(),
                    tree: None,
                }),
                traffic_keys: Vec::new(),
                rescheduled: Vec::new(),
                retired: Vec::new(),
                adopts_signing_key: false,
                message: None,
            })
        };
        assert_eq!(check(&[]), Ok(()));
        assert_eq!(check(&[u16::MAX]), Ok(()));
        assert!(check(&[u16::MAX, 0]).is_err());
    }
}
