//! Tracks which parts of the index a decision has read, and whether they have changed since.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::IpAddr;

/// Number of counters. Parts that share one only cause a decision to be repeated needlessly.
const SLOTS: usize = 1 << 18;

/// A set of pods.
#[derive(Clone, Copy, Debug, Hash)]
pub enum Selection<'a> {
    All,
    Namespace(&'a str),
    /// The pod with this namespace and name.
    Name(&'a str, &'a str),
    /// The pods of a namespace that have this `getvpn.dev/role`.
    Role(&'a str, &'a str),
    /// The pods of a namespace that have a label with this key and value.
    Label(&'a str, &'a str, &'a str),
    /// The pods that the GroupMember with this namespace and name selects, or has injected.
    GroupMember(&'a str, &'a str),
    Node(&'a str),
    Address(IpAddr),
}

/// A part of the index. Strings are a namespace, then a name.
#[derive(Clone, Copy, Hash)]
pub(super) enum Key<'a> {
    Listed,
    NamespaceNames,
    AllNamespaces,
    Namespace(&'a str),
    Settings(&'a str),
    NamespaceLifetime(&'a str),
    Members(&'a str),
    Participants(&'a str, &'a str),
    Admissions(&'a str, &'a str),
    AllHosts,
    Identities(Selection<'a>),
    Workloads(Selection<'a>),
    /// By UID.
    Report(&'a str),
    Services(&'a str),
    EndpointSlices(&'a str),
    /// A Service and its EndpointSlices.
    Service(&'a str, &'a str),
    NetworkPolicies(&'a str),
    AllNodes,
    Node(&'a str),
    PluginPolicies,
    /// The webhooks and the binding of the policy for new namespaces.
    Admission,
    ServiceNetworks,
    /// By the name of a link's group.
    Contact(&'a str),
    /// The whole `status.links` of a group, by its namespace and name.
    Links(&'a str, &'a str),
}

impl Key<'_> {
    fn slot(&self) -> usize {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(self) as usize % SLOTS
    }

    /// Returns whether it changes with the status of every pod.
    fn is_volatile(&self) -> bool {
        match self {
            Self::Workloads(selection) => !matches!(selection, Selection::Role(..)),
            Self::Identities(selection) => {
                matches!(selection, Selection::All | Selection::Namespace(_))
            }
            _ => matches!(self, Self::Members(_) | Self::Report(_) | Self::EndpointSlices(_)),
        }
    }
}

/// The number of changes to each part of the index.
pub(super) struct Counters {
    by_slot: Vec<u32>,
    pub(super) total: u64,
    /// The changed slots, while a caller collects them.
    pub(super) changed: Option<Vec<u32>>,
}

impl Counters {
    pub(super) fn new() -> Self {
        Self { by_slot: vec![0; SLOTS], total: 0, changed: None }
    }

    pub(super) fn record_change(&mut self, key: Key<'_>) {
        let slot = key.slot();
        self.by_slot[slot] = self.by_slot[slot].wrapping_add(1);
        self.total += 1;
        if let Some(changed) = &mut self.changed {
            changed.push(slot as u32);
        }
    }

    pub(super) fn record_read(&self, key: Key<'_>, reads: &mut Reads) {
        let slot = key.slot();
        reads.0.push(Read {
            slot: slot as u32,
            count: self.by_slot[slot],
            is_volatile: key.is_volatile(),
        });
    }

    pub(super) fn has_changed(&self, reads: &Reads) -> bool {
        reads.0.iter().any(|read| self.by_slot[read.slot as usize] != read.count)
    }
}

/// The parts of the index that a decision depends on, as they were when it read them.
#[derive(Clone, Debug, Default)]
pub struct Reads(Vec<Read>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Read {
    slot: u32,
    count: u32,
    is_volatile: bool,
}

impl Reads {
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    /// Leaves out what changes with the status of every pod. A controller reacts to the rest at
    /// once, and to those changes in batches.
    #[must_use]
    pub fn without_volatile(&self) -> Self {
        Self(self.0.iter().filter(|read| !read.is_volatile).copied().collect())
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = u32> {
        self.0.iter().map(|read| read.slot)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn compact(mut self) -> Self {
        self.0.sort_unstable();
        self.0.dedup();
        self.0.shrink_to_fit();
        self
    }
}
