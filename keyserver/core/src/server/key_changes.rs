//! Runs requested and scheduled key changes on the primary, from planning to Raft commit. Each
//! group has at most one change in flight.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crds_base::admin::request::RekeyAccepted;
use gikev2::Entropy;

use super::KeyServer;
use super::admin::{AdminError, AdminRequestId, AdminResponse};
use super::raft_proposals::ProposalQueue;
use super::receipts::Receipts;
use super::replication_wait::ReplicationQueue;
use crate::audit::AuditEvent;
use crate::outcome::{CommandError, Outcome};
use crate::rekey::delivery::RekeyDelivery;
use crate::rekey::plan::{KeyChange, RekeyPlanner};
use crate::rekey::schedule::{self, RekeyTask};
use crate::state::command::{Action, CommandKey, ExcludedMember};
use crate::state::group::Group;

/// Maximum wait between the two rekeys of an eviction, in milliseconds. The first rekey replaces
/// the KEK. The second replaces the traffic keys, once the first is delivered or this time has
/// passed.
const EVICTION_KEK_DELIVERY_TIMEOUT_MS: u64 = 500;
/// Retry delay after the key server fails to build a rekey.
pub(super) const REKEY_BUILD_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for generating a rekey signing key. After this timeout, the key server requests a key
/// again.
const SIGNING_KEY_GENERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The primary's pending key changes and deliveries for one group. Not replicated: a new primary
/// rebuilds this from the replicated state.
#[derive(Debug, Default)]
pub(super) struct GroupRekeyProgress {
    queued: VecDeque<QueuedKeyChange>,
    in_flight: Option<InFlightKeyChange>,
    /// Rekeys whose delivery waits for replication to the other key servers.
    pub(super) awaiting_replication: ReplicationQueue,
    pub(super) delivery: RekeyDelivery,
    retry_at: Option<Instant>,
    /// The largest lead of a member's pseudotime since the last rekey, if any needs a correction.
    clock_skew: Option<Duration>,
    pub(super) signing_key_requested_at: Option<Instant>,
    pub(super) receipts: Receipts,
    /// Members that were removed because their certificate expired. They also receive the next KEK
    /// rekey, which tells them that they were removed.
    pub(super) expired: Vec<ExcludedMember>,
}

/// A queued key change. Includes the admin request ID if an administrator requested the change.
#[derive(Debug, Clone)]
struct QueuedKeyChange {
    change: KeyChange,
    ticket: Option<AdminRequestId>,
}

#[derive(Debug)]
struct InFlightKeyChange {
    key: CommandKey,
    request: Option<QueuedKeyChange>,
}

impl GroupRekeyProgress {
    /// Returns `true` if no resync was pending.
    pub(super) fn request_resync(&mut self, skew: Duration) -> bool {
        let largest = self.clock_skew.unwrap_or_default().max(skew);
        self.clock_skew.replace(largest).is_none()
    }

    /// Returns whether every rekey has been delivered or abandoned.
    pub(super) fn is_delivery_idle(&self) -> bool {
        self.awaiting_replication.is_empty() && self.delivery.is_idle()
    }

    /// Stops sending all rekeys.
    pub(super) fn stop_deliveries(&mut self) {
        self.awaiting_replication = ReplicationQueue::default();
        self.delivery.clear();
    }

    /// Returns whether a key change has been proposed to Raft but not applied yet.
    fn has_change_in_flight(&self, proposals: &ProposalQueue) -> bool {
        let in_flight = self.in_flight.as_ref();
        in_flight.is_some_and(|it| proposals.contains(&it.key))
    }
}

impl KeyServer {
    /// Queues a key change. `ticket` identifies the admin request to respond to, if any.
    pub(super) fn queue_key_change(
        &mut self,
        group_id: u32,
        change: KeyChange,
        ticket: Option<AdminRequestId>,
    ) {
        self.timers.request_full_scan();
        let work = self.work.entry(group_id).or_default();
        work.queued.push_back(QueuedKeyChange { change, ticket });
    }

    /// Starts the next queued or scheduled key change for each of the given groups. Skips groups
    /// that already have a change in flight.
    pub(super) fn start_due_rekeys(
        &mut self,
        now: Instant,
        groups: &[u32],
        entropy: &mut dyn Entropy,
    ) {
        for group_id in groups {
            self.start_next_rekey(now, *group_id, entropy);
            self.timers.set_deadline(*group_id, self.next_rekey_deadline(now, *group_id));
        }
    }

