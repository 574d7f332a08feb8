//! Builds the Raft command ([`Rekey`]) for a key change. The command includes the finished rekey
//! datagrams.
//!
//! This step, called planning, chooses all random values and timestamps. None of them is used until
//! the command is committed.

mod gdoi;
mod message;
mod traffic_keys;

use std::collections::BTreeSet;
use std::time::Duration;

use crds_base::policy::GroupPolicy;
use gikev2::Entropy;
use gikev2::rekey::key_tree::{KeyTree, TreeChange};
use gikev2::rekey::{COLD_START_ACTIVATION_DELAY, RESET_MESSAGE_ID};

use crate::error::PlanError;
use crate::identity::MemberIdentity;
use crate::keying_material;
use crate::log_time::LogTime;
use crate::rekey::schedule::{self, RekeyTask};
use crate::state::State;
use crate::state::command::{
    ExcludedMember, NewRekeySa, NewSecurityAssociation, Rekey, RekeyDatagrams, RekeyPrecondition,
    RekeyReason,
};
use crate::state::group::Group;
use crate::state::key_tree::TreeUpdate;
use crate::state::membership::Member;
use crate::state::spi::{DataSpi, RekeySaSpi};
use crate::state::traffic_key::TrafficKey;

/// Maximum activation delay for new traffic keys after an eviction. Until they activate, the
/// evicted member can still decrypt traffic.
const EVICTION_ACTIVATION_DELAY_MS: u64 = 1_000;

/// Maximum time by which the deactivation delay of an eviction exceeds the group's activation
/// delay. Until members delete the old keys, they still accept packets from the evicted member.
const EVICTION_KEY_OVERLAP_MS: u32 = 3_000;

/// Activation delay for new traffic keys when all members must re-register. It covers registration
/// jitter and one retry. Members use the old keys in the meantime.
const REREGISTRATION_ACTIVATION_DELAY_MS: u64 = 10_000;

/// Maximum number of LKH keys that one rekey message replaces.
///
/// Each new key is sent in up to four wrapped copies of 52 bytes. A payload holds at most 65,535
/// bytes.
const MAX_LKH_KEYS_PER_REKEY: usize = 300;

/// A requested change to a group's keys or policy.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyChange {
    /// A change that is due according to the rekey schedule.
    Scheduled(RekeyTask),
    /// Resynchronises the members' pseudotime (the anti-replay clock) with the key server.
    ResyncTime {
        /// The largest lead of any member's clock over the key server's clock.
        ///
        /// A member with a fast clock may already use the next traffic keys. The rekey therefore
        /// activates those keys for all members.
        ahead: Duration,
    },
    Policy(Box<GroupPolicy>),
    /// Triggers a rekey that activates the next, pre-distributed traffic keys. If `replace` is set,
    /// replaces all traffic keys with new ones instead.
    Trigger {
        /// Whether old keys are deleted.
        replace: bool,
    },
    /// Replaces the key encryption key.
    RotateKek,
    /// Replaces the G-IKEv2 KEK and deletes the GDOI KEK. Used when a removed member might know the
    /// GDOI KEK.
    RotateKekAndResetGdoi,
    /// Replaces all keys and makes all members re-register. Stored counters such as the Message ID
    /// are not trusted, because they may come from an old disk or VM snapshot.
    Reset {
        /// Whether to skip ahead in the SPI sequence. This avoids reusing SPIs that were allocated
        /// after a restored disk or VM snapshot was taken.
        skip_spis: bool,
    },
    /// Evicts the member with this identity, even if it re-registered after the eviction was
    /// requested.
    Evict {
        identity: MemberIdentity,
        /// Other members to remove with the same rekey. Unlike the evicted member, they are not
        /// banned from registering again.
        others: Vec<MemberIdentity>,
    },
}

/// The inputs for building one group's rekey command.
pub struct RekeyPlanner<'a> {
    /// The replicated state from which the rekey is built.
    pub state: &'a State,
    pub group_id: u32,
    pub time: LogTime,
    /// Maximum datagram size in bytes.
    pub fragment_size: usize,
    /// Whether all members are known to hold the existing keys. If so, this rekey can carry only
    /// new keys.
    pub all_acknowledged: bool,
    /// Whether all members are known to have the active access list, so that this rekey can omit
    /// it.
    pub all_have_access_list: bool,
}

