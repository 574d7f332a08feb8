//! An abstract model of Raft that exchanges no messages.
//!
//! It orders commands and keeps those stored by a majority. It also produces the failures that key
//! servers must tolerate: delayed responses, lost responses and stale leaders.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keyserver_core::election::{Candidate, Election, LogComparison, PreVote, Verdict, Vote};
use keyserver_core::server::Role;
use keyserver_core::state::command::CommandKey;

use super::rng::Rng;

/// The maximum time for which a leader that has lost its majority keeps acting as leader.
const LEADER_LEASE: Duration = Duration::from_millis(1_500);

/// A matrix that records, for each pair of key servers, whether both are running and can reach each
/// other.
pub(super) type Connectivity = Vec<Vec<bool>>;

/// The state of a key server that elections and proposals depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct VoterState {
    pub(super) is_witness: bool,
    /// The term in which the key server considers itself primary, if any.
    pub(super) primary_term: Option<u64>,
    /// Whether the key server accepts commands proposed by secondaries.
    pub(super) accepts_commands: bool,
    /// The number of log entries that the key server has applied.
    pub(super) applied: usize,
}

/// A proposed command that is not yet committed.
struct PendingProposal {
    due: Instant,
    proposer: usize,
    term: u64,
    /// The term in which the proposer considered itself primary, if any.
    primary_term: Option<u64>,
    key: CommandKey,
    bytes: Vec<u8>,
    /// Whether the proposer is notified if the proposal fails.
    report_failure: bool,
}

/// The replication state of one key server's log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogReplica {
    /// The number of entries on the key server's disk.
    pub(super) stored: usize,
    /// The number of entries that the key server knows are committed and may apply.
    pub(super) committed: usize,
    /// Whether the key server is a voter. It is not while catching up with an empty disk.
    pub(super) is_voter: bool,
    /// Whether the key server is outside the Raft membership, and so does not count for a majority.
    pub(super) removed: bool,
    /// Whether the key server has applied entries that a restore removed from the log.
    pub(super) diverged: bool,
    /// The time at which this replica next catches up with the leader.
    catch_up_at: Option<Instant>,
}

/// A notification from the consensus model to a key server.
pub(super) enum ConsensusEvent {
    RoleChanged(usize, Role, u64),
    ProposalFailed(usize, CommandKey),
    /// The log was truncated to this length, because restored key servers elected a leader with a
    /// shorter log.
    Truncated(usize),
    /// The given key server was contacted by a leader whose log conflicts with its own.
    Diverged(usize),
}

/// The simulated Raft cluster: its log, replicas and leader.
#[derive(Default)]
pub(super) struct Consensus {
    pub(super) log: Vec<Vec<u8>>,
    pub(super) replicas: Vec<LogReplica>,
    pub(super) leader: Option<usize>,
    /// The leader last announced to each key server, or `None` if that key server has no quorum.
    known_leaders: Vec<Option<usize>>,
    pub(super) term: u64,
    /// The result of the last election.
    pub(super) verdict: Verdict,
    pub(super) elections: u64,
    pub(super) unacknowledged_commits: u64,
    links: Connectivity,
    voter_states: Vec<VoterState>,
    pending: VecDeque<PendingProposal>,
    election: Option<Instant>,
    scheduled_events: Vec<(Instant, ConsensusEvent)>,
}

impl Consensus {
    pub(super) fn new(servers: usize) -> Self {
        let replica = LogReplica { is_voter: true, ..LogReplica::default() };
        Self {
            replicas: vec![replica; servers],
            known_leaders: vec![None; servers],
            ..Self::default()
        }
    }

    /// Returns the number of key servers in the Raft membership.
    pub(super) fn size(&self) -> usize {
        self.replicas.iter().filter(|it| !it.removed).count()
    }

    /// Removes a key server if all others have stored the whole log, as they have after a committed
    /// membership change. Returns whether it was removed.
    pub(super) fn remove(&mut self, server: usize) -> bool {
        let in_sync = self
            .replicas
            .iter()
            .all(|it| it.removed || (it.is_voter && it.stored == self.log.len()));
        let can_remove = in_sync && self.leader.is_some() && self.size() > 1;
        if can_remove {
            self.replicas[server] = LogReplica { removed: true, ..LogReplica::default() };
        }
        can_remove
    }

    /// Returns the voters connected to `server`, including itself, if they form a majority.
    fn reachable_majority(&self, server: usize) -> Option<Vec<usize>> {
        let reachable: Vec<usize> = (0..self.replicas.len())
            .filter(|other| self.replicas[*other].is_voter && self.links[server][*other])
            .collect();
        (reachable.contains(&server) && reachable.len() * 2 > self.size()).then_some(reachable)
    }

