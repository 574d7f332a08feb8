//! The replicated state machine. Applying the committed commands yields a bit-identical state on
//! every key server.
//!
//! [`State::apply`] is the only way to change the state. It reads no clock and uses no randomness,
//! and all maps are ordered.

pub mod command;
pub mod group;
pub mod idempotency;
pub mod key_tree;
pub mod membership;
pub mod rekey_sa;
pub mod sender_id;
pub mod sent_rekeys;
pub mod signing_key;
pub mod spi;
pub mod traffic_key;

use std::collections::BTreeMap;

use crds_base::policy::{GdoiPolicy, GroupPolicy};
use serde::{Deserialize, Serialize};

use self::group::{CommandContext, Group};
use self::idempotency::CommandOutcomeCache;
use self::spi::SpiAllocator;
use crate::error::CodecError;
use crate::log_time::LogTime;
use crate::outcome::{CommandError, Outcome};
use crate::state::command::{Action, Command, CommandKey, Rekey};

/// Format version, stored in the first byte of a snapshot.
const FORMAT_VERSION: u8 = 6;

/// Maximum amount by which one Raft command can advance the cluster-wide clock: 30 days, in
/// milliseconds. After a longer outage, the clock is behind real time, but never ahead.
const MAX_CLOCK_ADVANCE_MS: u64 = 30 * 86_400_000;

/// The replicated state of a key server cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    groups: BTreeMap<u32, Group>,
    spis: SpiAllocator,
    registrations: u64,
    recent: CommandOutcomeCache,
    time: LogTime,
    unix_ms: u64,
    #[serde(skip)]
    first_end: NextExpiryCache,
}

/// Cached earliest expiry time of any traffic key, or `None` if not computed yet. The value is
/// derived from the groups, so state comparisons ignore it.
#[derive(Clone, Copy, Debug, Default)]
struct NextExpiryCache(Option<LogTime>);

impl PartialEq for NextExpiryCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl State {
    /// Creates the empty initial state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns all groups, keyed by group ID.
    pub fn groups(&self) -> &BTreeMap<u32, Group> {
        &self.groups
    }

    /// Returns the group with the given ID.
    pub fn group(&self, group_id: u32) -> Option<&Group> {
        self.groups.get(&group_id)
    }

    /// Returns the ID and state of the group called `name`.
    pub fn group_by_name(&self, name: &str) -> Option<(u32, &Group)> {
        self.groups
            .iter()
            .find(|(_, group)| group.policy.name == name)
            .map(|(id, group)| (*id, group))
    }

    /// Returns the cluster-wide time as of the last applied command.
    pub fn time(&self) -> LogTime {
        self.time
    }

    /// Returns the wall-clock timestamp of the latest command, in UNIX milliseconds. The timestamp
    /// comes from the key server that proposed the command.
    pub fn last_command_unix_ms(&self) -> u64 {
        self.unix_ms
    }

    /// Returns the allocator for data SA SPIs.
    pub fn spi_allocator(&self) -> &SpiAllocator {
        &self.spis
    }

    /// Returns the cached outcome of a recently applied command.
    pub fn cached_outcome(&self, key: &CommandKey) -> Option<&Outcome> {
        self.recent.get(key)
    }

