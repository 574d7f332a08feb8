//! Tracks the addresses that a group's pods have given up, and finds their new owners (ADR 21).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::feed::{FORMER_MEMBER_TIMEOUT, FeedState};

use crate::workload::Workload;

/// Time for which a new owner is announced. A member that was disconnected starts its own timer
/// late, so this is longer than the block.
const TRACKING_PERIOD: Duration = FORMER_MEMBER_TIMEOUT.saturating_add(Duration::from_secs(120));

/// An address that a pod has given up, and that no other pod holds.
#[derive(Clone, Debug)]
pub struct VacantAddress {
    pub address: IpAddr,
    pub last_owner: Arc<Workload>,
    pub since: Instant,
}

/// The member that last held an address.
#[derive(Debug)]
pub(super) struct FormerMember {
    /// `None` if the same pod may become the new owner, by starting again.
    pub(super) uid: Option<String>,
    pub(super) started_at: i64,
    pub(super) left_at: Instant,
    /// Whether members must still send the address no plaintext.
    pub(super) is_blocked: bool,
}

impl FormerMember {
    fn is_succeeded_by(&self, owner: &Workload) -> bool {
        if self.uid.as_ref() == Some(&owner.uid) {
            owner.has_opted_out() || !self.is_blocked
        } else {
            owner.started_at > self.started_at
        }
    }
}

#[derive(Debug)]
pub(super) struct FormerMembers {
    by_address: BTreeMap<IpAddr, FormerMember>,
    /// The time in which members may block addresses that only an earlier leader saw leave.
    takeover: Range<Instant>,
    next_change: Option<Instant>,
    /// The outsiders that were terminating when their namespace began to encrypt, by UID.
    pub(super) terminating: BTreeMap<String, Arc<Workload>>,
}

impl FormerMembers {
    /// Creates an empty list for a leader that knows all member addresses from `complete_at` on.
    pub(super) fn new(complete_at: Instant) -> Self {
        Self {
            by_address: BTreeMap::new(),
            takeover: complete_at..complete_at + TRACKING_PERIOD,
            next_change: None,
            terminating: BTreeMap::new(),
        }
    }

    pub(super) fn insert(&mut self, address: IpAddr, member: FormerMember) {
        // A stale Pod object can outlast the member that held the address after it.
        let known = self.by_address.get(&address);
        let member = FormerMember {
            started_at: known.map_or(member.started_at, |it| it.started_at.max(member.started_at)),
            left_at: known.map_or(member.left_at, |it| it.left_at.max(member.left_at)),
            is_blocked: member.is_blocked
                || known.is_some_and(|it| it.is_blocked && it.started_at > member.started_at),
            ..member
        };
        self.by_address.insert(address, member);
    }

    /// Blocks the addresses of the pods that went away, or began to, before their namespace
    /// encrypted. Members may still have unencrypted connections to them.
    ///
    /// Returns the namespaces in which such a pod has just finished terminating.
    pub(super) fn insert_earlier_pods<'v>(
        &mut self,
        migrating_namespaces: &BTreeSet<&str>,
        vacant: &'v [VacantAddress],
        outsiders: &[Arc<Workload>],
    ) -> BTreeSet<&'v str> {
        let terminating = std::mem::take(&mut self.terminating);
        let is_earlier = |pod: &Workload| {
            migrating_namespaces.contains(&*pod.namespace) || terminating.contains_key(&pod.uid)
        };
        for vacant in vacant.iter().filter(|it| is_earlier(&it.last_owner)) {
            let former = FormerMember {
                uid: None,
                started_at: vacant.last_owner.started_at,
                left_at: vacant.since,
                is_blocked: true,
            };
            self.insert(vacant.address, former);
        }
        self.terminating = outsiders
            .iter()
            .filter(|it| it.is_terminating && is_earlier(it))
            .map(|pod| (pod.uid.clone(), Arc::clone(pod)))
            .collect();
        let owners = vacant.iter().map(|vacant| &vacant.last_owner);
        let stopped = owners.filter(|pod| terminating.contains_key(&pod.uid));
        stopped.map(|pod| &*pod.namespace).collect()
    }

    /// Returns when the lists next change by themselves.
    pub(super) fn next_change(&self) -> Option<Instant> {
        self.next_change
    }

    /// Sets `former_members` and `reassigned` in `state`. `elected_at` is a Unix time in seconds.
    pub(super) fn fill<'a>(
        &mut self,
        state: &mut FeedState,
        owners: impl Iterator<Item = &'a Workload>,
        elected_at: i64,
        now: Instant,
    ) {
        self.by_address.retain(|_, it| now < it.left_at + TRACKING_PERIOD);
        self.next_change = self
            .by_address
            .values()
            .flat_map(|it| [it.left_at + FORMER_MEMBER_TIMEOUT, it.left_at + TRACKING_PERIOD])
            .chain([self.takeover.start, self.takeover.end])
            .filter(|it| *it > now)
            .min();
        if self.next_change.is_none() {
            return;
        }
        let recent = elected_at.saturating_sub_unsigned(TRACKING_PERIOD.as_secs());
        for owner in owners {
            for address in owner.addresses.iter().filter(|it| !state.members.contains(it)) {
                match self.by_address.get_mut(address) {
                    Some(former) if former.is_succeeded_by(owner) => former.is_blocked = false,
                    None if self.takeover.contains(&now)
                        && (owner.started_at >= recent || owner.has_opted_out()) => {}
                    _ => continue,
                }
                state.reassigned.insert(*address);
            }
        }
        state.former_members = self
            .by_address
            .iter()
            .filter(|(_, it)| it.is_blocked && now < it.left_at + FORMER_MEMBER_TIMEOUT)
            .map(|(address, _)| *address)
            .filter(|it| !state.members.contains(it))
            .collect();
    }
}
