//! What the leader remembers of a group's key servers, to avoid repeating a request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crds::admin::status::GroupStatus;
use crds::v1alpha1::EvictedStatus;

use super::evictions::{build_record, may_have_lost_evictions};

/// Maximum age of the member list.
const MEMBER_LIST_TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default)]
pub struct GroupMemory {
    /// The key servers' revision number of their active policy, and its hash.
    pub(super) active_policy: Option<(u64, String)>,
    member_list: Option<MemberListVersion>,
    evicted: Option<EvictedStatus>,
    /// Number of members registered with each key server, as of the last listing.
    pub(super) members_by_key_server: BTreeMap<String, usize>,
    /// Identities of the group's pods, including deleted pods that the key servers still list.
    pub pod_identities: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug)]
struct MemberListVersion {
    listed_at: Instant,
    count: u32,
    key_generation: u64,
}

impl GroupMemory {
    pub fn is_member_list_current(&self, status: &GroupStatus, now: Instant) -> bool {
        self.member_list.is_some_and(|list| {
            now.duration_since(list.listed_at) < MEMBER_LIST_TTL
                && list.count == status.members
                && list.key_generation == status.generation
        })
    }

    /// The evictions expire with the previous list.
    pub fn record_member_list(&mut self, status: &GroupStatus, now: Instant) {
        self.member_list = Some(MemberListVersion {
            listed_at: now,
            count: status.members,
            key_generation: status.generation,
        });
        self.evicted = None;
    }

    pub fn expire_member_list(&mut self) {
        self.member_list = None;
    }

    /// Returns the evictions for the group's status, or `None` if they must be listed again.
    /// `formation` identifies the key servers' Raft cluster.
    pub fn current_evictions(
        &self,
        formation: &str,
        status: &GroupStatus,
    ) -> Option<EvictedStatus> {
        self.evicted.clone().filter(|record| !may_have_lost_evictions(record, formation, status))
    }

    pub fn record_evictions(
        &mut self,
        formation: &str,
        status: &GroupStatus,
        identities: impl IntoIterator<Item = String>,
    ) -> EvictedStatus {
        self.evicted.insert(build_record(formation, status, identities)).clone()
    }
}
