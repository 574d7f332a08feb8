//! Recent rekeys, which are kept so that a new primary can retransmit them.

use crds::policy::RekeyTransport;
use gikev2::rekey::RESET_MESSAGE_ID;
use serde::{Deserialize, Serialize};

use super::membership::Member;
use crate::log_time::LogTime;
use crate::state::command::{RekeyDatagrams, RekeyReason};

/// Rekeys kept for delivery; an older one is given up.
const KEPT_REKEYS: usize = 4;

/// A committed rekey with its final datagrams.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SentRekey {
    /// Its number in the group, from 1.
    pub number: u64,
    /// Why it was made.
    pub reason: RekeyReason,
    pub message: RekeyDatagrams,
    /// How they travel: the way that was in force before, for members learn of another one by this very message.
    pub transport: RekeyTransport,
    /// When it was committed.
    pub committed: LogTime,
    /// The same in milliseconds of UNIX time, for display.
    pub committed_unix_ms: u64,
    /// Members of this epoch are told …
    pub epoch: u64,
    /// … when their registration ID is lower than this: later ones registered with these keys.
    pub before_registration: u64,
    /// Members that were to be told when it was committed.
    pub addressed: u32,
    /// Members that did not acknowledge, once delivery is over.
    pub silent: u32,
    /// Whether delivery is over.
    pub delivered: bool,
}

impl SentRekey {
    /// Returns whether its GSA_REKEY may have this Message ID on the wire.
    pub fn has_message_id(&self, message_id: u32) -> bool {
        self.message.message_id == message_id || self.may_be_reset(message_id)
    }

    /// Returns whether its GROUPKEY-PUSH may have this sequence number on the wire.
    pub fn has_gdoi_sequence(&self, sequence: u32) -> bool {
        self.message.message_id.checked_add(1) == Some(sequence) || self.may_be_reset(sequence)
    }

    fn may_be_reset(&self, number: u32) -> bool {
        self.reason == RekeyReason::Epoch && number == RESET_MESSAGE_ID
    }

    /// Whether `member` is to be told.
    pub fn addresses(&self, member: &Member) -> bool {
        member.epoch == self.epoch
            && member.registration_id < self.before_registration
            && self.message.of(member.speaks_gdoi()).next().is_some()
    }
}

/// The last rekeys of a group, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SentRekeys {
    rekeys: Vec<SentRekey>,
    numbered: u64,
}

impl SentRekeys {
    /// Rekeys whose delivery is not over, oldest first.
    pub fn undelivered(&self) -> impl Iterator<Item = &SentRekey> {
        self.rekeys.iter().filter(|rekey| !rekey.delivered)
    }

    pub fn last(&self) -> Option<&SentRekey> {
        self.rekeys.last()
    }

    pub fn get(&self, number: u64) -> Option<&SentRekey> {
        self.rekeys.iter().find(|rekey| rekey.number == number)
    }

    /// The number the next one gets.
    pub(super) fn next_number(&self) -> u64 {
        self.numbered.saturating_add(1)
    }

    pub(super) fn push(&mut self, rekey: SentRekey) {
        self.numbered = rekey.number;
        self.rekeys.push(rekey);
        self.forget_delivered();
        let excess = self.rekeys.len().saturating_sub(KEPT_REKEYS);
        self.rekeys.drain(..excess);
    }

    /// Ends the delivery of a rekey; the rekey, when it was still going on.
    pub(super) fn finish(&mut self, number: u64, silent: usize) -> Option<&SentRekey> {
        let rekey = self
            .rekeys
            .iter_mut()
            .find(|rekey| rekey.number == number && !rekey.delivered)?;
        rekey.delivered = true;
        rekey.silent = u32::try_from(silent).unwrap_or(u32::MAX);
        Some(rekey)
    }

    /// The last rekey stays for the status; of the others only what still has to be sent.
    pub(super) fn forget_delivered(&mut self) {
        let last = self.numbered;
        self.rekeys
            .retain(|rekey| !rekey.delivered || rekey.number == last);
    }
}
