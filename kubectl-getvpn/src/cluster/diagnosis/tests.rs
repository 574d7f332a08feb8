use crds::v1alpha1::Severity;
use operator_core::key_server::status::REASON_KEY_SERVER_MISMATCH;
use operator_core::member_status::policy_coverage::REASON_NO_PERMIT_RULE;
use serde_json::{Value, json};

use super::test_support::{parse, report, resource};
use super::*;

mod faults;

fn group(conditions: &Value) -> Resource {
    resource(
        json!({"kind": "GetVpnGroup", "metadata": {"name": "wan"}, "status": {"conditions": conditions}}),
    )
}

fn reasons(snapshot: &NamespaceSnapshot) -> Vec<String> {
    diagnose(snapshot).into_iter().map(|finding| finding.reason).collect()
}

#[test]
fn a_healthy_group_has_no_findings() {
    let snapshot = NamespaceSnapshot {
        resources: vec![group(&json!([
            {"type": "Ready", "status": "True", "reason": "Ready", "message": ""},
            {"type": "KeyServersAvailable", "status": "True", "reason": "QuorumHealthy", "message": ""},
        ]))],
        key_servers: vec![json!({"name": "wan-ks-0", "role": "Primary", "reachable": true})],
        members: vec![(
            "web-0".to_owned(),
            report(
                json!({"guard": {"installed": true, "drops": {"clear_inbound": 0}}, "drops": {}, "groups": [{"groupID": 1, "registered": true}]}),
            ),
        )],
        pods: vec![parse(
            json!({"metadata": {"name": "web-0"}, "status": {"conditions": [{"type": "PodScheduled", "status": "True"}]}}),
        )],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(diagnose(&snapshot), Vec::new());
}

#[test]
fn the_cause_is_named_once_and_errors_come_before_warnings() {
    let snapshot = NamespaceSnapshot {
        resources: vec![group(&json!([
            {"type": "Ready", "status": "False", "reason": "RekeyOverdue", "message": "late"},
            {"type": "KeysCurrent", "status": "False", "reason": "RekeyOverdue", "message": "late"},
            {"type": "SenderSpaceLow", "status": "True", "reason": "SenderSpaceLow", "message": "low"},
        ]))],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(reasons(&snapshot), ["RekeyOverdue", "SenderSpaceLow"]);
}

#[test]
fn reasons_unique_to_ready_and_at_risk_conditions_are_reported() {
    let snapshot = NamespaceSnapshot {
        resources: vec![group(&json!([
            {"type": "Ready", "status": "False", "reason": "Provisioning", "message": "2 of 3 key servers are ready"},
            {"type": "KeyServersAvailable", "status": "True", "reason": "QuorumAtRisk", "message": "2 of 3 answer"},
            {"type": "Reconciling", "status": "True", "reason": "Provisioning", "message": "waiting"},
        ]))],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(reasons(&snapshot), ["QuorumAtRisk", "Provisioning"]);
}

#[test]
fn pods_without_a_permit_rule_are_an_error() {
    let conditions = json!([
        {"type": "Ready", "status": "False", "reason": REASON_NO_PERMIT_RULE, "message": "`web-0` (10.244.1.7)"},
        {"type": "TrafficInClear", "status": "True", "reason": REASON_NO_PERMIT_RULE, "message": "`web-0` (10.244.1.7)"},
    ]);
    let member = resource(
        json!({"kind": "GroupMember", "metadata": {"name": "web"}, "status": {"conditions": conditions}}),
    );
    let ready = json!([{"type": "Ready", "status": "True", "reason": "Ready", "message": ""}]);
    let snapshot = NamespaceSnapshot {
        resources: vec![group(&ready), member],
        ..NamespaceSnapshot::default()
    };
    let findings = diagnose(&snapshot);
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert_eq!(findings[0].object, "GroupMember/web");
    assert_eq!(findings[0].severity, Severity::Error);
    assert!(findings[0].message.contains("10.244.1.7"), "{findings:?}");
    assert!(findings[0].remedy.contains("Permit"), "{findings:?}");
}

// GET VPN row 225
#[test]
fn a_key_server_with_another_signing_key_is_the_first_finding_whatever_else_is_wrong() {
    let mismatch = "`wan-ks-2` is not admitted: it signs rekeys of `wan` with sha256:bb, this one with sha256:aa";
    let snapshot = NamespaceSnapshot {
        resources: vec![
            resource(
                json!({"kind": "GetVpnGroup", "metadata": {"name": "a"}, "status": {"conditions": [
                    {"type": "KeysCurrent", "status": "False", "reason": "Expired", "message": "late"},
                ]}}),
            ),
            group(&json!([
                {"type": "Ready", "status": "False", "reason": REASON_KEY_SERVER_MISMATCH, "message": mismatch},
                {"type": "KeyServersAvailable", "status": "False", "reason": "A", "message": "few"},
                {"type": "SigningKeyReady", "status": "False", "reason": REASON_KEY_SERVER_MISMATCH, "message": mismatch},
            ])),
        ],
        key_servers: vec![json!({"name": "wan-ks-0", "role": "NoQuorum"})],
        ..NamespaceSnapshot::default()
    };
    let findings = diagnose(&snapshot);
    assert!(findings.len() > 1, "{findings:?}");
    assert_eq!(findings[0].reason, REASON_KEY_SERVER_MISMATCH);
    assert_eq!(findings[0].severity, Severity::Error);
    assert!(findings[0].message.contains(mismatch), "{findings:?}");
}

#[test]
fn missing_keys_and_unencrypted_packets_are_reported_with_runbooks() {
    let snapshot = NamespaceSnapshot {
        members: vec![
            (
                "a".to_owned(),
                report(
                    json!({"guard": {"installed": true}, "groups": [{"groupID": 7, "registered": false, "lastError": "no answer"}]}),
                ),
            ),
            (
                "b".to_owned(),
                report(
                    json!({"guard": {"installed": true, "drops": {"clear_inbound": 3}}, "groups": []}),
                ),
            ),
        ],
        ..NamespaceSnapshot::default()
    };
    let findings = diagnose(&snapshot);
    assert_eq!(reasons(&snapshot), ["NotRegistered", "clear_inbound"]);
    assert!(findings[0].message.contains("no answer"), "{findings:?}");
    assert!(findings[1].remedy.contains("#unencrypted-traffic"), "{findings:?}");
}

#[test]
fn unencrypted_packets_are_reported_while_their_senders_are_active() {
    let diagnose_with = |offenders: Value| {
        let state = report(json!({
            "guard": {"installed": true, "drops": {"clear_inbound": 17}},
            "groups": [{"groupID": 7, "registered": true, "lastOffenders": offenders}],
        }));
        diagnose(&NamespaceSnapshot {
            members: vec![("web-0".to_owned(), state)],
            ..NamespaceSnapshot::default()
        })
    };
    let sender = |reason: &str, ago: u64| json!({"source": "10.1.0.9", "reason": reason, "packets": 17, "lastSeenSeconds": ago});
    let findings = diagnose_with(json!([sender("clear", 4)]));
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(findings[0].message.ends_with("from 10.1.0.9 4 s ago"), "{findings:?}");
    assert!(findings[0].needs_attention());
    assert!(!diagnose_with(json!([sender("clear", 300)]))[0].needs_attention());
    let mut named = sender("clear", 4);
    named["sourceName"] = json!("pod edge/ingress");
    let message = &diagnose_with(json!([named]))[0].message;
    assert!(message.ends_with("from pod edge/ingress (10.1.0.9) 4 s ago"), "{message}");
    for offenders in [json!([]), json!([sender("clear", 900)]), json!([sender("replayed", 4)])] {
        assert_eq!(diagnose_with(offenders.clone()), [], "{offenders}");
    }
}

#[test]
fn a_member_that_gets_packets_with_translated_addresses_is_found() {
    let state =
        report(json!({"guard": {"installed": true}, "drops": {"address_mismatch": 4, "dummy": 9}}));
    let snapshot = NamespaceSnapshot {
        members: vec![("edge".to_owned(), state)],
        ..NamespaceSnapshot::default()
    };
    let findings = diagnose(&snapshot);
    assert_eq!(reasons(&snapshot), ["address_mismatch"]);
    assert!(findings[0].remedy.contains("translated"), "{findings:?}");
}

#[test]
fn an_unreachable_member_is_reported() {
    let snapshot = NamespaceSnapshot {
        unreachable_members: vec![("web-0".to_owned(), "pods \"web-0\" not found".to_owned())],
        ..NamespaceSnapshot::default()
    };
    let findings = diagnose(&snapshot);
    assert_eq!(reasons(&snapshot), ["SidecarSilent"]);
    assert_eq!(findings[0].object, "Pod/web-0");
    assert!(findings[0].message.contains("not found"), "{findings:?}");
}

#[test]
fn unschedulable_and_crashing_pods_are_errors() {
    let snapshot = NamespaceSnapshot {
        pods: vec![
            parse(
                json!({"metadata": {"name": "wan-ks-1"}, "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no nodes"}]}}),
            ),
            parse(
                json!({"metadata": {"name": "wan-ks-0"}, "status": {"containerStatuses": [{"name": "key-server", "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off"}}}]}}),
            ),
        ],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(reasons(&snapshot), ["CrashLoopBackOff", "Unschedulable"]);
}