    fn start_next_rekey(&mut self, now: Instant, group_id: u32, entropy: &mut dyn Entropy) {
        let work = self.work.entry(group_id).or_default();
        if work.has_change_in_flight(&self.proposals) {
            return;
        }
        work.in_flight = None;
        if work.retry_at.is_some_and(|retry| retry > now) {
            return;
        }
        let Some(group) = self.state.group(group_id) else {
            return;
        };
        let ahead = work.clock_skew.unwrap_or_default();
        let request = work.queued.pop_front_if(|_| group.can_start_key_change());
        if request.is_none() && self.next_rekey_deadline(now, group_id).is_none_or(|due| due > now)
        {
            return;
        }
        let scheduled = self.next_key_change_time(now, group_id);
        let change = match (&request, schedule::next_task(group, self.clock.log().time_at(now))) {
            (Some(request), _) => request.change.clone(),
            (None, _) if scheduled.is_none_or(|due| due > now) => KeyChange::ResyncTime { ahead },
            (None, Some((_, RekeyTask::GenerateSigningKey))) => {
                self.work.entry(group_id).or_default().signing_key_requested_at = Some(now);
                self.audit.push_back(AuditEvent::SigningKeyNeeded {
                    group_id,
                    group: group.policy.name.clone(),
                    algorithm: group.policy.rekey.signature,
                });
                return;
            }
            (None, Some((_, task))) => KeyChange::Scheduled(task),
            (None, None) => return,
        };
        if let KeyChange::Evict { identity, .. } = &change
            && group.members.find_by_identity(identity).is_none()
        {
            let key = self.register_placeholder_member(now, group_id, identity.clone(), entropy);
            self.work.entry(group_id).or_default().in_flight =
                Some(InFlightKeyChange { key, request });
            return;
        }
        self.build_and_propose_rekey(now, group_id, &change, request, entropy);
    }

