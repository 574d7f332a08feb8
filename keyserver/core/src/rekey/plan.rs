//! Plans a change of keys: the [`Rekey`] command with its final datagrams, for the state it is planned against.
//!
//! Planning spends all randomness and time; nothing of a plan is used before it is committed.

mod gdoi;
mod message;
mod timeline;

use std::collections::BTreeSet;
use std::time::Duration;

use crds::policy::GroupPolicy;
use gikev2::Entropy;
use gikev2::rekey::key_tree::{KeyTree, TreeChange};

use self::timeline::Timeline;
use crate::error::PlanError;
use crate::identity::MemberIdentity;
use crate::keying_material;
use crate::log_time::LogTime;
use crate::rekey::schedule::{self, Need};
use crate::state::State;
use crate::state::command::{
    Excluded, Expectation, NewAssociation, NewRekeySa, Rekey, RekeyDatagrams, RekeyReason,
};
use crate::state::group::Group;
use crate::state::key_tree::TreeUpdate;
use crate::state::membership::Member;
use crate::state::spi::RekeySaSpi;
use crate::state::traffic_key::{Associations, Chain};

/// Shortest activation delay, used for the traffic keys after an eviction: the evicted member reads until then.
const EVICTION_ACTIVATION_DELAY_MS: u64 = 1_000;

/// How long everybody has to register again before the keys of a new epoch come into use. Until then members talk with those
/// of the epoch before. It is longer than they spread their registrations, with time for a second attempt.
const EPOCH_ACTIVATION_DELAY_MS: u64 = 10_000;

/// Most keys of the tree that one message replaces. Each goes out under the keys of up to four others, in 52 octets, and a
/// payload has 65,535.
const MOST_REPLACED_KEYS: usize = 300;

/// A change somebody wants.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// What the schedule says.
    Due(Need),
    /// Members hear what the group's time is.
    Time {
        /// How far ahead of it they may have been. What they went over to in this time becomes current.
        ahead: Duration,
    },
    Policy(Box<GroupPolicy>),
    /// The staged keys become current now; with `replace` all old ones are deleted.
    Trigger {
        /// Whether old keys are deleted.
        replace: bool,
    },
    /// A new key encryption key.
    KeyEncryptionKey,
    /// The same, and GDOI's is deleted instead of replaced: a member that is gone may know it.
    KeyEncryptionKeyWithoutGdoi,
    /// The exclusion of a member, whatever its registration is by then.
    Evict {
        identity: MemberIdentity,
    },
}

/// What a plan needs besides the change.
pub struct Planner<'a> {
    /// The state to plan against.
    pub state: &'a State,
    /// Number of the group.
    pub group_id: u32,
    pub time: LogTime,
    /// Most octets of a datagram.
    pub fragment_size: usize,
    /// Whether every member is known to have the keys of earlier rekeys, so that this one may leave them out.
    pub all_acknowledged: bool,
    /// Whether every member is known to have the access list in force, so that it need not be repeated.
    pub all_have_list: bool,
}

