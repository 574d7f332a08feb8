//! Computes the conditions for a group's signing key and for the timely rotation of its traffic
//! keys.

use super::PROVISIONING;
use super::status_inputs::Facts;
use crate::conditions::{Finding, Holds};

/// Condition type: the rekey signing key is available.
pub const SIGNING_KEY_READY: &str = "SigningKeyReady";
/// Reason for [`SIGNING_KEY_READY`]: a key server has another group's state and therefore a
/// different signing key.
pub const KEY_SERVER_MISMATCH: &str = "KeyServerMismatch";
/// Condition type: rekeys happen on schedule.
pub const KEYS_CURRENT: &str = "KeysCurrent";

/// Sender-ID usage, in tenths of the capacity, at which `SenderSpaceLow` is reported.
const SENDER_SPACE_LOW_TENTHS: u64 = 9;
/// Delay in milliseconds after which a late rekey is reported. The delay allows for electing a new
/// primary.
const OVERDUE_MS: u64 = 60_000;

pub(super) fn signing_key_ready(facts: &Facts<'_>) -> Finding {
    if let Some((reason, message)) = &facts.signing_key_fault {
        return Finding::new(SIGNING_KEY_READY, false, reason, message.clone());
    }
    if let Some(message) = refused(facts) {
        return Finding::new(SIGNING_KEY_READY, false, KEY_SERVER_MISMATCH, message);
    }
    let view = facts.key_server_view();
    if let Some(key) = view.and_then(|view| view.signing_key.as_ref()) {
        let mut message = format!("{}, {}", key.algorithm, key.fingerprint);
        if let Some(next) = view.and_then(|view| view.next_signing_key.as_ref()) {
            message += &format!(
                "; {} becomes active once every member has received it",
                next.fingerprint
            );
        }
        return Finding::new(SIGNING_KEY_READY, true, "Synchronized", message);
    }
    // No primary responded. A signing key does not disappear, so report the previously known key.
    let previous = facts.previous.filter(|_| view.is_none());
    if let Some(key) = previous.and_then(|previous| previous.signing_key.as_ref()) {
        return Finding::new(SIGNING_KEY_READY, true, "Synchronized", &key.fingerprint);
    }
    let message = "the key servers generate the signing key when they receive the first policy";
    Finding::new(SIGNING_KEY_READY, Holds::Unknown, "Generating", message)
}

/// Returns a message listing the key servers that the Raft cluster rejects, with the reasons.
fn refused(facts: &Facts<'_>) -> Option<String> {
    let observed = facts.host.as_ref()?.observed;
    let words: Vec<String> = observed
        .refused()
        .map(|peer| format!("`{}` is not admitted: {}", peer.name, peer.reason))
        .collect();
    (!words.is_empty()).then(|| words.join("; "))
}

pub(super) fn keys_current(facts: &Facts<'_>) -> Finding {
    let say =
        |holds: Holds, reason, message: &str| Finding::new(KEYS_CURRENT, holds, reason, message);
    let Some(view) = facts.key_server_view() else {
        let message = "no primary key server could be queried";
        return say(Holds::Unknown, PROVISIONING, message);
    };
    if view.keys_left_ms == Some(0) {
        let message = "the last traffic key has expired, so members drop protected traffic; see the primary key server's log for the cause";
        return say(Holds::False, "RekeyOverdue", message);
    }
    if view.rekey_overdue_ms > OVERDUE_MS {
        let message = "the next rekey is overdue; see the primary key server's log for the cause";
        return say(Holds::False, "RekeyOverdue", message);
    }
    let used = view.sender_ids_used.saturating_mul(10);
    let capacity = view.sender_ids_capacity;
    if capacity > 0 && used >= capacity.saturating_mul(SENDER_SPACE_LOW_TENTHS) {
        let message = "90% of the Sender-IDs are used; a new epoch begins when they are all used";
        return say(Holds::True, "SenderSpaceLow", message);
    }
    match &view.last_rekey {
        Some(last) if !last.complete => {
            say(Holds::True, "RekeyInProgress", "a rekey is in progress")
        }
        Some(last) if last.acknowledged.is_some_and(|some| some < last.addressed) => {
            let message = "not every member acknowledged the last rekey; members that missed it will re-register before their keys expire";
            say(Holds::True, "AcknowledgementsMissing", message)
        }
        _ => say(Holds::True, "Current", "rekeys are on schedule"),
    }
}
