//! The events, counters and status of a membership.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use super::{Membership, Standing};
use crate::data_plane::Direction;
use crate::member::GroupReport;
use crate::member::event::{FailureKind, MemberEventKind};

/// Queues events for the caller, and counts them for the status.
#[derive(Default)]
pub(super) struct EventLog {
    queue: VecDeque<MemberEventKind>,
    registrations: u64,
    failed_attempts: u64,
    rekeys_accepted: u64,
    duplicate_rekeys: u64,
    rekeys_rejected: BTreeMap<String, u64>,
    /// Message ID and arrival time of the last accepted rekey.
    last_rekey: Option<(u32, Instant)>,
    last_failure: Option<(FailureKind, String)>,
}

impl EventLog {
    pub(super) fn push(&mut self, event: MemberEventKind) {
        match event {
            MemberEventKind::Registered { .. } => {
                self.registrations += 1;
                self.last_failure = None;
            }
            MemberEventKind::RegistrationFailed { .. } => self.failed_attempts += 1,
            MemberEventKind::RekeyAccepted { .. } => self.rekeys_accepted += 1,
            MemberEventKind::DuplicateRekey => self.duplicate_rekeys += 1,
            MemberEventKind::RekeyRejected { label, .. } => {
                *self.rekeys_rejected.entry(label.to_owned()).or_default() += 1
            }
            _ => {}
        }
        self.queue.push_back(event);
    }

    pub(super) fn push_failure(
        &mut self,
        key_server: SocketAddr,
        kind: FailureKind,
        cause: String,
    ) {
        self.last_failure = Some((kind, format!("{key_server}: {cause}")));
        self.push(MemberEventKind::RegistrationFailed { key_server, cause });
    }

    pub(super) fn set_last_rekey(&mut self, message_id: u32, now: Instant) {
        self.last_rekey = Some((message_id, now));
    }

    pub(super) fn has_last_attempt_failed(&self) -> bool {
        self.last_failure.is_some()
    }

    pub(super) fn pop(&mut self) -> Option<MemberEventKind> {
        self.queue.pop_front()
    }
}

impl Membership {
    /// Returns the membership's status at `now`.
    pub fn status(&self, now: Instant) -> GroupReport {
        let until = |at: Instant| at.saturating_duration_since(now).as_secs_f64();
        let since = |at: Instant| now.saturating_duration_since(at).as_secs_f64();
        let group = self.data_plane_group();
        let registered = self.registered.as_ref();
        let statistics = &self.events;
        let admitted = self.is_registered() && self.standing == Standing::Good;
        let (failure, last_error) = statistics.last_failure.clone().unzip();
        let failure = failure.map(FailureKind::label);
        let reason = match admitted {
            true if self.has_keys() => None,
            true => failure.or(Some("KeysExpired")),
            false => failure.or(Some("Registering")),
        };
        let next_attempt = self.retries.due().map(|(at, _)| at);
        let deadlines = [next_attempt, self.keys.soft_expiry(), self.rekey_sa.soft_expiry()];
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
            sender_id: self.rekey_sa.senders().first().map(|sender| sender.0),
            pseudotime_milliseconds: group.pseudotime.map(|time| time.milliseconds_at(now)),
            policy_revision: self.policy.revision,
            rekey_sa_remaining_seconds: self.rekey_sa.expires_at().map(until),
            last_rekey_message_id: statistics.last_rekey.map(|(message_id, _)| message_id),
            last_rekey_seconds: statistics.last_rekey.map(|(_, at)| since(at)),
            registrations: statistics.registrations,
            failed_attempts: statistics.failed_attempts,
            last_error,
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
