//! Determines when each group needs its next rekey. The schedule depends only on the replicated
//! state and the time, so it survives a change of Raft leader.

use crds_base::policy::GroupPolicy;

use crate::log_time::LogTime;
use crate::state::group::Group;
use crate::state::rekey_sa::{MESSAGE_ID_REKEY_THRESHOLD, RekeySa};
use crate::state::traffic_key::KeyChain;

/// A key management task that the rekey schedule requires for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RekeyTask {
    /// Generate a signing key.
    GenerateSigningKey,
    Establish,
    /// Replace the traffic keys after an eviction.
    EvictionTrafficKeys,
    Epoch,
    /// Announce the next signing key to the members.
    AnnounceSigningKey,
    /// Start signing with the next signing key, which has been announced to the members.
    AdoptSigningKey,
    /// Generate traffic keys for the SAs that have too few future keys.
    TrafficKeys,
    /// Rotate traffic keys that are close to their volume limit.
    TrafficKeyVolume,
    /// Replace the key encryption key.
    KeyEncryptionKey,
}

impl RekeyTask {
    /// Returns the stable name of the task, as shown in the group status.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::GenerateSigningKey => "SigningKey",
            Self::Establish => "Established",
            Self::EvictionTrafficKeys => "EvictionTrafficKeys",
            Self::Epoch => "Epoch",
            Self::AnnounceSigningKey => "AnnounceSigningKey",
            Self::AdoptSigningKey => "AdoptSigningKey",
            Self::TrafficKeys => "TrafficKey",
            Self::TrafficKeyVolume => "TrafficKeyVolume",
            Self::KeyEncryptionKey => "KeyEncryptionKey",
        }
    }
}

/// Returns the group's next task as of `time`, with its due time. An overdue task has a due time in
/// the past.
pub fn next_task(group: &Group, time: LogTime) -> Option<(LogTime, RekeyTask)> {
    let now = LogTime::ZERO;
    let next_key = group.next_signing_key.as_ref();
    let newest_key = next_key.or(group.signing_key.as_ref());
    if newest_key.is_none_or(|key| key.algorithm != group.policy.rekey.signature) {
        return Some((now, RekeyTask::GenerateSigningKey));
    }
    let Some(rekey_sa) = &group.rekey_sa else {
        return Some((now, RekeyTask::Establish));
    };
    if group.eviction_pending {
        return Some((now, RekeyTask::EvictionTrafficKeys));
    }
    let chains = || group.associations.required_key_chains().map(|slot| slot.chain);
    // Postpone signing key rotation if all traffic keys have expired. Its rekey would list no
    // traffic key, and members reject such a rekey.
    let keys_expired = || {
        chains().next().is_some()
            && crate::group_policy::current_and_staged_keys(&group.associations, time).is_empty()
    };
    let signing_key = next_signing_key_step(group).filter(|_| !keys_expired());
    if signing_key.is_some_and(|(due, _)| due <= time) {
        return signing_key;
    }
    if group.epoch_wanted {
        return Some((now, RekeyTask::Epoch));
    }
    if chains().any(|chain| needs_volume_rekey(group, chain, time)) {
        return Some((now, RekeyTask::TrafficKeyVolume));
    }
    let traffic =
        chains().map(|chain| (next_key_due_time(&group.policy, chain), RekeyTask::TrafficKeys));
    let due = kek_due_time(group, rekey_sa);
    let all = traffic.chain([(due, RekeyTask::KeyEncryptionKey)]);
    all.chain(signing_key).min_by_key(|(due, _)| *due)
}

/// Returns the next step of a signing key rotation, with its due time.
fn next_signing_key_step(group: &Group) -> Option<(LogTime, RekeyTask)> {
    let current = group.signing_key.as_ref()?;
    let next = group.next_signing_key.as_ref()?;
    // Make all members re-register if the signature algorithm changes. A member only accepts the
    // algorithm that it received at registration (RFC 9838 §4.4.2.1.1).
    if current.algorithm != next.algorithm {
        return Some((LogTime::ZERO, RekeyTask::Epoch));
    }
    Some(match &group.announcement {
        None => (LogTime::ZERO, RekeyTask::AnnounceSigningKey),
        Some(announcement) if announcement.all_members_have_key(&group.members) => {
            (LogTime::ZERO, RekeyTask::AdoptSigningKey)
        }
        Some(announcement) => (announcement.until, RekeyTask::AdoptSigningKey),
    })
}

/// Returns whether the current traffic key is close to its data volume limit and must be replaced
/// early.
pub(super) fn needs_volume_rekey(group: &Group, chain: Option<&KeyChain>, time: LogTime) -> bool {
    let delay_ms = u64::from(group.policy.activation_delay_ms);
    chain.is_some_and(|chain| chain.is_near_volume_limit(time, delay_ms))
}

/// Returns the time at which the next traffic key activates. This is the old key's expiry time
/// minus the deactivation delay. During the overlap, the old key can still decrypt packets.
pub(super) fn next_key_activation_time(group: &GroupPolicy, expires_at: LogTime) -> LogTime {
    expires_at.minus_millis(u64::from(group.deactivation_delay_ms))
}

/// Returns how long before its activation a traffic key is sent, in milliseconds. Applies only if
/// members hold no future keys in reserve (`prestaged_keys` is zero).
fn rekey_lead_time_ms(group: &GroupPolicy) -> u64 {
    u64::from(group.rekey.lead_time_seconds)
        .saturating_mul(1_000)
        .max(u64::from(group.activation_delay_ms))
}

/// Returns the time at which an SA needs another traffic key. If `prestaged_keys` is nonzero, a key
/// is due once the number of future keys drops below that value.
pub(super) fn next_key_due_time(group: &GroupPolicy, chain: Option<&KeyChain>) -> LogTime {
    let live: Vec<_> =
        chain.into_iter().flat_map(KeyChain::keys).filter(|key| key.retired.is_none()).collect();
    let Some(last) = live.last() else {
        return LogTime::ZERO;
    };
    let prestaged = usize::from(group.prestaged_keys);
    match prestaged.checked_sub(1) {
        None => next_key_activation_time(group, last.ends).minus_millis(rekey_lead_time_ms(group)),
        Some(_) => {
            live.len().checked_sub(prestaged).map_or(LogTime::ZERO, |index| live[index].activates)
        }
    }
}

fn kek_due_time(group: &Group, sa: &RekeySa) -> LogTime {
    if group.exclusion_wanted || sa.next_message_id >= MESSAGE_ID_REKEY_THRESHOLD {
        return LogTime::ZERO;
    }
    let lifetime_ms = sa.ends.millis_since(sa.began);
    let lead_ms =
        u64::from(group.policy.rekey.lead_time_seconds).saturating_mul(1_000).min(lifetime_ms / 2);
    sa.ends.minus_millis(lead_ms)
}
