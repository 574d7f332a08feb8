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
use super::member::{Counters, FleetContext, Member, MemberConfig, MemberEvent};
use super::stats::{Failures, Latencies};

/// The maximum number of simulated members. Each needs its own loopback address in 127.16.0.0/12.
pub const MAX_MEMBERS: usize = 1 << 20;
/// The number of file descriptors reserved in addition to the members' sockets.
const RESERVED_FDS: u64 = 256;

pub struct FleetConfig {
    /// The key server addresses. Members are distributed evenly across them.
    pub servers: Vec<SocketAddr>,
    /// The credentials of each member.
    pub credentials: Vec<Credentials>,
    pub key_exchange: KeyExchangeChoice,
    /// The ID of the group that the members join.
    pub group_id: u32,
    /// The maximum number of concurrent registrations.
    pub concurrency: usize,
}

/// Registration statistics for all members.
#[derive(Debug, Clone, Default)]
pub struct RegistrationStats {
    /// The time from the first member's first datagram until the last member received its keys.
    pub elapsed: Duration,
    /// The latency of each successful registration, from the first datagram until the keys arrived.
    pub latencies: Latencies,
    /// Failed registrations, by reason.
    pub failures: Failures,
    /// The number of retransmitted request datagrams.
    pub retransmissions: u64,
    /// The number of duplicate Sender-ID assignments. Any value other than 0 indicates a bug.
    pub duplicate_sender_ids: usize,
    /// The number of distinct traffic key sets among the members. It should be 1, because a group
    /// shares its keys.
    pub key_sets: usize,
}

/// Delivery statistics for one rekey.
#[derive(Debug, Clone, Default)]
pub struct RekeyStats {
    /// The time from the rekey request to the acknowledgement, for each member that accepted the
    /// rekey.
    pub latencies: Latencies,
    /// The number of members that rejected the rekey, by reason.
    pub rejections: Failures,
    /// The number of distinct traffic key sets that members received.
    pub key_sets: usize,
}

/// A set of simulated members, stopped on drop.
pub struct Fleet {
    members: JoinSet<()>,
    reports: mpsc::UnboundedReceiver<MemberEvent>,
    counters: Arc<Counters>,
    permits: Arc<Semaphore>,
    concurrency: usize,
    count: usize,
}

