//! A group's traffic encryption keys (TEKs). Each SA has one sequence of keys (a key chain) per IP
//! version.

use std::collections::BTreeMap;

use crds_base::policy::{Action, Rule, SecurityAssociationPolicy};
use serde::{Deserialize, Serialize};

use super::command::NewTrafficKey;
use super::spi::DataSpi;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;

/// One traffic encryption key (Data-Security SA).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrafficKey {
    /// Sequence number of the key, starting at 1. Keys are numbered separately for each SA and IP
    /// version.
    pub number: u64,
    pub spi: DataSpi,
    pub keying_material: SecretBytes,
    /// The time at which senders start to use the key.
    pub activates: LogTime,
    /// The time at which the key expires.
    pub ends: LogTime,
    /// The time of the key's early deletion, if one is scheduled. Receivers remove the key at this
    /// time, unless it expires first.
    pub retired: Option<LogTime>,
    /// Whether a member has almost reached the policy's volume limit for this key.
    pub used: bool,
}

impl TrafficKey {
    /// Returns the time at which receivers remove the key. This is the expiry time, unless the key
    /// is deleted earlier.
    pub fn expires_at(&self) -> LogTime {
        self.retired.map_or(self.ends, |retired| retired.min(self.ends))
    }
}

/// The keys of one security association for one address family, in order of activation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct KeyChain {
    keys: Vec<TrafficKey>,
    numbered: u64,
}

impl KeyChain {
    /// Returns all keys in the chain, including expired keys that have not been removed yet.
    pub fn keys(&self) -> &[TrafficKey] {
        &self.keys
    }

    /// Returns the key that senders use at `time`, which is the newest active key.
    pub fn active_key(&self, time: LogTime) -> Option<&TrafficKey> {
        self.keys.iter().rev().find(|key| key.activates <= time && key.expires_at() > time)
    }

    /// Returns the keys that activate after `time`. Skips keys that are scheduled for early
    /// deletion.
    pub fn upcoming_keys(&self, time: LogTime) -> impl Iterator<Item = &TrafficKey> {
        self.keys.iter().filter(move |key| key.activates > time && key.retired.is_none())
    }

    /// Returns the newest key that is not scheduled for early deletion.
    pub fn newest_key(&self) -> Option<&TrafficKey> {
        self.keys.iter().rev().find(|key| key.retired.is_none())
    }

    /// Returns whether the key that is active at `time + delay_ms` has encrypted almost as much
    /// data as the policy allows. Such a key must be replaced early.
    pub fn is_near_volume_limit(&self, time: LogTime, delay_ms: u64) -> bool {
        self.active_key(time.plus_millis(delay_ms)).is_some_and(|key| key.used)
    }

    pub(super) fn push(&mut self, new: &NewTrafficKey) {
        self.numbered += 1;
        self.keys.push(TrafficKey {
            number: self.numbered,
            spi: new.spi,
            keying_material: new.keying_material.clone(),
            activates: new.activates,
            ends: new.ends,
            retired: None,
            used: false,
        });
    }
}

/// A security association that is in the active policy or was recently removed from it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GroupSa {
    /// The SA's number, which is never reused within the group.
    pub number: u16,
    /// The SA's policy. It is immutable, except for the key lifetimes and the position in the
    /// access list.
    pub policy: SecurityAssociationPolicy,
    /// Whether the SA was removed from the policy and remains only until its keys expire.
    pub removed: bool,
    /// Key chains, keyed by IP version (4 or 6).
    pub chains: BTreeMap<u8, KeyChain>,
}

impl GroupSa {
    /// Returns whether this SA can keep its keys under a new policy. Only the lifetimes and the
    /// position in the access list may differ.
    pub fn is_compatible_with(&self, policy: &SecurityAssociationPolicy) -> bool {
        let current = &self.policy;
        !self.removed
            && current.name == policy.name
            && current.encryption == policy.encryption
            && current.anti_replay == policy.anti_replay
            && current.encapsulation == policy.encapsulation
            && current.rules == policy.rules
    }
}

/// Returns the Permit rules for IP version `family`.
pub(crate) fn permit_rules(
    policy: &SecurityAssociationPolicy,
    family: u8,
) -> impl Iterator<Item = &Rule> {
    let rules = policy.rules.iter();
    rules.filter(move |rule| {
        rule.action == Action::Permit && rule.source.addr().is_ipv4() == (family == 4)
    })
}

/// Returns the IP versions for which a security association encrypts traffic.
fn protected_ip_versions(policy: &SecurityAssociationPolicy) -> impl Iterator<Item = u8> + '_ {
    let encrypts = |family: &u8| permit_rules(policy, *family).next().is_some();
    [4, 6].into_iter().filter(encrypts)
}