impl RekeyPlanner<'_> {
    /// Builds the rekey command for a key change. Returns `None` if the rekey is no longer needed.
    pub fn build_rekey(
        &self,
        change: &KeyChange,
        entropy: &mut dyn Entropy,
    ) -> Result<Option<Rekey>, PlanError> {
        let Some(group) = self.state.group(self.group_id) else {
            return Ok(None);
        };
        let mut draft = RekeyDraft {
            group,
            policy: match change {
                KeyChange::Policy(new) => new,
                _ => &group.policy,
            },
            time: self.time,
            spis: Box::new(self.state.spi_allocator().peek_next_spis().map(|(spi, _)| spi)),
            entropy,
            rekey: self.build_empty_rekey(group, rekey_reason_for(change)),
        };
        if !draft.apply_change(change)? {
            return Ok(None);
        }
        let RekeyDraft { mut rekey, entropy, .. } = draft;
        let associations = group.security_associations_after_rekey(&rekey);
        if let Some(current_sa) = &group.rekey_sa {
            let reset = matches!(change, KeyChange::Reset { .. }).then_some(RESET_MESSAGE_ID);
            let mut datagrams = Vec::new();
            if !group.policy.registration.is_gdoi_only() {
                let message_id = reset.unwrap_or(current_sa.next_message_id);
                datagrams =
                    message::build_gsa_rekey(self, group, &associations, &rekey, message_id)?;
            }
            let force_reregistration = *change == KeyChange::RotateKekAndResetGdoi;
            let sequence = reset.unwrap_or(current_sa.next_message_id.saturating_add(1));
            let push = gdoi::build_groupkey_push(
                self,
                group,
                &associations,
                &rekey,
                sequence,
                force_reregistration,
                entropy,
            )?;
            datagrams.extend(push);
            rekey.message = Some(RekeyDatagrams {
                spi: current_sa.spi,
                message_id: current_sa.next_message_id,
                datagrams,
            });
        }
        Ok(Some(rekey))
    }

    fn build_empty_rekey(&self, group: &Group, reason: RekeyReason) -> Rekey {
        Rekey {
            group_id: self.group_id,
            expected: RekeyPrecondition {
                generation: group.generation,
                spis_allocated: self.state.spi_allocator().allocation_counter(),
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
struct RekeyDraft<'a> {
    group: &'a Group,
    /// The policy that is active once the rekey is applied.
    policy: &'a GroupPolicy,
    time: LogTime,
    spis: Box<dyn Iterator<Item = DataSpi> + 'a>,
    entropy: &'a mut dyn Entropy,
    rekey: Rekey,
}

impl RekeyDraft<'_> {
    /// Adds `change` to the rekey. Returns `false` if there is nothing to do.
    fn apply_change(&mut self, change: &KeyChange) -> Result<bool, PlanError> {
        let group = self.group;
        let time = self.time;
        let delay_ms = u64::from(self.policy.activation_delay_ms);
        match change {
            KeyChange::Scheduled(RekeyTask::GenerateSigningKey) => return Ok(false),
            KeyChange::Scheduled(RekeyTask::Establish) => {
                self.rekey.rekey_sa = Some(self.new_rekey_sa());
                self.add_new_associations()?;
                self.generate_initial_traffic_keys(0, |_| true)?;
            }
            KeyChange::Scheduled(RekeyTask::TrafficKeys) => {
                self.replenish_traffic_keys()?;
                self.retire_superseded_keys();
                return Ok(!self.rekey.traffic_keys.is_empty());
            }
            KeyChange::Scheduled(RekeyTask::TrafficKeyVolume) => {
                self.activate_staged_keys(|chain| {
                    schedule::needs_volume_rekey(group, chain, time)
                })?;
                self.retire_superseded_keys();
                let rekey = &self.rekey;
                return Ok(!rekey.traffic_keys.is_empty() || !rekey.rescheduled.is_empty());
            }
            KeyChange::Scheduled(RekeyTask::KeyEncryptionKey)
            | KeyChange::RotateKek
            | KeyChange::RotateKekAndResetGdoi => self.replace_rekey_sa(&[])?,
            // No keys change here. Every rekey message includes the next public signing key, so
            // sending the message is enough to announce it.
            KeyChange::Scheduled(RekeyTask::AnnounceSigningKey) => {}
            KeyChange::ResyncTime { ahead } => {
                let member_time =
                    time.plus_millis(u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX));
                self.activate_staged_keys(|chain| {
                    let mut staged = chain.into_iter().flat_map(|it| it.upcoming_keys(time));
                    staged.any(|key| key.activates <= member_time)
                })?;
            }
            KeyChange::Scheduled(RekeyTask::AdoptSigningKey) => {
                self.rekey.adopts_signing_key = true;
                // If GDOI is enabled, also replace the KEK. GDOI can only distribute a signing key
                // together with a KEK.
                let needs_new_kek = self.policy.registration.gdoi.is_some();
                self.rekey.rekey_sa = needs_new_kek.then(|| self.new_rekey_sa());
            }
            KeyChange::Scheduled(RekeyTask::Epoch) => self
                .replace_keys_and_force_reregistration(self.reregistration_activation_delay_ms())?,
            KeyChange::Reset { skip_spis } => {
                if *skip_spis {
                    self.skip_spis();
                }
                // Delay key activation even if no members are registered. The state may come from
                // an old disk or VM snapshot that omits running members.
                let reset_ms = u64::try_from(COLD_START_ACTIVATION_DELAY.as_millis());
                self.replace_keys_and_force_reregistration(
                    delay_ms.max(reset_ms.unwrap_or(u64::MAX)),
                )?;
            }
            KeyChange::Scheduled(RekeyTask::EvictionTrafficKeys) => {
                self.replace_traffic_keys(delay_ms.min(EVICTION_ACTIVATION_DELAY_MS))?
            }
            KeyChange::Trigger { replace: true } => self.replace_traffic_keys(delay_ms)?,
            KeyChange::Trigger { replace: false } => {
                self.activate_staged_keys(|_| true)?;
                self.retire_superseded_keys();
            }
            KeyChange::Evict { identity, others } => {
                let Some(member) = group.members.find_by_identity(identity) else {
                    return Ok(false);
                };
                let mut excluded = vec![member];
                for name in std::iter::once(identity).chain(others) {
                    excluded.extend(group.members.find_by_identity(name));
                    excluded.extend(group.members.find_by_alternative_name(name));
                }
                let mut seen = BTreeSet::new();
                excluded.retain(|it| seen.insert(it.registration_id));
                self.replace_rekey_sa(&excluded)?;
            }
            KeyChange::Policy(new) if **new == group.policy => return Ok(false),
            KeyChange::Policy(_) => self.apply_policy_change()?,
        }
        Ok(true)
    }

    fn new_rekey_sa(&mut self) -> NewRekeySa {
        let lifetime_ms = u64::from(self.policy.rekey.kek_lifetime_seconds).saturating_mul(1_000);
        let previous = self.group.rekey_sa.as_ref();
        NewRekeySa {
            spi: RekeySaSpi::random(self.entropy),
            keying_material: keying_material::generate_for_rekey_sa(
                self.policy,
                previous,
                self.entropy,
            ),
            ends: self.time.plus_millis(lifetime_ms),
            excluded: Vec::new(),
            tree: None,
        }
    }

    /// Replaces the Rekey SA and uses LKH to withhold its new key from the `excluded` members. If
    /// the message has room, the key is also withheld from members that left the group earlier.
    fn replace_rekey_sa(&mut self, excluded: &[&Member]) -> Result<(), PlanError> {
        let mut sa = self.new_rekey_sa();
        let group = self.group;
        let tree = self.group.tree.tree();
        sa.excluded = excluded.iter().copied().map(ExcludedMember::from).collect();
        let in_current_epoch = excluded.iter().filter(|it| it.epoch == group.epoch);
        let excluded_leaves: Vec<u32> = in_current_epoch.map(|member| member.leaf).collect();
        let change = plan_lkh_member_removal(
            tree,
            &excluded_leaves,
            group.members.former_member_leaves(),
            self.entropy,
        )?;
        sa.tree = change.as_ref().map(TreeUpdate::from);
        if !excluded.is_empty() || change.is_some() {
            // A member could try to escape exclusion by re-registering before Raft commits this
            // rekey. Re-registering changes the LKH key tree, so require an unchanged tree. If the
            // tree has changed, the rekey is rebuilt.
            self.rekey.expected.next_key_id = Some(tree.next_key_id());
        }
        self.rekey.rekey_sa = Some(sa);
        Ok(())
    }

    /// Schedules all traffic keys for deletion, and generates new current and future keys for every
    /// SA.
    fn replace_traffic_keys(&mut self, activation_delay_ms: u64) -> Result<(), PlanError> {
        self.retire_keys(self.group.associations.keys());
        self.generate_initial_traffic_keys(activation_delay_ms, |_| true)
    }

    /// Replaces all keys and makes all members re-register. The new traffic keys activate after
    /// `delay_ms`.
    fn replace_keys_and_force_reregistration(&mut self, delay_ms: u64) -> Result<(), PlanError> {
        self.rekey.adopts_signing_key = self.group.next_signing_key.is_some();
        self.rekey.rekey_sa = Some(self.new_rekey_sa());
        self.add_new_associations()?;
        self.generate_initial_traffic_keys(delay_ms, |_| true)
    }

    fn reregistration_activation_delay_ms(&self) -> u64 {
        // An earlier forced re-registration may still be in progress. Its deadline is the
        // activation time of the keys that it created. Do not activate the new keys before that
        // deadline.
        let first_activation = self.group.associations.keys().map(|key| key.activates).min();
        let pending_ms = first_activation.map_or(0, |at| at.millis_since(self.time));
        // Skip the activation delay for an empty group, because no member uses the old keys.
        if pending_ms == 0 && self.group.members.count_members_in_epoch(self.group.epoch) == 0 {
            return 0;
        }
        REREGISTRATION_ACTIVATION_DELAY_MS
            .max(u64::from(self.policy.activation_delay_ms))
            .max(pending_ms)
    }

    fn apply_policy_change(&mut self) -> Result<(), PlanError> {
        let old = &self.group.policy;
        let new = self.policy;
        self.rekey.policy = Some(Box::new(new.clone()));
        // Replace all keys and make all members re-register if any of these changed:
        //
        // * The Sender-ID length. Old and new members would otherwise use overlapping IVs.
        // * The need for Sender-IDs, which are assigned only at registration.
        // * The GDOI-only setting. G-IKEv2 members must leave a GDOI-only group.
        if new.sender_id_bits != old.sender_id_bits
            || new.needs_sender_ids() != old.needs_sender_ids()
            || new.registration.is_gdoi_only() != old.registration.is_gdoi_only()
        {
            self.rekey.reason = RekeyReason::Epoch;
            return self
                .replace_keys_and_force_reregistration(self.reregistration_activation_delay_ms());
        }
        self.add_new_associations()?;
        let added = self.rekey.new_associations.iter();
        let added: Vec<u16> = added.map(|new| new.number).collect();
        self.generate_initial_traffic_keys(new.activation_delay_ms.into(), |it| {
            added.contains(&it)
        })?;
        let associations = self.group.security_associations_after_rekey(&self.rekey);
        let removed = associations.chains().filter(|(it, ..)| it.removed);
        self.retire_keys(removed.flat_map(|(.., chain)| chain.keys()));
        if new.rekey.transport != old.rekey.transport
            || new.registration.gdoi != old.registration.gdoi
        {
            // Replace the Rekey SA to announce the new rekey transport or GDOI settings.
            //
            // A new Rekey SA normally excludes the members that have left the group. Skip that
            // here, because a rekey that carries traffic keys must not exclude members
            // (RFC 9838 §3.2.1).
            self.rekey.rekey_sa = Some(self.new_rekey_sa());
        }
        Ok(())
    }

    /// Assigns numbers to the security associations that are new in the policy.
    fn add_new_associations(&mut self) -> Result<(), PlanError> {
        let mut highest = self.group.associations.highest_sa_number();
        for association in &self.policy.security_associations {
            if self.group.associations.find_compatible_sa(association).is_none() {
                highest = highest.checked_add(1).ok_or(PlanError::NumbersExhausted)?;
                self.rekey.new_associations.push(NewSecurityAssociation {
                    number: highest,
                    name: association.name.clone(),
                });
            }
        }
        Ok(())
    }

    /// Schedules unused traffic keys for deletion. A key is unused once a newer key has been active
    /// for the deactivation delay.
    fn retire_superseded_keys(&mut self) {
        let delay_ms = u64::from(self.policy.deactivation_delay_ms);
        let cutoff = self.time.minus_millis(delay_ms);
        for (_, _, chain) in self.group.associations.chains() {
            let keys = chain.keys();
            let newest = keys.iter().rposition(|key| key.activates <= cutoff);
            self.retire_keys(keys.iter().take(newest.unwrap_or(0)));
        }
    }

    /// Schedules `keys` for deletion after the deactivation delay. Skips keys that are already
    /// retired.
    fn retire_keys<'k>(&mut self, keys: impl Iterator<Item = &'k TrafficKey>) {
        let deletion = self.time_after_delay(deactivation_delay_ms(self.policy, self.rekey.reason));
        for key in keys.filter(|key| key.retired.is_none()) {
            self.rekey.retired.push((key.spi, deletion));
        }
    }

    fn time_after_delay(&self, delay_ms: u32) -> LogTime {
        self.time.plus_millis(delay_ms.into())
    }
}

