//! Tests that a fault is reported by its cause, and only while it lasts.

use crds::v1alpha1::Severity;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::super::test_support::{parse, report};
use super::super::{NamespaceSnapshot, PendingVolume, diagnose};
use super::reasons;

fn pod(name: &str, node: &str, status: Value) -> Pod {
    let spec = json!({"nodeName": node, "containers": []});
    parse(json!({"metadata": {"name": name}, "spec": spec, "status": status}))
}

/// Returns a snapshot of a member that has its firewall rules and reports `fields`.
fn with_member(mut fields: Value) -> NamespaceSnapshot {
    fields["guard"]["installed"] = true.into();
    NamespaceSnapshot {
        members: vec![("web-0".to_owned(), report(fields))],
        ..NamespaceSnapshot::default()
    }
}

#[test]
fn dead_node_is_named_instead_of_its_pods() {
    let running = || json!({"phase": "Running"});
    let findings = diagnose(&NamespaceSnapshot {
        pods: vec![
            pod("wan-ks-0", "dead", running()),
            pod("job", "dead", json!({"phase": "Succeeded"})),
            pod("web-0", "dead", running()),
            pod("web-1", "alive", running()),
        ],
        unready_nodes: ["dead", "empty"].map(str::to_owned).into(),
        key_servers: vec![json!({"group": "wan", "name": "wan-ks-0", "error": "timed out"})],
        unreachable_members: vec![("web-1".to_owned(), "timed out".to_owned())],
        ..NamespaceSnapshot::default()
    });
    let objects: Vec<_> = findings.iter().map(|it| it.object.as_str()).collect();
    assert_eq!(objects, ["Node/dead", "Pod/web-1"]);
    assert!(findings[0].message.ends_with(": `wan-ks-0`, `web-0`"), "{findings:?}");
    assert!(!findings[1].remedy.contains("permission"), "{findings:?}");
}

#[test]
fn pending_volume_is_named_unless_the_pod_fits_no_node() {
    let snapshot = |scheduler: Option<&str>| {
        let condition = scheduler.map(|message| {
            json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}])
        });
        NamespaceSnapshot {
            pods: vec![pod("wan-ks-0", "", json!({"conditions": condition}))],
            pending_volumes: vec![PendingVolume {
                claim: "state-wan-ks-0".to_owned(),
                pod: "wan-ks-0".to_owned(),
                cause: Some("no such class".to_owned()),
            }],
            ..NamespaceSnapshot::default()
        }
    };
    for scheduler in [None, Some("pod has unbound immediate PersistentVolumeClaims")] {
        assert_eq!(reasons(&snapshot(scheduler)), ["VolumePending"]);
    }
    let finding = &diagnose(&snapshot(None))[0];
    assert_eq!(finding.object, "PersistentVolumeClaim/state-wan-ks-0");
    assert!(finding.message.ends_with("no such class"), "{finding:?}");
    assert_eq!(reasons(&snapshot(Some("3 Insufficient cpu"))), ["Unschedulable"]);
}

#[test]
fn logs_are_not_recommended_for_pods_that_never_started() {
    let waiting = json!({"name": "key-server", "state": {"waiting": {"reason": "ErrImagePull"}}});
    let findings = diagnose(&NamespaceSnapshot {
        pods: vec![pod("wan-ks-0", "a", json!({"containerStatuses": [waiting]}))],
        key_servers: vec![json!({"group": "wan", "error": "no key server is running"})],
        ..NamespaceSnapshot::default()
    });
    assert_eq!(findings.len(), 2, "{findings:?}");
    assert!(findings.iter().all(|it| !it.remedy.contains("logs")), "{findings:?}");
}

#[test]
fn a_flow_that_failed_just_now_is_a_problem_and_names_its_peer() {
    for (age, severity) in [(5, Severity::Warning), (500, Severity::Note)] {
        let snapshot = || {
            with_member(json!({
                "guard": {"drops": {"blocked_service": 4}},
                "recentDrops": [{
                    "reason": "blocked_service", "direction": "Outbound", "peer": "10.96.0.7",
                    "protocol": 6, "port": 80, "packets": 4, "lastSeenSeconds": age,
                }],
            }))
        };
        let findings = diagnose(&NamespaceSnapshot {
            later_reports: snapshot().members.into_iter().collect(),
            ..snapshot()
        });
        assert_eq!(findings[0].severity, severity);
        assert!(findings[0].message.contains("most recently to `10.96.0.7` TCP 80"));
    }
}

#[test]
fn drops_are_a_problem_only_while_their_counters_grow() {
    let dropped = |count: u64| {
        with_member(json!({
            "drops": {"replayed": count, "unknown_spi": count},
            "guard": {"drops": {"clear_outbound": count}},
        }))
    };
    let severities = |later| {
        let snapshot = NamespaceSnapshot {
            later_reports: dropped(later).members.into_iter().collect(),
            ..dropped(3)
        };
        diagnose(&snapshot).into_iter().map(|it| (it.reason, it.severity)).collect::<Vec<_>>()
    };
    let finding = |reason: &str, severity| (reason.to_owned(), severity);
    assert_eq!(
        severities(4),
        [
            finding("clear_outbound", Severity::Warning),
            finding("replayed", Severity::Warning),
            finding("unknown_spi", Severity::Note),
        ]
    );
    assert_eq!(severities(3), ["clear_outbound", "replayed"].map(|it| finding(it, Severity::Note)));
}

#[test]
fn cause_of_a_cut_off_is_printed() {
    let findings = diagnose(&with_member(json!({"cutOff": "table `strict` drops UDP 4500"})));
    assert_eq!(findings[0].reason, "PodCutOff");
    assert!(findings[0].message.ends_with("drops UDP 4500"), "{findings:?}");
}

#[test]
fn feed_is_reported_once_it_has_been_stale_for_over_30_seconds() {
    let after = |seconds: u64| reasons(&with_member(json!({"feedStaleSeconds": seconds})));
    assert_eq!(after(30), [""; 0]);
    assert_eq!(after(31), ["FeedStale"]);
}
