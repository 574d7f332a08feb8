//! Members of a group: one record per registration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::identity::MemberIdentity;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// Its registration ID, unique among all groups and never reused.
    pub registration_id: u64,
    pub identity: MemberIdentity,
    /// What else its certificate says: its other names, and until when it is valid. Also whether it speaks GDOI.
    pub other_names: Vec<MemberIdentity>,
    /// Its leaf in the key tree.
    pub leaf: u32,
    /// The epoch it registered in; a member of an earlier epoch has to register again.
    pub epoch: u64,
    /// The key server's address and port it registered at.
    pub local: SocketAddr,
    /// Where its rekeys are sent.
    pub remote: SocketAddr,
    /// Whether it acknowledges rekeys.
    pub acknowledges: bool,
    pub acknowledgement_key: SecretBytes,
    /// Whether it negotiated IKE fragmentation (RFC 7383).
    pub fragmentation: bool,
    /// Its Sender-IDs; empty when it only receives.
    pub sender_ids: Vec<u32>,
    pub registered_at: LogTime,
    /// The same in milliseconds of UNIX time, for display.
    pub registered_unix_ms: u64,
    /// Name of the key server it registered with.
    pub key_server: String,
    /// Rekeys in a row it did not acknowledge.
    pub missed_rekeys: u32,
}

impl Member {
    /// When its certificate ends, in milliseconds of UNIX time; `None` for one that has none, and for one that a key server of
    /// an earlier release registered.
    pub fn until_ms(&self) -> Option<u64> {
        self.other_names.iter().find_map(MemberIdentity::until_ms)
    }

    /// Whether it speaks GDOI (RFC 6407), and so gets other rekeys.
    pub fn speaks_gdoi(&self) -> bool {
        self.other_names.iter().any(MemberIdentity::is_gdoi)
    }

    /// Whether it may know the KEK of GDOI, from which the key tree shuts nobody out.
    pub fn may_know_gdoi_kek(&self) -> bool {
        self.speaks_gdoi() || (self.other_names).contains(&MemberIdentity::able_to_speak_gdoi())
    }
}

/// The members of one group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Membership {
    members: BTreeMap<u64, Member>,
    by_identity: BTreeMap<MemberIdentity, u64>,
    /// Leaves whose members are gone but know keys that are still in use; freed by the next exclusion.
    departed: BTreeSet<u32>,
    /// Identities that were evicted and may not come back.
    evicted: BTreeSet<MemberIdentity>,
    /// Kept beside the members so that no rekey has to look at each of them.
    tally: Tally,
}

/// What rekeys ask about all members together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Tally {
    by_epoch: BTreeMap<u64, u32>,
    /// Members that cannot take IKE fragments.
    without_fragmentation: u32,
    /// Members that missed rekeys.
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
    /// All members, by registration ID.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// How many registered in an epoch.
    pub fn of_epoch(&self, epoch: u64) -> u32 {
        self.tally.by_epoch.get(&epoch).copied().unwrap_or(0)
    }

    /// Whether all can take IKE fragments.
    pub fn all_take_fragments(&self) -> bool {
        self.tally.without_fragmentation == 0
    }

    /// Members that did not acknowledge the last rekey they should have, and perhaps others before it.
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

    /// Registrations by another name of a certificate that has this one, too.
    pub fn also_called<'a>(
        &'a self,
        identity: &'a MemberIdentity,
    ) -> impl Iterator<Item = &'a Member> {
        self.iter()
            .filter(|member| member.other_names.contains(identity))
    }

    /// The member an administrator means: an identity with or without kind, or a registration ID in hexadecimal.
    pub fn named(&self, name: &str) -> Option<&Member> {
        self.iter().find(|member| {
            member.identity.is_named(name) || format!("{:016x}", member.registration_id) == name
        })
    }

    /// Leaves of members that are gone.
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

    /// Takes a member out; its leaf stays marked until its keys are replaced.
    pub(super) fn depart(&mut self, registration_id: u64) -> Option<Member> {
        let member = self.take(registration_id)?;
        self.departed.insert(member.leaf);
        Some(member)
    }

    /// Takes a member out whose leaf goes on with another registration.
    pub(super) fn take(&mut self, registration_id: u64) -> Option<Member> {
        let member = self.members.remove(&registration_id)?;
        self.tally.leave(&member);
        if self.by_identity.get(&member.identity) == Some(&registration_id) {
            self.by_identity.remove(&member.identity);
        }
        Some(member)
    }

    /// Takes a member out for good.
    pub(super) fn evict(&mut self, registration_id: u64) {
        if let Some(member) = self.take(registration_id) {
            self.evicted.insert(member.identity);
        }
    }

    pub(super) fn admit(&mut self, identity: &MemberIdentity) {
        self.evicted.remove(identity);
    }

    /// The keys these leaves knew are replaced.
    pub(super) fn freed(&mut self, leaves: impl Iterator<Item = u32>) {
        for leaf in leaves {
            self.departed.remove(&leaf);
        }
    }

    /// A new tree: leaves of the old one mean nothing.
    pub(super) fn forget_departed(&mut self) {
        self.departed.clear();
    }

    /// Of the members that `told` says were to acknowledge a rekey, the `silent` ones did not.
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
