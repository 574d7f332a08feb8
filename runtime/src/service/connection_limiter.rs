//! Limits a server's connections and buffered bytes. At a limit, it closes a connection of the
//! client address that uses the most, so that one host cannot starve other clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::task::AbortHandle;

/// Maximum number of connections that are idle or still sending a request. Such connections hold
/// buffers, especially during a TLS handshake.
const MAX_PENDING_CONNECTIONS: usize = 1024;

/// A limiter for a server's connection count and buffer memory. At most 1024 of the connections may
/// be idle or still sending a request.
pub struct ConnectionLimiter {
    max_connections: usize,
    max_bytes: usize,
    buffered_bytes: AtomicUsize,
    connections: Mutex<Vec<TrackedConnection>>,
    /// Connection count that triggers the next scan. A scan removes closed connections and checks
    /// the limits. Below this count, new connections are always admitted.
    rescan_threshold: AtomicUsize,
}

struct TrackedConnection {
    source: IpAddr,
    usage: Arc<ConnectionUsage>,
    task: AbortHandle,
}

/// The request state and buffered byte count of one connection.
#[derive(Debug, Default)]
pub struct ConnectionUsage {
    /// Whether a complete request has been received and is being handled.
    busy: AtomicBool,
    bytes: AtomicUsize,
}

impl ConnectionUsage {
    /// Records that a complete request has been received.
    pub fn mark_busy(&self) {
        self.busy.store(true, Ordering::Relaxed);
    }

    /// Records that the request has finished and the connection is waiting for the next.
    pub fn mark_idle(&self) {
        self.busy.store(false, Ordering::Relaxed);
    }

    fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    fn buffered_bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl ConnectionLimiter {
    /// Creates a limiter. `max_connections` caps the concurrent connections. `max_bytes` caps the
    /// total buffered request data.
    pub fn new(max_connections: usize, max_bytes: usize) -> Self {
        Self {
            max_connections,
            max_bytes,
            buffered_bytes: AtomicUsize::new(0),
            connections: Mutex::default(),
            rescan_threshold: AtomicUsize::new(0),
        }
    }

    fn lock_connections(&self) -> MutexGuard<'_, Vec<TrackedConnection>> {
        crate::lock(&self.connections)
    }

    /// Decides whether to admit a new connection from `source`, evicting another connection if
    /// necessary.
    pub fn admit_connection(&self, source: IpAddr) -> AdmitOutcome {
        let mut connections = self.lock_connections();
        if connections.len() < self.rescan_threshold.load(Ordering::Relaxed) {
            return AdmitOutcome::Admitted;
        }
        connections.retain(|entry| !entry.task.is_finished());
        let pending = connections.iter().filter(|entry| !entry.usage.is_busy()).count();
        let limit = self
            .max_connections
            .min(connections.len() + MAX_PENDING_CONNECTIONS.saturating_sub(pending));
        // Schedule the next scan for when the list has grown by 1/16. Closed connections use memory
        // until a scan removes them.
        self.rescan_threshold
            .store(limit.min(connections.len() + connections.len() / 16), Ordering::Relaxed);
        if connections.len() < limit {
            return AdmitOutcome::Admitted;
        }
        // Prefer to close a connection that is idle or still sending its request. Pick the client
        // with the most such connections, and close its oldest.
        let victim =
            pick_eviction_candidate(&connections, |entry| usize::from(!entry.usage.is_busy()))
                .or_else(|| {
                    // If all connections are busy, evict from the client with the most connections.
                    // That client must have at least two more connections than the new client.
                    let source_count =
                        connections.iter().filter(|entry| entry.source == source).count();
                    let victim = pick_eviction_candidate(&connections, |_| 1)?;
                    let holder = connections.get(victim)?.source;
                    let holder_count =
                        connections.iter().filter(|entry| entry.source == holder).count();
                    (holder_count > source_count + 1).then_some(victim)
                });
        match victim {
            Some(victim) => {
                self.evict_connection(&mut connections, victim);
                AdmitOutcome::EvictedOther
            }
            None => AdmitOutcome::Rejected,
        }
    }

    /// Starts tracking a connection that `task` serves.
    pub fn register_connection(
        &self,
        source: IpAddr,
        usage: Arc<ConnectionUsage>,
        task: AbortHandle,
    ) {
        self.lock_connections().push(TrackedConnection { source, usage, task });
    }

    /// Reserves buffer space for incoming request data.
    ///
    /// If the buffer is full, aborts the largest request of the client that uses the most space.
    /// Returns `false` if that is the caller's own request, which the caller must then abort.
    pub fn reserve_bytes(&self, usage: &Arc<ConnectionUsage>, bytes: usize) -> bool {
        usage.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut total = self.buffered_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        while total > self.max_bytes {
            let mut connections = self.lock_connections();
            let Some(source) =
                pick_eviction_candidate(&connections, |entry| entry.usage.buffered_bytes())
                    .and_then(|entry| Some(connections.get(entry)?.source))
            else {
                return false;
            };
            let largest = connections
                .iter()
                .enumerate()
                .filter(|(_, entry)| entry.source == source)
                .max_by_key(|(_, entry)| entry.usage.buffered_bytes())
                .map(|(entry, _)| entry);
            match largest {
                Some(entry)
                    if connections.get(entry).is_some_and(|it| !Arc::ptr_eq(&it.usage, usage)) =>
                {
                    self.evict_connection(&mut connections, entry);
                }
                _ => return false,
            }
            total = self.buffered_bytes.load(Ordering::Relaxed);
        }
        true
    }

