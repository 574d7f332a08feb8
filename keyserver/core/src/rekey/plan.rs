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
use gikev2::rekey::{RESET_ACTIVATION_DELAY, RESET_MESSAGE_ID};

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
use crate::state::spi::{DataSpi, RekeySaSpi};
use crate::state::traffic_key::TrafficKey;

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
    /// A new epoch that relies on no stored counter, because the state may come from an old snapshot.
    Reset {
        /// Whether the SPI counter moves past the SPIs that were allocated after that snapshot.
        skip_spis: bool,
    },
    /// The exclusion of a member, whatever its registration is by then.
    Evict {
        identity: MemberIdentity,
        /// Members that the same rekey excludes. They are not added to the list of evicted members.
        others: Vec<MemberIdentity>,
    },
}

/// What a plan needs besides the change.
pub struct Planner<'a> {
    /// The state to plan against.
    pub state: &'a State,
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
        let mut draft = Draft {
            group,
            policy: match change {
                Change::Policy(new) => new,
                _ => &group.policy,
            },
            time: self.time,
            spis: Box::new(self.state.spis().upcoming().map(|(spi, _)| spi)),
            entropy,
            rekey: self.empty(group, reason_of(change)),
        };
        if !draft.make(change)? {
            return Ok(None);
        }
        let Draft {
            mut rekey, entropy, ..
        } = draft;
        let associations = group.associations_after(&rekey);
        if let Some(carrier) = &group.rekey_sa {
            let reset = matches!(change, Change::Reset { .. }).then_some(RESET_MESSAGE_ID);
            let mut datagrams = Vec::new();
            if !group.policy.registration.is_gdoi_only() {
                let message_id = reset.unwrap_or(carrier.next_message_id);
                datagrams = message::build(self, group, &associations, &rekey, message_id)?;
            }
            let shuts_out = *change == Change::KeyEncryptionKeyWithoutGdoi;
            let sequence = reset.unwrap_or(carrier.next_message_id.saturating_add(1));
            let push = gdoi::build(
                self,
                group,
                &associations,
                &rekey,
                sequence,
                shuts_out,
                entropy,
            )?;
            datagrams.extend(push);
            rekey.message = Some(RekeyDatagrams {
                spi: carrier.spi,
                message_id: carrier.next_message_id,
                datagrams,
            });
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
}

/// A rekey that is being put together, before its message.
struct Draft<'a> {
    group: &'a Group,
    /// The policy that is in force with the rekey.
    policy: &'a GroupPolicy,
    time: LogTime,
    spis: Box<dyn Iterator<Item = DataSpi> + 'a>,
    entropy: &'a mut dyn Entropy,
    rekey: Rekey,
}

