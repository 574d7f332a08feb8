//! Sums the traffic that members count by workload (ADR 25). All times are Unix seconds.

mod naming;

use std::collections::BTreeMap;

use crds::feed::{FlowDirection, Verdict};
use crds::v1alpha1::{Edge, PeerKind};

pub use naming::{
    Owner, build_edge, bypass_label, deny_rule_label, is_preset_label, name_workload, preset_label,
};

const SLOT_SECONDS: i64 = 600;
const SLOTS: usize = 6;
pub const PERIOD_SECONDS: i64 = SLOT_SECONDS * SLOTS as i64;
/// Number of a GroupMember's edges with plain addresses, of which the internet has many.
const MAX_ADDRESS_EDGES: usize = 64;
/// Number of edges of one pair of workloads that keep their ports. Passive FTP uses hundreds.
const MAX_PORTS_PER_PAIR: usize = 16;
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
}

impl Ledger {
    /// Forgets what is too old. A later `start` begins a new period.
    pub fn advance(&mut self, start: i64, now: i64) {
        let slot = now / SLOT_SECONDS;
        if start > self.since {
            self.restart(start);
        }
        self.since = self.since.max(earliest_start(now));
        if let Ok(passed @ 1..) = usize::try_from(slot - self.slot) {
            self.slot = slot;
            for edges in self.edges.values_mut() {
                edges.retain(|_, slots| {
                    *slots = std::array::from_fn(|it| *slots.get(it.checked_sub(passed)?)?);
                    slots.iter().any(Option::is_some)
                });
            }
            self.address_edges =
                self.edges().filter(|it| it.peer_kind == PeerKind::Address).count();
        }
    }

    pub(super) fn restart(&mut self, start: i64) {
        *self = Self { since: start, slot: self.slot, ..Self::default() };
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
        let bytes = std::mem::take(&mut edge.bytes);
        let verdict = edge.treatment.verdict();
        let edges = self.edges.entry(verdict).or_default();
        let is_same_pair = |other: &&Edge| pair(other) == pair(&edge);
        if !edges.contains_key(&edge)
            && edges.keys().filter(is_same_pair).count() >= MAX_PORTS_PER_PAIR
        {
            edge.port = 0;
        }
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
                relation: None,
                ..edge
            };
        }
        let is_new = !edges.contains_key(&edge);
        self.address_edges += usize::from(is_new && edge.peer_kind == PeerKind::Address);
        let [current, ..] = edges.entry(edge).or_default();
        *current = Some(current.unwrap_or(0).saturating_add(bytes).min(MAX_BYTES));
        is_new
    }

    /// Returns the start of the period.
    pub fn since(&self) -> i64 {
        self.since
    }

    /// Lists the edges with their bytes in the period.
    pub fn sum_edges(&self) -> Vec<Edge> {
        let total = |(edge, slots): (&Edge, &[Option<i64>; SLOTS])| Edge {
            bytes: slots.iter().flatten().sum::<i64>().min(MAX_BYTES),
            ..edge.clone()
        };
        self.edges.values().flatten().map(total).collect()
    }
}

/// Returns the earliest time that a period can have begun.
pub(super) fn earliest_start(now: i64) -> i64 {
    (now / SLOT_SECONDS + 1) * SLOT_SECONDS - PERIOD_SECONDS
}

/// Returns what the edges of one pair of workloads have in common.
fn pair(edge: &Edge) -> (&str, FlowDirection, PeerKind, &str) {
    (&edge.workload, edge.direction, edge.peer_kind, &edge.peer)
}
