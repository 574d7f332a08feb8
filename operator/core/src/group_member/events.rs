//! Builds Kubernetes Events from GroupMember status changes. Skips changes that another component
//! already reports.

use crds::v1alpha1::GroupMemberStatus;

use super::coverage::TRAFFIC_UNENCRYPTED;
use super::pods::NODE_AGENT_UNAVAILABLE;
use super::status::{INJECTION_ALLOWED, NO_SIDECAR, REGISTERED};
use crate::conditions::{MIGRATION_FAILED, STALLED, find_transition};
use crate::events::{PendingEvent, Reason};

/// Builds the Kubernetes Events for a GroupMember status change. Does not cover sidecars that fail
/// to obtain keys, because those failures are reported on the pod.
pub fn transition_events(
    before: &GroupMemberStatus,
    after: &GroupMemberStatus,
) -> Vec<PendingEvent> {
    let transition =
        |kind, status| find_transition(&before.conditions, &after.conditions, kind, status);
    let mut rejected = transition(STALLED, "True");
    let failed = rejected.take_if(|it| it.reason == MIGRATION_FAILED);
    // Emit no Event for host-network pods, because the admission webhook already reports them.
    let not_allowed = transition(INJECTION_ALLOWED, "False")
        .filter(|condition| condition.reason != "HostNetwork");
    let not_injected = transition(REGISTERED, "False").filter(|condition| {
        [NO_SIDECAR, NODE_AGENT_UNAVAILABLE].contains(&condition.reason.as_str())
    });
    let unencrypted = transition(TRAFFIC_UNENCRYPTED, "True");
    // Use different `action` values to keep Events with the same reason separate. Events that
    // differ only in `note` would be merged into one series.
    [
        (Reason::ResourceRefused, "Validate", rejected),
        (Reason::MigrationFailed, "Migrate", failed),
        (Reason::NotInjected, "Validate", not_allowed),
        (Reason::NotInjected, "Observe", not_injected),
        (Reason::TrafficInClear, "Observe", unencrypted),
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
    use crate::conditions::{ConditionUpdate, build_conditions, time_from_millis};

    fn emitted_events(
        before: &[ConditionUpdate],
        after: &[ConditionUpdate],
    ) -> Vec<(Reason, String)> {
        let status = |updates: &[ConditionUpdate]| GroupMemberStatus {
            conditions: build_conditions(updates, &[], 1, &time_from_millis(0).expect("a time")),
            ..GroupMemberStatus::default()
        };
        let events = transition_events(&status(before), &status(after));
        let iter = events.into_iter();
        iter.map(|event| (event.reason, event.note)).collect()
    }

    #[test]
    fn reports_rejection_and_missing_sidecars_once() {
        let problems = [
            ConditionUpdate::new(STALLED, true, "InvalidReference", "no group"),
            ConditionUpdate::new(INJECTION_ALLOWED, false, "WebhookDisabled", "no label"),
            ConditionUpdate::new(REGISTERED, false, NO_SIDECAR, "2 pods"),
            ConditionUpdate::new(TRAFFIC_UNENCRYPTED, true, "NoPermitRule", "1 pod"),
        ];
        let expected = [
            (Reason::ResourceRefused, "InvalidReference: no group"),
            (Reason::NotInjected, "WebhookDisabled: no label"),
            (Reason::NotInjected, "NoSidecar: 2 pods"),
            (Reason::TrafficInClear, "NoPermitRule: 1 pod"),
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
            ConditionUpdate::new(INJECTION_ALLOWED, false, "HostNetwork", "1 pod"),
            ConditionUpdate::new(REGISTERED, false, "SomeUnregistered", "1 of 2"),
        ];
        assert!(emitted_events(&[], &pod_problems).is_empty());
    }
}
