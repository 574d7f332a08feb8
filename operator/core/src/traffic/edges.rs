//! Sums the traffic that members count by workload (ADR 25). All times are Unix seconds.

mod naming;

use std::collections::{BTreeMap, HashMap};

use crds::feed::{FlowDirection, TrafficCounts, Verdict};
use crds::v1alpha1::{Edge, PeerKind, TrafficStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use crate::traffic::exposure::TIMESTAMP_REFRESH_INTERVAL_SECONDS;
use crate::workload::Identity;
pub use naming::{build_edge, bypass_label, deny_rule_label, is_preset_label, preset_label};

const SLOT_SECONDS: i64 = 600;
const SLOTS: usize = 6;
pub const PERIOD_SECONDS: i64 = SLOT_SECONDS * SLOTS as i64;
/// Time without counts after which a member's traffic is missing.
const SILENCE_SECONDS: i64 = 3 * TrafficCounts::INTERVAL.as_secs() as i64;
/// Number of a GroupMember's edges with plain addresses, of which the internet has many.
const MAX_ADDRESS_EDGES: usize = 64;
const MAX_SILENT_NAMES: usize = 64;
/// The largest integer that JSON represents exactly.
const MAX_BYTES: i64 = (1 << 53) - 1;

/// Returns how many edges a GroupMember may have, so that one verdict cannot displace another.
const fn max_edges(verdict: Verdict) -> usize {
    match verdict {
        Verdict::Encrypted => 512,
        Verdict::Plaintext => 432,
        Verdict::Dropped => 64,
    }
}

/// The traffic of one GroupMember.
#[derive(Debug, Default)]
pub struct Ledger {
    since: i64,
    /// The current slot, counted from 1970.
    slot: i64,
    /// The bytes of each edge in each slot, the current one first. The keys have no bytes.
    edges: BTreeMap<Verdict, BTreeMap<Edge, [Option<i64>; SLOTS]>>,
    address_edges: usize,
    last_unexplained: Option<i64>,
    /// The name, and the first and last time, of each member that was found silent. They stay when
    /// the member is gone, because its traffic is still missing.
    silent: BTreeMap<String, (String, i64, i64)>,
}

impl Ledger {
    /// Forgets what is too old. A later `start` begins a new period.
    pub fn advance(&mut self, start: i64, now: i64) {
        let slot = now / SLOT_SECONDS;
        if start > self.since {
            self.restart(start);
        }
        self.since = self.since.max((slot + 1) * SLOT_SECONDS - PERIOD_SECONDS);
        if let Ok(passed @ 1..) = usize::try_from(slot - self.slot) {
            self.slot = slot;
            for edges in self.edges.values_mut() {
                edges.retain(|_, slots| {
                    *slots = std::array::from_fn(|it| *slots.get(it.checked_sub(passed)?)?);
                    slots.iter().any(Option::is_some)
                });
            }
            self.address_edges = self
                .edges()
                .filter(|it| it.peer_kind == PeerKind::Address)
                .count();
        }
    }

    pub(super) fn restart(&mut self, start: i64) {
        *self = Self {
            since: start,
            slot: self.slot,
            ..Self::default()
        };
    }

    /// Lists the edges, without their bytes.
    pub(super) fn edges(&self) -> impl Iterator<Item = &Edge> {
        self.edges.values().flat_map(BTreeMap::keys)
    }

    /// Returns when the period's last plaintext passed that no exception explains.
    pub(super) fn last_unexplained(&self) -> Option<i64> {
        self.last_unexplained.filter(|it| *it >= self.since)
    }

    /// Adds traffic whose last packet was `seen` at that time. Returns whether the edge is new.
    pub fn add(&mut self, mut edge: Edge, seen: i64) -> bool {
        if seen < self.since {
            return false;
        }
        if edge.treatment.is_unexplained() {
            self.last_unexplained = self.last_unexplained.max(Some(seen));
        }
        let (bytes, verdict) = (std::mem::take(&mut edge.bytes), edge.treatment.verdict());
        let edges = self.edges.entry(verdict).or_default();
        if edge.peer_kind == PeerKind::Address
            && self.address_edges >= MAX_ADDRESS_EDGES
            && !edges.contains_key(&edge)
        {
            (edge.peer_kind, edge.peer) = (PeerKind::Overflow, String::new());
        }
        if edges.len() >= max_edges(verdict) && !edges.contains_key(&edge) {
            edge = Edge {
                workload: String::new(),
                direction: FlowDirection::Outbound,
                peer_kind: PeerKind::Overflow,
                peer: String::new(),
                protocol_number: 0,
                port: 0,
                exception: None,
                ..edge
            };
        }
        let is_new = !edges.contains_key(&edge);
        self.address_edges += usize::from(is_new && edge.peer_kind == PeerKind::Address);
        let [current, ..] = edges.entry(edge).or_default();
        *current = Some(current.unwrap_or(0).saturating_add(bytes).min(MAX_BYTES));
        is_new
    }

    /// `heard` has the time of each member's last counts, by UID. Returns `previous` if only the
    /// bytes differ and it is recent, to spare the API server.
    pub fn build_status(
        &mut self,
        running: &[&Identity],
        heard: &HashMap<String, i64>,
        previous: Option<&TrafficStatus>,
        now: i64,
    ) -> TrafficStatus {
        let (mut reporting, mut was_silent) = (0, std::mem::take(&mut self.silent));
        for (uid, name) in running.iter().map(|it| (&it.uid, &it.name)) {
            let first = was_silent.remove(uid).map_or(now, |it| it.1);
            match heard.get(uid) {
                Some(time) if now - time <= SILENCE_SECONDS => reporting += 1,
                last => {
                    _ = self
                        .silent
                        .insert(uid.clone(), (name.clone(), *last.unwrap_or(&first), now))
                }
            }
        }
        self.silent.extend(
            was_silent.into_iter().filter(|(_, (_, first, last))| {
                last - first > SILENCE_SECONDS && *last >= self.since
            }),
        );
        let to_time = |seconds| Time(Timestamp::from_second(seconds).unwrap_or_default());
        let total = |(edge, slots): (&Edge, &[Option<i64>; SLOTS])| Edge {
            bytes: slots.iter().flatten().sum::<i64>().min(MAX_BYTES),
            ..edge.clone()
        };
        let status = TrafficStatus {
            since_time: to_time(self.since),
            update_time: to_time(now),
            reporting,
            silent: i32::try_from(self.silent.len()).unwrap_or(i32::MAX),
            silent_names: self
                .silent
                .values()
                .take(MAX_SILENT_NAMES)
                .map(|it| it.0.clone())
                .collect(),
            edges: self.edges.values().flatten().map(total).collect(),
        };
        let shape = |it: &TrafficStatus| (it.since_time.clone(), it.silent > 0, it.edges.len());
        let recent = previous
            .filter(|it| now - it.update_time.0.as_second() < TIMESTAMP_REFRESH_INTERVAL_SECONDS);
        recent
            .filter(|it| shape(it) == shape(&status))
            .cloned()
            .unwrap_or(status)
    }

    /// Returns whether the last status listed this member as silent.
    pub fn is_silent(&self, uid: &str) -> bool {
        self.silent.contains_key(uid)
    }
}
