//! Finds members that do not receive multicast rekeys. Recommends unicast if most members are
//! affected.
//!
//! The check uses the members' status reports, because multicast rekeys are not acknowledged.

use crds::member_report::{GroupReport, Report};
use crds::v1alpha1::Problem;
use crds::v1alpha1::{GetVpnGroup, RekeyTransport};
use kube::ResourceExt;
use operator_core::health::Recorder;

/// Maximum expected difference between the arrival times of one multicast rekey at two members.
const MAX_REKEY_ARRIVAL_SKEW_SECONDS: f64 = 60.0;
/// Threshold for detecting that multicast does not reach a member. The member must have registered
/// this many times without accepting any rekey.
const REGISTRATIONS_WITHOUT_REKEY_THRESHOLD: u64 = 3;

pub(super) fn check(group: &GetVpnGroup, reports: &[(&str, Report)], findings: &mut Vec<Problem>) {
    let rekey = &group.spec.rekey;
    if rekey.transport != RekeyTransport::Multicast {
        return;
    }
    let address = rekey.multicast.as_ref().map_or("", |multicast| &multicast.address);
    let id = u32::try_from(group.spec.group_id);
    let members: Vec<(&str, &GroupReport)> = reports
        .iter()
        .filter_map(|(pod, report)| {
            let member = report.groups.iter().find(|group| Ok(group.group_id) == id)?;
            member.registered.then_some((*pod, member))
        })
        .collect();
    let latest_rekey_age =
        members.iter().filter_map(|(_, member)| member.last_rekey_seconds).reduce(f64::min);
    let unreached: Vec<&str> = members
        .iter()
        .filter(|(_, member)| has_missed_multicast_rekeys(member, latest_rekey_age))
        .map(|(pod, _)| *pod)
        .collect();
    let is_majority = unreached.len().saturating_mul(2) > members.len();
    let message = format!("the member does not receive rekeys sent to {address}");
    let remedy = if is_majority {
        "see the finding about its group".to_owned()
    } else {
        format!(
            "check that the network delivers multicast for {address} to this pod. Until then the \
             member re-registers before its keys expire; if few members are affected, stay with \
             multicast"
        )
    };
    for pod in &unreached {
        Recorder::new("Pod", pod, findings).add_warning("NoMulticast", &message, &remedy);
    }
    if is_majority {
        let unreached = unreached.len();
        let total = members.len();
        let message = format!("multicast rekeys do not reach {unreached} of {total} members");
        let remedy = "set `rekey.transport: Unicast`";
        Recorder::new("GetVpnGroup", &group.name_any(), findings).add_warning(
            "FewHearMulticast",
            &message,
            remedy,
        );
    }
}

