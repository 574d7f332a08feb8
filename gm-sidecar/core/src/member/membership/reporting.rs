//! Status reporting for a membership.

use std::time::Instant;

use super::Membership;
use crate::data_plane::Direction;
use crate::member::GroupReport;
use crate::member::event::FailureKind;

impl Membership {
    /// Returns the membership's status at `now`.
    pub fn status(&self, now: Instant) -> GroupReport {
        let until = |at: Instant| at.saturating_duration_since(now).as_secs_f64();
        let since = |at: Instant| now.saturating_duration_since(at).as_secs_f64();
        let group = self.data_plane_group();
        let (registered, statistics) = (self.registered.as_ref(), &self.statistics);
        let admitted = self.is_registered() && !self.excluded && !self.registration_lost;
        let failure = statistics.last_failure.map(FailureKind::label);
        let reason = match admitted {
            true if self.has_keys() => None,
            true => failure.or(Some("KeysExpired")),
            false => failure.or(Some("Registering")),
        };
        let next_attempt = self.next_attempt.map(|(at, _)| at);
        let deadlines = [next_attempt, self.keys.soft_expiry(), self.kek_soft_expiry];
        let rules = group.rules.iter();
        let rules = rules.map(|rule| format!("{:?} {}", rule.action, rule.selector));
        GroupReport {
            group_id: self.group_id(),
            protocol: self.settings.protocol.kind(),
            registered: admitted,
            key_server: registered.map(|info| info.key_server),
            key_server_identity: registered.map(|info| info.identity.to_string()),
            proposals: self.settings.proposal_names(),
            proposal: registered.map(|info| info.proposal.clone()),
            registered_seconds: registered.map(|info| since(info.at)),
            next_registration_seconds: deadlines.into_iter().flatten().min().map(until),
            sends_encrypted: group.direction == Direction::Both,
            sender_id: self.keys.sender_ids().first().map(|sender| sender.0),
            pseudotime_milliseconds: group.pseudotime.map(|time| time.milliseconds_at(now)),
            policy_revision: self.policy.revision,
            rekey_sa_remaining_seconds: self.rekey_sa_expiry().map(until),
            last_rekey_message_id: statistics.last_rekey.map(|(message_id, _)| message_id),
            last_rekey_seconds: statistics.last_rekey.map(|(_, at)| since(at)),
            registrations: statistics.registrations,
            failed_attempts: statistics.failed_attempts,
            last_error: statistics.last_error.clone(),
            last_failure: failure.map(str::to_owned),
            reason: reason.map(str::to_owned),
            rekeys_accepted: statistics.rekeys_accepted,
            rekeys_repeated: statistics.duplicate_rekeys,
            rekeys_refused: statistics.rekeys_rejected.clone(),
            traffic_keys: self.keys.status(now),
            rules: rules.collect(),
            last_offenders: Vec::new(),
        }
    }
}
