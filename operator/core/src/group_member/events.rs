//! Derives Events from GroupMember status changes: one Event for each change that no other
//! component reports.

use crds::v1alpha1::GroupMemberStatus;

use super::coverage::TRAFFIC_IN_CLEAR;
use super::pods::NODE_AGENT_UNAVAILABLE;
use super::status::{INJECTION_ALLOWED, NO_SIDECAR, REGISTERED};
use crate::conditions::{MIGRATION_FAILED, STALLED, turned};
use crate::events::{Notice, Reason};

/// Returns the Events for a status change. A sidecar's failure to obtain keys is reported on its
/// pod instead.
pub fn notices(before: &GroupMemberStatus, after: &GroupMemberStatus) -> Vec<Notice> {
    let new = |kind, status| turned(&before.conditions, &after.conditions, kind, status);
    let mut refused = new(STALLED, "True");
    let failed = refused.take_if(|it| it.reason == MIGRATION_FAILED);
    // The webhook already reports each host-network pod.
    let not_allowed = new(INJECTION_ALLOWED, "False").filter(|is| is.reason != "HostNetwork");
    let without = new(REGISTERED, "False")
        .filter(|is| [NO_SIDECAR, NODE_AGENT_UNAVAILABLE].contains(&is.reason.as_str()));
    let in_clear = new(TRAFFIC_IN_CLEAR, "True");
    // Events that differ only in their note are merged into one series, so distinct actions keep
    // these Events separate.
    [
        (Reason::ResourceRefused, "Validate", refused),
        (Reason::MigrationFailed, "Migrate", failed),
        (Reason::NotInjected, "Validate", not_allowed),
        (Reason::NotInjected, "Observe", without),
        (Reason::TrafficInClear, "Observe", in_clear),
    ]
    .into_iter()
    .filter_map(|(reason, action, is)| Some(Notice::of(reason, action, is?)))
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::{Finding, conditions, time_from_millis};

    fn told(before: &[Finding], after: &[Finding]) -> Vec<(Reason, String)> {
        let status = |findings: &[Finding]| GroupMemberStatus {
            conditions: conditions(findings, &[], 1, &time_from_millis(0).expect("a time")),
            ..GroupMemberStatus::default()
        };
        let notices = notices(&status(before), &status(after));
        let told = notices.into_iter();
        told.map(|notice| (notice.reason, notice.note)).collect()
    }

    #[test]
    fn a_refusal_and_pods_without_a_sidecar_are_told_once() {
        let faults = [
            Finding::new(STALLED, true, "InvalidReference", "no group"),
            Finding::new(INJECTION_ALLOWED, false, "WebhookDisabled", "no label"),
            Finding::new(REGISTERED, false, NO_SIDECAR, "2 pods"),
            Finding::new(TRAFFIC_IN_CLEAR, true, "NoPermitRule", "1 pod"),
        ];
        let expected = [
            (Reason::ResourceRefused, "InvalidReference: no group"),
            (Reason::NotInjected, "WebhookDisabled: no label"),
            (Reason::NotInjected, "NoSidecar: 2 pods"),
            (Reason::TrafficInClear, "NoPermitRule: 1 pod"),
        ]
        .map(|(reason, note)| (reason, note.to_owned()));
        assert_eq!(told(&[], &faults), expected);
        let mut fewer = faults.clone();
        fewer[2].message = "1 pod".to_owned();
        assert!(told(&faults, &fewer).is_empty());
    }

    #[test]
    fn what_is_told_of_pods_is_not_told_again() {
        let of_pods = [
            Finding::new(INJECTION_ALLOWED, false, "HostNetwork", "1 pod"),
            Finding::new(REGISTERED, false, "SomeUnregistered", "1 of 2"),
        ];
        assert!(told(&[], &of_pods).is_empty());
    }
}
