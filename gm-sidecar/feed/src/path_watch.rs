//! Notices dead paths: probes the members that this one sends to and hears nothing from (ADR 33).

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::PathReport;

use crate::traffic_report::SOURCE_PORTS;

/// Time after a peer's last packet in which a packet to it needs no response, like a final ACK.
const TRAILING_TIME: Duration = Duration::from_secs(2);
/// Time for which a response may be on its way before probes start.
const RESPONSE_TIME: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which a path that has passed its probes is not probed again, as under a one-way flow.
const PROBE_PAUSE: Duration = Duration::from_secs(15);
/// Time for which small probes that have passed show that a path is not dead.
const SMALL_PROBE_VALIDITY: Duration = Duration::from_secs(10);
/// Number of peers that are probed at the same time.
const MAX_PROBED_PEERS: usize = 32;

/// The index of the last probe of a round. It follows a small one from each source port, and fills
/// the MTU.
pub const LARGE_PROBE: u8 = SOURCE_PORTS;

/// The encrypted traffic with one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Activity {
    /// The time of the last packet in either direction.
    pub(crate) last_packet: Instant,
    /// Whether a packet has arrived since the last observation.
    pub(crate) is_heard: bool,
}

#[derive(Clone, Copy, Debug)]
enum Path {
    /// Packets until this time need no probe.
    Working {
        until: Instant,
    },
    Silent {
        since: Instant,
    },
    /// The outer source ports before `port` have passed.
    Probing {
        since: Instant,
        port: u8,
        next_probe: Instant,
        /// When all source ports last passed.
        small_passed_at: Option<Instant>,
    },
}

#[derive(Debug, Default)]
pub(crate) struct PathWatch {
    paths: BTreeMap<IpAddr, Path>,
    /// Since when this member can send probes and respond to them.
    started_at: Option<Instant>,
}

impl PathWatch {
    /// `active` has the peers whose flows the kernel still counts. The others are forgotten.
    pub(crate) fn observe(&mut self, active: &BTreeMap<IpAddr, Activity>, now: Instant) {
        let started_at = *self.started_at.get_or_insert(now);
        self.paths.retain(|peer, _| active.contains_key(peer));
        for (peer, activity) in active {
            let path = self.paths.entry(*peer).or_insert(Path::Working { until: started_at });
            *path = match *path {
                // What was heard is the response to an earlier port's probe.
                Path::Probing { port: 1.., .. }
                | Path::Probing { small_passed_at: Some(_), .. } => continue,
                Path::Working { until } if activity.is_heard => {
                    Path::Working { until: until.max(now + TRAILING_TIME) }
                }
                _ if activity.is_heard => Path::Working { until: now + TRAILING_TIME },
                Path::Working { until } if activity.last_packet > until => {
                    Path::Silent { since: now }
                }
                unchanged => unchanged,
            };
        }
        self.start_probing(now);
    }

    /// Takes the peers that have waited longest first, so that each gets its turn.
    fn start_probing(&mut self, now: Instant) {
        let mut free = MAX_PROBED_PEERS;
        let mut waiting = Vec::new();
        for path in self.paths.values_mut() {
            match *path {
                Path::Probing { .. } => free = free.saturating_sub(1),
                Path::Silent { since } if now >= since + RESPONSE_TIME => {
                    waiting.push((since, path))
                }
                _ => {}
            }
        }
        waiting.sort_by_key(|(since, _)| *since);
        for (_, path) in waiting.into_iter().take(free) {
            *path = Path::Probing { since: now, port: 0, next_probe: now, small_passed_at: None };
        }
    }

    /// Returns the probes that are due, each with the index of its source port.
    pub(crate) fn poll_probes(&mut self, now: Instant) -> Vec<(IpAddr, u8)> {
        let mut probes = Vec::new();
        for (peer, path) in &mut self.paths {
            if let Path::Probing { port, next_probe, .. } = path
                && *next_probe <= now
            {
                *next_probe = now + PROBE_INTERVAL;
                // A new round shows whether small packets still pass.
                *port %= LARGE_PROBE;
                probes.push((*peer, *port));
            }
        }
        probes
    }

    /// Returns the next source port to test. Earlier releases do not name the `responding` one.
    pub(crate) fn handle_response(
        &mut self,
        peer: IpAddr,
        responding: Option<u8>,
        now: Instant,
    ) -> Option<u8> {
        let path = self.paths.get_mut(&peer)?;
        let Path::Probing { since, port, small_passed_at, .. } = path else {
            return None;
        };
        if responding.is_some_and(|responding| responding != *port) {
            return None;
        }
        *port += 1;
        if *port == LARGE_PROBE {
            // A path that was dead gets the whole timeout for its large probes.
            if small_passed_at.is_none_or(|at| now > at + SMALL_PROBE_VALIDITY) {
                *since = now;
            }
            *small_passed_at = Some(now);
        }
        if *port <= LARGE_PROBE {
            return Some(*port);
        }
        *path = Path::Working { until: now + PROBE_PAUSE };
        None
    }

    pub(crate) fn report(&self, now: Instant) -> PathReport {
        let seconds =
            |since| u32::try_from(now.duration_since(since).as_secs()).unwrap_or(u32::MAX);
        let mut report = PathReport::default();
        report.responding_seconds = self.started_at.map(seconds);
        let mut too_large = Vec::new();
        for (peer, path) in &self.paths {
            if let Path::Probing { since, small_passed_at, .. } = *path
                && now >= since + PathReport::PROBE_TIMEOUT
            {
                if small_passed_at.is_some_and(|at| now <= at + SMALL_PROBE_VALIDITY) {
                    too_large.push(*peer);
                } else {
                    report.unanswered.push((*peer, seconds(since)));
                }
            }
        }
        report.unanswered.truncate(PathReport::MAX_LIST_LEN);
        too_large.truncate(PathReport::MAX_LIST_LEN - report.unanswered.len());
        report.too_large = too_large;
        report
    }
}
