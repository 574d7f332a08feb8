//! Recent rekeys, which are kept so that a new primary can retransmit them.

use crds_base::policy::RekeyTransport;
use gikev2::rekey::RESET_MESSAGE_ID;
use serde::{Deserialize, Serialize};

use super::membership::Member;
use crate::log_time::LogTime;
use crate::state::command::{RekeyDatagrams, RekeyReason};

/// Maximum number of rekeys retained for delivery. Older rekeys are abandoned.
const MAX_RETAINED_REKEYS: usize = 4;

/// A committed rekey, with its ready-to-send datagrams.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SentRekey {
    /// Per-group sequence number of the rekey, starting at 1.
    pub number: u64,
    pub reason: RekeyReason,
    pub message: RekeyDatagrams,
    /// The transport for this rekey: unicast or multicast. A rekey that changes the transport still
    /// uses the old one, because members do not know of the change yet.
    pub transport: RekeyTransport,
    /// The commit time, on the cluster-wide clock.
    pub committed: LogTime,
    /// The commit time in UNIX milliseconds, for display.
    pub committed_unix_ms: u64,
    /// The group's epoch before this rekey. A new epoch starts whenever all members are forced to
    /// re-register. The rekey is sent only to members that registered in this epoch.
    pub epoch: u64,
    /// The cutoff for this rekey's recipients: their registration IDs are below this value. The
    /// other members registered after the rekey, so they already have its keys.
    pub before_registration: u64,
    /// Number of recipients at the time of the commit.
    pub addressed: u32,
    /// Number of members that did not acknowledge the rekey. Set when the delivery finishes.
    pub silent: u32,
    /// Whether the delivery has finished.
    pub delivered: bool,
}

impl SentRekey {
    /// Returns whether a received Message ID matches this rekey's GSA_REKEY message.
    pub fn matches_message_id(&self, message_id: u32) -> bool {
        self.message.message_id == message_id || self.matches_reregistration_message_id(message_id)
    }

    /// Returns whether a received GDOI sequence number matches this rekey's GROUPKEY-PUSH message.
    pub fn matches_gdoi_sequence_number(&self, sequence: u32) -> bool {
        self.message.message_id.checked_add(1) == Some(sequence)
            || self.matches_reregistration_message_id(sequence)
    }

    fn matches_reregistration_message_id(&self, number: u32) -> bool {
        self.reason == RekeyReason::Epoch && number == RESET_MESSAGE_ID
    }

    /// Returns whether `member` is a recipient of this rekey.
    pub fn has_recipient(&self, member: &Member) -> bool {
        member.epoch == self.epoch
            && member.registration_id < self.before_registration
            && self.message.datagrams_for_protocol(member.uses_gdoi()).next().is_some()
    }
}

/// The most recent rekeys of a group, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SentRekeys {
    rekeys: Vec<SentRekey>,
    numbered: u64,
}

impl SentRekeys {
    /// Returns the rekeys whose delivery has not finished, oldest first.
    pub fn undelivered_rekeys(&self) -> impl Iterator<Item = &SentRekey> {
        self.rekeys.iter().filter(|rekey| !rekey.delivered)
    }

    pub fn last(&self) -> Option<&SentRekey> {
        self.rekeys.last()
    }

    pub fn get(&self, number: u64) -> Option<&SentRekey> {
        self.rekeys.iter().find(|rekey| rekey.number == number)
    }

    /// Returns the sequence number for the next rekey.
    pub(super) fn next_sequence_number(&self) -> u64 {
        self.numbered.saturating_add(1)
    }

    pub(super) fn push(&mut self, rekey: SentRekey) {
        self.numbered = rekey.number;
        self.rekeys.push(rekey);
        self.prune_delivered();
        let excess = self.rekeys.len().saturating_sub(MAX_RETAINED_REKEYS);
        self.rekeys.drain(..excess);
    }

    /// Marks a rekey as delivered and returns it. Returns `None` if the rekey is unknown or was
    /// already delivered.
    pub(super) fn mark_delivered(
        &mut self,
        number: u64,
        unacknowledged: usize,
    ) -> Option<&SentRekey> {
        let rekey =
            self.rekeys.iter_mut().find(|rekey| rekey.number == number && !rekey.delivered)?;
        rekey.delivered = true;
        rekey.silent = u32::try_from(unacknowledged).unwrap_or(u32::MAX);
        Some(rekey)
    }

    /// Drops delivered rekeys. Keeps the latest rekey, because the group status reports it.
    pub(super) fn prune_delivered(&mut self) {
        let last = self.numbered;
        self.rekeys.retain(|rekey| !rekey.delivered || rekey.number == last);
    }
}
