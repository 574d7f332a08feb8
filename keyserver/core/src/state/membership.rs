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
    /// The other names in the member's certificate, plus markers for the certificate's expiry time
    /// and for GDOI use.
    pub other_names: Vec<MemberIdentity>,
    /// Index of the member's leaf in the key tree.
    pub leaf: u32,
    /// The epoch in which the member registered. A member of an earlier epoch must re-register.
    pub epoch: u64,
    /// The key server address and port that the member registered at.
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
    pub fn until_ms(&self) -> Option<u64> {
        self.other_names.iter().find_map(MemberIdentity::until_ms)
    }

    /// Returns whether the member registered over GDOI (RFC 6407) and therefore receives
    /// GROUPKEY-PUSH rekeys.
    pub fn speaks_gdoi(&self) -> bool {
        self.other_names.iter().any(MemberIdentity::is_gdoi)
    }

    /// Returns whether the member may know the GDOI KEK. The key tree cannot revoke access to that
    /// KEK.
    pub fn may_know_gdoi_kek(&self) -> bool {
        self.speaks_gdoi() || (self.other_names).contains(&MemberIdentity::able_to_speak_gdoi())
    }
}

/// The members of one group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Membership {
    members: BTreeMap<u64, Member>,
    by_identity: BTreeMap<MemberIdentity, u64>,
    /// Key tree leaves of departed members, which know keys that are still in use. The next
    /// exclusion rekey frees these leaves.
    departed: BTreeSet<u32>,
    /// Identities that were evicted and may not register again.
    evicted: BTreeSet<MemberIdentity>,
    /// Aggregates over `members`, so that a rekey does not have to scan all members.
    tally: Tally,
}

/// Aggregate data about a group's members, used when rekeying.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Tally {
    by_epoch: BTreeMap<u64, u32>,
    /// Number of members that do not support IKE fragmentation.
    without_fragmentation: u32,
    /// Registration IDs of the members that missed their latest rekey.
    missing: BTreeSet<u64>,
}

impl Tally {
    fn enter(&mut self, member: &Member) {
        let count = self.by_epoch.entry(member.epoch).or_default();
        *count = count.saturating_add(1);
        if !member.fragmentation {
            self.without_fragmentation = self.without_fragmentation.saturating_add(1);
        }
        if member.missed_rekeys > 0 {
            self.missing.insert(member.registration_id);
        }
    }

    fn leave(&mut self, member: &Member) {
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

    /// Returns the number of members that registered in `epoch`.
    pub fn of_epoch(&self, epoch: u64) -> u32 {
        self.tally.by_epoch.get(&epoch).copied().unwrap_or(0)
    }

    /// Returns whether all members support IKE fragmentation.
    pub fn all_take_fragments(&self) -> bool {
        self.tally.without_fragmentation == 0
    }

    /// Returns the members that failed to acknowledge at least their latest rekey.
    pub fn missing(&self) -> impl Iterator<Item = &Member> {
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

    pub fn by_identity(&self, identity: &MemberIdentity) -> Option<&Member> {
        self.members.get(self.by_identity.get(identity)?)
    }

    /// Returns the members that registered under another name with a certificate that also contains
    /// `identity`.
    pub fn also_called<'a>(
        &'a self,
        identity: &'a MemberIdentity,
    ) -> impl Iterator<Item = &'a Member> {
        self.iter()
            .filter(|member| member.other_names.contains(identity))
    }

    /// Finds a member by a name from an admin request: an identity, with or without its kind
    /// prefix, or a hexadecimal registration ID.
    pub fn named(&self, name: &str) -> Option<&Member> {
        self.iter().find(|member| {
            member.identity.is_named(name) || format!("{:016x}", member.registration_id) == name
        })
    }

    /// Returns the key tree leaves of departed members that have not been freed yet.
    pub fn departed(&self) -> &BTreeSet<u32> {
        &self.departed
    }

    pub fn evicted(&self) -> &BTreeSet<MemberIdentity> {
        &self.evicted
    }

    pub(super) fn insert(&mut self, member: Member) {
        self.by_identity
            .insert(member.identity.clone(), member.registration_id);
        self.tally.enter(&member);
        self.members.insert(member.registration_id, member);
    }

    /// Removes a member and marks its key tree leaf as departed until the leaf's keys are replaced.
    pub(super) fn depart(&mut self, registration_id: u64) -> Option<Member> {
        let member = self.take(registration_id)?;
        self.departed.insert(member.leaf);
        Some(member)
    }

    /// Removes a member without marking its key tree leaf as departed, for example because a new
    /// registration takes over the leaf.
    pub(super) fn take(&mut self, registration_id: u64) -> Option<Member> {
        let member = self.members.remove(&registration_id)?;
        self.tally.leave(&member);
        if self.by_identity.get(&member.identity) == Some(&registration_id) {
            self.by_identity.remove(&member.identity);
        }
        Some(member)
    }

    /// Removes a member and bars its identity from registering again.
    pub(super) fn evict(&mut self, registration_id: u64) {
        if let Some(member) = self.take(registration_id) {
            self.evicted.insert(member.identity);
        }
    }

    pub(super) fn admit(&mut self, identity: &MemberIdentity) {
        self.evicted.remove(identity);
    }

    /// Removes `leaves` from the departed set after the keys on their paths were replaced.
    pub(super) fn freed(&mut self, leaves: impl Iterator<Item = u32>) {
        for leaf in leaves {
            self.departed.remove(&leaf);
        }
    }

    /// Clears the departed leaves, for use when the key tree is replaced.
    pub(super) fn forget_departed(&mut self) {
        self.departed.clear();
    }

    /// Updates the missed-rekey counters after a delivery. `is_recipient` selects the members that
    /// were sent the rekey, and `unacknowledged` lists the members that did not acknowledge it.
    pub(super) fn acknowledged(&mut self, silent: &[u64], told: impl Fn(&Member) -> bool) {
        let silent: BTreeSet<u64> = silent.iter().copied().collect();
        let answered = self.tally.missing.difference(&silent);
        let concerned: Vec<u64> = answered.chain(&silent).copied().collect();
        for registration_id in concerned {
            let member = self.members.get_mut(&registration_id);
            let Some(member) = member.filter(|member| member.acknowledges && told(member)) else {
                continue;
            };
            if silent.contains(&registration_id) {
                member.missed_rekeys = member.missed_rekeys.saturating_add(1);
                self.tally.missing.insert(registration_id);
            } else {
                member.missed_rekeys = 0;
                self.tally.missing.remove(&registration_id);
            }
        }
    }
}