    /// Deposes a leader without a majority, and schedules role changes, elections and replication.
    fn update_leadership(&mut self, now: Instant, rng: &mut Rng) {
        if let Some(leader) = self.leader
            && self.reachable_majority(leader).is_none()
        {
            self.leader = None;
        }
        for server in 0..self.replicas.len() {
            let visible_leader = self.leader.filter(|leader| self.links[*leader][server]);
            let visible_leader = visible_leader.filter(|_| !self.replicas[server].diverged);
            if visible_leader == self.known_leaders[server] {
                continue;
            }
            match visible_leader {
                Some(leader) => {
                    let primary = Some(format!("ks-{leader}"));
                    let notify_at = now + rng.millis_between(0, 400);
                    self.schedule_role_change(
                        notify_at,
                        server,
                        visible_leader,
                        Role::Secondary { primary },
                    );
                }
                // A key server may take up to one lease period to detect that it has lost quorum.
                None => {
                    let detect_at = now + rng.duration_between(Duration::ZERO, LEADER_LEASE);
                    self.schedule_role_change(detect_at, server, visible_leader, Role::NoQuorum);
                }
            }
        }
        let has_majority =
            || (0..self.replicas.len()).any(|server| self.reachable_majority(server).is_some());
        if self.leader.is_none() && self.election.is_none() && has_majority() {
            self.election = Some(now + LEADER_LEASE + rng.millis_between(0, 1_500));
        }
        // Schedule replication to lagging key servers that are connected to the leader.
        if let Some(leader) = self.leader {
            for server in 0..self.replicas.len() {
                let replica = &mut self.replicas[server];
                let behind = replica.committed < self.log.len() || !replica.is_voter;
                if behind && replica.catch_up_at.is_none() && self.links[leader][server] {
                    let max_delay_ms = if rng.chance_per_mille(80) { 1_500 } else { 60 };
                    replica.catch_up_at = Some(now + rng.millis_between(1, max_delay_ms));
                }
            }
        }
    }

    /// Schedules a role change for `server`, replacing any role change not yet delivered to it.
    fn schedule_role_change(
        &mut self,
        at: Instant,
        server: usize,
        known_leader: Option<usize>,
        role: Role,
    ) {
        self.scheduled_events
            .retain(|(_, event)| !matches!(event, ConsensusEvent::RoleChanged(other, ..) if *other == server));
        self.known_leaders[server] = known_leader;
        self.scheduled_events.push((at, ConsensusEvent::RoleChanged(server, role, self.term)));
    }

    fn may_stand(&self, server: usize) -> bool {
        let mut logs = LogComparison::default();
        let own = self.replicas[server];
        for (peer, replica) in self.replicas.iter().enumerate().filter(|(peer, _)| *peer != server)
        {
            let response = match self.links[server][peer] {
                false => PreVote::Silent,
                true if replica.stored > own.stored => PreVote::HasNewerLog,
                true => PreVote::Granted,
            };
            logs.record(response, replica.is_voter);
        }
        // The delay before an election stands for the wait for silent voters.
        own.is_voter
            && self.links[server][server]
            && logs.may_stand(self.size(), |it| it == PreVote::Silent)
    }

    fn elect(&mut self, now: Instant, rng: &mut Rng) -> Option<ConsensusEvent> {
        // The longest log in a majority contains every committed entry, unless disks were restored.
        let candidates: Vec<usize> =
            (0..self.replicas.len()).filter(|server| self.may_stand(*server)).collect();
        if candidates.is_empty() {
            return None;
        }
        let leader = candidates[rng.below(candidates.len())];
        self.leader = Some(leader);
        self.term += 1;
        self.elections += 1;
        let notify_at = now + rng.millis_between(0, 400);
        self.schedule_role_change(notify_at, leader, Some(leader), Role::Primary);
        let mut election = Election::default();
        for voter in self.reachable_majority(leader)? {
            let vote = Vote { granted: true, is_witness: self.voter_states[voter].is_witness };
            election.record_vote(self.term, voter as u64, vote);
        }
        let candidate = Candidate {
            id: leader as u64,
            term: self.term,
            is_witness: self.voter_states[leader].is_witness,
            voters: vec![
                (0..).zip(&self.replicas).filter(|(_, it)| !it.removed).map(|(id, _)| id).collect(),
            ],
        };
        self.verdict = election.verdict(&candidate).unwrap_or_default();
        let length = self.replicas[leader].stored;
        (length < self.log.len()).then(|| self.truncate(length))
    }

    /// Removes the committed entries that the new leader lacks.
    fn truncate(&mut self, length: usize) -> ConsensusEvent {
        self.log.truncate(length);
        for (replica, voter_state) in self.replicas.iter_mut().zip(&self.voter_states) {
            replica.stored = replica.stored.min(length);
            replica.committed = replica.committed.min(length);
            if voter_state.applied > length {
                *replica = LogReplica {
                    diverged: true,
                    removed: replica.removed,
                    ..LogReplica::default()
                };
            }
        }
        ConsensusEvent::Truncated(length)
    }