/// The traffic keys that the group policy requires for one SA and IP version.
pub(crate) struct RequiredKeyChain<'a> {
    pub(crate) association: &'a GroupSa,
    pub(crate) family: u8,
    /// The key chain, or `None` if no key has been created yet.
    pub(crate) chain: Option<&'a KeyChain>,
}

/// The security associations of a group with their keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GroupSaTable {
    by_number: BTreeMap<u16, GroupSa>,
    highest: u16,
}

impl GroupSaTable {
    pub fn iter(&self) -> impl Iterator<Item = &GroupSa> {
        self.by_number.values()
    }

    /// Returns the security associations of the active policy.
    pub fn iter_active(&self) -> impl Iterator<Item = &GroupSa> {
        self.iter().filter(|association| !association.removed)
    }

    /// Finds the active SA that matches `policy`, ignoring the lifetimes and the position in the
    /// access list. Such an SA can keep its keys.
    pub fn find_compatible_sa(&self, policy: &SecurityAssociationPolicy) -> Option<&GroupSa> {
        self.iter_active().find(|association| association.is_compatible_with(policy))
    }

    /// Returns the highest numeric ID that has been assigned to an SA in this group.
    pub fn highest_sa_number(&self) -> u16 {
        self.highest
    }

    /// Returns all key chains, each with its SA and IP version.
    pub fn chains(&self) -> impl Iterator<Item = (&GroupSa, u8, &KeyChain)> {
        self.iter().flat_map(|association| {
            association.chains.iter().map(move |(family, chain)| (association, *family, chain))
        })
    }

    /// Returns the key chains that the active policy requires: one per SA and encrypted IP version.
    pub(crate) fn required_key_chains(&self) -> impl Iterator<Item = RequiredKeyChain<'_>> {
        self.iter_active().flat_map(|association| {
            protected_ip_versions(&association.policy).map(move |family| RequiredKeyChain {
                association,
                family,
                chain: association.chains.get(&family),
            })
        })
    }

    fn chains_mut(&mut self) -> impl Iterator<Item = &mut KeyChain> {
        let associations = self.by_number.values_mut();
        associations.flat_map(|association| association.chains.values_mut())
    }

    pub fn keys(&self) -> impl Iterator<Item = &TrafficKey> {
        self.chains().flat_map(|(_, _, chain)| chain.keys())
    }

    pub(super) fn key_mut(&mut self, spi: DataSpi) -> Option<&mut TrafficKey> {
        let mut keys = self.chains_mut().flat_map(|chain| &mut chain.keys);
        keys.find(|key| key.spi == spi)
    }

    pub(super) fn chain_mut(&mut self, number: u16, family: u8) -> Option<&mut KeyChain> {
        let association =
            self.by_number.get_mut(&number).filter(|association| !association.removed)?;
        protected_ip_versions(&association.policy)
            .any(|other| other == family)
            .then(|| association.chains.entry(family).or_default())
    }

    /// Adds a security association. Returns `false` unless `number` is the next SA number in
    /// sequence.
    pub(super) fn insert(&mut self, number: u16, policy: SecurityAssociationPolicy) -> bool {
        if self.highest.checked_add(1) != Some(number) {
            return false;
        }
        self.highest = number;
        let association = GroupSa { number, policy, removed: false, chains: BTreeMap::new() };
        self.by_number.insert(number, association);
        true
    }

    /// Updates the table to match `policies`. An existing SA is kept if its policy is unchanged
    /// apart from lifetimes and access list position. Otherwise it is marked as removed.
    pub(super) fn apply_policies(&mut self, policies: &[SecurityAssociationPolicy]) {
        for association in self.by_number.values_mut() {
            match policies.iter().find(|policy| association.is_compatible_with(policy)) {
                Some(policy) => association.policy = policy.clone(),
                None => association.removed = true,
            }
        }
    }

    /// Drops expired keys, and drops removed SAs that have no keys left.
    pub(super) fn remove_expired_keys(&mut self, time: LogTime) {
        for chain in self.chains_mut() {
            chain.keys.retain(|key| key.expires_at() > time);
        }
        self.by_number
            .retain(|_, it| !it.removed || it.chains.values().any(|chain| !chain.keys.is_empty()));
    }

    /// Drops all traffic keys, so that they are no longer distributed. Called when all members must
    /// re-register.
    pub(super) fn remove_all_traffic_keys(&mut self) {
        self.chains_mut().for_each(|chain| chain.keys.clear());
    }
}