    /// Releases all bytes reserved by a connection.
    pub fn release_bytes(&self, usage: &ConnectionUsage) {
        let bytes = usage.bytes.swap(0, Ordering::Relaxed);
        self.buffered_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn evict_connection(&self, connections: &mut Vec<TrackedConnection>, entry: usize) {
        let entry = connections.remove(entry);
        entry.task.abort();
        self.release_bytes(&entry.usage);
    }
}

/// The result of checking a new connection against the connection limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdmitOutcome {
    Admitted,
    /// The connection was admitted after another connection was evicted.
    EvictedOther,
    Rejected,
}

/// Picks a connection to evict and returns its index in `connections`.
///
/// Finds the client address with the highest total `weight`, and picks its oldest connection. If
/// several addresses tie, picks the oldest of all their connections. Ignores connections with zero
/// weight.
fn pick_eviction_candidate(
    connections: &[TrackedConnection],
    weight: impl Fn(&TrackedConnection) -> usize,
) -> Option<usize> {
    let mut totals: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for entry in connections {
        *totals.entry(entry.source).or_default() += weight(entry);
    }
    let candidates = connections.iter().enumerate().filter(|(_, it)| weight(it) > 0);
    candidates
        // Iterate in reverse, so that the oldest connection wins a tie. `max_by_key` returns the
        // last maximum.
        .rev()
        .max_by_key(|(_, entry)| totals.get(&entry.source).copied())
        .map(|(entry, _)| entry)
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, host])
    }

    /// Builds a full limiter with one connection for each `(host, is_busy)` pair.
    fn full_limiter(tasks: &mut JoinSet<()>, hosts: &[(u8, bool)]) -> ConnectionLimiter {
        let limiter = ConnectionLimiter::new(hosts.len(), 1 << 20);
        for (host, busy) in hosts {
            let usage = Arc::<ConnectionUsage>::default();
            usage.busy.store(*busy, Ordering::Relaxed);
            let task = tasks.spawn(std::future::pending::<()>());
            limiter.register_connection(address(*host), usage, task);
        }
        limiter
    }

    fn remaining_sources(limiter: &ConnectionLimiter) -> Vec<IpAddr> {
        limiter.lock_connections().iter().map(|entry| entry.source).collect()
    }

    #[tokio::test]
    async fn evicts_busy_connection_for_address_with_fewer() {
        let mut tasks = JoinSet::new();
        let busy = [(2, true), (3, true), (3, true), (3, true)];
        let limiter = full_limiter(&mut tasks, &busy);
        assert_eq!(
            limiter.admit_connection(address(3)),
            AdmitOutcome::Rejected,
            "this address already has the most connections"
        );
        assert_eq!(limiter.admit_connection(address(4)), AdmitOutcome::EvictedOther);
        assert_eq!(remaining_sources(&limiter), [2, 3, 3].map(address));
        assert_eq!(limiter.admit_connection(address(4)), AdmitOutcome::Admitted);
    }

    #[tokio::test]
    async fn evicts_partial_request_before_busy_connection() {
        let mut tasks = JoinSet::new();
        let limiter = full_limiter(&mut tasks, &[(3, true), (3, true), (3, true), (2, false)]);
        assert_eq!(limiter.admit_connection(address(3)), AdmitOutcome::EvictedOther);
        assert_eq!(remaining_sources(&limiter), [3, 3, 3].map(address));
    }

    #[tokio::test]
    async fn evicts_largest_request_of_address_buffering_most_bytes() {
        let mut tasks = JoinSet::new();
        let mut limiter = full_limiter(&mut tasks, &[(2, false), (3, false), (3, false)]);
        limiter.max_bytes = 100;
        let usages: Vec<_> = {
            let connections = limiter.lock_connections();
            connections.iter().map(|entry| Arc::clone(&entry.usage)).collect()
        };
        assert!(limiter.reserve_bytes(&usages[0], 40));
        assert!(limiter.reserve_bytes(&usages[1], 20));
        assert!(limiter.reserve_bytes(&usages[2], 40));
        assert!(limiter.reserve_bytes(&usages[0], 5), "another request is evicted");
        assert_eq!(remaining_sources(&limiter), [2, 3].map(address));
        assert!(!limiter.reserve_bytes(&usages[0], 50), "this request is now the largest");
        limiter.release_bytes(&usages[0]);
        assert_eq!(limiter.buffered_bytes.load(Ordering::Relaxed), 20);
    }
}