    pub(super) fn has_pending_proposals(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Queues a proposed command. The result is decided later and may never be reported.
    pub(super) fn propose(
        &mut self,
        now: Instant,
        (proposer, primary_term): (usize, Option<u64>),
        key: CommandKey,
        bytes: Vec<u8>,
        rng: &mut Rng,
    ) {
        self.pending.push_back(PendingProposal {
            due: now + rng.millis_between(1, 25),
            proposer,
            term: self.term,
            primary_term,
            key,
            bytes,
            report_failure: rng.chance_per_mille(700),
        });
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let pending = self.pending.iter().map(|pending| pending.due);
        let event = self.scheduled_events.iter().map(|(due, _)| *due);
        let catch_ups = self.replicas.iter().filter_map(|replica| replica.catch_up_at);
        pending.chain(event).chain(catch_ups).chain(self.election).min()
    }

    /// Processes everything due at `now` and returns the events to deliver to the key servers.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        links: Connectivity,
        voter_states: Vec<VoterState>,
        rng: &mut Rng,
    ) -> Vec<ConsensusEvent> {
        (self.links, self.voter_states) = (links, voter_states);
        let mut events = Vec::new();
        if self.election.take_if(|due| *due <= now).is_some() && self.leader.is_none() {
            events.extend(self.elect(now, rng));
        }
        for pending in std::mem::take(&mut self.pending) {
            if pending.due > now {
                self.pending.push_back(pending);
            } else if let Some(failed) = self.resolve_proposal(now, pending, rng) {
                events.push(failed);
            }
        }
        for server in 0..self.replicas.len() {
            if self.replicas[server].catch_up_at.is_some_and(|due| due <= now) {
                let length = self.log.len();
                let linked = self.leader.is_some_and(|leader| self.links[leader][server]);
                let adds_voters =
                    self.leader.is_some_and(|leader| self.voter_states[leader].accepts_commands);
                let replica = &mut self.replicas[server];
                replica.catch_up_at = None;
                if linked && replica.diverged {
                    events.push(ConsensusEvent::Diverged(server));
                } else if linked && (replica.is_voter || adds_voters) {
                    (replica.stored, replica.committed, replica.is_voter) = (length, length, true);
                    replica.removed = false;
                }
            }
        }
        let due = self.scheduled_events.extract_if(.., |(due, _)| *due <= now);
        events.extend(due.map(|(_, event)| event));
        self.update_leadership(now, rng);
        events
    }

    fn resolve_proposal(
        &mut self,
        now: Instant,
        pending: PendingProposal,
        rng: &mut Rng,
    ) -> Option<ConsensusEvent> {
        let accepting_leader = self
            .leader
            .filter(|leader| self.links[*leader][pending.proposer] && pending.term == self.term);
        let accepting_leader = accepting_leader.filter(|leader| match pending.primary_term {
            Some(term) => term == self.term,
            None => {
                let voter_state = self.voter_states[*leader];
                voter_state.accepts_commands
                    && voter_state.primary_term == Some(self.term)
                    && !self.replicas[pending.proposer].diverged
            }
        });
        let majority = accepting_leader.and_then(|leader| self.reachable_majority(leader));
        let (Some(leader), Some(majority)) = (accepting_leader, majority) else {
            return pending
                .report_failure
                .then_some(ConsensusEvent::ProposalFailed(pending.proposer, pending.key));
        };
        self.log.push(pending.bytes);
        let length = self.log.len();
        // Store the entry on a random subset of the voters that is at least a majority.
        let needed = self.size() / 2 + 1;
        let mut holders: Vec<usize> =
            majority.into_iter().filter(|server| *server != leader).collect();
        while holders.len() + 1 > needed && rng.chance_per_mille(300) {
            holders.remove(rng.below(holders.len()));
        }
        for server in holders.into_iter().chain([leader]) {
            self.replicas[server].stored = length;
        }
        self.replicas[leader].committed = length;
        if rng.chance_per_mille(60) {
            // Simulate a lost response: the command is committed, but the proposer sees a failure.
            self.unacknowledged_commits += 1;
            return Some(ConsensusEvent::ProposalFailed(pending.proposer, pending.key));
        }
        self.update_leadership(now, rng);
        None
    }

    /// Resets the replica of a key server that has lost its disk.
    pub(super) fn reset_replica(&mut self, server: usize) {
        let removed = self.replicas[server].removed;
        self.replicas[server] = LogReplica { removed, ..LogReplica::default() };
    }

    /// Rolls a key server's log back to the earlier state `replica`.
    pub(super) fn restore(&mut self, server: usize, replica: LogReplica) {
        self.replicas[server] = LogReplica { catch_up_at: None, ..replica };
    }
}