impl Fleet {
    /// Creates the members without starting their registration.
    pub async fn new(config: FleetConfig) -> Result<Self> {
        let count = config.credentials.len();
        ensure!(count <= MAX_MEMBERS, "at most {MAX_MEMBERS} members can be simulated");
        ensure!(!config.servers.is_empty(), "at least one key server address is required");
        raise_open_file_limit(count)?;
        let (reports, received) = mpsc::unbounded_channel();
        let shared = FleetContext {
            permits: Arc::new(Semaphore::new(0)),
            reports,
            counters: Arc::new(Counters::default()),
        };
        let mut members = JoinSet::new();
        for (index, credentials) in config.credentials.into_iter().enumerate() {
            let plan = MemberConfig {
                local: SocketAddr::from((member_address(index)?, 0)),
                server: config.servers[index % config.servers.len()],
                name: member_name(index),
                credentials,
                key_exchange: config.key_exchange,
                group_id: config.group_id,
            };
            members.spawn(Member::new(plan, shared.clone()).await?.run());
        }
        Ok(Self {
            members,
            reports: received,
            counters: shared.counters,
            permits: shared.permits,
            concurrency: config.concurrency.max(1),
            count,
        })
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Starts all registrations and waits up to `timeout` for each to succeed or fail.
    pub async fn register(&mut self, timeout: Duration) -> RegistrationStats {
        let mut stats = RegistrationStats::default();
        let mut latencies = Vec::with_capacity(self.count);
        let mut sender_ids = BTreeSet::new();
        let mut key_sets = BTreeSet::new();
        let started = runtime::clock::now();
        self.permits.add_permits(self.concurrency);
        while latencies.len() + stats.failures.total() < self.count {
            match self.next_event(started + timeout).await {
                Some(MemberEvent::Registered { latency, sender_ids: assigned, keys }) => {
                    latencies.push(latency);
                    key_sets.insert(keys);
                    let duplicates = assigned.into_iter().filter(|id| !sender_ids.insert(*id));
                    stats.duplicate_sender_ids += duplicates.count();
                }
                Some(MemberEvent::Failed(reason)) => stats.failures.add(reason),
                Some(MemberEvent::Rekeyed { .. } | MemberEvent::RekeyRejected(_)) => {}
                None => break,
            }
        }
        stats.elapsed = runtime::clock::now().saturating_duration_since(started);
        for _ in latencies.len() + stats.failures.total()..self.count {
            stats.failures.add("not registered in time".to_owned());
        }
        stats.key_sets = key_sets.len();
        stats.latencies = Latencies::new(latencies);
        stats.retransmissions = self.counters.retransmitted_requests.load(Ordering::Relaxed);
        stats
    }

    /// Returns the number of duplicate rekeys that members have received.
    pub fn duplicate_rekeys(&self) -> u64 {
        self.counters.duplicate_rekeys.load(Ordering::Relaxed)
    }

    /// Waits until `expected` members have processed the rekey requested at `started`, or until
    /// `timeout` has elapsed since then.
    pub async fn wait_for_rekey(
        &mut self,
        started: Instant,
        expected: usize,
        timeout: Duration,
    ) -> RekeyStats {
        let mut stats = RekeyStats::default();
        let mut latencies = Vec::with_capacity(expected);
        let mut key_sets = BTreeSet::new();
        while latencies.len() + stats.rejections.total() < expected {
            match self.next_event(started + timeout).await {
                Some(MemberEvent::Rekeyed { at, keys }) => {
                    latencies.push(at.saturating_duration_since(started));
                    key_sets.insert(keys);
                }
                Some(MemberEvent::RekeyRejected(reason)) => stats.rejections.add(reason),
                Some(MemberEvent::Registered { .. } | MemberEvent::Failed(_)) => {}
                None => break,
            }
        }
        stats.latencies = Latencies::new(latencies);
        stats.key_sets = key_sets.len();
        stats
    }

    /// Returns the next member event, or `None` if none arrives before `deadline`.
    async fn next_event(&mut self, deadline: Instant) -> Option<MemberEvent> {
        let report = tokio::time::timeout_at(deadline.into(), self.reports.recv());
        report.await.ok().flatten()
    }

    /// Stops all members without notifying the key servers, as a power failure would.
    pub async fn abort(mut self) {
        self.members.shutdown().await;
    }
}

/// Returns a member's loopback address. Addresses start at 127.16.0.0 to avoid those used by key
/// servers and tests.
fn member_address(index: usize) -> Result<Ipv4Addr> {
    let first = u32::from(Ipv4Addr::new(127, 16, 0, 0));
    let index = u32::try_from(index)?;
    Ok(Ipv4Addr::from(first + index))
}

/// Raises the soft `RLIMIT_NOFILE` to allow one socket per member. Fails if the hard limit is too
/// low.
pub(super) fn raise_open_file_limit(members: usize) -> Result<()> {
    let required = u64::try_from(members)? + RESERVED_FDS;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft >= required {
        return Ok(());
    }
    ensure!(
        hard >= required,
        "{members} members need {required} open files, but the hard limit is {hard}; raise it with `ulimit -n`"
    );
    setrlimit(Resource::RLIMIT_NOFILE, required, hard)
        .context("failed to raise the open file limit")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_addresses_stay_within_loopback_range() {
        let first = member_address(0).expect("an address");
        let last = member_address(MAX_MEMBERS - 1).expect("an address");
        assert_eq!(first, Ipv4Addr::new(127, 16, 0, 0));
        assert_eq!(last, Ipv4Addr::new(127, 31, 255, 255));
        assert!(first.is_loopback() && last.is_loopback());
    }
}