    /// Creates a planner, which builds rekeys from the group's current state.
    pub(super) fn create_rekey_planner(&self, now: Instant, group_id: u32) -> RekeyPlanner<'_> {
        let work = self.work.get(&group_id);
        let group = self.state.group(group_id);
        RekeyPlanner {
            state: &self.state,
            group_id,
            time: self.clock.timestamp(now, &self.role),
            fragment_size: self.endpoint.fragment_size,
            all_acknowledged: work.is_some_and(|work| work.receipts.all_have_keys()),
            all_have_access_list: work
                .zip(group)
                .is_some_and(|(work, group)| work.receipts.all_have_access_list(group)),
        }
    }

    fn build_and_propose_rekey(
        &mut self,
        now: Instant,
        group_id: u32,
        change: &KeyChange,
        request: Option<QueuedKeyChange>,
        entropy: &mut dyn Entropy,
    ) {
        match self.create_rekey_planner(now, group_id).build_rekey(change, entropy) {
            Ok(Some(rekey)) => {
                let key = self.propose_action(now, Action::Rekey(Box::new(rekey)), entropy);
                self.work.entry(group_id).or_default().in_flight =
                    Some(InFlightKeyChange { key, request });
            }
            Ok(None) => {
                if let Some(ticket) = request.and_then(|request| request.ticket) {
                    self.admin_requests.queue_response(ticket, Ok(AdminResponse::Done));
                }
            }
            Err(error) => {
                self.work.entry(group_id).or_default().retry_at =
                    Some(now + REKEY_BUILD_RETRY_DELAY);
                if let Some(ticket) = request.and_then(|request| request.ticket) {
                    self.admin_requests
                        .queue_response(ticket, Err(AdminError::Plan(error.to_string())));
                }
                self.audit
                    .push_back(AuditEvent::PlanFailed { group: self.group_name(group_id), error });
            }
        }
    }

    /// Returns when a group next needs a rekey, either to change keys or to resynchronise the
    /// members' anti-replay clocks. Returns `None` if nothing is scheduled or a key change is being
    /// committed.
    fn next_rekey_deadline(&self, now: Instant, group_id: u32) -> Option<Instant> {
        let scheduled = self.next_key_change_time(now, group_id)?;
        let ready = self.state.group(group_id).is_some_and(Group::can_start_key_change);
        Some(match self.work.get(&group_id).filter(|it| ready && it.clock_skew.is_some()) {
            Some(work) => scheduled.min(work.retry_at.unwrap_or(now).max(now)),
            None => scheduled,
        })
    }

    /// Returns the time of a group's next scheduled or queued key change. Ignores rekeys that only
    /// resynchronise the members' anti-replay clocks.
    fn next_key_change_time(&self, now: Instant, group_id: u32) -> Option<Instant> {
        let group = self.state.group(group_id)?;
        let work = self.work.get(&group_id);
        if work.is_some_and(|work| work.has_change_in_flight(&self.proposals)) {
            return None;
        }
        let (due, task) = schedule::next_task(group, self.clock.log().time_at(now))?;
        let mut due = self.clock.log().local_instant_for(now, due);
        if let Some(work) = work {
            if task == RekeyTask::EvictionTrafficKeys
                && !work.is_delivery_idle()
                && let Some(sent) = group.sent.last()
            {
                let deadline = sent.committed.plus_millis(EVICTION_KEK_DELIVERY_TIMEOUT_MS);
                due = due.max(self.clock.log().local_instant_for(now, deadline));
            }
            if task == RekeyTask::GenerateSigningKey
                && let Some(requested_at) = work.signing_key_requested_at
            {
                due = due.max(requested_at + SIGNING_KEY_GENERATION_TIMEOUT);
            }
            if !work.queued.is_empty() && group.can_start_key_change() {
                due = now;
            }
            due = due.max(work.retry_at.unwrap_or(due));
        }
        Some(due)
    }

    /// Drops the pending changes of a deleted group and fails their admin requests.
    pub(super) fn cancel_key_changes(&mut self, group_id: u32) {
        let Some(work) = self.work.remove(&group_id) else {
            return;
        };
        let in_flight = work.in_flight.and_then(|in_flight| in_flight.request);
        let request = work.queued.into_iter().chain(in_flight);
        for ticket in request.filter_map(|request| request.ticket) {
            let error = AdminError::Rejected(CommandError::GroupNotFound);
            self.admin_requests.queue_response(ticket, Err(error));
        }
    }

    /// Handles the Raft outcome of a key change. Either queues the change again or responds to the
    /// administrator who requested it.
    pub(super) fn handle_key_change_outcome(
        &mut self,
        group_id: u32,
        key: &CommandKey,
        outcome: &Outcome,
    ) {
        let Some(work) = self.work.get_mut(&group_id) else {
            return;
        };
        work.clock_skew.take_if(|_| matches!(outcome, Outcome::Rekeyed { .. }));
        let in_flight = work.in_flight.take_if(|in_flight| in_flight.key == *key);
        let Some(request) = in_flight.and_then(|in_flight| in_flight.request) else {
            return;
        };
        let response = match outcome {
            // Queue the key change again, because it is not complete.
            //
            // After `Superseded` or `SpiTaken`, the rekey must be rebuilt from the current state.
            //
            // To evict an unregistered identity, the key server first registers a placeholder
            // member. `Registered` means that the placeholder exists and can now be evicted.
            Outcome::Superseded
            | Outcome::Refused(CommandError::SpiTaken)
            | Outcome::Registered { .. } => {
                work.queued.push_front(request);
                return;
            }
            // Report success, because the member was evicted while this request was queued.
            Outcome::Refused(CommandError::Evicted) => {
                Ok(self.build_already_evicted_response(group_id))
            }
            Outcome::Rekeyed { generation, number } => {
                let sent = number.and_then(|number| self.find_sent_rekey(group_id, number));
                Ok(AdminResponse::Rekeyed(RekeyAccepted {
                    generation: *generation,
                    members: sent.map_or(0, |sent| sent.addressed),
                }))
            }
            Outcome::Done | Outcome::SenderIdsSetAside { .. } => Ok(AdminResponse::Done),
            Outcome::Refused(error) => Err(AdminError::Rejected(*error)),
        };
        if let Some(ticket) = request.ticket {
            self.admin_requests.queue_response(ticket, response);
        }
    }
}