#[test]
fn a_key_server_without_quorum_or_response_is_an_error() {
    let snapshot = NamespaceSnapshot {
        key_servers: vec![
            json!({"name": "wan-ks-0", "role": "NoQuorum"}),
            json!({"group": "wan", "name": "wan-ks-1", "role": "NoAnswer", "error": "timed out"}),
        ],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(reasons(&snapshot), ["NoQuorum", "NoAnswer"]);
    let forbidden = json!({"group": "wan", "error": "secrets is forbidden", "forbidden": true});
    let snapshot =
        NamespaceSnapshot { key_servers: vec![forbidden], ..NamespaceSnapshot::default() };
    assert_eq!(reasons(&snapshot), [""; 0]);
}

#[test]
fn a_report_without_any_of_the_newer_fields_is_checked() {
    let old = json!({
        "name": "pod", "version": "0.1.0", "uptimeSeconds": 5, "ready": false,
        "guard": {"installed": true, "closed": false, "drops": {"clear_inbound": 3}},
        "device": {"name": "getvpn0", "mtu": 1426},
        "packets": {"sent": 0, "sentOctets": 0, "received": 0, "receivedOctets": 0},
        "drops": {},
        "groups": [{
            "groupID": 7, "registered": false, "keyServer": "10.1.0.4:848", "sendsEncrypted": true,
            "registrations": 1, "failedAttempts": 2, "rekeysAccepted": 0, "rekeysRepeated": 0,
            "rekeysRefused": {}, "trafficKeys": [], "rules": [],
        }],
    });
    let snapshot = NamespaceSnapshot {
        members: vec![("web-0".to_owned(), old)],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(reasons(&snapshot), ["NotRegistered", "clear_inbound"]);
}

#[test]
fn each_invalid_input_is_reported_and_the_rest_is_still_checked() {
    let invalid = json!({"kind": "GroupMember", "metadata": {"name": "web"}, "spec": 1});
    let snapshot = NamespaceSnapshot {
        resources: vec![Resource::parse(invalid.clone())],
        key_servers: vec![json!({"name": "wan-ks-0", "role": "Observer"})],
        members: vec![
            ("a".to_owned(), json!({"firewall": {"installed": false}})),
            ("b".to_owned(), report(json!({"guard": {"installed": false}}))),
        ],
        ..NamespaceSnapshot::default()
    };
    assert_eq!(reasons(&snapshot), ["NoGuard", "ParseFailed", "ParseFailed", "ParseFailed"]);
    assert_eq!(json!(snapshot.resources), json!([invalid]));
}
