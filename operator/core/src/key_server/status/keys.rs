//! Computes the conditions for a group's signing key and for the timely rotation of its traffic
//! keys.

use super::REASON_PROVISIONING;
use super::status_inputs::GroupStatusInputs;
use crate::objects::conditions::{ConditionStatus, ConditionUpdate};

/// Condition type: the rekey signing key is available.
pub const CONDITION_SIGNING_KEY_READY: &str = "SigningKeyReady";
/// [`CONDITION_SIGNING_KEY_READY`] reason: a key server loaded another group's state and therefore
/// has the wrong signing key.
pub const REASON_KEY_SERVER_MISMATCH: &str = "KeyServerMismatch";
/// Condition type: rekeys happen on schedule.
pub const CONDITION_KEYS_CURRENT: &str = "KeysCurrent";

/// Sender-ID usage threshold, in tenths (9 means 90%). The status reports `SenderSpaceLow` once
/// this share of the group's Sender-IDs is in use.
const SENDER_ID_USAGE_THRESHOLD_TENTHS: u64 = 9;
/// Grace period before a late rekey is reported as overdue, in milliseconds. It leaves time for a
/// Raft leader election.
const REKEY_OVERDUE_THRESHOLD_MS: u64 = 60_000;

pub(super) fn build_signing_key_ready_condition(inputs: &GroupStatusInputs<'_>) -> ConditionUpdate {
    if let Some((reason, message)) = &inputs.signing_key_error {
        return ConditionUpdate::new(CONDITION_SIGNING_KEY_READY, false, reason, message.clone());
    }
    if let Some(message) = describe_rejected_raft_peers(inputs) {
        return ConditionUpdate::new(
            CONDITION_SIGNING_KEY_READY,
            false,
            REASON_KEY_SERVER_MISMATCH,
            message,
        );
    }
    let view = inputs.group_status_from_primary();
    if let Some(key) = view.and_then(|view| view.signing_key.as_ref()) {
        let mut message = format!("{}, {}", key.algorithm, key.fingerprint);
        if let Some(next) = view.and_then(|view| view.next_signing_key.as_ref()) {
            message +=
                &format!("; {} becomes active once every member has received it", next.fingerprint);
        }
        return ConditionUpdate::new(CONDITION_SIGNING_KEY_READY, true, "Synchronized", message);
    }
    // Report the last known signing key if the primary key server did not respond. An outage does
    // not delete the key.
    let previous = inputs.previous.filter(|_| view.is_none());
    if let Some(key) = previous.and_then(|previous| previous.signing_key.as_ref()) {
        return ConditionUpdate::new(
            CONDITION_SIGNING_KEY_READY,
            true,
            "Synchronized",
            &key.fingerprint,
        );
    }
    let message = "the key servers generate the signing key when they receive the first policy";
    ConditionUpdate::new(
        CONDITION_SIGNING_KEY_READY,
        ConditionStatus::Unknown,
        "Generating",
        message,
    )
}

/// Returns a message listing the key servers that the Raft cluster rejects, with the reasons.
fn describe_rejected_raft_peers(inputs: &GroupStatusInputs<'_>) -> Option<String> {
    let observed = inputs.host.as_ref()?.observed;
    let messages: Vec<String> = observed
        .rejected_peers()
        .map(|peer| format!("`{}` is not admitted: {}", peer.name, peer.reason))
        .collect();
    (!messages.is_empty()).then(|| messages.join("; "))
}

pub(super) fn build_keys_current_condition(inputs: &GroupStatusInputs<'_>) -> ConditionUpdate {
    let condition = |status: ConditionStatus, reason, message: &str| {
        ConditionUpdate::new(CONDITION_KEYS_CURRENT, status, reason, message)
    };
    let Some(view) = inputs.group_status_from_primary() else {
        let message = "no primary key server could be queried";
        return condition(ConditionStatus::Unknown, REASON_PROVISIONING, message);
    };
    if view.keys_left_ms == Some(0) {
        let message = "the last traffic key has expired, so members drop protected traffic; see the primary key server's log for the cause";
        return condition(ConditionStatus::False, "RekeyOverdue", message);
    }
    if view.rekey_overdue_ms > REKEY_OVERDUE_THRESHOLD_MS {
        let message = "the next rekey is overdue; see the primary key server's log for the cause";
        return condition(ConditionStatus::False, "RekeyOverdue", message);
    }
    let used = view.sender_ids_used.saturating_mul(10);
    let capacity = view.sender_ids_capacity;
    if capacity > 0 && used >= capacity.saturating_mul(SENDER_ID_USAGE_THRESHOLD_TENTHS) {
        let message = "90% of the Sender-IDs are used; a new epoch begins when they are all used";
        return condition(ConditionStatus::True, "SenderSpaceLow", message);
    }
    match &view.last_rekey {
        Some(last) if !last.complete => {
            condition(ConditionStatus::True, "RekeyInProgress", "a rekey is in progress")
        }
        Some(last) if last.acknowledged.is_some_and(|acked| acked < last.addressed) => {
            let message = "not every member acknowledged the last rekey; members that missed it will re-register before their keys expire";
            condition(ConditionStatus::True, "AcknowledgementsMissing", message)
        }
        _ => condition(ConditionStatus::True, "Current", "rekeys are on schedule"),
    }
}
