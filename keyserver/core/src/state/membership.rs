//! Members of a group: one record per registration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::identity::MemberIdentity;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The registration ID, which is unique across all groups and never reused.
    pub registration_id: u64,
    pub identity: MemberIdentity,
    /// Alternative names from the member's certificate.
    ///
    /// The list also stores metadata as special entries: the certificate's expiry time, and a flag
    /// for GDOI members.
    pub other_names: Vec<MemberIdentity>,
    /// Index of the member's leaf in the key tree.
    pub leaf: u32,
    /// The group's epoch at the time of registration. The epoch is a counter that the key server
    /// increments to force all members to re-register.
    pub epoch: u64,
    /// The key server address and port that the member used to register.
    pub local: SocketAddr,
    /// The address to which the member's unicast rekeys are sent.
    pub remote: SocketAddr,
    /// Whether the member acknowledges rekeys.
    pub acknowledges: bool,
    pub acknowledgement_key: SecretBytes,
    /// Whether the member negotiated IKE fragmentation (RFC 7383).
    pub fragmentation: bool,
    /// The member's Sender-IDs. Empty for a receive-only member.
    pub sender_ids: Vec<u32>,
    pub registered_at: LogTime,
    /// The registration time in UNIX milliseconds, for display.
    pub registered_unix_ms: u64,
    /// Name of the key server that the member registered with.
    pub key_server: String,
    /// Number of consecutive rekeys that the member did not acknowledge.
    pub missed_rekeys: u32,
}

impl Member {
    /// Returns the expiry time of the member's certificate in UNIX milliseconds. Returns `None` if
    /// the member has no certificate or was registered by an earlier key server release.
    pub fn certificate_expiry_ms(&self) -> Option<u64> {
        self.other_names.iter().find_map(MemberIdentity::certificate_expiry_ms)
    }

    /// Returns whether the member registered over GDOI (RFC 6407) and therefore receives
    /// GROUPKEY-PUSH rekeys.
    pub fn uses_gdoi(&self) -> bool {
        self.other_names.iter().any(MemberIdentity::is_gdoi_member_marker)
    }

    /// Returns whether the member might know the key that encrypts GDOI rekeys (the GDOI KEK).
    /// Removing the member from the LKH key tree does not revoke that key.
    pub fn may_know_gdoi_kek(&self) -> bool {
        self.uses_gdoi() || self.other_names.contains(&MemberIdentity::new_gdoi_capable_marker())
    }
}

/// The members of one group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Membership {
    members: BTreeMap<u64, Member>,
    by_identity: BTreeMap<MemberIdentity, u64>,
    /// LKH key tree leaves of members that have left but still know current keys. The leaves stay
    /// allocated until a rekey removes them from the tree.
    departed: BTreeSet<u32>,
    /// Identities that were evicted and may not register again.
    evicted: BTreeSet<MemberIdentity>,
    /// Cached statistics about the members, so that a rekey does not have to scan the member table.
    tally: MemberStats,
}

/// Cached statistics about a group's members, which speed up rekeys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct MemberStats {
    by_epoch: BTreeMap<u64, u32>,
    /// Number of members that do not support IKE fragmentation.
    without_fragmentation: u32,
    /// Registration IDs of the members that missed their latest rekey.
    missing: BTreeSet<u64>,
}

impl MemberStats {
    fn add_member(&mut self, member: &Member) {
        let count = self.by_epoch.entry(member.epoch).or_default();
        *count = count.saturating_add(1);
        if !member.fragmentation {
            self.without_fragmentation = self.without_fragmentation.saturating_add(1);
        }
        if member.missed_rekeys > 0 {
            self.missing.insert(member.registration_id);
        }
    }

    fn remove_member(&mut self, member: &Member) {
        if let Some(count) = self.by_epoch.get_mut(&member.epoch) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.by_epoch.remove(&member.epoch);
            }
        }
        if !member.fragmentation {
            self.without_fragmentation = self.without_fragmentation.saturating_sub(1);
        }
        self.missing.remove(&member.registration_id);
    }
}

impl Membership {
    /// Iterates over all members in registration ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns how many members registered in the given epoch. A new epoch starts whenever all
    /// members are forced to re-register.
    pub fn count_members_in_epoch(&self, epoch: u64) -> u32 {
        self.tally.by_epoch.get(&epoch).copied().unwrap_or(0)
    }