/// Returns the time for which members keep the traffic keys that a rekey deletes.
///
/// An eviction shortens it, except in a group with GDOI routers, which may switch keys late.
fn deactivation_delay_ms(policy: &GroupPolicy, reason: RekeyReason) -> u32 {
    if reason == RekeyReason::EvictionTrafficKeys && policy.registration.gdoi.is_none() {
        let limit = policy.activation_delay_ms.saturating_add(EVICTION_KEY_OVERLAP_MS);
        return policy.deactivation_delay_ms.min(limit);
    }
    policy.deactivation_delay_ms
}

/// Computes the LKH key tree update that locks members out of future rekeys. Returns `None` if
/// there is no leaf to exclude.
///
/// The leaves in `required` are always excluded. `departed` holds the leaves of members that left
/// earlier. These are excluded in ascending order, as far as the message has room. The rest wait
/// for the next rekey, so that they cannot delay an eviction.
fn plan_lkh_member_removal(
    tree: &KeyTree,
    required: &[u32],
    departed: &BTreeSet<u32>,
    entropy: &mut dyn Entropy,
) -> Result<Option<TreeChange>, PlanError> {
    let mut count = departed.len();
    loop {
        let leaves: Vec<u32> = departed.iter().take(count).chain(required).copied().collect();
        if leaves.is_empty() {
            return Ok(None);
        }
        let change = tree.plan_member_exclusion(&leaves, entropy)?;
        if change.created.len() <= MAX_LKH_KEYS_PER_REKEY || count == 0 {
            return Ok(Some(change));
        }
        count /= 2;
    }
}

