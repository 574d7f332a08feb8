use serde_json::json;

use super::*;
use crate::objects::conditions::{ConditionUpdate, build_conditions, time_from_millis};

fn at(seconds: u64) -> Time {
    time_from_millis(seconds * 1000).expect("a time")
}

fn new_member() -> GroupMember {
    let member = json!({"metadata": {"name": "web", "generation": 1}, "spec": {"groupRef": {"name": "wan"}}});
    serde_json::from_value(member).expect("a GroupMember")
}

/// Writes the status of a member that is ready, apart from `further`.
fn reconcile(member: &mut GroupMember, further: &[Problem], seconds: u64) {
    let mut status = member.status.clone().unwrap_or_default();
    let ready = [ConditionUpdate::new(CONDITION_READY, true, "Ready", "")];
    status.observed_generation = 1;
    status.conditions = build_conditions(&ready, &status.conditions, 1, &at(seconds));
    let health =
        complete((&*member).into(), &mut status.conditions, further.to_vec(), &at(seconds));
    status.health = Some(health);
    member.status = Some(status);
}

fn reasons(member: &GroupMember, now: i64) -> Vec<String> {
    read(member, now).into_iter().map(|problem| problem.reason).collect()
}

#[test]
fn an_absent_or_stale_list_is_never_empty() {
    let mut member = new_member();
    assert_eq!(reasons(&member, 0), [REASON_NOT_OBSERVED]);
    reconcile(&mut member, &[], 0);
    assert_eq!(reasons(&member, 900), [""; 0]);
    assert_eq!(reasons(&member, 1000), [REASON_STATUS_STALE]);
    reconcile(&mut member, &[], 330);
    assert_eq!(reasons(&member, 1000), [""; 0]);
    member.metadata.generation = Some(2);
    assert_eq!(reasons(&member, 1000), [REASON_NOT_OBSERVED]);
    member.status.as_mut().expect("a status").health = None;
    assert_eq!(reasons(&member, 1000), [REASON_OPERATOR_TOO_OLD]);
}

#[test]
fn conditions_follow_the_list_and_a_lasting_problem_writes_nothing() {
    for (severity, object, ready, is_degraded) in [
        (Severity::Error, "GroupMember/web", false, true),
        (Severity::Error, "Node/a", true, true),
        (Severity::Warning, "GroupMember/web", true, true),
        (Severity::Note, "GroupMember/web", true, false),
    ] {
        let further = [Problem::new(severity, object, "Cause", "message", "remedy")];
        let mut member = new_member();
        reconcile(&mut member, &further, 10);
        let first = member.status.clone().expect("a status");
        assert_eq!(is_condition_true(&first.conditions, CONDITION_READY), ready);
        assert_eq!(is_condition_true(&first.conditions, CONDITION_DEGRADED), is_degraded);
        reconcile(&mut member, &further, 70);
        assert_eq!(member.status, Some(first));
        let [problem] = &read(&member, 70)[..] else { panic!("{member:?}") };
        assert_eq!(problem.since_time, Some(at(10)));
        reconcile(&mut member, &[], 80);
        assert_eq!(member.status.expect("a status").conditions.len(), 1);
    }
}
