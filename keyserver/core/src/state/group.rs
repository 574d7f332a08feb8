//! One group in replicated state, and how commands change its policy and signing key.

mod registration;
mod rekeying;

use std::collections::BTreeMap;

use crds::policy::GroupPolicy;
use serde::{Deserialize, Serialize};

use super::key_tree::GroupTree;
use super::membership::{Member, Membership};
use super::rekey_sa::RekeySa;
use super::sender_id::SenderIds;
use super::sent_rekeys::SentRekeys;
use super::signing_key::{Announcement, SigningKey};
use super::traffic_key::{Associations, TrafficKey};
use crate::log_time::LogTime;
use crate::outcome::{Outcome, Refused};
use crate::state::command::{RekeyReason, SetSigningKey};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Group {
    /// The policy in force.
    pub policy: GroupPolicy,
    /// Raised with every change of the policy.
    pub policy_revision: u64,
    /// Raised when everybody has to register again.
    pub epoch: u64,
    /// Raised with every change of keys, policy or signing key.
    pub generation: u64,
    pub signing_key: Option<SigningKey>,
    /// Will sign rekeys once the members know it.
    pub next_signing_key: Option<SigningKey>,
    /// Who knows the next signing key; `None` until a rekey tells of it.
    pub announcement: Option<Announcement>,
    /// The Rekey SA; `None` until the group has keys.
    pub rekey_sa: Option<RekeySa>,
    /// Security associations with their traffic keys.
    pub associations: Associations,
    pub tree: GroupTree,
    pub members: Membership,
    /// Sender-IDs of this epoch.
    pub sender_ids: SenderIds,
    pub sent: SentRekeys,
    /// A member was evicted and the new traffic keys have not been sent yet.
    pub eviction_pending: bool,
    /// A registration found no Sender-ID left.
    pub epoch_wanted: bool,
    /// A registration found no leaf left, and there are leaves of members that are gone.
    pub exclusion_wanted: bool,
    /// Pseudotime is zero here; `None` before the first member.
    pub pseudotime_origin: Option<LogTime>,
    pub rekeys: BTreeMap<RekeyReason, u64>,
}

/// What a change needs to know from outside the group.
pub(super) struct Moment {
    pub(super) time: LogTime,
    /// When the command was proposed, as its proposer counted.
    pub(super) proposed: LogTime,
    pub(super) unix_ms: u64,
    pub(super) next_registration_id: u64,
}

impl Group {
    pub(super) fn new(policy: GroupPolicy) -> Self {
        Self {
            policy,
            policy_revision: 1,
            epoch: 1,
            generation: 1,
            signing_key: None,
            next_signing_key: None,
            announcement: None,
            rekey_sa: None,
            associations: Associations::default(),
            tree: GroupTree::default(),
            members: Membership::default(),
            sender_ids: SenderIds::default(),
            sent: SentRekeys::default(),
            eviction_pending: false,
            epoch_wanted: false,
            exclusion_wanted: false,
            pseudotime_origin: None,
            rekeys: BTreeMap::new(),
        }
    }

    /// Group pseudotime in milliseconds at `time`.
    pub fn pseudotime_ms(&self, time: LogTime) -> u64 {
        self.pseudotime_origin
            .map_or(0, |origin| time.millis_since(origin))
    }

    /// Public half of the key that members are told of before it signs. One of another algorithm comes with a new epoch.
    pub fn announced_signing_key(&self) -> Option<&[u8]> {
        let (own, next) = (self.signing_key.as_ref()?, self.next_signing_key.as_ref()?);
        (own.algorithm == next.algorithm).then_some(next.public_key.as_slice())
    }

    /// Returns whether an administrator's change can start now: the group has keys, and no eviction is unfinished.
    pub fn accepts_changes(&self) -> bool {
        self.rekey_sa.is_some() && !self.eviction_pending
    }

    /// Members of this epoch.
    pub fn current_members(&self) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(|member| member.epoch == self.epoch)
    }

    /// Sets the policy of a group without keys.
    pub(super) fn put_policy(&mut self, policy: &GroupPolicy) -> Outcome {
        if self.rekey_sa.is_some() {
            // The proposer saw a group without keys; now a rekey has to carry the policy to the members.
            return if self.policy == *policy {
                Outcome::Done
            } else {
                Outcome::Superseded
            };
        }
        if self.policy != *policy {
            self.policy = policy.clone();
            self.policy_revision += 1;
            self.generation += 1;
        }
        Outcome::Done
    }

    /// Sets the key of a group without keys; otherwise stores it until a rekey tells the members.
    pub(super) fn set_signing_key(&mut self, change: &SetSigningKey) -> Outcome {
        if let Some(own) = &self.signing_key {
            if own.label == change.label && own.public_key == change.public_key {
                // The present one is wanted: another one that was to follow never signs.
                if self.next_signing_key.take().is_some() {
                    self.announcement = None;
                    self.generation += 1;
                }
                return Outcome::Done;
            }
            if !change.overwrite && own.label == change.label && own.algorithm == change.algorithm {
                return Outcome::Refused(Refused::SigningKeyConflict);
            }
        }
        let on_its_way =
            |next: &SigningKey| next.label == change.label && next.public_key == change.public_key;
        if self.next_signing_key.as_ref().is_some_and(on_its_way) {
            return Outcome::Done;
        }
        let key = SigningKey {
            label: change.label.clone(),
            algorithm: change.algorithm,
            private_key: change.private_key.clone(),
            public_key: change.public_key.clone(),
        };
        if self.rekey_sa.is_some() {
            self.next_signing_key = Some(key);
            self.announcement = None;
        } else {
            self.signing_key = Some(key);
        }
        self.generation += 1;
        Outcome::Done
    }

    /// Forgets keys that are gone. Answers when the next one is.
    pub(super) fn prune(&mut self, time: LogTime) -> LogTime {
        self.associations.prune(time);
        let ends = self.associations.keys().map(TrafficKey::gone);
        ends.min().unwrap_or(LogTime::NEVER)
    }
}
