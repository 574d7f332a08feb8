//! An abstract model of Raft that exchanges no messages.
//!
//! It orders commands and keeps those stored by a majority. It also produces the failures that key
//! servers must tolerate: delayed responses, lost responses and stale leaders.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keyserver_core::leadership::in_every_majority;
use keyserver_core::server::Role;
use keyserver_core::state::command::CommandKey;

use super::rng::Chance;

/// The maximum time for which a leader that has lost its majority keeps acting as leader.
const LEASE: Duration = Duration::from_millis(1_500);

/// A matrix that records, for each pair of key servers, whether both are running and can reach each
/// other.
pub(super) type Links = Vec<Vec<bool>>;

/// The state of a key server that elections and proposals depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    /// Whether the key server's state is known to be current, which makes it a witness in
    /// elections.
    pub(super) current: bool,
    /// The term in which the key server considers itself primary, if any.
    pub(super) primary_in: Option<u64>,
    /// Whether the key server accepts commands proposed by secondaries.
    pub(super) accepts_commands: bool,
    /// The number of log entries that the key server has applied.
    pub(super) applied: usize,
}

/// A proposed command that is not yet committed.
struct Pending {
    due: Instant,
    proposer: usize,
    term: u64,
    /// The term in which the proposer considered itself primary, if any.
    primary_in: Option<u64>,
    key: CommandKey,
    octets: Vec<u8>,
    /// Whether the proposer is notified if the proposal fails.
    told: bool,
}

/// The replication state of one key server's log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Copy {
    /// The number of entries on the key server's disk.
    pub(super) stored: usize,
    /// The number of entries that the key server knows are committed and may apply.
    pub(super) known: usize,
    /// Whether the key server is a voter. It is not while catching up with an empty disk.
    pub(super) votes: bool,
    /// Whether the key server has applied entries that a restore removed from the log.
    pub(super) diverged: bool,
    /// The time at which this replica next catches up with the leader.
    learns: Option<Instant>,
}

/// A notification from the consensus model to a key server.
pub(super) enum News {
    Role(usize, Role, u64),
    Failed(usize, CommandKey),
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
    pub(super) copies: Vec<Copy>,
    pub(super) leader: Option<usize>,
    /// The leader last announced to each key server, or `None` if that key server has no quorum.
    followed: Vec<Option<usize>>,
    pub(super) term: u64,
    /// Whether enough witnesses (key servers with current state) voted in the last election.
    pub(super) witnessed: bool,
    pub(super) elections: u64,
    pub(super) unknown: u64,
    links: Links,
    standings: Vec<Standing>,
    pending: VecDeque<Pending>,
    election: Option<Instant>,
    news: Vec<(Instant, News)>,
}

impl Consensus {
    pub(super) fn new(servers: usize) -> Self {
        let copy = Copy {
            votes: true,
            ..Copy::default()
        };
        Self {
            copies: vec![copy; servers],
            followed: vec![None; servers],
            ..Self::default()
        }
    }

    /// Returns the voters connected to `server`, including itself, if they form a majority.
    fn majority(&self, one: usize) -> Option<Vec<usize>> {
        let with: Vec<usize> = (0..self.copies.len())
            .filter(|other| self.copies[*other].votes && self.links[one][*other])
            .collect();
        (with.contains(&one) && with.len() * 2 > self.copies.len()).then_some(with)
    }

    /// Deposes a leader without a majority, and schedules role changes, elections and replication.
    fn observe(&mut self, now: Instant, chance: &mut Chance) {
        if let Some(leader) = self.leader
            && self.majority(leader).is_none()
        {
            self.leader = None;
        }
        for one in 0..self.copies.len() {
            let heard = self.leader.filter(|leader| self.links[*leader][one]);
            let heard = heard.filter(|_| !self.copies[one].diverged);
            if heard == self.followed[one] {
                continue;
            }
            match heard {
                Some(leader) => {
                    let primary = Some(format!("ks-{leader}"));
                    let told = now + chance.millis(0, 400);
                    self.tell(told, one, heard, Role::Secondary { primary });
                }
                // A key server may take up to one lease period to detect that it has lost quorum.
                None => {
                    let notices = now + chance.between(Duration::ZERO, LEASE);
                    self.tell(notices, one, heard, Role::NoQuorum);
                }
            }
        }
        let possible = || (0..self.copies.len()).any(|one| self.majority(one).is_some());
        if self.leader.is_none() && self.election.is_none() && possible() {
            self.election = Some(now + LEASE + chance.millis(0, 1_500));
        }
        // Schedule replication to lagging key servers that are connected to the leader.
        if let Some(leader) = self.leader {
            for one in 0..self.copies.len() {
                let copy = &mut self.copies[one];
                let behind = copy.known < self.log.len() || !copy.votes;
                if behind && copy.learns.is_none() && self.links[leader][one] {
                    let slow = if chance.per_mille(80) { 1_500 } else { 60 };
                    copy.learns = Some(now + chance.millis(1, slow));
                }
            }
        }
    }

    /// Schedules a role change for `server`, replacing any role change not yet delivered to it.
    fn tell(&mut self, at: Instant, one: usize, followed: Option<usize>, role: Role) {
        self.news
            .retain(|(_, news)| !matches!(news, News::Role(other, ..) if *other == one));
        self.followed[one] = followed;
        self.news.push((at, News::Role(one, role, self.term)));
    }

