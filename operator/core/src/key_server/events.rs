//! Derives Events from GetVpnGroup status changes, one Event for each change.

use crds::v1alpha1::GetVpnGroupStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::status::{
    KEY_SERVERS_AVAILABLE, KEYS_CURRENT, POLICY_ACCEPTED, SIGNING_KEY_READY, was_formed,
};
use crate::conditions::{MIGRATION_PAUSED, PAUSED, STALLED, find, turned};
use crate::events::{Notice, Reason};

/// Returns the Events for the status change from `before` to `after`.
pub fn notices(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus) -> Vec<Notice> {
    let mut notices = Vec::new();
    notices.extend(primary(before, after));
    notices.extend(quorum(before, after));
    notices.extend(policy(before, after));
    rekey(before, after, &mut notices);
    notices.extend(signing_key(before, after));
    faults(before, after, &mut notices);
    notices.extend(pause(before, after));
    notices
}

fn primary(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus) -> Option<Notice> {
    let name = |status: &GetVpnGroupStatus| status.key_servers.as_ref()?.primary.clone();
    let is = name(after)?;
    let (reason, note) = match name(before) {
        Some(was) if was != is => (
            Reason::PrimaryMoved,
            format!("{is} is primary instead of {was}"),
        ),
        None if !was_formed(before) => (Reason::PrimaryElected, format!("{is} is primary")),
        _ => return None,
    };
    Some(Notice::new(reason, "Elect", note))
}

fn quorum(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus) -> Option<Notice> {
    let lost = |condition: &Condition| condition.reason == "QuorumLost";
    let was = find(&before.conditions, KEY_SERVERS_AVAILABLE);
    let is = find(&after.conditions, KEY_SERVERS_AVAILABLE)?;
    let reason = match (was.is_some_and(lost), lost(is)) {
        (false, true) => Reason::QuorumLost,
        (true, false) if is.status == "True" => Reason::QuorumRestored,
        _ => return None,
    };
    Some(Notice::new(reason, "Observe", is.message.clone()))
}

fn policy(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus) -> Option<Notice> {
    let was = find(&before.conditions, POLICY_ACCEPTED);
    let is = find(&after.conditions, POLICY_ACCEPTED)?;
    let changed = was.is_none_or(|was| (&was.reason, &was.message) != (&is.reason, &is.message));
    (is.status == "False" && changed).then(|| Notice::of(Reason::PolicyRejected, "Validate", is))
}

fn pause(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus) -> Option<Notice> {
    let [was, is] = [before, after]
        .map(|it| find(&it.conditions, PAUSED).is_some_and(|it| it.reason != MIGRATION_PAUSED));
    let (reason, action, done) = match (was, is) {
        (false, true) => (Reason::ReconciliationPaused, "Pause", "set"),
        (true, false) => (Reason::ReconciliationResumed, "Resume", "removed"),
        _ => return None,
    };
    let note = format!("the annotation `getvpn.dev/reconcile: paused` was {done}");
    Some(Notice::new(reason, action, note))
}

fn rekey(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus, notices: &mut Vec<Notice>) {
    let (Some(was), Some(is)) = (before.keys.as_ref(), after.keys.as_ref()) else {
        return;
    };
    if is.last_rekey_time.is_some() && was.last_rekey_time != is.last_rekey_time {
        let note = format!("keys of generation {} were sent to the members", is.epoch);
        notices.push(Notice::new(Reason::RekeySent, "Rekey", note));
    }
    if let Some(acknowledged) = &is.last_rekey_acknowledged
        && (was.last_rekey_acknowledged.as_ref(), &was.last_rekey_time)
            != (Some(acknowledged), &is.last_rekey_time)
        && acknowledged
            .split_once('/')
            .is_some_and(|(some, all)| some != all)
    {
        let note = format!("{acknowledged} members acknowledged the last rekey");
        notices.push(Notice::new(Reason::RekeyIncomplete, "Rekey", note));
    }
    if let Some(request) = &after.last_handled_rekey_request
        && before.last_handled_rekey_request.as_ref() != Some(request)
    {
        let note = format!("rekey as requested by `getvpn.dev/rekey-requested-at: {request}`");
        notices.push(Notice::new(Reason::RekeyRequestHandled, "Rekey", note));
    }
}

