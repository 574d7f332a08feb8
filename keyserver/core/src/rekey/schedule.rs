//! When a group's keys are due for a change. Everything here is a function of replicated state and time, so every
//! new primary goes on where the last one stopped.

use crds::policy::GroupPolicy;

use crate::log_time::LogTime;
use crate::state::group::Group;
use crate::state::rekey_sa::{LAST_MESSAGE_ID, RekeySa};
use crate::state::traffic_key::Chain;

/// What is due for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A signing key must be made.
    SigningKey,
    Establish,
    /// New traffic keys after an eviction.
    EvictionTrafficKeys,
    Epoch,
    /// Members are to be told of the next signing key.
    AnnounceSigningKey,
    /// Members know the next signing key: it signs from now on.
    AdoptSigningKey,
    /// Traffic keys for chains that have too few staged ones.
    TrafficKeys,
    /// Other traffic keys for chains whose current one has sealed enough.
    TrafficKeyVolume,
    /// A new key encryption key.
    KeyEncryptionKey,
}

impl Need {
    /// A fixed word for status.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::SigningKey => "SigningKey",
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

/// What a group needs next at `time` and when; something overdue has a time in the past.
pub fn next(group: &Group, time: LogTime) -> Option<(LogTime, Need)> {
    let now = LogTime::ZERO;
    let next_key = group.next_signing_key.as_ref();
    let newest_key = next_key.or(group.signing_key.as_ref());
    if newest_key.is_none_or(|key| key.algorithm != group.policy.rekey.signature) {
        return Some((now, Need::SigningKey));
    }
    let Some(rekey_sa) = &group.rekey_sa else {
        return Some((now, Need::Establish));
    };
    if group.eviction_pending {
        return Some((now, Need::EvictionTrafficKeys));
    }
    let signing_key = signing_key_change(group);
    if signing_key.is_some_and(|(due, _)| due <= time) {
        return signing_key;
    }
    if group.epoch_wanted {
        return Some((now, Need::Epoch));
    }
    let chains = || group.associations.slots().map(|slot| slot.chain);
    if chains().any(|chain| is_used_up(group, chain, time)) {
        return Some((now, Need::TrafficKeyVolume));
    }
    let traffic = chains().map(|chain| (chain_due(&group.policy, chain), Need::TrafficKeys));
    let due = key_encryption_key_due(group, rekey_sa);
    let all = traffic.chain([(due, Need::KeyEncryptionKey)]);
    all.chain(signing_key).min_by_key(|(due, _)| *due)
}

/// What brings the next signing key a step further, and when.
fn signing_key_change(group: &Group) -> Option<(LogTime, Need)> {
    let own = group.signing_key.as_ref()?;
    let next = group.next_signing_key.as_ref()?;
    // A member checks one algorithm from its registration on (RFC 9838 §4.4.2.1.1).
    if own.algorithm != next.algorithm {
        return Some((LogTime::ZERO, Need::Epoch));
    }
    Some(match &group.announcement {
        None => (LogTime::ZERO, Need::AnnounceSigningKey),
        Some(announcement) if announcement.is_known_to_all(&group.members) => {
            (LogTime::ZERO, Need::AdoptSigningKey)
        }
        Some(announcement) => (announcement.until, Need::AdoptSigningKey),
    })
}

/// Whether senders are to change to the chain's next key before its time.
pub(super) fn is_used_up(group: &Group, chain: Option<&Chain>, time: LogTime) -> bool {
    let delay_ms = u64::from(group.policy.activation_delay_ms);
    chain.is_some_and(|chain| chain.is_used_up(time, delay_ms))
}

/// When the successor of a key that ends at `ends` becomes current: the key still opens packets for the deactivation
/// delay after that.
pub(super) fn succession(group: &GroupPolicy, ends: LogTime) -> LogTime {
    ends.minus_millis(u64::from(group.deactivation_delay_ms))
}

/// How long before its use a key is sent when none is staged.
fn lead_ms(group: &GroupPolicy) -> u64 {
    u64::from(group.rekey.lead_time_seconds)
        .saturating_mul(1_000)
        .max(u64::from(group.activation_delay_ms))
}

/// When a chain needs a further key. With *k* staged keys that is when the first of the last *k* becomes current.
pub(super) fn chain_due(group: &GroupPolicy, chain: Option<&Chain>) -> LogTime {
    let live: Vec<_> = chain
        .into_iter()
        .flat_map(Chain::keys)
        .filter(|key| key.retired.is_none())
        .collect();
    let Some(last) = live.last() else {
        return LogTime::ZERO;
    };
    let prestaged = usize::from(group.prestaged_keys);
    match prestaged.checked_sub(1) {
        None => succession(group, last.ends).minus_millis(lead_ms(group)),
        Some(_) => live
            .len()
            .checked_sub(prestaged)
            .map_or(LogTime::ZERO, |index| live[index].activates),
    }
}

fn key_encryption_key_due(group: &Group, sa: &RekeySa) -> LogTime {
    if group.exclusion_wanted || sa.next_message_id >= LAST_MESSAGE_ID {
        return LogTime::ZERO;
    }
    let life = sa.ends.millis_since(sa.began);
    let lead = u64::from(group.policy.rekey.lead_time_seconds)
        .saturating_mul(1_000)
        .min(life / 2);
    sa.ends.minus_millis(lead)
}
