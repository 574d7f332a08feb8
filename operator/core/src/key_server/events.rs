//! Derives Events from GetVpnGroup status changes, one Event for each change.

use crds::v1alpha1::GetVpnGroupStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::status::{
    CONDITION_KEY_SERVERS_AVAILABLE, CONDITION_KEYS_CURRENT, CONDITION_POLICY_ACCEPTED,
    CONDITION_SIGNING_KEY_READY, was_bootstrapped,
};
use crate::objects::conditions::{
    CONDITION_PAUSED, CONDITION_STALLED, REASON_MIGRATION_PAUSED, find_condition, find_transition,
};
use crate::objects::events::{EventReason, PendingEvent};
use crate::objects::list_utils::counted;

/// Returns the Events for the status change from `before` to `after`.
pub fn build_status_change_events(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
) -> Vec<PendingEvent> {
    let mut events = Vec::new();
    events.extend(build_primary_change_event(before, after));
    events.extend(build_quorum_change_event(before, after));
    events.extend(build_policy_rejected_event(before, after));
    push_rekey_events(before, after, &mut events);
    events.extend(build_signing_key_rotated_event(before, after));
    push_failure_events(before, after, &mut events);
    events.extend(build_pause_or_resume_event(before, after));
    events
}

fn build_primary_change_event(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
) -> Option<PendingEvent> {
    let name = |status: &GetVpnGroupStatus| status.key_servers.as_ref()?.primary.clone();
    let current = name(after)?;
    let (reason, note) = match name(before) {
        Some(previous) if previous != current => {
            (EventReason::PrimaryMoved, format!("{current} is primary instead of {previous}"))
        }
        None if !was_bootstrapped(before) => {
            (EventReason::PrimaryElected, format!("{current} is primary"))
        }
        _ => return None,
    };
    Some(PendingEvent::new(reason, "Elect", note))
}

fn build_quorum_change_event(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
) -> Option<PendingEvent> {
    let lost = |condition: &Condition| condition.reason == "QuorumLost";
    let previous = find_condition(&before.conditions, CONDITION_KEY_SERVERS_AVAILABLE);
    let current = find_condition(&after.conditions, CONDITION_KEY_SERVERS_AVAILABLE)?;
    let reason = match (previous.is_some_and(lost), lost(current)) {
        (false, true) => EventReason::QuorumLost,
        (true, false) if current.status == "True" => EventReason::QuorumRestored,
        _ => return None,
    };
    Some(PendingEvent::new(reason, "Observe", current.message.clone()))
}

fn build_policy_rejected_event(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
) -> Option<PendingEvent> {
    let previous = find_condition(&before.conditions, CONDITION_POLICY_ACCEPTED);
    let current = find_condition(&after.conditions, CONDITION_POLICY_ACCEPTED)?;
    let changed = previous.is_none_or(|previous| {
        (&previous.reason, &previous.message) != (&current.reason, &current.message)
    });
    (current.status == "False" && changed)
        .then(|| PendingEvent::from_condition(EventReason::PolicyRejected, "Validate", current))
}

fn build_pause_or_resume_event(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
) -> Option<PendingEvent> {
    let [was_paused, is_paused] = [before, after].map(|it| {
        find_condition(&it.conditions, CONDITION_PAUSED)
            .is_some_and(|it| it.reason != REASON_MIGRATION_PAUSED)
    });
    let (reason, action, change) = match (was_paused, is_paused) {
        (false, true) => (EventReason::ReconciliationPaused, "Pause", "set"),
        (true, false) => (EventReason::ReconciliationResumed, "Resume", "removed"),
        _ => return None,
    };
    let note = format!("the annotation `getvpn.dev/reconcile: paused` was {change}");
    Some(PendingEvent::new(reason, action, note))
}

fn push_rekey_events(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
    events: &mut Vec<PendingEvent>,
) {
    let (Some(previous), Some(current)) = (before.keys.as_ref(), after.keys.as_ref()) else {
        return;
    };
    if current.last_rekey_time.is_some() && previous.last_rekey_time != current.last_rekey_time {
        let note = format!("keys of generation {} were sent to the members", current.epoch);
        events.push(PendingEvent::new(EventReason::RekeySent, "Rekey", note));
    }
    if let Some(acknowledged) = &current.last_rekey_acknowledged
        && (previous.last_rekey_acknowledged.as_ref(), &previous.last_rekey_time)
            != (Some(acknowledged), &current.last_rekey_time)
        && acknowledged.split_once('/').is_some_and(|(acked, total)| acked != total)
    {
        let note =
            format!("{} acknowledged the last rekey", counted(acknowledged, "member", "members"));
        events.push(PendingEvent::new(EventReason::RekeyIncomplete, "Rekey", note));
    }
    if let Some(request) = &after.last_handled_rekey_request
        && before.last_handled_rekey_request.as_ref() != Some(request)
    {
        let note = format!("rekey as requested by `getvpn.dev/rekey-requested-at: {request}`");
        events.push(PendingEvent::new(EventReason::RekeyRequestHandled, "Rekey", note));
    }
}