const fn rekey_reason_for(change: &KeyChange) -> RekeyReason {
    match change {
        KeyChange::Scheduled(
            RekeyTask::GenerateSigningKey
            | RekeyTask::AnnounceSigningKey
            | RekeyTask::AdoptSigningKey,
        ) => RekeyReason::SigningKey,
        KeyChange::Scheduled(RekeyTask::Establish) => RekeyReason::Established,
        KeyChange::Scheduled(RekeyTask::EvictionTrafficKeys) => RekeyReason::EvictionTrafficKeys,
        KeyChange::Scheduled(RekeyTask::Epoch) | KeyChange::Reset { .. } => RekeyReason::Epoch,
        KeyChange::Scheduled(RekeyTask::TrafficKeys) => RekeyReason::TrafficKey,
        KeyChange::Scheduled(RekeyTask::TrafficKeyVolume) => RekeyReason::TrafficKeyVolume,
        KeyChange::Scheduled(RekeyTask::KeyEncryptionKey)
        | KeyChange::RotateKek
        | KeyChange::RotateKekAndResetGdoi => RekeyReason::KeyEncryptionKey,
        KeyChange::Policy(_) => RekeyReason::Policy,
        KeyChange::Trigger { replace: false } | KeyChange::ResyncTime { .. } => {
            RekeyReason::Triggered
        }
        KeyChange::Trigger { replace: true } => RekeyReason::Replaced,
        KeyChange::Evict { .. } => RekeyReason::Eviction,
    }
}