    /// Returns whether all members support IKE fragmentation.
    pub fn all_support_fragmentation(&self) -> bool {
        self.tally.without_fragmentation == 0
    }

    /// Returns the members that did not acknowledge their latest rekey.
    pub fn unresponsive_members(&self) -> impl Iterator<Item = &Member> {
        self.tally.missing.iter().filter_map(|id| self.get(*id))
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub fn get(&self, registration_id: u64) -> Option<&Member> {
        self.members.get(&registration_id)
    }

    pub fn find_by_identity(&self, identity: &MemberIdentity) -> Option<&Member> {
        self.members.get(self.by_identity.get(identity)?)
    }

    /// Finds the members that have `identity` as an additional name in their certificate. These
    /// members registered under a different name.
    pub fn find_by_alternative_name<'a>(
        &'a self,
        identity: &'a MemberIdentity,
    ) -> impl Iterator<Item = &'a Member> {
        self.iter().filter(|member| member.other_names.contains(identity))
    }

    /// Finds a member by identity or by hexadecimal registration ID, as given in an admin request.
    /// The identity's type prefix is optional.
    pub fn find_by_name(&self, name: &str) -> Option<&Member> {
        self.iter().find(|member| {
            member.identity.matches_name(name) || format!("{:016x}", member.registration_id) == name
        })
    }

    /// Returns the key tree leaf nodes that are still allocated to former members.
    pub fn former_member_leaves(&self) -> &BTreeSet<u32> {
        &self.departed
    }

    pub fn evicted_identities(&self) -> &BTreeSet<MemberIdentity> {
        &self.evicted
    }

    pub(super) fn insert(&mut self, member: Member) {
        self.by_identity.insert(member.identity.clone(), member.registration_id);
        self.tally.add_member(&member);
        self.members.insert(member.registration_id, member);
    }

    /// Removes a member. Its leaf node in the key tree stays allocated until the member's keys are
    /// replaced.
    pub(super) fn mark_departed(&mut self, registration_id: u64) -> Option<Member> {
        let member = self.remove(registration_id)?;
        self.departed.insert(member.leaf);
        Some(member)
    }

    /// Removes a member from the table without touching the key tree. This lets a re-registering
    /// member keep its leaf.
    pub(super) fn remove(&mut self, registration_id: u64) -> Option<Member> {
        let member = self.members.remove(&registration_id)?;
        self.tally.remove_member(&member);
        if self.by_identity.get(&member.identity) == Some(&registration_id) {
            self.by_identity.remove(&member.identity);
        }
        Some(member)
    }

    /// Removes a member and bars its identity from registering again.
    pub(super) fn evict(&mut self, registration_id: u64) {
        if let Some(member) = self.remove(registration_id) {
            self.evicted.insert(member.identity);
        }
    }

    pub(super) fn readmit(&mut self, identity: &MemberIdentity) {
        self.evicted.remove(identity);
    }

    /// Releases key tree leaf nodes of former members. Call this after replacing the keys that
    /// those members knew.
    pub(super) fn release_key_tree_leaves(&mut self, leaves: impl Iterator<Item = u32>) {
        for leaf in leaves {
            self.departed.remove(&leaf);
        }
    }

    /// Forgets the leaf nodes of all former members. Call this when the key tree is replaced.
    pub(super) fn clear_former_member_leaves(&mut self) {
        self.departed.clear();
    }

    /// Updates each member's count of missed rekeys after a rekey has been delivered.
    ///
    /// `is_recipient` selects the rekey's recipients. `unacknowledged` lists the recipients that
    /// sent no acknowledgement.
    pub(super) fn update_missed_rekeys(
        &mut self,
        unacknowledged: &[u64],
        is_recipient: impl Fn(&Member) -> bool,
    ) {
        let unacknowledged: BTreeSet<u64> = unacknowledged.iter().copied().collect();
        let recovered = self.tally.missing.difference(&unacknowledged);
        let affected: Vec<u64> = recovered.chain(&unacknowledged).copied().collect();
        for registration_id in affected {
            let member = self.members.get_mut(&registration_id);
            let Some(member) = member.filter(|member| member.acknowledges && is_recipient(member))
            else {
                continue;
            };
            if unacknowledged.contains(&registration_id) {
                member.missed_rekeys = member.missed_rekeys.saturating_add(1);
                self.tally.missing.insert(registration_id);
            } else {
                member.missed_rekeys = 0;
                self.tally.missing.remove(&registration_id);
            }
        }
    }
}
