//! The replicated state of one group, and the updates to its policy and signing key.

mod registration;
mod rekeying;

use std::collections::BTreeMap;

use crds_base::policy::GroupPolicy;
use serde::{Deserialize, Serialize};

use super::key_tree::GroupKeyTree;
use super::membership::{Member, Membership};
use super::rekey_sa::RekeySa;
use super::sender_id::SenderIdAllocator;
use super::sent_rekeys::SentRekeys;
use super::signing_key::{SigningKey, SigningKeyAnnouncement};
use super::traffic_key::{GroupSaTable, TrafficKey};
use crate::log_time::LogTime;
use crate::outcome::{CommandError, Outcome};
use crate::state::command::{RekeyReason, SetSigningKey};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Group {
    /// The active policy.
    pub policy: GroupPolicy,
    /// Incremented on every policy change.
    pub policy_revision: u64,
    /// A counter that increases each time all members are forced to re-register.
    pub epoch: u64,
    /// Incremented on every change to the keys, the policy or the signing key.
    pub generation: u64,
    pub signing_key: Option<SigningKey>,
    /// The key that will sign rekeys once the members have received it.
    pub next_signing_key: Option<SigningKey>,
    /// Progress of announcing the next signing key to members. `None` until a rekey has carried
    /// that key.
    pub announcement: Option<SigningKeyAnnouncement>,
    /// The Rekey SA; `None` until the group has keys.
    pub rekey_sa: Option<RekeySa>,
    /// Security associations with their traffic keys.
    pub associations: GroupSaTable,
    pub tree: GroupKeyTree,
    pub members: Membership,
    /// The Sender-ID allocator. It restarts from zero whenever all members are forced to
    /// re-register.
    pub sender_ids: SenderIdAllocator,
    pub sent: SentRekeys,
    /// Whether a member was evicted and the new traffic keys have not been sent yet.
    pub eviction_pending: bool,
    /// Whether all members must be forced to re-register (a new epoch), because the Sender-IDs are
    /// exhausted.
    pub epoch_wanted: bool,
    /// Whether the group needs a KEK rekey to free leaves in the LKH key tree. Members that have
    /// left occupy their leaves until such a rekey. Set when a registration finds the tree full.
    pub exclusion_wanted: bool,
    /// The cluster-wide time at which the group's pseudotime is zero. `None` until the first member
    /// registers.
    pub pseudotime_origin: Option<LogTime>,
    pub rekeys: BTreeMap<RekeyReason, u64>,
}

/// Inputs for applying a Raft command to a group: timestamps and the next registration ID.
pub(super) struct CommandContext {
    pub(super) time: LogTime,
    /// The command's timestamp, according to its proposer's clock.
    pub(super) proposed_at: LogTime,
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
            associations: GroupSaTable::default(),
            tree: GroupKeyTree::default(),
            members: Membership::default(),
            sender_ids: SenderIdAllocator::default(),
            sent: SentRekeys::default(),
            eviction_pending: false,
            epoch_wanted: false,
            exclusion_wanted: false,
            pseudotime_origin: None,
            rekeys: BTreeMap::new(),
        }
    }

    /// Returns the group's pseudotime at `time`, in milliseconds.
    pub fn pseudotime_ms(&self, time: LogTime) -> u64 {
        self.pseudotime_origin.map_or(0, |origin| time.millis_since(origin))
    }

    /// Returns the public part of the next signing key, which is announced to members in advance.
    ///
    /// Returns `None` if the signature algorithm changes. In that case all members must re-register
    /// instead.
    pub fn announced_signing_key(&self) -> Option<&[u8]> {
        let current = self.signing_key.as_ref()?;
        let next = self.next_signing_key.as_ref()?;
        (current.algorithm == next.algorithm).then_some(next.public_key.as_slice())
    }

    /// Returns whether a key change can start now. This requires that the group has keys and that
    /// no eviction is in progress.
    pub fn can_start_key_change(&self) -> bool {
        self.rekey_sa.is_some() && !self.eviction_pending
    }

    /// Returns the members whose registration is still valid. Skips members that have yet to
    /// re-register after a group-wide reset.
    pub fn members_with_valid_registration(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.epoch == self.epoch)
    }

    /// Sets the policy of a group without keys.
    pub(super) fn put_policy(&mut self, policy: &GroupPolicy) -> Outcome {
        if self.rekey_sa.is_some() {
            // The group had no keys when this command was proposed, but it has keys now. Members
            // must learn of any further policy change, so the change requires a rekey.
            return if self.policy == *policy { Outcome::Done } else { Outcome::Superseded };
        }
        if self.policy != *policy {
            self.policy = policy.clone();
            self.policy_revision += 1;
            self.generation += 1;
        }
        Outcome::Done
    }

    /// Sets the rekey signing key. The key takes effect immediately if the group has no Rekey SA
    /// yet. Otherwise a rekey must first announce the key to the members.
    pub(super) fn set_signing_key(&mut self, change: &SetSigningKey) -> Outcome {
        if let Some(current) = &self.signing_key {
            if current.label == change.label && current.public_key == change.public_key {
                // Cancel any pending signing key rotation, because the requested key is already
                // active.
                if self.next_signing_key.take().is_some() {
                    self.announcement = None;
                    self.generation += 1;
                }
                return Outcome::Done;
            }
            if !change.overwrite
                && current.label == change.label
                && current.algorithm == change.algorithm
            {
                return Outcome::Refused(CommandError::SigningKeyConflict);
            }
        }
        let is_same_key =
            |next: &SigningKey| next.label == change.label && next.public_key == change.public_key;
        if self.next_signing_key.as_ref().is_some_and(is_same_key) {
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

    /// Removes expired traffic keys and returns the next expiry time.
    pub(super) fn remove_expired_keys(&mut self, time: LogTime) -> LogTime {
        self.associations.remove_expired_keys(time);
        let expiries = self.associations.keys().map(TrafficKey::expires_at);
        expiries.min().unwrap_or(LogTime::NEVER)
    }
}
