//! Builds Kubernetes Events from GroupMember status changes. Skips changes that another component
//! already reports.

use crds::v1alpha1::{GroupMemberStatus, LeavingPhase};

use super::policy_coverage::CONDITION_TRAFFIC_UNENCRYPTED;
use super::{CONDITION_INJECTION_ALLOWED, CONDITION_REGISTERED, REASON_NO_SIDECAR};
use crate::objects::conditions::{
    CONDITION_STALLED, REASON_MIGRATION_FAILED, find_condition, find_transition,
};
use crate::objects::events::{EventReason, PendingEvent};
use crate::resources::deletion::CONDITION_LEAVING;
use crate::workload::REASON_NODE_AGENT_UNAVAILABLE;

/// Builds the Kubernetes Events for a GroupMember status change. Does not cover sidecars that fail
/// to obtain keys, because those failures are reported on the pod.
pub fn build_status_change_events(
    before: &GroupMemberStatus,
    after: &GroupMemberStatus,
) -> Vec<PendingEvent> {
    let transition =
        |kind, status| find_transition(&before.conditions, &after.conditions, kind, status);
    let mut rejected = transition(CONDITION_STALLED, "True");
    let failed = rejected.take_if(|it| it.reason == REASON_MIGRATION_FAILED);
    // Emit no Event for host-network pods, because the admission webhook already reports them.
    let not_allowed = transition(CONDITION_INJECTION_ALLOWED, "False")
        .filter(|condition| condition.reason != "HostNetwork");
    let not_injected = transition(CONDITION_REGISTERED, "False").filter(|condition| {
        [REASON_NO_SIDECAR, REASON_NODE_AGENT_UNAVAILABLE].contains(&condition.reason.as_str())
    });
    let unencrypted = transition(CONDITION_TRAFFIC_UNENCRYPTED, "True");
    let stops_encrypting = before.leaving < Some(LeavingPhase::StoppingEncryption)
        && after.leaving == Some(LeavingPhase::StoppingEncryption)
        && after.pods.as_ref().is_some_and(|pods| pods.injected > 0);
    let leaving = find_condition(&after.conditions, CONDITION_LEAVING).filter(|_| stops_encrypting);
    // Events that differ only in `note` are merged into one series. Give Events with the same
    // reason different `action` values to keep them separate.
    [
        (EventReason::ResourceRefused, "Validate", rejected),
        (EventReason::MigrationFailed, "Migrate", failed),
        (EventReason::NotInjected, "Validate", not_allowed),
        (EventReason::NotInjected, "Observe", not_injected),
        (EventReason::TrafficInClear, "Observe", unencrypted),
        (EventReason::EncryptionStopping, "Unprotect", leaving),
    ]
    .into_iter()
    .filter_map(|(reason, action, condition)| {
        Some(PendingEvent::from_condition(reason, action, condition?))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::conditions::{ConditionUpdate, build_conditions, time_from_millis};

    fn emitted_events(
        before: &[ConditionUpdate],
        after: &[ConditionUpdate],
    ) -> Vec<(EventReason, String)> {
        let status = |updates: &[ConditionUpdate]| GroupMemberStatus {
            conditions: build_conditions(updates, &[], 1, &time_from_millis(0).expect("a time")),
            ..GroupMemberStatus::default()
        };
        let events = build_status_change_events(&status(before), &status(after));
        let iter = events.into_iter();
        iter.map(|event| (event.reason, event.note)).collect()
    }

    #[test]
    fn reports_rejection_and_missing_sidecars_once() {
        let problems = [
            ConditionUpdate::new(CONDITION_STALLED, true, "InvalidReference", "no group"),
            ConditionUpdate::new(CONDITION_INJECTION_ALLOWED, false, "WebhookDisabled", "no label"),
            ConditionUpdate::new(CONDITION_REGISTERED, false, REASON_NO_SIDECAR, "2 pods"),
            ConditionUpdate::new(CONDITION_TRAFFIC_UNENCRYPTED, true, "NoPermitRule", "1 pod"),
        ];
        let expected = [
            (EventReason::ResourceRefused, "InvalidReference: no group"),
            (EventReason::NotInjected, "WebhookDisabled: no label"),
            (EventReason::NotInjected, "NoSidecar: 2 pods"),
            (EventReason::TrafficInClear, "NoPermitRule: 1 pod"),
        ]
        .map(|(reason, note)| (reason, note.to_owned()));
        assert_eq!(emitted_events(&[], &problems), expected);
        let mut fewer = problems.clone();
        fewer[2].message = "1 pod".to_owned();
        assert!(emitted_events(&problems, &fewer).is_empty());
    }

    #[test]
    fn does_not_duplicate_pod_events() {
        let pod_problems = [
            ConditionUpdate::new(CONDITION_INJECTION_ALLOWED, false, "HostNetwork", "1 pod"),
            ConditionUpdate::new(CONDITION_REGISTERED, false, "SomeUnregistered", "1 of 2"),
        ];
        assert!(emitted_events(&[], &pod_problems).is_empty());
    }
}