/// Returns whether multicast rekeys fail to reach a member. This is assumed if the member missed
/// the latest rekey, or registered repeatedly without receiving any. `latest_rekey_age` is in
/// seconds.
fn has_missed_multicast_rekeys(member: &GroupReport, latest_rekey_age: Option<f64>) -> bool {
    let missed_latest = latest_rekey_age.is_some_and(|latest| {
        let is_older = |age: f64| age > latest + MAX_REKEY_ARRIVAL_SKEW_SECONDS;
        member.registered_seconds.is_some_and(is_older)
            && member.last_rekey_seconds.is_none_or(is_older)
    });
    missed_latest
        || (member.registrations >= REGISTRATIONS_WITHOUT_REKEY_THRESHOLD
            && member.rekeys_accepted == 0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::test_support::{report, resource};
    use super::super::{NamespaceSnapshot, Resource, diagnose};

    fn group(transport: &str) -> Resource {
        resource(json!({
            "kind": "GetVpnGroup",
            "metadata": {"name": "wan"},
            "spec": {"groupID": 7, "rekey": {"transport": transport, "multicast": {"address": "239.192.0.1"}}},
            "status": {"conditions": [{"type": "Ready", "status": "True", "reason": "Ready", "message": ""}]},
        }))
    }

    /// Returns a member that received a rekey a minute ago.
    fn reached(pod: &str) -> (String, Value) {
        member(
            pod,
            &json!({"registrations": 1, "registeredSeconds": 9000.0, "rekeysAccepted": 4, "lastRekeySeconds": 61.5}),
        )
    }

    /// Returns a member that was registered at that time but missed the rekey.
    fn missed_last_rekey(pod: &str) -> (String, Value) {
        member(
            pod,
            &json!({"registrations": 1, "registeredSeconds": 900.0, "rekeysAccepted": 0, "lastRekeySeconds": null}),
        )
    }

    /// Returns a member that registered several times and never received a rekey.
    fn reregistering(pod: &str) -> (String, Value) {
        member(
            pod,
            &json!({"registrations": 3, "registeredSeconds": 5.0, "rekeysAccepted": 0, "lastRekeySeconds": null}),
        )
    }

    fn member(pod: &str, fields: &Value) -> (String, Value) {
        let mut group = json!({"groupID": 7, "registered": true});
        for (field, value) in fields.as_object().expect("an object") {
            group[field] = value.clone();
        }
        let other =
            json!({"groupID": 8, "registered": true, "registrations": 9, "rekeysAccepted": 0});
        (pod.to_owned(), report(json!({"guard": {"installed": true}, "groups": [other, group]})))
    }

    fn summarize(transport: &str, members: Vec<(String, Value)>) -> Vec<(String, String, String)> {
        let snapshot = NamespaceSnapshot {
            resources: vec![group(transport)],
            members,
            ..NamespaceSnapshot::default()
        };
        let findings = diagnose(&snapshot).into_iter();
        findings.map(|finding| (finding.object, finding.reason, finding.remedy)).collect()
    }

    // GET VPN row 227
    #[test]
    fn the_one_member_that_multicast_does_not_reach_is_named() {
        for unreached in [missed_last_rekey("web-2"), reregistering("web-2")] {
            let members = vec![reached("web-0"), reached("web-1"), unreached, reached("web-3")];
            let named: Vec<_> = summarize("Multicast", members.clone())
                .into_iter()
                .map(|(object, reason, _)| (object, reason))
                .collect();
            assert_eq!(named, [("Pod/web-2".to_owned(), "NoMulticast".to_owned())]);
            assert_eq!(summarize("Unicast", members), []);
        }
        // A member that joined after the last rekey has missed nothing.
        let new = json!({"registrations": 1, "registeredSeconds": 30.0, "rekeysAccepted": 0});
        let members = vec![reached("web-0"), member("web-1", &new)];
        assert_eq!(summarize("Multicast", members), []);
    }

    // GET VPN row 93
    #[test]
    fn multicast_is_kept_for_all_or_nearly_all_and_unicast_advised_for_none_or_few() {
        let names = ["a", "b", "c", "d", "e"];
        let with_unreached = |unreached: usize| {
            let members = names.iter().enumerate().map(|(index, name)| {
                if index < unreached { missed_last_rekey(name) } else { reached(name) }
            });
            summarize("Multicast", members.collect())
        };
        assert_eq!(with_unreached(0), [], "all are reached: nothing to change");
        let one_unreached = with_unreached(1);
        assert_eq!(one_unreached.len(), 1);
        assert!(one_unreached[0].2.contains("stay with multicast"), "{one_unreached:?}");
        let group_remedy = |findings: &[(String, String, String)]| {
            let mut matching = findings.iter().filter(|finding| finding.0 == "GetVpnGroup/wan");
            matching.next().map(|finding| finding.2.clone())
        };
        let advice = Some("set `rekey.transport: Unicast`".to_owned());
        assert_eq!(group_remedy(&with_unreached(4)), advice, "few are reached");
        let none = names.map(reregistering).to_vec();
        assert_eq!(group_remedy(&summarize("Multicast", none)), advice);
    }
}
