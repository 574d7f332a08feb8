//! Runs requested and scheduled key changes on the primary, from planning to Raft commit. Each
//! group has at most one change in flight.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use crds::admin::request::RekeyAccepted;
use gikev2::Entropy;

use super::admin::{AdminAnswer, AdminError, AdminTicket};
use super::proposals::Proposals;
use super::replication_wait::HeldBack;
use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::outcome::{Outcome, Refused};
use crate::rekey::delivery::Delivery;
use crate::rekey::plan::{Change, Planner};
use crate::rekey::schedule::{self, Need};
use crate::state::command::{Action, CommandKey, Excluded};
use crate::state::group::Group;

/// Maximum time to wait for the remaining members to receive the new KEK after an eviction, before
/// new traffic keys are sent.
const EVICTION_PATIENCE_MS: u64 = 500;
/// Delay before a failed rekey plan is retried.
pub(super) const PLAN_RETRY: Duration = Duration::from_secs(5);
/// Time that the caller has to generate a signing key before the key is requested again.
const SIGNING_KEY_PATIENCE: Duration = Duration::from_secs(120);

/// The primary's pending key changes and deliveries for one group. Not replicated: a new primary
/// rebuilds this from the replicated state.
#[derive(Debug, Default)]
pub(super) struct GroupWork {
    wanted: VecDeque<Wanted>,
    in_flight: Option<InFlight>,
    /// Rekeys whose delivery waits for replication to the other key servers.
    pub(super) held: HeldBack,
    pub(super) delivery: Delivery,
    retry_at: Option<Instant>,
    pub(super) signing_key_asked: Option<Instant>,
    pub(super) all_acknowledged: bool,
    /// Registration IDs of the members that may lack the active access list, or `None` if unknown.
    pub(super) without_list: Option<BTreeSet<u64>>,
    /// Number of the first rekey under the active access list.
    pub(super) list_since: u64,
    /// The pending command that removes members with expired certificates.
    pub(super) expiring: Option<CommandKey>,
    /// Members that were removed because their certificate expired. The next KEK rekey is also sent
    /// to them, to notify them of their exclusion.
    pub(super) expired: Vec<Excluded>,
    /// Whether any member in `expired` may know the GDOI KEK.
    pub(super) expired_knows_gdoi_kek: bool,
}

/// A queued key change, with the ticket of the admin request that is waiting for it, if any.
#[derive(Debug, Clone)]
struct Wanted {
    change: Change,
    ticket: Option<AdminTicket>,
}

#[derive(Debug)]
struct InFlight {
    key: CommandKey,
    wanted: Option<Wanted>,
}

impl GroupWork {
    /// Returns whether every rekey has been delivered or abandoned.
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.delivery.is_idle()
    }

    /// Stops sending all rekeys.
    pub(super) fn stop_deliveries(&mut self) {
        self.held = HeldBack::default();
        self.delivery.clear();
    }

    /// Returns whether a change has been proposed but not applied yet.
    fn is_in_flight(&self, proposals: &Proposals) -> bool {
        let in_flight = self.in_flight.as_ref();
        in_flight.is_some_and(|it| proposals.contains(&it.key))
    }

    /// Returns whether every member of `group` is known to have the active access list.
    fn all_have_list(&self, group: &Group) -> bool {
        let without = self.without_list.as_ref();
        without.is_some_and(|ids| ids.iter().all(|id| group.members.get(*id).is_none()))
    }
}

impl KeyServer {
    /// Queues a key change. `ticket` identifies the admin request to respond to, if any.
    pub(super) fn want(&mut self, group_id: u32, change: Change, ticket: Option<AdminTicket>) {
        self.agenda.look_at_all();
        let work = self.work.entry(group_id).or_default();
        work.wanted.push_back(Wanted { change, ticket });
    }

