//! Traffic encryption keys of a group: one chain per security association and address family.

use std::collections::BTreeMap;

use crds::policy::{Action, Rule, SecurityAssociationPolicy};
use serde::{Deserialize, Serialize};

use super::command::NewTrafficKey;
use super::spi::DataSpi;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;

/// One traffic encryption key (Data-Security SA).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrafficKey {
    /// Its number in the chain, from 1.
    pub number: u64,
    pub spi: DataSpi,
    pub keying_material: SecretBytes,
    /// When senders start to use it.
    pub activates: LogTime,
    /// When it must not be used any more.
    pub ends: LogTime,
    /// When receivers forget it because it was deleted; at or before `ends`.
    pub retired: Option<LogTime>,
    /// A member sealed nearly as much with it as the policy allows.
    pub used: bool,
}

impl TrafficKey {
    /// When the last receiver forgets it.
    pub fn gone(&self) -> LogTime {
        self.retired
            .map_or(self.ends, |retired| retired.min(self.ends))
    }
}

/// The keys of one security association for one address family, in order of activation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Chain {
    keys: Vec<TrafficKey>,
    numbered: u64,
}

impl Chain {
    /// All keys that still exist.
    pub fn keys(&self) -> &[TrafficKey] {
        &self.keys
    }

    /// The key senders use at `time`: the newest active one.
    pub fn current(&self, time: LogTime) -> Option<&TrafficKey> {
        self.keys
            .iter()
            .rev()
            .find(|key| key.activates <= time && key.gone() > time)
    }

    /// Keys that become current after `time` and are not deleted.
    pub fn staged(&self, time: LogTime) -> impl Iterator<Item = &TrafficKey> {
        self.keys
            .iter()
            .filter(move |key| key.activates > time && key.retired.is_none())
    }

    /// The key that comes last.
    pub fn last(&self) -> Option<&TrafficKey> {
        self.keys.iter().rev().find(|key| key.retired.is_none())
    }

    /// Whether senders have to leave the key of `time` early, and no other takes its place within `delay_ms`.
    pub fn is_used_up(&self, time: LogTime, delay_ms: u64) -> bool {
        self.current(time.plus_millis(delay_ms))
            .is_some_and(|key| key.used)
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

/// A security association of the policy in force, or one that just left it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Association {
    /// Its number, never reused in the group.
    pub number: u16,
    /// Its policy. Everything but order and lifetimes is the same as long as the association lives.
    pub policy: SecurityAssociationPolicy,
    /// Whether it left the policy; its keys run out.
    pub removed: bool,
    /// Keys by address family, 4 and 6.
    pub chains: BTreeMap<u8, Chain>,
}

impl Association {
    /// Whether `policy` can go on with this association's keys: only order and lifetimes differ.
    pub fn continues(&self, policy: &SecurityAssociationPolicy) -> bool {
        let own = &self.policy;
        !self.removed
            && own.name == policy.name
            && own.encryption == policy.encryption
            && own.anti_replay == policy.anti_replay
            && own.encapsulation == policy.encapsulation
            && own.rules == policy.rules
    }
}

/// The Permit rules of one family.
pub(crate) fn permits(
    policy: &SecurityAssociationPolicy,
    family: u8,
) -> impl Iterator<Item = &Rule> {
    let rules = policy.rules.iter();
    rules.filter(move |rule| {
        rule.action == Action::Permit && rule.source.addr().is_ipv4() == (family == 4)
    })
}

/// The address families a security association encrypts.
fn families(policy: &SecurityAssociationPolicy) -> impl Iterator<Item = u8> + '_ {
    let encrypts = |family: &u8| permits(policy, *family).next().is_some();
    [4, 6].into_iter().filter(encrypts)
}

/// An association in force and an address family that it encrypts.
pub(crate) struct Slot<'a> {
    pub(crate) association: &'a Association,
    pub(crate) family: u8,
    /// `None` when it never had a key.
    pub(crate) chain: Option<&'a Chain>,
}

/// The security associations of a group with their keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Associations {
    by_number: BTreeMap<u16, Association>,
    highest: u16,
}

impl Associations {
    pub fn iter(&self) -> impl Iterator<Item = &Association> {
        self.by_number.values()
    }

    /// Those of the policy in force.
    pub fn in_force(&self) -> impl Iterator<Item = &Association> {
        self.iter().filter(|association| !association.removed)
    }

    /// The association that goes on under `policy`.
    pub fn continuing(&self, policy: &SecurityAssociationPolicy) -> Option<&Association> {
        self.in_force()
            .find(|association| association.continues(policy))
    }

    /// The highest number given.
    pub fn highest(&self) -> u16 {
        self.highest
    }

    /// All chains with the association they belong to and their family.
    pub fn chains(&self) -> impl Iterator<Item = (&Association, u8, &Chain)> {
        self.iter().flat_map(|association| {
            association
                .chains
                .iter()
                .map(move |(family, chain)| (association, *family, chain))
        })
    }

    /// Everything that needs keys under the policy in force.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot<'_>> {
        self.in_force().flat_map(|association| {
            families(&association.policy).map(move |family| Slot {
                association,
                family,
                chain: association.chains.get(&family),
            })
        })
    }

    fn chains_mut(&mut self) -> impl Iterator<Item = &mut Chain> {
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

    pub(super) fn chain_mut(&mut self, number: u16, family: u8) -> Option<&mut Chain> {
        let association = self
            .by_number
            .get_mut(&number)
            .filter(|association| !association.removed)?;
        families(&association.policy)
            .any(|other| other == family)
            .then(|| association.chains.entry(family).or_default())
    }

    /// Begins an association; its number must be the next one.
    pub(super) fn begin(&mut self, number: u16, policy: SecurityAssociationPolicy) -> bool {
        if self.highest.checked_add(1) != Some(number) {
            return false;
        }
        self.highest = number;
        let association = Association {
            number,
            policy,
            removed: false,
            chains: BTreeMap::new(),
        };
        self.by_number.insert(number, association);
        true
    }

    /// Takes over order and lifetimes of the associations that go on, and marks the others as removed.
    pub(super) fn follow(&mut self, policies: &[SecurityAssociationPolicy]) {
        for association in self.by_number.values_mut() {
            match policies.iter().find(|policy| association.continues(policy)) {
                Some(policy) => association.policy = policy.clone(),
                None => association.removed = true,
            }
        }
    }

    /// Forgets keys nobody has any more, and removed associations without keys.
    pub(super) fn prune(&mut self, time: LogTime) {
        for chain in self.chains_mut() {
            chain.keys.retain(|key| key.gone() > time);
        }
        self.by_number
            .retain(|_, it| !it.removed || it.chains.values().any(|chain| !chain.keys.is_empty()));
    }

    /// A new epoch: nothing of the old keys is handed out any more.
    pub(super) fn drop_keys(&mut self) {
        self.chains_mut().for_each(|chain| chain.keys.clear());
    }
}