impl Draft<'_> {
    /// Puts `change` into the rekey. Answers `false` when there is nothing to do.
    fn make(&mut self, change: &Change) -> Result<bool, PlanError> {
        let (group, time) = (self.group, self.time);
        let delay_ms = u64::from(self.policy.activation_delay_ms);
        match change {
            Change::Due(Need::SigningKey) => return Ok(false),
            Change::Due(Need::Establish) => {
                self.rekey.rekey_sa = Some(self.new_rekey_sa());
                self.begin_associations()?;
                self.begin_chains(0, |_| true)?;
            }
            Change::Due(Need::TrafficKeys) => {
                self.due_chains()?;
                self.retire_superseded();
                return Ok(!self.rekey.traffic_keys.is_empty());
            }
            Change::Due(Need::TrafficKeyVolume) => {
                self.bring_forward(|chain| schedule::is_used_up(group, chain, time))?;
                self.retire_superseded();
                let rekey = &self.rekey;
                return Ok(!rekey.traffic_keys.is_empty() || !rekey.rescheduled.is_empty());
            }
            Change::Due(Need::KeyEncryptionKey)
            | Change::KeyEncryptionKey
            | Change::KeyEncryptionKeyWithoutGdoi => self.replace_rekey_sa(&[])?,
            // Every message tells of it.
            Change::Due(Need::AnnounceSigningKey) => {}
            Change::Time { ahead } => {
                let theirs = time.plus_millis(u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX));
                self.bring_forward(|chain| {
                    let mut staged = chain.into_iter().flat_map(|it| it.staged(time));
                    staged.any(|key| key.activates <= theirs)
                })?;
            }
            Change::Due(Need::AdoptSigningKey) => {
                self.rekey.adopts_signing_key = true;
                // GDOI names the key that signs together with the KEK.
                let names_it = self.policy.registration.gdoi.is_some();
                self.rekey.rekey_sa = names_it.then(|| self.new_rekey_sa());
            }
            Change::Due(Need::Epoch) => self.begin_epoch(self.epoch_delay_ms())?,
            Change::Reset { skip_spis } => {
                if *skip_spis {
                    self.skip_spis();
                }
                // The state may lack members that are running, so the delay also applies to a group that looks empty.
                let reset_ms = u64::try_from(RESET_ACTIVATION_DELAY.as_millis());
                self.begin_epoch(delay_ms.max(reset_ms.unwrap_or(u64::MAX)))?;
            }
            Change::Due(Need::EvictionTrafficKeys) => {
                self.replace_traffic_keys(delay_ms.min(EVICTION_ACTIVATION_DELAY_MS))?
            }
            Change::Trigger { replace: true } => self.replace_traffic_keys(delay_ms)?,
            Change::Trigger { replace: false } => {
                self.bring_forward(|_| true)?;
                self.retire_superseded();
            }
            Change::Evict { identity, others } => {
                let Some(member) = group.members.by_identity(identity) else {
                    return Ok(false);
                };
                let mut excluded = vec![member];
                for name in std::iter::once(identity).chain(others) {
                    excluded.extend(group.members.by_identity(name));
                    excluded.extend(group.members.also_called(name));
                }
                let mut seen = BTreeSet::new();
                excluded.retain(|it| seen.insert(it.registration_id));
                self.replace_rekey_sa(&excluded)?;
            }
            Change::Policy(new) if **new == group.policy => return Ok(false),
            Change::Policy(_) => self.change_policy()?,
        }
        Ok(true)
    }

    fn new_rekey_sa(&mut self) -> NewRekeySa {
        let life_ms = u64::from(self.policy.rekey.kek_lifetime_seconds).saturating_mul(1_000);
        let before = self.group.rekey_sa.as_ref();
        NewRekeySa {
            spi: RekeySaSpi::random(self.entropy),
            keying_material: keying_material::draw(self.policy, before, self.entropy),
            ends: self.time.plus_millis(life_ms),
            excluded: Vec::new(),
            tree: None,
        }
    }

    /// A new Rekey SA that the `excluded` members cannot follow, nor those that left before: as many as one message has room
    /// for.
    fn replace_rekey_sa(&mut self, excluded: &[&Member]) -> Result<(), PlanError> {
        let mut sa = self.new_rekey_sa();
        let (group, tree) = (self.group, self.group.tree.tree());
        sa.excluded = excluded.iter().copied().map(Excluded::from).collect();
        let present = excluded.iter().filter(|it| it.epoch == group.epoch);
        let own: Vec<u32> = present.map(|member| member.leaf).collect();
        let change = exclusion(tree, &own, group.members.departed(), self.entropy)?;
        sa.tree = change.as_ref().map(TreeUpdate::from);
        if !excluded.is_empty() || change.is_some() {
            // Registering again changes the tree: then the new registration is excluded instead.
            self.rekey.expected.next_key_id = Some(tree.next_key_id());
        }
        self.rekey.rekey_sa = Some(sa);
        Ok(())
    }

    /// New current and staged keys everywhere; all others are deleted.
    fn replace_traffic_keys(&mut self, activation_delay_ms: u64) -> Result<(), PlanError> {
        self.retire(self.group.associations.keys());
        self.begin_chains(activation_delay_ms, |_| true)
    }

    /// Starts an epoch whose traffic keys activate after `delay_ms`.
    fn begin_epoch(&mut self, delay_ms: u64) -> Result<(), PlanError> {
        self.rekey.adopts_signing_key = self.group.next_signing_key.is_some();
        self.rekey.rekey_sa = Some(self.new_rekey_sa());
        self.begin_associations()?;
        self.begin_chains(delay_ms, |_| true)
    }

    fn epoch_delay_ms(&self) -> u64 {
        // Without members there is nobody who could go on with old keys.
        match self.group.members.of_epoch(self.group.epoch) {
            0 => 0,
            _ => EPOCH_ACTIVATION_DELAY_MS.max(u64::from(self.policy.activation_delay_ms)),
        }
    }

    fn change_policy(&mut self) -> Result<(), PlanError> {
        let (old, new) = (&self.group.policy, self.policy);
        self.rekey.policy = Some(Box::new(new.clone()));
        // The IVs of old and new members would overlap under one key; only a registration gives Sender-IDs; and members that
        // speak G-IKEv2 have to leave a group that is for routers from now on.
        if new.sender_id_bits != old.sender_id_bits
            || new.needs_sender_ids() != old.needs_sender_ids()
            || new.registration.is_gdoi_only() != old.registration.is_gdoi_only()
        {
            self.rekey.reason = RekeyReason::Epoch;
            return self.begin_epoch(self.epoch_delay_ms());
        }
        self.begin_associations()?;
        let begun = self.rekey.new_associations.iter();
        let begun: Vec<u16> = begun.map(|new| new.number).collect();
        self.begin_chains(new.activation_delay_ms.into(), |it| begun.contains(&it))?;
        let associations = self.group.associations_after(&self.rekey);
        let removed = associations.chains().filter(|(it, ..)| it.removed);
        self.retire(removed.flat_map(|(.., chain)| chain.keys()));
        if new.rekey.transport != old.rekey.transport
            || new.registration.gdoi != old.registration.gdoi
        {
            // Where rekeys come from is part of the Rekey SA's policy, and so is all about the KEK of GDOI. Nobody is excluded here: the message carries
            // traffic keys too (RFC 9838 §3.2.1).
            self.rekey.rekey_sa = Some(self.new_rekey_sa());
        }
        Ok(())
    }

    /// Numbers the associations that the policy begins.
    fn begin_associations(&mut self) -> Result<(), PlanError> {
        let mut highest = self.group.associations.highest();
        for association in &self.policy.security_associations {
            if self.group.associations.continuing(association).is_none() {
                highest = highest.checked_add(1).ok_or(PlanError::NumbersExhausted)?;
                self.rekey.new_associations.push(NewAssociation {
                    number: highest,
                    name: association.name.clone(),
                });
            }
        }
        Ok(())
    }

    /// Deletes keys that no sender uses any more: their successor is active for longer than the deactivation delay.
    fn retire_superseded(&mut self) {
        let delay_ms = u64::from(self.policy.deactivation_delay_ms);
        let settled = self.time.minus_millis(delay_ms);
        for (_, _, chain) in self.group.associations.chains() {
            let keys = chain.keys();
            let newest = keys.iter().rposition(|key| key.activates <= settled);
            self.retire(keys.iter().take(newest.unwrap_or(0)));
        }
    }

    /// Deletes those of `keys` that are not deleted yet, after the deactivation delay.
    fn retire<'k>(&mut self, keys: impl Iterator<Item = &'k TrafficKey>) {
        let deletion = self.after(self.policy.deactivation_delay_ms);
        for key in keys.filter(|key| key.retired.is_none()) {
            self.rekey.retired.push((key.spi, deletion));
        }
    }

    fn after(&self, delay_ms: u32) -> LogTime {
        self.time.plus_millis(delay_ms.into())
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
        Change::Due(Need::Epoch) | Change::Reset { .. } => RekeyReason::Epoch,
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