    /// Encodes the state as a Raft snapshot. The result contains secret keys.
    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let policies = self.groups.iter().filter_map(|(group_id, group)| {
            let gdoi = group.policy.registration.gdoi?;
            Some((*group_id, gdoi))
        });
        let gdoi: BTreeMap<u32, GdoiPolicy> = policies.collect();
        crate::snapshot::encode_with_extension(
            FORMAT_VERSION,
            self,
            Some(&gdoi).filter(|gdoi| !gdoi.is_empty()),
        )
    }

    /// Decodes a Raft snapshot. Fails with [`CodecError`] if the format version differs or the data
    /// is corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (mut state, rest) =
            crate::snapshot::decode_with_remainder::<Self>(FORMAT_VERSION, bytes)?;
        let gdoi: BTreeMap<u32, GdoiPolicy> =
            crate::snapshot::decode_extension(rest)?.unwrap_or_default();
        if gdoi.is_empty() {
            crate::snapshot::ensure_no_trailing_bytes(rest)?;
        }
        for (group_id, policy) in gdoi {
            if let Some(group) = state.groups.get_mut(&group_id) {
                group.policy.registration.gdoi = Some(policy);
            }
        }
        Ok(state)
    }

    /// Applies a committed command. A duplicate command returns its original outcome and changes
    /// nothing.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        if let Some(outcome) = self.recent.get(&command.key) {
            return outcome.clone();
        }
        self.spis.seed(command.key.0);
        if command.time > self.time {
            let limit = if self.time == LogTime::ZERO { u64::MAX } else { MAX_CLOCK_ADVANCE_MS };
            self.time = self.time.plus_millis(command.time.millis_since(self.time).min(limit));
            self.unix_ms = command.unix_ms;
        }
        let outcome = self.apply_action(&command.action, command.time);
        self.remove_expired_keys(command.action.group_id());
        self.recent.remove_expired_outcomes(self.time);
        if !matches!(command.action, Action::Tick) {
            self.recent.insert(self.time, command.key, outcome.clone());
        }
        outcome
    }

    /// Removes expired traffic keys. Normally checks only the group that was just changed. Checks
    /// all groups once the earliest known expiry time has passed.
    fn remove_expired_keys(&mut self, changed: Option<u32>) {
        let time = self.time;
        let cached = self.first_end.0.filter(|expiry| *expiry > time);
        let expiry = if let Some(expiry) = cached {
            let group = changed.and_then(|id| self.groups.get_mut(&id));
            group.map_or(expiry, |group| group.remove_expired_keys(time).min(expiry))
        } else {
            let expiries = self.groups.values_mut().map(|group| group.remove_expired_keys(time));
            expiries.min().unwrap_or(LogTime::NEVER)
        };
        self.first_end = NextExpiryCache(Some(expiry));
    }

    fn apply_action(&mut self, action: &Action, proposed_at: LogTime) -> Outcome {
        let context = CommandContext {
            time: self.time,
            proposed_at,
            unix_ms: self.unix_ms,
            next_registration_id: self.registrations.saturating_add(1),
        };
        let group = action.group_id().and_then(|id| self.groups.get_mut(&id));
        match (action, group) {
            (Action::Tick, _) => {}
            (Action::PutGroup(policy), _) => return self.put_group(policy),
            (_, None) => return Outcome::Refused(CommandError::GroupNotFound),
            (Action::DeleteGroup { group_id }, _) => drop(self.groups.remove(group_id)),
            (Action::SetSigningKey(change), Some(group)) => return group.set_signing_key(change),
            (Action::Register(request), Some(group)) => {
                let outcome = group.register(request, &context);
                if matches!(outcome, Outcome::Registered { .. }) {
                    self.registrations = context.next_registration_id;
                }
                return outcome;
            }
            (Action::RemoveMembers { registration_ids, .. }, Some(group)) => {
                group.remove_members(registration_ids)
            }
            (Action::Admit { identity, .. }, Some(group)) => group.members.readmit(identity),
            (Action::Rekey(rekey), _) => return self.check_and_apply_rekey(rekey, &context),
            (Action::Delivered { number, silent, .. }, Some(group)) => {
                group.mark_delivered(*number, silent)
            }
            (Action::SetSenderIdsAside { count, .. }, Some(group)) => {
                return group.reserve_sender_ids(*count);
            }
        }
        Outcome::Done
    }

    fn put_group(&mut self, policy: &GroupPolicy) -> Outcome {
        let named = self.group_by_name(&policy.name).map(|(id, _)| id);
        if named.is_some_and(|id| id != policy.group_id) {
            return Outcome::Refused(CommandError::GroupIdImmutable);
        }
        match self.groups.get_mut(&policy.group_id) {
            Some(group) if group.policy.name != policy.name => {
                Outcome::Refused(CommandError::GroupIdTaken)
            }
            Some(group) => group.put_policy(policy),
            None => {
                self.groups.insert(policy.group_id, Group::new(policy.clone()));
                Outcome::Done
            }
        }
    }

    fn check_and_apply_rekey(&mut self, rekey: &Rekey, context: &CommandContext) -> Outcome {
        let Some(group) = self.groups.get(&rekey.group_id) else {
            return Outcome::Refused(CommandError::GroupNotFound);
        };
        if let Err(outcome) = group.check_rekey(rekey) {
            return outcome;
        }
        if !rekey.traffic_keys.is_empty()
            && rekey.expected.spis_allocated != self.spis.allocation_counter()
        {
            return Outcome::Superseded;
        }
        if let Some(new) = &rekey.rekey_sa {
            let mut present = self.groups.values().filter_map(|it| it.rekey_sa.as_ref());
            let taken = present.any(|sa| sa.spi == new.spi);
            if taken || !new.spi.is_valid() {
                return Outcome::Refused(CommandError::SpiTaken);
            }
        }
        let spis = rekey.traffic_keys.iter().map(|key| key.spi);
        if !self.spis.allocate(spis) {
            return Outcome::Refused(CommandError::SpiTaken);
        }
        match self.groups.get_mut(&rekey.group_id) {
            Some(group) => group.apply_rekey(rekey, context),
            None => Outcome::Refused(CommandError::GroupNotFound),
        }
    }
}