    /// Starts the next queued or scheduled change in each of `groups` that has no change in flight.
    pub(super) fn start_changes(
        &mut self,
        now: Instant,
        groups: &[u32],
        entropy: &mut dyn Entropy,
    ) {
        for group_id in groups {
            self.start_change(now, *group_id, entropy);
            self.agenda.set(*group_id, self.change_due(now, *group_id));
        }
    }

    fn start_change(&mut self, now: Instant, group_id: u32, entropy: &mut dyn Entropy) {
        let work = self.work.entry(group_id).or_default();
        if work.is_in_flight(&self.proposals) {
            return;
        }
        work.in_flight = None;
        if work.retry_at.is_some_and(|retry| retry > now) {
            return;
        }
        let Some(group) = self.state.group(group_id) else {
            return;
        };
        let wanted = work.wanted.pop_front_if(|_| group.accepts_changes());
        if wanted.is_none() && self.change_due(now, group_id).is_none_or(|due| due > now) {
            return;
        }
        let scheduled = self.scheduled(now, group_id);
        let ahead = self.doubts.ahead(group_id).unwrap_or_default();
        let change = match (&wanted, schedule::next(group, self.clock.read(now))) {
            (Some(wanted), _) => wanted.change.clone(),
            (None, _) if scheduled.is_none_or(|due| due > now) => Change::Time { ahead },
            (None, Some((_, Need::SigningKey))) => {
                self.work.entry(group_id).or_default().signing_key_asked = Some(now);
                self.audit.push_back(AuditEvent::SigningKeyNeeded {
                    group_id,
                    group: group.policy.name.clone(),
                    algorithm: group.policy.rekey.signature,
                });
                return;
            }
            (None, Some((_, need))) => Change::Due(need),
            (None, None) => return,
        };
        if let Change::Evict { identity, .. } = &change
            && group.members.by_identity(identity).is_none()
        {
            let key = self.record_absent(now, group_id, identity.clone(), entropy);
            self.work.entry(group_id).or_default().in_flight = Some(InFlight { key, wanted });
            return;
        }
        self.plan(now, group_id, &change, wanted, entropy);
    }