impl Planner<'_> {
    /// Plans `change`. `None` when there is nothing to do any more.
    pub fn plan(
        &self,
        change: &Change,
        entropy: &mut dyn Entropy,
    ) -> Result<Option<Rekey>, PlanError> {
        let Some(group) = self.state.group(self.group_id) else {
            return Ok(None);
        };
        let mut rekey = match self.draft(group, change, entropy)? {
            Some(rekey) => rekey,
            None => return Ok(None),
        };
        let associations = group.associations_after(&rekey);
        if let Some(carrier) = &group.rekey_sa {
            let mut message = if group.policy.registration.is_gdoi_only() {
                RekeyDatagrams {
                    spi: carrier.spi,
                    message_id: carrier.next_message_id,
                    datagrams: Vec::new(),
                }
            } else {
                message::build(self, group, &associations, &rekey)?
            };
            let shuts_out = *change == Change::KeyEncryptionKeyWithoutGdoi;
            let push = gdoi::build(self, group, &associations, &rekey, shuts_out, entropy)?;
            message.datagrams.extend(push);
            rekey.message = Some(message);
        }
        Ok(Some(rekey))
    }

    fn draft(
        &self,
        group: &Group,
        change: &Change,
        entropy: &mut dyn Entropy,
    ) -> Result<Option<Rekey>, PlanError> {
        let mut rekey = self.empty(group, reason_of(change));
        let policy = &group.policy;
        match change {
            Change::Due(Need::SigningKey) => return Ok(None),
            Change::Due(Need::Establish) => {
                rekey.rekey_sa = Some(self.new_rekey_sa(group, policy, entropy));
                let associations = self.begin_associations(group, policy, &mut rekey)?;
                self.timeline(&mut rekey, policy, entropy)
                    .every_chain(&associations, self.time)?;
            }
            Change::Due(Need::TrafficKeys) => {
                self.timeline(&mut rekey, policy, entropy)
                    .due_chains(&group.associations)?;
                self.retire_superseded(group, &mut rekey);
                if rekey.traffic_keys.is_empty() {
                    return Ok(None);
                }
            }
            Change::Due(Need::TrafficKeyVolume) => {
                let used_up = |chain: Option<&Chain>| schedule::is_used_up(group, chain, self.time);
                self.timeline(&mut rekey, policy, entropy)
                    .bring_forward(&group.associations, used_up)?;
                self.retire_superseded(group, &mut rekey);
                if rekey.traffic_keys.is_empty() && rekey.rescheduled.is_empty() {
                    return Ok(None);
                }
            }
            Change::Due(Need::KeyEncryptionKey)
            | Change::KeyEncryptionKey
            | Change::KeyEncryptionKeyWithoutGdoi => {
                self.replace_rekey_sa(group, &[], &mut rekey, entropy)?;
            }
            // Every message tells of it.
            Change::Due(Need::AnnounceSigningKey) => {}
            Change::Time { ahead } => {
                let theirs = u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX);
                let theirs = self.time.plus_millis(theirs);
                let left = |chain: Option<&Chain>| {
                    let mut staged = chain.into_iter().flat_map(|it| it.staged(self.time));
                    staged.any(|key| key.activates <= theirs)
                };
                self.timeline(&mut rekey, policy, entropy)
                    .bring_forward(&group.associations, left)?;
            }
            Change::Due(Need::AdoptSigningKey) => {
                rekey.adopts_signing_key = true;
                // GDOI names the key that signs together with the KEK.
                let names_it = policy.registration.gdoi.is_some();
                rekey.rekey_sa = names_it.then(|| self.new_rekey_sa(group, policy, entropy));
            }
            Change::Due(Need::Epoch) => self.begin_epoch(group, policy, &mut rekey, entropy)?,
            Change::Due(Need::EvictionTrafficKeys) => {
                let at = u64::from(policy.activation_delay_ms).min(EVICTION_ACTIVATION_DELAY_MS);
                self.replace_traffic_keys(group, at, &mut rekey, entropy)?;
            }
            Change::Trigger { replace: true } => {
                self.replace_traffic_keys(
                    group,
                    u64::from(policy.activation_delay_ms),
                    &mut rekey,
                    entropy,
                )?;
            }
            Change::Trigger { replace: false } => {
                self.timeline(&mut rekey, policy, entropy)
                    .bring_forward(&group.associations, |_| true)?;
                self.retire_superseded(group, &mut rekey);
            }
            Change::Evict { identity } => {
                let Some(member) = group.members.by_identity(identity) else {
                    return Ok(None);
                };
                let others = group.members.also_called(identity);
                let excluded: Vec<&Member> = std::iter::once(member).chain(others).collect();
                self.replace_rekey_sa(group, &excluded, &mut rekey, entropy)?;
            }
            Change::Policy(new) => {
                if **new == group.policy {
                    return Ok(None);
                }
                self.change_policy(group, new, &mut rekey, entropy)?;
            }
        }
        Ok(Some(rekey))
    }

    fn empty(&self, group: &Group, reason: RekeyReason) -> Rekey {
        Rekey {
            group_id: self.group_id,
            expected: Expectation {
                generation: group.generation,
                spis_allocated: self.state.spis().allocated(),
                next_key_id: None,
            },
            reason,
            policy: None,
            new_associations: Vec::new(),
            rekey_sa: None,
            traffic_keys: Vec::new(),
            rescheduled: Vec::new(),
            retired: Vec::new(),
            adopts_signing_key: false,
            message: None,
        }
    }

    fn timeline<'t>(
        &'t self,
        rekey: &'t mut Rekey,
        policy: &'t GroupPolicy,
        entropy: &'t mut dyn Entropy,
    ) -> Timeline<'t> {
        Timeline::new(self, rekey, policy, entropy)
    }

    fn new_rekey_sa(
        &self,
        group: &Group,
        policy: &GroupPolicy,
        entropy: &mut dyn Entropy,
    ) -> NewRekeySa {
        NewRekeySa {
            spi: RekeySaSpi::random(entropy),
            keying_material: keying_material::draw(policy, group.rekey_sa.as_ref(), entropy),
            ends: self
                .time
                .plus_millis(u64::from(policy.rekey.kek_lifetime_seconds).saturating_mul(1_000)),
            excluded: Vec::new(),
            tree: None,
        }
    }

    /// A new Rekey SA that the `excluded` members cannot follow, nor those that left before: as many as one message has room
    /// for.
    fn replace_rekey_sa(
        &self,
        group: &Group,
        excluded: &[&Member],
        rekey: &mut Rekey,
        entropy: &mut dyn Entropy,
    ) -> Result<(), PlanError> {
        let mut sa = self.new_rekey_sa(group, &group.policy, entropy);
        let tree = group.tree.tree();
        if !excluded.is_empty() {
            sa.excluded
                .extend(excluded.iter().copied().map(Excluded::from));
            // Registering again changes the tree: then the new registration is excluded instead.
            rekey.expected.next_key_id = Some(tree.next_key_id());
        }
        let own: Vec<u32> = excluded
            .iter()
            .filter(|member| member.epoch == group.epoch)
            .map(|member| member.leaf)
            .collect();
        if let Some(change) = exclusion(tree, &own, group.members.departed(), entropy)? {
            sa.tree = Some(TreeUpdate::from(&change));
            rekey.expected.next_key_id = Some(tree.next_key_id());
        }
        rekey.rekey_sa = Some(sa);
        Ok(())
    }

    /// New current and staged keys everywhere; all others are deleted.
    fn replace_traffic_keys(
        &self,
        group: &Group,
        activation_delay_ms: u64,
        rekey: &mut Rekey,
        entropy: &mut dyn Entropy,
    ) -> Result<(), PlanError> {
        let deletion = self.deletion(&group.policy);
        rekey.retired.extend(
            group
                .associations
                .keys()
                .filter(|key| key.retired.is_none())
                .map(|key| (key.spi, deletion)),
        );
        let first = self.time.plus_millis(activation_delay_ms);
        self.timeline(rekey, &group.policy, entropy)
            .every_chain(&group.associations, first)
    }

    fn begin_epoch(
        &self,
        group: &Group,
        policy: &GroupPolicy,
        rekey: &mut Rekey,
        entropy: &mut dyn Entropy,
    ) -> Result<(), PlanError> {
        rekey.adopts_signing_key = group.next_signing_key.is_some();
        rekey.rekey_sa = Some(self.new_rekey_sa(group, policy, entropy));
        let associations = self.begin_associations(group, policy, rekey)?;
        // Without members there is nobody who could go on with old keys.
        let delay_ms = match group.members.of_epoch(group.epoch) {
            0 => 0,
            _ => EPOCH_ACTIVATION_DELAY_MS.max(u64::from(policy.activation_delay_ms)),
        };
        self.timeline(rekey, policy, entropy)
            .every_chain(&associations, self.time.plus_millis(delay_ms))
    }

    fn change_policy(
        &self,
        group: &Group,
        new: &GroupPolicy,
        rekey: &mut Rekey,
        entropy: &mut dyn Entropy,
    ) -> Result<(), PlanError> {
        rekey.policy = Some(Box::new(new.clone()));
        let old = &group.policy;
        // The IVs of old and new members would overlap under one key; only a registration gives Sender-IDs; and members that
        // speak G-IKEv2 have to leave a group that is for routers from now on.
        if new.sender_id_bits != old.sender_id_bits
            || new.needs_sender_ids() != old.needs_sender_ids()
            || new.registration.is_gdoi_only() != old.registration.is_gdoi_only()
        {
            rekey.reason = RekeyReason::Epoch;
            return self.begin_epoch(group, new, rekey, entropy);
        }
        let associations = self.begin_associations(group, new, rekey)?;
        let begun: Vec<u16> = rekey
            .new_associations
            .iter()
            .map(|new| new.number)
            .collect();
        let first = self.time.plus_millis(u64::from(new.activation_delay_ms));
        self.timeline(rekey, new, entropy)
            .chains_of(&associations, first, |number| begun.contains(&number))?;
        let deletion = self.deletion(new);
        for association in associations
            .iter()
            .filter(|association| association.removed)
        {
            let keys = association.chains.values().flat_map(|chain| chain.keys());
            rekey.retired.extend(
                keys.filter(|key| key.retired.is_none())
                    .map(|key| (key.spi, deletion)),
            );
        }
        if new.rekey.transport != group.policy.rekey.transport
            || new.registration.gdoi != group.policy.registration.gdoi
        {
            // Where rekeys come from is part of the Rekey SA's policy, and so is all about the KEK of GDOI. Nobody is excluded here: the message carries
            // traffic keys too (RFC 9838 §3.2.1).
            rekey.rekey_sa = Some(self.new_rekey_sa(group, new, entropy));
        }
        Ok(())
    }

    /// Numbers the associations that `policy` begins; the associations as they will be.
    fn begin_associations(
        &self,
        group: &Group,
        policy: &GroupPolicy,
        rekey: &mut Rekey,
    ) -> Result<Associations, PlanError> {
        let mut highest = group.associations.highest();
        for association in &policy.security_associations {
            if group.associations.continuing(association).is_none() {
                highest = highest.checked_add(1).ok_or(PlanError::NumbersExhausted)?;
                rekey.new_associations.push(NewAssociation {
                    number: highest,
                    name: association.name.clone(),
                });
            }
        }
        Ok(group.associations_after(rekey))
    }

    /// Deletes keys that no sender uses any more: their successor is active for longer than the deactivation delay.
    fn retire_superseded(&self, group: &Group, rekey: &mut Rekey) {
        let settled = self
            .time
            .minus_millis(u64::from(group.policy.deactivation_delay_ms));
        let deletion = self.deletion(&group.policy);
        for (_, _, chain) in group.associations.chains() {
            let Some(newest) = chain
                .keys()
                .iter()
                .rposition(|key| key.activates <= settled)
            else {
                continue;
            };
            let superseded = chain
                .keys()
                .iter()
                .take(newest)
                .filter(|key| key.retired.is_none());
            rekey
                .retired
                .extend(superseded.map(|key| (key.spi, deletion)));
        }
    }

    fn deletion(&self, policy: &GroupPolicy) -> LogTime {
        self.time
            .plus_millis(u64::from(policy.deactivation_delay_ms))
    }
}

