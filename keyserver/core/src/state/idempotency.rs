//! Caches the outcomes of recent commands, so that a command that is proposed twice is applied only
//! once.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::log_time::LogTime;
use crate::outcome::Outcome;
use crate::state::command::CommandKey;

/// How long outcomes are cached. Longer than any key server retries a proposal.
pub const OUTCOME_RETENTION_MS: u64 = 600_000;

/// Outcomes of recent commands.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CommandOutcomeCache {
    outcomes: BTreeMap<CommandKey, Outcome>,
    order: VecDeque<(LogTime, CommandKey)>,
}

impl CommandOutcomeCache {
    /// Returns the cached outcome of a command that was already applied.
    pub fn get(&self, key: &CommandKey) -> Option<&Outcome> {
        self.outcomes.get(key)
    }

    pub(super) fn insert(&mut self, time: LogTime, key: CommandKey, outcome: Outcome) {
        if self.outcomes.insert(key, outcome).is_none() {
            self.order.push_back((time, key));
        }
    }

    pub(super) fn remove_expired_outcomes(&mut self, time: LogTime) {
        let is_expired = |(at, _): &mut (LogTime, _)| time.millis_since(*at) > OUTCOME_RETENTION_MS;
        while let Some((_, key)) = self.order.pop_front_if(is_expired) {
            self.outcomes.remove(&key);
        }
    }
}
