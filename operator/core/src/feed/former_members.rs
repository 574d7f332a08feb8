//! Tracks the addresses that a group's pods have given up, and finds their new owners (ADR 21).

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::feed::{FORMER_MEMBER_TIMEOUT, FeedState};
use k8s_openapi::api::core::v1::Pod;

use crate::objects::labels;
use crate::resources::group_member::pods::{
    is_finished, pod_ip_addresses, runs_member, uses_host_network, workload_name,
};

/// Time for which a new owner is announced. A member that was disconnected starts its own timer
/// late, so this is longer than the block.
const TRACKING_PERIOD: Duration = FORMER_MEMBER_TIMEOUT.saturating_add(Duration::from_secs(120));

/// The pod condition that is true while the pod's network exists.
const SANDBOX_CONDITION: &str = "PodReadyToStartContainers";

/// A pod that holds addresses of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressOwner {
    pub uid: String,
    pub namespace: String,
    pub workload: String,
    pub node: String,
    pub addresses: Vec<IpAddr>,
    /// Unix time, in seconds, of the last start of the pod or one of its containers. If two Pod
    /// objects have the same address, the one that started earlier is stale.
    pub started_at: i64,
    pub runs_member: bool,
    pub has_opted_out: bool,
    /// Whether the pod is being deleted. It may run for hours, or have released its addresses.
    pub is_terminating: bool,
}

impl AddressOwner {
    /// Returns `None` if the pod has no address of its own, or has released it.
    pub fn from_pod(pod: &Pod) -> Option<Self> {
        let addresses = pod_ip_addresses(pod);
        if has_lost_sandbox(pod)
            || is_finished(pod)
            || addresses.is_empty()
            || uses_host_network(pod)
        {
            return None;
        }
        Some(Self {
            uid: pod.metadata.uid.clone()?,
            node: pod.spec.as_ref()?.node_name.clone()?,
            namespace: pod.metadata.namespace.clone().unwrap_or_default(),
            workload: workload_name(pod).to_owned(),
            addresses,
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            started_at: last_start_time(pod),
            runs_member: runs_member(pod),
            has_opted_out: labels::has_opted_out(&pod.metadata),
        })
    }
}

/// An address that a pod has given up, and that no other pod holds.
#[derive(Clone, Debug)]
pub struct VacantAddress {
    pub address: IpAddr,
    pub last_owner: Arc<AddressOwner>,
    pub since: Instant,
}

/// Returns whether the kubelet reports that the pod's network does not exist. The pod's status may
/// still show an earlier address.
pub fn has_lost_sandbox(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    conditions.any(|it| it.type_ == SANDBOX_CONDITION && it.status == "False")
}

pub(super) fn last_start_time(pod: &Pod) -> i64 {
    let status = || pod.status.iter();
    let sandbox = (status().flat_map(|it| &it.conditions).flatten())
        .filter(|it| it.type_ == SANDBOX_CONDITION && it.status == "True")
        .filter_map(|it| it.last_transition_time.as_ref());
    let containers = (status().flat_map(|it| &it.container_statuses).flatten())
        .filter_map(|it| it.state.as_ref()?.running.as_ref()?.started_at.as_ref());
    let times = sandbox
        .chain(containers)
        .chain(&pod.metadata.creation_timestamp);
    times.map(|it| it.0.as_second()).max().unwrap_or_default()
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
    fn is_succeeded_by(&self, owner: &AddressOwner) -> bool {
        if self.uid.as_ref() == Some(&owner.uid) {
            owner.has_opted_out || !self.is_blocked
        } else {
            owner.started_at > self.started_at
        }
    }
}

#[derive(Debug)]
pub(super) struct FormerMembers {
    by_address: HashMap<IpAddr, FormerMember>,
    /// The time in which members may block addresses that only an earlier leader saw leave.
    takeover: Range<Instant>,
    next_change: Option<Instant>,
    /// UIDs of the outsiders that were terminating when their namespace began to encrypt.
    terminating: BTreeSet<String>,
}

impl FormerMembers {
    /// Creates an empty list for a leader that knows all member addresses from `complete_at` on.
    pub(super) fn new(complete_at: Instant) -> Self {
        Self {
            by_address: HashMap::new(),
            takeover: complete_at..complete_at + TRACKING_PERIOD,
            next_change: None,
            terminating: BTreeSet::new(),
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
    pub(super) fn insert_earlier_pods(
        &mut self,
        migrating_namespaces: &BTreeSet<&str>,
        vacant: &[VacantAddress],
        outsiders: &[Arc<AddressOwner>],
    ) {
        let terminating = std::mem::take(&mut self.terminating);
        let is_earlier = |pod: &AddressOwner| {
            migrating_namespaces.contains(&*pod.namespace) || terminating.contains(&pod.uid)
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
        self.terminating = (outsiders.iter())
            .filter(|it| it.is_terminating && is_earlier(it))
            .map(|it| it.uid.clone())
            .collect();
    }

    /// Returns when the lists next change by themselves.
    pub(super) fn next_change(&self) -> Option<Instant> {
        self.next_change
    }

    /// Sets `former_members` and `reassigned` in `state`. `elected_at` is a Unix time in seconds.
    pub(super) fn fill<'a>(
        &mut self,
        state: &mut FeedState,
        owners: impl Iterator<Item = &'a AddressOwner>,
        elected_at: i64,
        now: Instant,
    ) {
        self.by_address
            .retain(|_, it| now < it.left_at + TRACKING_PERIOD);
        self.next_change = (self.by_address.values())
            .flat_map(|it| {
                [
                    it.left_at + FORMER_MEMBER_TIMEOUT,
                    it.left_at + TRACKING_PERIOD,
                ]
            })
            .chain([self.takeover.start, self.takeover.end])
            .filter(|it| *it > now)
            .min();
        if self.next_change.is_none() {
            return;
        }
        let recent = elected_at.saturating_sub_unsigned(TRACKING_PERIOD.as_secs());
        for owner in owners {
            for address in owner
                .addresses
                .iter()
                .filter(|it| !state.members.contains(it))
            {
                match self.by_address.get_mut(address) {
                    Some(former) if former.is_succeeded_by(owner) => former.is_blocked = false,
                    None if self.takeover.contains(&now)
                        && (owner.started_at >= recent || owner.has_opted_out) => {}
                    _ => continue,
                }
                state.reassigned.insert(*address);
            }
        }
        state.former_members = (self.by_address.iter())
            .filter(|(_, it)| it.is_blocked && now < it.left_at + FORMER_MEMBER_TIMEOUT)
            .map(|(address, _)| *address)
            .filter(|it| !state.members.contains(it))
            .collect();
    }
}
