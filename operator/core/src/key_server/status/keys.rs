//! Whether a group has its signing key, and whether its traffic keys change in time.

use super::PROVISIONING;
use super::facts::Facts;
use crate::conditions::{Finding, Holds};

/// The key that signs rekeys is there.
pub const SIGNING_KEY_READY: &str = "SigningKeyReady";
/// Reason of [`SIGNING_KEY_READY`]: a key server holds the state of another group, and with it another signing key.
pub const KEY_SERVER_MISMATCH: &str = "KeyServerMismatch";
/// Keys are changed in time.
pub const KEYS_CURRENT: &str = "KeysCurrent";

/// Share of the Sender-IDs, in tenths, from which little is left.
const SENDER_SPACE_LOW_TENTHS: u64 = 9;
/// How late a rekey may be in milliseconds before that is told: a new primary has to be found first, now and then.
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
            message += &format!("; {} follows when every member knows it", next.fingerprint);
        }
        return Finding::new(SIGNING_KEY_READY, true, "Synchronized", message);
    }
    // Nobody could be asked; a key does not go away.
    let previous = facts.previous.filter(|_| view.is_none());
    if let Some(key) = previous.and_then(|previous| previous.signing_key.as_ref()) {
        return Finding::new(SIGNING_KEY_READY, true, "Synchronized", &key.fingerprint);
    }
    let message = "the key servers make it with the first policy";
    Finding::new(SIGNING_KEY_READY, Holds::Unknown, "Generating", message)
}

/// Key servers that are not admitted, and why.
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
        let message = "no primary key server could be asked";
        return say(Holds::Unknown, PROVISIONING, message);
    };
    if view.keys_left_ms == Some(0) {
        let message = "the last traffic key has ended, and members drop what it protected; the log of the primary key server says why there is no new one";
        return say(Holds::False, "RekeyOverdue", message);
    }
    if view.rekey_overdue_ms > OVERDUE_MS {
        let message = "the next rekey should have come; the log of the primary key server says why it did not";
        return say(Holds::False, "RekeyOverdue", message);
    }
    let used = view.sender_ids_used.saturating_mul(10);
    let capacity = view.sender_ids_capacity;
    if capacity > 0 && used >= capacity.saturating_mul(SENDER_SPACE_LOW_TENTHS) {
        let message =
            "nine tenths of the Sender-IDs are used; a new epoch begins when they are all used";
        return say(Holds::True, "SenderSpaceLow", message);
    }
    match &view.last_rekey {
        Some(last) if !last.complete => {
            say(Holds::True, "RekeyInProgress", "a rekey is on its way")
        }
        Some(last) if last.acknowledged.is_some_and(|some| some < last.addressed) => {
            let message = "not every member acknowledged the last rekey; those that did not register again in time";
            say(Holds::True, "AcknowledgementsMissing", message)
        }
        _ => say(Holds::True, "Current", "keys change as planned"),
    }
}