fn build_signing_key_rotated_event(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
) -> Option<PendingEvent> {
    let previous = before.signing_key.as_ref()?;
    let current = after.signing_key.as_ref()?;
    let note = format!("rekeys are signed by {} from now on", current.fingerprint);
    (previous.fingerprint != current.fingerprint)
        .then(|| PendingEvent::new(EventReason::SigningKeyRotated, "Rekey", note))
}

/// Adds Kubernetes Events for three failures that need user action: an overdue rekey, an
/// unavailable signing key, and the `Stalled` condition.
fn push_failure_events(
    before: &GetVpnGroupStatus,
    after: &GetVpnGroupStatus,
    events: &mut Vec<PendingEvent>,
) {
    let transition =
        |kind, status| find_transition(&before.conditions, &after.conditions, kind, status);
    if let Some(current) = transition(CONDITION_KEYS_CURRENT, "False") {
        events.push(PendingEvent::from_condition(EventReason::RekeyOverdue, "Observe", current));
    }
    if let Some(current) = transition(CONDITION_SIGNING_KEY_READY, "False") {
        events.push(PendingEvent::from_condition(
            EventReason::SigningKeyNotReady,
            "Observe",
            current,
        ));
    }
    // A rejected policy can appear in both the `Stalled` and `PolicyAccepted` conditions. Skip the
    // `Stalled` Event if their messages are equal, to avoid a duplicate.
    let policy_message = find_condition(&after.conditions, CONDITION_POLICY_ACCEPTED)
        .map_or("", |policy| policy.message.as_str());
    if let Some(current) = transition(CONDITION_STALLED, "True")
        .filter(|current| !policy_message.contains(&current.message))
    {
        events.push(PendingEvent::from_condition(EventReason::GroupStalled, "Apply", current));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::conditions::{ConditionUpdate, build_conditions, time_from_millis};

    fn status(updates: &[ConditionUpdate]) -> GetVpnGroupStatus {
        let now = time_from_millis(0).expect("a time");
        GetVpnGroupStatus {
            conditions: build_conditions(updates, &[], 1, &now),
            ..GetVpnGroupStatus::default()
        }
    }

    fn emitted_events(
        before: &[ConditionUpdate],
        after: &[ConditionUpdate],
    ) -> Vec<(EventReason, String)> {
        let events = build_status_change_events(&status(before), &status(after));
        let iter = events.into_iter();
        iter.map(|event| (event.reason, event.note)).collect()
    }

    #[test]
    fn reports_each_failure_once() {
        let healthy = [
            ConditionUpdate::new(CONDITION_KEYS_CURRENT, true, "Current", ""),
            ConditionUpdate::new(CONDITION_SIGNING_KEY_READY, true, "Synchronized", ""),
        ];
        let failures = [
            ConditionUpdate::new(CONDITION_KEYS_CURRENT, false, "RekeyOverdue", "late"),
            ConditionUpdate::new(CONDITION_SIGNING_KEY_READY, false, "SecretNotFound", "no Secret"),
            ConditionUpdate::new(CONDITION_STALLED, true, "QuotaExceeded", "used: 7"),
        ];
        let expected = [
            (EventReason::RekeyOverdue, "RekeyOverdue: late"),
            (EventReason::SigningKeyNotReady, "SecretNotFound: no Secret"),
            (EventReason::GroupStalled, "QuotaExceeded: used: 7"),
        ]
        .map(|(reason, note)| (reason, note.to_owned()));
        assert_eq!(emitted_events(&healthy, &failures), expected);
        let mut changed_message = failures.clone();
        changed_message[2].message = "used: 8".to_owned();
        assert!(emitted_events(&failures, &changed_message).is_empty());
        assert!(emitted_events(&failures, &healthy).is_empty());
    }

    #[test]
    fn rejected_policy_emits_one_event() {
        let rejected = [
            ConditionUpdate::new(
                CONDITION_POLICY_ACCEPTED,
                false,
                "GroupNotFound",
                "spec: no group",
            ),
            ConditionUpdate::new(CONDITION_STALLED, true, "InvalidReference", "spec: no group"),
        ];
        let note = "GroupNotFound: spec: no group".to_owned();
        assert_eq!(emitted_events(&[], &rejected), [(EventReason::PolicyRejected, note)]);
    }
}