    /// Returns a planner for the present state of a group.
    pub(super) fn planner(&self, now: Instant, group_id: u32) -> Planner<'_> {
        let work = self.work.get(&group_id);
        let group = self.state.group(group_id);
        Planner {
            state: &self.state,
            group_id,
            time: self.group_time(now),
            fragment_size: self.own.fragment_size,
            all_acknowledged: work.is_some_and(|work| work.all_acknowledged),
            all_have_list: work
                .zip(group)
                .is_some_and(|(work, group)| work.all_have_list(group)),
        }
    }

    fn plan(
        &mut self,
        now: Instant,
        group_id: u32,
        change: &Change,
        wanted: Option<Wanted>,
        entropy: &mut dyn Entropy,
    ) {
        match self.planner(now, group_id).plan(change, entropy) {
            Ok(Some(rekey)) => {
                let key = self.propose(now, Action::Rekey(Box::new(rekey)), entropy);
                self.work.entry(group_id).or_default().in_flight = Some(InFlight { key, wanted });
            }
            Ok(None) => {
                if let Some(ticket) = wanted.and_then(|wanted| wanted.ticket) {
                    self.desk.answer(ticket, Ok(AdminAnswer::Done));
                }
            }
            Err(error) => {
                self.work.entry(group_id).or_default().retry_at = Some(now + PLAN_RETRY);
                if let Some(ticket) = wanted.and_then(|wanted| wanted.ticket) {
                    self.desk
                        .answer(ticket, Err(AdminError::Plan(error.to_string())));
                }
                self.audit.push_back(AuditEvent::PlanFailed {
                    group: self.group_name(group_id),
                    error,
                });
            }
        }
    }

    /// Returns when a group's next key change or pseudotime resync is due. Returns `None` if
    /// nothing is scheduled or a change is in flight.
    fn change_due(&self, now: Instant, group_id: u32) -> Option<Instant> {
        let scheduled = self.scheduled(now, group_id)?;
        let ready = self
            .state
            .group(group_id)
            .is_some_and(Group::accepts_changes);
        if !ready || self.doubts.ahead(group_id).is_none() {
            return Some(scheduled);
        }
        let retry = self.work.get(&group_id).and_then(|work| work.retry_at);
        Some(scheduled.min(retry.map_or(now, |retry| retry.max(now))))
    }

    /// Returns when a group's next scheduled or queued change is due, ignoring pseudotime resyncs.
    fn scheduled(&self, now: Instant, group_id: u32) -> Option<Instant> {
        let group = self.state.group(group_id)?;
        let work = self.work.get(&group_id);
        if work.is_some_and(|work| work.is_in_flight(&self.proposals)) {
            return None;
        }
        let (due, need) = schedule::next(group, self.clock.read(now))?;
        let mut due = self.clock.instant_of(now, due);
        if let Some(work) = work {
            if need == Need::EvictionTrafficKeys
                && !work.is_idle()
                && let Some(sent) = group.sent.last()
            {
                let patience = sent.committed.plus_millis(EVICTION_PATIENCE_MS);
                due = due.max(self.clock.instant_of(now, patience));
            }
            if need == Need::SigningKey
                && let Some(asked) = work.signing_key_asked
            {
                due = due.max(asked + SIGNING_KEY_PATIENCE);
            }
            if !work.wanted.is_empty() && group.accepts_changes() {
                due = now;
            }
            due = due.max(work.retry_at.unwrap_or(due));
        }
        Some(due)
    }

    /// Returns when the earliest change of any group is due.
    pub(super) fn next_change(&self, now: Instant) -> Option<Instant> {
        if self.role != Role::Primary {
            return None;
        }
        self.agenda.next(now)
    }

    /// Drops the pending changes of a deleted group and fails their admin requests.
    pub(super) fn abandon_changes(&mut self, group_id: u32) {
        let Some(work) = self.work.remove(&group_id) else {
            return;
        };
        let in_flight = work.in_flight.and_then(|in_flight| in_flight.wanted);
        let wanted = work.wanted.into_iter().chain(in_flight);
        for ticket in wanted.filter_map(|wanted| wanted.ticket) {
            let gone = AdminError::Refused(Refused::GroupNotFound);
            self.desk.answer(ticket, Err(gone));
        }
    }

    /// Handles the outcome of an in-flight change: requeues the change or responds to its admin
    /// request.
    pub(super) fn settle_change(&mut self, group_id: u32, key: &CommandKey, outcome: &Outcome) {
        let Some(work) = self.work.get_mut(&group_id) else {
            return;
        };
        let in_flight = work.in_flight.take_if(|in_flight| in_flight.key == *key);
        let Some(wanted) = in_flight.and_then(|in_flight| in_flight.wanted) else {
            return;
        };
        let answer = match outcome {
            // Requeue the change. Either it was planned against an outdated state, or a placeholder
            // was just registered and can now be evicted.
            Outcome::Superseded
            | Outcome::Refused(Refused::SpiTaken)
            | Outcome::Registered { .. } => {
                work.wanted.push_front(wanted);
                return;
            }
            // The member was already evicted while this request was queued.
            Outcome::Refused(Refused::Evicted) => Ok(self.evicted_before(group_id)),
            Outcome::Rekeyed { generation, number } => {
                let sent = number.and_then(|number| self.sent(group_id, number));
                Ok(AdminAnswer::Rekeyed(RekeyAccepted {
                    generation: *generation,
                    members: sent.map_or(0, |sent| sent.addressed),
                }))
            }
            Outcome::Done | Outcome::SenderIdsSetAside { .. } => Ok(AdminAnswer::Done),
            Outcome::Refused(refused) => Err(AdminError::Refused(*refused)),
        };
        if let Some(ticket) = wanted.ticket {
            self.desk.answer(ticket, answer);
        }
    }
}
