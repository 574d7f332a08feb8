//! Manages all simulated members of a load test.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::proposal::KeyExchangeChoice;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::credentials::member_name;
use super::member::{Counters, Member, Plan, Report, Shared};
use super::stats::{Failures, Times};

/// The maximum number of simulated members. Each needs its own loopback address in 127.16.0.0/12.
pub const MOST_MEMBERS: usize = 1 << 20;
/// The number of file descriptors reserved in addition to the members' sockets.
const OTHER_FILES: u64 = 256;

pub struct Orders {
    /// The key server addresses. Members are distributed evenly across them.
    pub servers: Vec<SocketAddr>,
    /// The credentials of each member.
    pub credentials: Vec<Credentials>,
    pub key_exchange: KeyExchangeChoice,
    /// The ID of the group that the members join.
    pub group_id: u32,
    /// The maximum number of concurrent registrations.
    pub parallel: usize,
}

/// Registration statistics for all members.
#[derive(Debug, Clone, Default)]
pub struct Registrations {
    /// The time from the first member's first datagram until the last member received its keys.
    pub elapsed: Duration,
    /// The latency of each successful registration, from the first datagram until the keys arrived.
    pub times: Times,
    /// Failed registrations, by reason.
    pub failures: Failures,
    /// The number of retransmitted request datagrams.
    pub repeated: u64,
    /// The number of duplicate Sender-ID assignments. Any value other than 0 indicates a bug.
    pub shared_sender_ids: usize,
    /// The number of distinct traffic key sets among the members. It should be 1, because a group
    /// shares its keys.
    pub key_sets: usize,
}

/// Delivery statistics for one rekey.
#[derive(Debug, Clone, Default)]
pub struct Rekeyed {
    /// The time from the rekey request to the acknowledgement, for each member that accepted the
    /// rekey.
    pub times: Times,
    /// The number of members that rejected the rekey, by reason.
    pub refused: Failures,
    /// The number of distinct traffic key sets that members received.
    pub key_sets: usize,
}

/// A set of simulated members, stopped on drop.
pub struct Fleet {
    members: JoinSet<()>,
    reports: mpsc::UnboundedReceiver<Report>,
    counters: Arc<Counters>,
    permits: Arc<Semaphore>,
    parallel: usize,
    count: usize,
}

impl Fleet {
    /// Creates the members without starting their registration.
    pub async fn new(orders: Orders) -> Result<Self> {
        let count = orders.credentials.len();
        ensure!(
            count <= MOST_MEMBERS,
            "at most {MOST_MEMBERS} members can be simulated"
        );
        ensure!(
            !orders.servers.is_empty(),
            "at least one key server address is required"
        );
        allow_files(count)?;
        let (reports, received) = mpsc::unbounded_channel();
        let shared = Shared {
            permits: Arc::new(Semaphore::new(0)),
            reports,
            counters: Arc::new(Counters::default()),
        };
        let mut members = JoinSet::new();
        for (index, credentials) in orders.credentials.into_iter().enumerate() {
            let plan = Plan {
                local: SocketAddr::from((address(index)?, 0)),
                server: orders.servers[index % orders.servers.len()],
                name: member_name(index),
                credentials,
                key_exchange: orders.key_exchange,
                group_id: orders.group_id,
            };
            members.spawn(Member::new(plan, shared.clone()).await?.live());
        }
        Ok(Self {
            members,
            reports: received,
            counters: shared.counters,
            permits: shared.permits,
            parallel: orders.parallel.max(1),
            count,
        })
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Starts all registrations and waits up to `timeout` for each to succeed or fail.
    pub async fn register(&mut self, limit: Duration) -> Registrations {
        let mut told = Registrations::default();
        let (mut times, mut sender_ids) = (Vec::with_capacity(self.count), BTreeSet::new());
        let mut key_sets = BTreeSet::new();
        let began = runtime::clock::now();
        self.permits.add_permits(self.parallel);
        while times.len() + told.failures.total() < self.count {
            match self.next(began + limit).await {
                Some(Report::Registered {
                    took,
                    sender_ids: own,
                    keys,
                }) => {
                    times.push(took);
                    key_sets.insert(keys);
                    let shared = own.into_iter().filter(|id| !sender_ids.insert(*id));
                    told.shared_sender_ids += shared.count();
                }
                Some(Report::Failed(reason)) => told.failures.add(reason),
                Some(Report::Rekeyed { .. } | Report::RefusedRekey(_)) => {}
                None => break,
            }
        }
        told.elapsed = runtime::clock::now().saturating_duration_since(began);
        for _ in times.len() + told.failures.total()..self.count {
            told.failures.add("not registered in time".to_owned());
        }
        told.key_sets = key_sets.len();
        told.times = Times::new(times);
        told.repeated = self.counters.repeated_requests.load(Ordering::Relaxed);
        told
    }

    /// Returns the number of duplicate rekeys that members have received.
    pub fn copies(&self) -> u64 {
        self.counters.repeated_rekeys.load(Ordering::Relaxed)
    }

    /// Waits until `expected` members have processed the rekey requested at `started`, or until
    /// `timeout` has elapsed since then.
    pub async fn rekeyed(&mut self, began: Instant, wanted: usize, limit: Duration) -> Rekeyed {
        let mut told = Rekeyed::default();
        let (mut times, mut key_sets) = (Vec::with_capacity(wanted), BTreeSet::new());
        while times.len() + told.refused.total() < wanted {
            match self.next(began + limit).await {
                Some(Report::Rekeyed { at, keys }) => {
                    times.push(at.saturating_duration_since(began));
                    key_sets.insert(keys);
                }
                Some(Report::RefusedRekey(reason)) => told.refused.add(reason),
                Some(Report::Registered { .. } | Report::Failed(_)) => {}
                None => break,
            }
        }
        told.times = Times::new(times);
        told.key_sets = key_sets.len();
        told
    }

    /// Returns the next member event, or `None` if none arrives before `deadline`.
    async fn next(&mut self, deadline: Instant) -> Option<Report> {
        let report = tokio::time::timeout_at(deadline.into(), self.reports.recv());
        report.await.ok().flatten()
    }

    /// Stops all members without notifying the key servers, as a power failure would.
    pub async fn end(mut self) {
        self.members.shutdown().await;
    }
}

/// Returns a member's loopback address. Addresses start at 127.16.0.0 to avoid those used by key
/// servers and tests.
fn address(index: usize) -> Result<Ipv4Addr> {
    let first = u32::from(Ipv4Addr::new(127, 16, 0, 0));
    let index = u32::try_from(index)?;
    Ok(Ipv4Addr::from(first + index))
}

/// Raises the soft `RLIMIT_NOFILE` to allow one socket per member. Fails if the hard limit is too
/// low.
fn allow_files(members: usize) -> Result<()> {
    let wanted = u64::try_from(members)? + OTHER_FILES;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft >= wanted {
        return Ok(());
    }
    ensure!(
        hard >= wanted,
        "{members} members need {wanted} open files, but the hard limit is {hard}; raise it with `ulimit -n`"
    );
    setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).context("failed to raise the open file limit")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_has_an_address_of_its_own_on_the_loopback_interface() {
        let first = address(0).expect("an address");
        let last = address(MOST_MEMBERS - 1).expect("an address");
        assert_eq!(first, Ipv4Addr::new(127, 16, 0, 0));
        assert_eq!(last, Ipv4Addr::new(127, 31, 255, 255));
        assert!(first.is_loopback() && last.is_loopback());
    }
}