    fn elect(&mut self, now: Instant, chance: &mut Chance) -> Option<News> {
        // The longest log in a majority contains every committed entry, unless disks were restored.
        let candidates: Vec<usize> = (0..self.copies.len())
            .filter(|one| {
                let with = self.majority(*one);
                let stored = with.iter().flatten().map(|it| self.copies[*it].stored);
                stored.max() == Some(self.copies[*one].stored)
            })
            .collect();
        if candidates.is_empty() {
            return None;
        }
        let leader = candidates[chance.below(candidates.len())];
        self.leader = Some(leader);
        self.term += 1;
        self.elections += 1;
        let told = now + chance.millis(0, 400);
        self.tell(told, leader, Some(leader), Role::Primary);
        let voters = self.majority(leader)?.into_iter();
        let witnesses = voters.filter(|one| self.standings[*one].current);
        self.witnessed = in_every_majority(witnesses.count(), self.copies.len());
        let length = self.copies[leader].stored;
        (length < self.log.len()).then(|| self.truncate(length))
    }

    /// Removes the committed entries that the new leader lacks.
    fn truncate(&mut self, length: usize) -> News {
        self.log.truncate(length);
        for (copy, standing) in self.copies.iter_mut().zip(&self.standings) {
            copy.stored = copy.stored.min(length);
            copy.known = copy.known.min(length);
            if standing.applied > length {
                *copy = Copy {
                    diverged: true,
                    ..Copy::default()
                };
            }
        }
        News::Truncated(length)
    }

    /// Queues a proposed command. The result is decided later and may never be reported.
    pub(super) fn propose(
        &mut self,
        now: Instant,
        (proposer, primary_in): (usize, Option<u64>),
        key: CommandKey,
        octets: Vec<u8>,
        chance: &mut Chance,
    ) {
        self.pending.push_back(Pending {
            due: now + chance.millis(1, 25),
            proposer,
            term: self.term,
            primary_in,
            key,
            octets,
            told: chance.per_mille(700),
        });
    }

    pub(super) fn due(&self) -> Option<Instant> {
        let pending = self.pending.iter().map(|pending| pending.due);
        let news = self.news.iter().map(|(due, _)| *due);
        let learns = self.copies.iter().filter_map(|copy| copy.learns);
        pending.chain(news).chain(learns).chain(self.election).min()
    }

    /// Processes everything due at `now` and returns the events to deliver to the key servers.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        links: Links,
        standings: Vec<Standing>,
        chance: &mut Chance,
    ) -> Vec<News> {
        (self.links, self.standings) = (links, standings);
        let mut told = Vec::new();
        if self.election.take_if(|due| *due <= now).is_some() && self.leader.is_none() {
            told.extend(self.elect(now, chance));
        }
        for pending in std::mem::take(&mut self.pending) {
            if pending.due > now {
                self.pending.push_back(pending);
            } else if let Some(failed) = self.decide(now, pending, chance) {
                told.push(failed);
            }
        }
        for one in 0..self.copies.len() {
            if self.copies[one].learns.is_some_and(|due| due <= now) {
                let length = self.log.len();
                let linked = self.leader.is_some_and(|leader| self.links[leader][one]);
                let copy = &mut self.copies[one];
                copy.learns = None;
                if linked && copy.diverged {
                    told.push(News::Diverged(one));
                } else if linked {
                    (copy.stored, copy.known, copy.votes) = (length, length, true);
                }
            }
        }
        let due = self.news.extract_if(.., |(due, _)| *due <= now);
        told.extend(due.map(|(_, news)| news));
        self.observe(now, chance);
        told
    }

    fn decide(&mut self, now: Instant, pending: Pending, chance: &mut Chance) -> Option<News> {
        let leads = self
            .leader
            .filter(|leader| self.links[*leader][pending.proposer] && pending.term == self.term);
        let leads = leads.filter(|leader| match pending.primary_in {
            Some(term) => term == self.term,
            None => {
                let standing = self.standings[*leader];
                standing.accepts_commands
                    && standing.primary_in == Some(self.term)
                    && !self.copies[pending.proposer].diverged
            }
        });
        let majority = leads.and_then(|leader| self.majority(leader));
        let (Some(leader), Some(majority)) = (leads, majority) else {
            return pending
                .told
                .then_some(News::Failed(pending.proposer, pending.key));
        };
        self.log.push(pending.octets);
        let length = self.log.len();
        // Store the entry on a random subset of the voters that is at least a majority.
        let needed = self.copies.len() / 2 + 1;
        let mut holders: Vec<usize> = majority.into_iter().filter(|one| *one != leader).collect();
        while holders.len() + 1 > needed && chance.per_mille(300) {
            holders.remove(chance.below(holders.len()));
        }
        for one in holders.into_iter().chain([leader]) {
            self.copies[one].stored = length;
        }
        self.copies[leader].known = length;
        if chance.per_mille(60) {
            // Simulate a lost response: the command is committed, but the proposer sees a failure.
            self.unknown += 1;
            return Some(News::Failed(pending.proposer, pending.key));
        }
        self.observe(now, chance);
        None
    }

    /// Resets the replica of a key server that has lost its disk.
    pub(super) fn disk_lost(&mut self, one: usize) {
        self.copies[one] = Copy::default();
    }

    /// Rolls a key server's log back to the earlier state `replica`.
    pub(super) fn restore(&mut self, one: usize, copy: Copy) {
        self.copies[one] = Copy {
            learns: None,
            ..copy
        };
    }
}
