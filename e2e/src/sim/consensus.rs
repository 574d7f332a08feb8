//! A consensus without its protocol: it orders commands, keeps what a majority has, and makes everything happen that
//! its users must be able to bear: late answers, answers that never come, leaders that do not know that they are none.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keyserver_core::cooperation::in_every_majority;
use keyserver_core::server::Role;
use keyserver_core::state::command::CommandKey;

use super::chance::Chance;

/// How long a leader without a majority still believes in itself, at most.
const LEASE: Duration = Duration::from_millis(1_500);

/// Whether two key servers run and speak with each other both ways, for every pair.
pub(super) type Links = Vec<Vec<bool>>;

/// The state of a key server that elections and proposals depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    /// Whether it is a witness in an election.
    pub(super) current: bool,
    /// The term in which it believes to be the primary.
    pub(super) primary_in: Option<u64>,
    /// Whether it lets commands of secondaries into the log.
    pub(super) accepts_commands: bool,
    /// Entries that it has applied.
    pub(super) applied: usize,
}

/// A command that is to be committed.
struct Pending {
    due: Instant,
    proposer: usize,
    term: u64,
    /// The term in which the proposer believed to be the primary.
    primary_in: Option<u64>,
    key: CommandKey,
    octets: Vec<u8>,
    /// Whether the proposer is told when it fails.
    told: bool,
}

/// What one key server has of the log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Copy {
    /// Entries on its disk.
    pub(super) stored: usize,
    /// Entries it knows to be committed and may apply.
    pub(super) known: usize,
    /// Whether it counts: not while its disk is new and it is catching up.
    pub(super) votes: bool,
    /// Whether it has applied entries that restored key servers removed from the log.
    pub(super) diverged: bool,
    /// When it learns more.
    learns: Option<Instant>,
}

/// Something a key server is to be told.
pub(super) enum News {
    Role(usize, Role, u64),
    Failed(usize, CommandKey),
    /// Restored key servers elected a leader that has only this many entries.
    Truncated(usize),
    /// This key server has heard from a leader whose log contradicts its own.
    Diverged(usize),
}

/// The log, its copies, and who leads.
#[derive(Default)]
pub(super) struct Consensus {
    pub(super) log: Vec<Vec<u8>>,
    pub(super) copies: Vec<Copy>,
    pub(super) leader: Option<usize>,
    /// Whom each key server was told to lead; nobody where no quorum is reached.
    followed: Vec<Option<usize>>,
    pub(super) term: u64,
    /// Whether enough witnesses took part in the last election.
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

    /// The voters that `one` speaks with both ways, itself among them, when they are a majority.
    fn majority(&self, one: usize) -> Option<Vec<usize>> {
        let with: Vec<usize> = (0..self.copies.len())
            .filter(|other| self.copies[*other].votes && self.links[one][*other])
            .collect();
        (with.contains(&one) && with.len() * 2 > self.copies.len()).then_some(with)
    }

    /// Looks at who leads.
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
                // It may not notice for a while.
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
        // Who is linked with the leader learns what is committed.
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

    /// Tells a key server what it is; what it has not heard yet counts no more.
    fn tell(&mut self, at: Instant, one: usize, followed: Option<usize>, role: Role) {
        self.news
            .retain(|(_, news)| !matches!(news, News::Role(other, ..) if *other == one));
        self.followed[one] = followed;
        self.news.push((at, News::Role(one, role, self.term)));
    }

    fn elect(&mut self, now: Instant, chance: &mut Chance) -> Option<News> {
        // Whoever has the most among a majority has everything that was committed, unless disks were restored.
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

    /// Takes a command in. Whether it comes into the log shows later, if ever.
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

    /// Does what is due; what key servers are to be told.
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
        // At least a majority has it; who else does is chance.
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
            // The answer is lost: the proposer believes that it failed.
            self.unknown += 1;
            return Some(News::Failed(pending.proposer, pending.key));
        }
        self.observe(now, chance);
        None
    }

    /// A key server's disk is new and empty.
    pub(super) fn disk_lost(&mut self, one: usize) {
        self.copies[one] = Copy::default();
    }

    /// Puts a key server's log back to `copy`, from an earlier time.
    pub(super) fn restore(&mut self, one: usize, copy: Copy) {
        self.copies[one] = Copy {
            learns: None,
            ..copy
        };
    }
}