/// The change of the tree that excludes the leaves `own` and the `departed` ones; `None` when there is none to exclude.
///
/// When too many keys would have to be replaced for one message, only the lowest of the departed go. The others stay marked
/// for the next time: whoever is to be evicted must not stay because many left before.
fn exclusion(
    tree: &KeyTree,
    own: &[u32],
    departed: &BTreeSet<u32>,
    entropy: &mut dyn Entropy,
) -> Result<Option<TreeChange>, PlanError> {
    let mut count = departed.len();
    loop {
        let leaves: Vec<u32> = departed.iter().take(count).chain(own).copied().collect();
        if leaves.is_empty() {
            return Ok(None);
        }
        let change = tree.plan_exclusion(&leaves, entropy)?;
        if change.created.len() <= MOST_REPLACED_KEYS || count == 0 {
            return Ok(Some(change));
        }
        count /= 2;
    }
}

const fn reason_of(change: &Change) -> RekeyReason {
    match change {
        Change::Due(Need::SigningKey | Need::AnnounceSigningKey | Need::AdoptSigningKey) => {
            RekeyReason::SigningKey
        }
        Change::Due(Need::Establish) => RekeyReason::Established,
        Change::Due(Need::EvictionTrafficKeys) => RekeyReason::EvictionTrafficKeys,
        Change::Due(Need::Epoch) => RekeyReason::Epoch,
        Change::Due(Need::TrafficKeys) => RekeyReason::TrafficKey,
        Change::Due(Need::TrafficKeyVolume) => RekeyReason::TrafficKeyVolume,
        Change::Due(Need::KeyEncryptionKey)
        | Change::KeyEncryptionKey
        | Change::KeyEncryptionKeyWithoutGdoi => RekeyReason::KeyEncryptionKey,
        Change::Policy(_) => RekeyReason::Policy,
        Change::Trigger { replace: false } | Change::Time { .. } => RekeyReason::Triggered,
        Change::Trigger { replace: true } => RekeyReason::Replaced,
        Change::Evict { .. } => RekeyReason::Eviction,
    }
}
