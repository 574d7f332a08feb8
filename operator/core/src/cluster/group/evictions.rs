//! Which members the key servers must evict, and so ban from registering again.
//!
//! The group's status has a backup of the bans. The operator restores it if all key servers lose
//! their state or are restored from snapshots.

use std::collections::BTreeSet;

use crds::admin::status::GroupStatus;
use crds::v1alpha1::EvictedStatus;

use crate::cluster::groups::RegisteredMembers;
use crate::link::key_servers::Access;
use crate::resources::group_sharing::namespace_of_member;

/// Maximum number of evicted members that a group's status lists.
const MAX_EVICTED_IDENTITIES: usize = 1_000;
/// Maximum length of a member identity in a group's status, in bytes.
const MAX_IDENTITY_LEN: usize = 1_024;

/// Returns whether the key servers may have lost their list of evicted (banned) members. `recorded`
/// is the backup of that list in the group's status.
///
/// The caller must not restore the backup unless this returns `true`. The backup may still list
/// members that were deliberately readmitted, and restoring it would ban them again.
pub(super) fn may_have_lost_evictions(
    recorded: &EvictedStatus,
    formation: &str,
    group_status: &GroupStatus,
) -> bool {
    recorded.formation != formation
        || recorded.epoch.is_some_and(|epoch| Ok(epoch) != i64::try_from(group_status.epoch))
        || recorded.key_generation > i64::try_from(group_status.generation).ok()
}

pub(super) fn build_record(
    formation: &str,
    status: &GroupStatus,
    identities: impl IntoIterator<Item = String>,
) -> EvictedStatus {
    let short = identities.into_iter().filter(|identity| identity.len() <= MAX_IDENTITY_LEN);
    EvictedStatus {
        formation: formation.to_owned(),
        epoch: i64::try_from(status.epoch).ok(),
        key_generation: i64::try_from(status.generation).ok(),
        identities: short.take(MAX_EVICTED_IDENTITIES).collect(),
    }
}

/// Returns whether the member `name`, a key of [`RegisteredMembers`], is in a namespace that the
/// group does not allow.
pub fn is_disallowed(name: &str, allowed: &BTreeSet<String>) -> bool {
    namespace_of_member(name).is_some_and(|namespace| !allowed.contains(namespace))
}

/// The requests that make the key servers of a link follow the evictions of both sites.
pub struct LinkEvictions {
    pub evict: Vec<String>,
    pub admit: Vec<String>,
}

/// `banned` is the key servers' list. The policy keeps out the `rows` whose namespace is no longer
/// allowed, so the next plan lifts their ban.
pub fn plan_link_evictions(
    access: &Access,
    banned: &BTreeSet<String>,
    rows: &RegisteredMembers,
) -> LinkEvictions {
    let disallowed = rows.iter().filter(|(name, _)| !access.allows(name));
    let disallowed = disallowed.map(|(_, row)| &row.identity);
    LinkEvictions {
        evict: access.evicted.difference(banned).chain(disallowed).cloned().collect(),
        admit: banned.difference(&access.evicted).cloned().collect(),
    }
}