fn signing_key(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus) -> Option<Notice> {
    let (was, is) = (before.signing_key.as_ref()?, after.signing_key.as_ref()?);
    let note = format!("rekeys are signed by {} from now on", is.fingerprint);
    (was.fingerprint != is.fingerprint)
        .then(|| Notice::new(Reason::SigningKeyRotated, "Rekey", note))
}

/// Adds Events for failures that need user action and that no other Event reports.
fn faults(before: &GetVpnGroupStatus, after: &GetVpnGroupStatus, notices: &mut Vec<Notice>) {
    let new = |kind, status| turned(&before.conditions, &after.conditions, kind, status);
    if let Some(is) = new(KEYS_CURRENT, "False") {
        notices.push(Notice::of(Reason::RekeyOverdue, "Observe", is));
    }
    if let Some(is) = new(SIGNING_KEY_READY, "False") {
        notices.push(Notice::of(Reason::SigningKeyNotReady, "Observe", is));
    }
    // A rejected policy also sets `Stalled` with the same message, so skip the duplicate Event.
    let told =
        find(&after.conditions, POLICY_ACCEPTED).map_or("", |policy| policy.message.as_str());
    if let Some(is) = new(STALLED, "True").filter(|is| !told.contains(&is.message)) {
        notices.push(Notice::of(Reason::GroupStalled, "Apply", is));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::{Finding, conditions, time_from_millis};

    fn status(findings: &[Finding]) -> GetVpnGroupStatus {
        let now = time_from_millis(0).expect("a time");
        GetVpnGroupStatus {
            conditions: conditions(findings, &[], 1, &now),
            ..GetVpnGroupStatus::default()
        }
    }

    fn told(before: &[Finding], after: &[Finding]) -> Vec<(Reason, String)> {
        let notices = notices(&status(before), &status(after));
        let told = notices.into_iter();
        told.map(|notice| (notice.reason, notice.note)).collect()
    }

    #[test]
    fn what_somebody_has_to_mend_is_told_once() {
        let fine = [
            Finding::new(KEYS_CURRENT, true, "Current", ""),
            Finding::new(SIGNING_KEY_READY, true, "Synchronized", ""),
        ];
        let faults = [
            Finding::new(KEYS_CURRENT, false, "RekeyOverdue", "late"),
            Finding::new(SIGNING_KEY_READY, false, "SecretNotFound", "no Secret"),
            Finding::new(STALLED, true, "QuotaExceeded", "used: 7"),
        ];
        let expected = [
            (Reason::RekeyOverdue, "RekeyOverdue: late"),
            (Reason::SigningKeyNotReady, "SecretNotFound: no Secret"),
            (Reason::GroupStalled, "QuotaExceeded: used: 7"),
        ]
        .map(|(reason, note)| (reason, note.to_owned()));
        assert_eq!(told(&fine, &faults), expected);
        let mut again = faults.clone();
        again[2].message = "used: 8".to_owned();
        assert!(told(&faults, &again).is_empty());
        assert!(told(&faults, &fine).is_empty());
    }

    #[test]
    fn a_refused_policy_is_told_in_one_event() {
        let refused = [
            Finding::new(POLICY_ACCEPTED, false, "GroupNotFound", "spec: no group"),
            Finding::new(STALLED, true, "InvalidReference", "spec: no group"),
        ];
        let note = "GroupNotFound: spec: no group".to_owned();
        assert_eq!(told(&[], &refused), [(Reason::PolicyRejected, note)]);
    }
}
