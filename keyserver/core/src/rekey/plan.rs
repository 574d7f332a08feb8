//! Plans a key change: builds the [`Rekey`] command, including its final datagrams, against the
//! current state.
//!
//! All random values and timestamps are chosen during planning. No part of a plan is used before
//! the command is committed.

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

/// Upper bound on the activation delay of the traffic keys that follow an eviction. The evicted
/// member can decrypt traffic until those keys activate.
const EVICTION_ACTIVATION_DELAY_MS: u64 = 1_000;

/// Time for all members to re-register before the keys of a new epoch activate. Members use the
/// previous epoch's keys until then. The delay covers the members' registration jitter and a second
/// attempt.
const EPOCH_ACTIVATION_DELAY_MS: u64 = 10_000;

/// Maximum number of key tree keys that one message replaces. Each key is wrapped under up to four
/// other keys at 52 bytes each, and a payload holds at most 65,535 bytes.
const MOST_REPLACED_KEYS: usize = 300;

/// A requested change to a group's keys or policy.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A change that is due according to the rekey schedule.
    Due(Need),
    /// Resynchronises the members' pseudotime with the key server's.
    Time {
        /// How far the members' pseudotime may be ahead. Staged keys that members may have
        /// activated early as a result become current.
        ahead: Duration,
    },
    Policy(Box<GroupPolicy>),
    /// Makes the staged traffic keys current now. With `replace`, deletes all old keys and
    /// generates new keys.
    Trigger {
        /// Whether old keys are deleted.
        replace: bool,
    },
    /// Replaces the key encryption key.
    KeyEncryptionKey,
    /// Replaces the G-IKEv2 KEK and deletes the GDOI KEK, because a removed member may know the
    /// GDOI KEK.
    KeyEncryptionKeyWithoutGdoi,
    /// A new epoch that relies on no stored counter, because the state may come from an old
    /// snapshot.
    Reset {
        /// Whether to advance the SPI counter past the SPIs that may have been allocated after the
        /// snapshot.
        skip_spis: bool,
    },
    /// Evicts the member with this identity, even if it has re-registered in the meantime.
    Evict {
        identity: MemberIdentity,
        /// Members that the same rekey excludes. They are not added to the list of evicted members.
        others: Vec<MemberIdentity>,
    },
}

/// The inputs for planning a rekey of one group.
pub struct Planner<'a> {
    /// The state to plan against.
    pub state: &'a State,
    pub group_id: u32,
    pub time: LogTime,
    /// Maximum datagram size in bytes.
    pub fragment_size: usize,
    /// Whether all members are known to have the keys from earlier rekeys, so that this rekey can
    /// omit them.
    pub all_acknowledged: bool,
    /// Whether all members are known to have the active access list, so that this rekey can omit
    /// it.
    pub all_have_list: bool,
}

impl Planner<'_> {
    /// Plans the rekey for `change`. Returns `None` if no rekey is needed any more.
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

/// A rekey command under construction, before its message is built.
struct Draft<'a> {
    group: &'a Group,
    /// The policy that is active once the rekey is applied.
    policy: &'a GroupPolicy,
    time: LogTime,
    spis: Box<dyn Iterator<Item = DataSpi> + 'a>,
    entropy: &'a mut dyn Entropy,
    rekey: Rekey,
}

impl Draft<'_> {
    /// Adds `change` to the rekey. Returns `false` if there is nothing to do.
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
            // No change is needed, because every rekey message announces the next signing key.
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
                // GDOI distributes the signing key together with the KEK, so a new signing key
                // needs a new KEK.
                let names_it = self.policy.registration.gdoi.is_some();
                self.rekey.rekey_sa = names_it.then(|| self.new_rekey_sa());
            }
            Change::Due(Need::Epoch) => self.begin_epoch(self.epoch_delay_ms())?,
            Change::Reset { skip_spis } => {
                if *skip_spis {
                    self.skip_spis();
                }
                // The state may lack members that are running, so the delay also applies to a group
                // that looks empty.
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

    /// Replaces the Rekey SA so that the `excluded` members cannot obtain the new keys. Also
    /// excludes as many previously departed members as fit in one message.
    fn replace_rekey_sa(&mut self, excluded: &[&Member]) -> Result<(), PlanError> {
        let mut sa = self.new_rekey_sa();
        let (group, tree) = (self.group, self.group.tree.tree());
        sa.excluded = excluded.iter().copied().map(Excluded::from).collect();
        let present = excluded.iter().filter(|it| it.epoch == group.epoch);
        let own: Vec<u32> = present.map(|member| member.leaf).collect();
        let change = exclusion(tree, &own, group.members.departed(), self.entropy)?;
        sa.tree = change.as_ref().map(TreeUpdate::from);
        if !excluded.is_empty() || change.is_some() {
            // A re-registration changes the key tree and invalidates this plan. The next plan then
            // excludes the new registration.
            self.rekey.expected.next_key_id = Some(tree.next_key_id());
        }
        self.rekey.rekey_sa = Some(sa);
        Ok(())
    }

    /// Retires all traffic keys and generates new current and staged keys for every SA.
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
        // An empty group needs no delay, because no member uses the old keys.
        match self.group.members.of_epoch(self.group.epoch) {
            0 => 0,
            _ => EPOCH_ACTIVATION_DELAY_MS.max(u64::from(self.policy.activation_delay_ms)),
        }
    }

    fn change_policy(&mut self) -> Result<(), PlanError> {
        let (old, new) = (&self.group.policy, self.policy);
        self.rekey.policy = Some(Box::new(new.clone()));
        // Three changes require a new epoch. With a different Sender-ID length, the IVs of old and
        // new members would overlap under one key. Sender-IDs are only assigned at registration.
        // G-IKEv2 members must leave a group that becomes GDOI-only.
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
            // The rekey transport and the GDOI KEK settings are part of the Rekey SA's policy, so
            // replace the Rekey SA. No member is excluded, because this message also carries
            // traffic keys (RFC 9838 §3.2.1).
            self.rekey.rekey_sa = Some(self.new_rekey_sa());
        }
        Ok(())
    }

    /// Assigns numbers to the security associations that are new in the policy.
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

    /// Retires keys that no sender uses any more, because their successor has been active for
    /// longer than the deactivation delay.
    fn retire_superseded(&mut self) {
        let delay_ms = u64::from(self.policy.deactivation_delay_ms);
        let settled = self.time.minus_millis(delay_ms);
        for (_, _, chain) in self.group.associations.chains() {
            let keys = chain.keys();
            let newest = keys.iter().rposition(|key| key.activates <= settled);
            self.retire(keys.iter().take(newest.unwrap_or(0)));
        }
    }

    /// Schedules `keys` for deletion after the deactivation delay. Skips keys that are already
    /// retired.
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

/// Plans the key tree change that excludes the `required` and `departed` leaves. Returns `None` if
/// there is no leaf to exclude.
///
/// If the replaced keys would not fit in one message, only the lowest departed leaves are excluded.
/// The remaining leaves stay marked for the next rekey, so that a backlog of departures cannot
/// block an eviction.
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
