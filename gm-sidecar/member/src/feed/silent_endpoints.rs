//! Sends the retransmission of an unanswered TCP connection attempt to another endpoint.
//!
//! This applies to endpoints that have been removed. A sidecar has no access to the API server, so
//! while its feed is stale, it also skips endpoints that do not respond.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use gm_core::ip::protocol;
use gm_firewall::conntrack::ConntrackEntry;
use runtime::{clock, log_event};
use tokio::time::sleep;

use super::Feed;
use super::stuck_attempts::{
    abort_attempts_to_unreachable_hosts, abort_exhausted_attempts, keep_if_accepting,
};
use crate::kernel::netfilter::conntrack::{self};
use crate::{messages, run_blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval for testing whether a skipped endpoint accepts connections again, and for finding
/// attempts to removed endpoints.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Feed {
    /// Redirects or aborts the connection attempts that cannot succeed. Never returns.
    pub(crate) async fn watch_connection_attempts(self) {
        let mut retransmissions = count_syn_retransmissions();
        let mut has_attempts = false;
        loop {
            sleep(RECHECK_INTERVAL).await;
            let count = count_syn_retransmissions();
            if std::mem::replace(&mut retransmissions, count) != count || has_attempts {
                let feed = self.clone();
                has_attempts =
                    run_blocking(move || feed.forget_attempts_to_removed_endpoints()).await;
                let exhausted = abort_exhausted_attempts().await;
                let unreachable = abort_attempts_to_unreachable_hosts().await;
                match exhausted.and(unreachable) {
                    Ok(has_encrypted_attempts) => has_attempts |= has_encrypted_attempts,
                    Err(error) => tracing::debug!(%error, "cannot abort connection attempts"),
                }
            }
        }
    }

    /// Returns whether the pod had unanswered attempts.
    pub(super) fn forget_attempts_to_removed_endpoints(&self) -> bool {
        let has_attempts = Cell::new(false);
        let is_removed = |entry: &ConntrackEntry| {
            let (_, endpoint) = unanswered_attempt(entry)?;
            has_attempts.set(true);
            let service = (entry.original.destination?, entry.original.destination_port?);
            Some(!self.lock_state().feed.tcp_endpoints(service.into())?.contains(&endpoint))
        };
        if let Err(error) = conntrack::delete_matching(|it| is_removed(it) == Some(true)) {
            tracing::debug!(%error, "cannot redirect the pod's connection attempts");
        }
        has_attempts.get()
    }

    /// Never returns.
    pub(crate) async fn skip_silent_endpoints(self) {
        loop {
            self.wait_until(|feed| feed.stale_since().is_some()).await;
            tokio::select! {
                () = self.wait_until(|feed| feed.stale_since().is_none()) => {}
                () = self.find_silent_endpoints() => {}
                () = self.recheck_silent_endpoints() => {}
            }
            self.change_silent_endpoints(BTreeSet::clear);
        }
    }

    async fn find_silent_endpoints(&self) {
        let mut retransmissions = count_syn_retransmissions();
        loop {
            sleep(POLL_INTERVAL).await;
            // Reading conntrack is costly, because the kernel walks the entries of all pods.
            let count = count_syn_retransmissions();
            if std::mem::replace(&mut retransmissions, count) == count {
                continue;
            }
            let before = run_blocking(list_unanswered_attempts).await;
            sleep(POLL_INTERVAL).await;
            let unanswered = &before & &run_blocking(list_unanswered_attempts).await;
            let silent: BTreeSet<_> = unanswered.iter().map(|(_, endpoint)| *endpoint).collect();
            if silent.is_empty() {
                continue;
            }
            if self.change_silent_endpoints(|it| it.extend(&silent)) {
                log_event!(&messages::ENDPOINTS_SKIPPED, endpoints = ?silent);
            }
            // Without its entry, the next retransmission is translated again.
            if self.flush().await.is_ok() {
                let _ = run_blocking(move || {
                    conntrack::delete_matching(|entry| {
                        unanswered_attempt(entry).is_some_and(|(_, it)| silent.contains(&it))
                    })
                })
                .await;
            }
        }
    }

    async fn recheck_silent_endpoints(&self) {
        loop {
            sleep(RECHECK_INTERVAL).await;
            let silent = self.read(|feed| feed.silent_endpoints().clone());
            join_all(silent.into_iter().map(async |endpoint| {
                if keep_if_accepting(endpoint).await.is_some() {
                    self.change_silent_endpoints(|it| _ = it.remove(&endpoint));
                }
            }))
            .await;
        }
    }

    /// Returns whether the set has changed.
    fn change_silent_endpoints(&self, change: impl FnOnce(&mut BTreeSet<SocketAddr>)) -> bool {
        self.update(|state| state.feed.change_silent_endpoints(change, clock::now()))
    }
}

/// Returns the client's port and the endpoint of an unanswered connection attempt to a Service.
fn unanswered_attempt(entry: &ConntrackEntry) -> Option<(u16, SocketAddr)> {
    let original = &entry.original;
    let reply = &entry.reply;
    let is_unanswered = original.protocol == Some(protocol::TCP)
        && !entry.has_seen_reply
        && reply.source != original.destination;
    let endpoint = SocketAddr::new(reply.source?, reply.source_port?);
    is_unanswered.then_some((original.source_port?, endpoint))
}

fn list_unanswered_attempts() -> BTreeSet<(u16, SocketAddr)> {
    let mut attempts = BTreeSet::new();
    if let Err(error) = conntrack::for_each(|it| attempts.extend(unanswered_attempt(&it))) {
        tracing::debug!(%error, "cannot read the pod's connection attempts");
    }
    attempts
}

/// Reads the pod's `TCPSynRetrans` counter.
fn count_syn_retransmissions() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/thread-self/net/netstat").ok()?;
    let mut lines = text.lines().filter(|it| it.starts_with("TcpExt:"));
    let mut fields = lines.next()?.split(' ').zip(lines.next()?.split(' '));
    fields.find(|(name, _)| *name == "TCPSynRetrans")?.1.parse().ok()
}
