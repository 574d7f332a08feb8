//! Tests a group's status in failure and edge cases.

use std::collections::BTreeMap;

use crate::support::{association, group, load, permit};
use crds::admin::status::{RefusedPeer, RekeyCounts, ServerStatus};
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, KeyServersStatus, SigningKeyStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::key_server::observed_state::ObservedKeyServers;
use operator_core::key_server::status::{
    CONDITION_KEY_SERVERS_AVAILABLE, CONDITION_KEYS_CURRENT, CONDITION_SIGNING_KEY_READY,
    GroupStatusInputs, KeyServerSetInfo, MemberCounts, REASON_KEY_SERVER_MISMATCH, compute_status,
    is_signing_key_rotation_due, truncate_rekey_annotation,
};
use operator_core::objects::conditions::{CONDITION_READY, find_condition, time_from_millis};
use operator_core::resources::policy::PolicySummary;
use operator_core::workload::Workload;
use serde_json::{Value, json};

#[test]
fn rotates_generated_signing_key_once_at_max_age() {
    let day = 86_400_000;
    let at = |days: u64| time_from_millis(days * day).expect("a time");
    let known = SigningKeyStatus {
        fingerprint: "sha256:aa".to_owned(),
        bits: 3072,
        created_time: Some(at(100)),
    };
    let due = |days, active, now| is_signing_key_rotation_due(&known, days, active, &at(now));
    assert!(due(30, Some("sha256:aa"), 130));
    assert!(!due(30, Some("sha256:aa"), 129));
    // A key's age counts only from when the status records the key.
    assert!(!due(30, Some("sha256:bb"), 130));
    assert!(!due(30, None, 130));
    assert!(!due(0, Some("sha256:aa"), 9_000));
}

#[test]
fn truncates_long_rekey_request_to_status_limit() {
    let time = "2026-01-02T03:04:05Z";
    assert_eq!(truncate_rekey_annotation(time), time);
    let at_limit = "é".repeat(256);
    assert_eq!(truncate_rekey_annotation(&at_limit), at_limit);
    let one = format!("{at_limit}1");
    let other = format!("{at_limit}2");
    assert!(truncate_rekey_annotation(&one).chars().count() <= 256);
    assert_eq!(truncate_rekey_annotation(&one), truncate_rekey_annotation(&one));
    assert_ne!(truncate_rekey_annotation(&one), truncate_rekey_annotation(&other));
}

/// Returns minimal status inputs for a group with the `observed` key servers.
pub(crate) fn status_inputs<'a>(
    group: &'a GetVpnGroup,
    observed: &'a ObservedKeyServers,
) -> GroupStatusInputs<'a> {
    GroupStatusInputs {
        group,
        previous: None,
        now: time_from_millis(0).expect("a time"),
        paused: false,
        group_rejections: &[],
        rejections: &[],
        warnings: &[],
        policy: None,
        policy_active: None,
        policy_rejection: None,
        host: Some(KeyServerSetInfo {
            group: "voice",
            replicas: 3,
            observed,
            step: None,
            expanding_claims: Vec::new(),
            queried: true,
        }),
        members: MemberCounts::default(),
        failure: None,
        transient_error: None,
        signing_key_error: None,
        evicted: None,
        pod_selectors: BTreeMap::new(),
        handled_rekey_request: None,
    }
}

#[test]
fn reports_security_reduction_from_gdoi() {
    let condition_for = |spec: &str| {
        let plain = "  transform: { encapsulation: ESP }\n  antiReplay: { mode: Counter }\n";
        let association = association("a", "voice", 1, &[&permit("all", "10.0.0.0/8")], plain);
        let objects = load(&(group("voice", 1, spec) + &association));
        let validated = operator_core::resources::group::validate_with_associations(
            &objects.groups[0],
            &objects.security_associations,
        )
        .expect("served");
        let policy = operator_core::resources::policy::build(&validated).expect("built");
        let observed = ObservedKeyServers::default();
        let status = compute_status(&GroupStatusInputs {
            policy: Some(operator_core::resources::policy::summarize(&policy)),
            ..status_inputs(&objects.groups[0], &observed)
        });
        find_condition(&status.conditions, "SecurityReduced").map(|it| it.message.clone())
    };
    assert_eq!(condition_for(""), None);
    let with_gdoi = |more: &str| {
        let gdoi = format!("  registration: {{ gdoi: {{ mode: Allowed{more} }} }}\n");
        let keys =
            "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: keys } }\n";
        condition_for(&(gdoi + keys + "  traffic: { prestagedKeys: 0 }\n")).expect("a condition")
    };
    assert!(with_gdoi("").contains("quantum") && !with_gdoi("").contains("SHA-1"));
    assert!(with_gdoi(", signatureHash: SHA1").contains("SHA-1"));
}

// GET VPN rows 99, 120
#[test]
fn reports_sa_and_implicit_rule_counts() {
    let objects = load(&group("voice", 1, ""));
    let observed = ObservedKeyServers::default();
    let summary = PolicySummary {
        permit_rules: 100,
        security_associations: 200,
        implicit_rules: 1,
        pair_keys: Vec::new(),
        revision: "abc".to_owned(),
        gdoi_losses: Vec::new(),
    };
    let status = compute_status(&GroupStatusInputs {
        policy: Some(summary),
        ..status_inputs(&objects.groups[0], &observed)
    });
    let reported = status.policy.expect("a policy status");
    assert_eq!((reported.permit_rules, reported.security_associations), (100, 200));
    assert_eq!(reported.implicit_rules, 1);
}

// GET VPN row 60
#[test]
fn reports_key_server_selector_and_addresses() {
    let objects = load(&group("voice", 1, ""));
    let key_servers = |addresses: [Option<&str>; 2]| -> KeyServersStatus {
        let pods = addresses.iter().enumerate().map(|(ordinal, address)| {
            let pod = json!({
                "metadata": { "name": format!("voice-ks-{ordinal}"), "uid": "1" },
                "status": { "podIP": address },
            });
            serde_json::from_value::<Pod>(pod).expect("a pod")
        });
        let pods: Vec<Pod> = pods.collect();
        let observed = ObservedKeyServers::new("voice", None, &pods, BTreeMap::new());
        let status = compute_status(&status_inputs(&objects.groups[0], &observed));
        status.key_servers.expect("key servers")
    };
    let resolved = |status: &KeyServersStatus| -> Vec<Option<String>> {
        let peers = status.peers.iter();
        peers.map(|peer| peer.address.clone()).collect()
    };
    let starting = key_servers([Some("10.244.1.7"), None]);
    assert_eq!(starting.selector, "getvpn.dev/group=voice,getvpn.dev/role=key-server");
    assert_eq!(
        resolved(&starting),
        [Some("10.244.1.7".to_owned()), None],
        "the second pod has no address yet"
    );
    let started = key_servers([Some("10.244.1.7"), Some("fd00::9")]);
    assert_eq!(started.selector, starting.selector);
    assert_eq!(resolved(&started), [Some("10.244.1.7".to_owned()), Some("fd00::9".to_owned())]);
}

/// Returns the status of a key server with `role` in a five-node cluster whose first `reached`
/// peers are reachable.
pub(crate) fn server_status(ordinal: usize, role: &str, reached: usize) -> ServerStatus {
    let peers: Vec<Value> = (0..5)
        .map(|peer| {
            json!({
                "name": format!("voice-ks-{peer}"), "address": "voice:9443", "priority": 100,
                "voter": true, "primary": peer == 0, "reachable": peer < reached, "lag": 0,
            })
        })
        .collect();
    serde_json::from_value(json!({
        "name": format!("voice-ks-{ordinal}"), "version": "1", "role": role, "primary": null,
        "primaryAdminAddress": null, "term": 1, "appliedIndex": 1, "peers": peers, "groups": [],
        "uptimeSeconds": 60,
    }))
    .expect("a status")
}

// GET VPN row 56
#[test]
fn reports_partitioned_key_servers_and_their_registration_behavior() {
    let condition_for = |spec: &str, servers: Vec<ServerStatus>| {
        let objects = load(&group("voice", 1, spec));
        let observed = ObservedKeyServers {
            servers: servers.into_iter().enumerate().collect(),
            ..ObservedKeyServers::default()
        };
        let status = compute_status(&status_inputs(&objects.groups[0], &observed));
        let condition = find_condition(&status.conditions, CONDITION_KEY_SERVERS_AVAILABLE)
            .expect("a condition");
        let message = condition.message.clone();
        (condition.status.clone(), condition.reason.clone(), message)
    };
    let split = || -> Vec<ServerStatus> {
        let roles = ["Primary", "Secondary", "Secondary", "NoQuorum", "NoQuorum"];
        let indexed_roles = roles.iter().enumerate();
        indexed_roles.map(|(ordinal, role)| server_status(ordinal, role, 3)).collect()
    };
    let (status, reason, message) = condition_for("", split());
    assert_eq!((status.as_str(), reason.as_str()), ("True", "KeyServersCutOff"));
    assert!(message.contains("voice-ks-3, voice-ks-4 without a quorum"), "{message}");
    assert!(message.ends_with("new members get the current keys until they expire"), "{message}");
    let reject_spec = "  registration: { withoutQuorum: Refuse }\n";
    let (status, reason, message) = condition_for(reject_spec, split().split_off(3));
    assert_eq!((status.as_str(), reason.as_str()), ("False", "QuorumLost"));
    assert!(message.ends_with("new members cannot register"), "{message}");
    // A joining key server has no quorum yet, but is not partitioned because the primary reaches
    // it.
    let joining = vec![server_status(0, "Primary", 5), server_status(1, "NoQuorum", 5)];
    assert_eq!(condition_for("", joining).1, "QuorumHealthy");
}

#[test]
fn does_not_report_quorum_loss_when_key_servers_were_not_queried() {
    let objects = load(&group("voice", 1, ""));
    let observed = ObservedKeyServers::default();
    let previous = GetVpnGroupStatus {
        key_servers: Some(KeyServersStatus { term: Some(3), ..KeyServersStatus::default() }),
        ..GetVpnGroupStatus::default()
    };
    let condition_for = |queried: bool| {
        let mut status_inputs = status_inputs(&objects.groups[0], &observed);
        status_inputs.previous = Some(&previous);
        if let Some(host) = &mut status_inputs.host {
            host.queried = queried;
        }
        let status = compute_status(&status_inputs);
        let condition = find_condition(&status.conditions, CONDITION_KEY_SERVERS_AVAILABLE)
            .expect("a condition");
        format!("{} {}", condition.status, condition.reason)
    };
    assert_eq!(condition_for(true), "False QuorumLost");
    assert_eq!(condition_for(false), "Unknown NotAsked");
}

// GET VPN row 70
#[test]
fn key_server_with_other_signing_key_is_reported_and_not_treated_as_primary() {
    let server = |ordinal: usize, role: &str, term, rejected_peer: &str| ServerStatus {
        term,
        refused_peers: vec![RefusedPeer {
            name: rejected_peer.to_owned(),
            address: String::new(),
            reason: "it signs with sha256:bb, this one with sha256:aa".to_owned(),
        }],
        ..server_status(ordinal, role, 3)
    };
    // Key server 2 has another group's volume and leads its own cluster, with a higher term.
    let servers = [
        server(0, "Primary", 2, "voice-ks-2"),
        server(1, "Secondary", 2, "voice-ks-2"),
        server(2, "Primary", 9, "voice-ks-0"),
    ];
    let observed = ObservedKeyServers {
        servers: servers.into_iter().enumerate().collect(),
        ..ObservedKeyServers::default()
    };
    assert_eq!(observed.primary().map(|(ordinal, _)| ordinal), Some(0));
    let objects = load(&group("voice", 1, ""));
    let status = compute_status(&status_inputs(&objects.groups[0], &observed));
    let condition =
        find_condition(&status.conditions, CONDITION_SIGNING_KEY_READY).expect("a condition");
    assert_eq!(
        (condition.status.as_str(), condition.reason.as_str()),
        ("False", REASON_KEY_SERVER_MISMATCH)
    );
    assert_eq!(
        condition.message,
        "`voice-ks-2` is not admitted: it signs with sha256:bb, this one with sha256:aa"
    );
}

// GET VPN row 200
#[test]
fn signing_key_conflict_makes_group_not_ready() {
    let objects = load(&group("voice", 1, ""));
    let observed = ObservedKeyServers::default();
    let status_for = |error: Option<(&'static str, String)>| {
        compute_status(&GroupStatusInputs {
            signing_key_error: error,
            ..status_inputs(&objects.groups[0], &observed)
        })
    };
    let message = "another key of this label is in effect".to_owned();
    let blocked = status_for(Some(("SecretConflict", message.clone())));
    let condition =
        find_condition(&blocked.conditions, CONDITION_SIGNING_KEY_READY).expect("a condition");
    assert_eq!((condition.status.as_str(), condition.reason.as_str()), ("False", "SecretConflict"));
    assert_eq!(condition.message, message);
    let ready = find_condition(&blocked.conditions, CONDITION_READY).expect("a condition");
    assert_eq!(ready.status, "False");
    assert_eq!(ready.reason, "SecretConflict");
    let unblocked = status_for(None);
    let condition =
        find_condition(&unblocked.conditions, CONDITION_SIGNING_KEY_READY).expect("a condition");
    assert_ne!(condition.status, "False");
}

#[test]
fn reports_overdue_rekey_and_expired_keys() {
    let objects = load(&group("voice", 1, ""));
    let observe = |left_ms: u64, overdue_ms: u64| {
        let view = json!({
            "name": "voice", "groupId": 1, "epoch": 0, "generation": 1, "policyRevision": 1,
            "trafficKeys": [], "keysLeftMs": left_ms, "nextRekeyMs": 0, "rekeyOverdueMs": overdue_ms, "rekeys": {}, "members": 0,
            "senderIdsUsed": 0, "senderIdsCapacity": 0, "pseudotimeMs": 0,
        });
        let mut primary = server_status(0, "Primary", 5);
        primary.groups = vec![serde_json::from_value(view).expect("a status")];
        let observed =
            ObservedKeyServers { servers: [(0, primary)].into(), ..ObservedKeyServers::default() };
        let status = compute_status(&status_inputs(&objects.groups[0], &observed));
        let condition =
            find_condition(&status.conditions, CONDITION_KEYS_CURRENT).expect("a condition");
        format!("{} {}", condition.status, condition.reason)
    };
    assert_eq!(observe(9_000, 0), "True Current");
    assert_eq!(observe(9_000, 59_000), "True Current", "a short delay is tolerated");
    assert_eq!(observe(9_000, 61_000), "False RekeyOverdue");
    assert_eq!(observe(0, 1_000), "False RekeyOverdue", "all keys have expired");
}

#[test]
fn counts_lost_cluster_only_when_new_cluster_serves_group() {
    let objects = load(&group("voice", 1, ""));
    let server = |ordinal: usize, role: &str, cluster_id: &str, served: bool| {
        let mut server = server_status(ordinal, role, 5);
        server.formation = Some(cluster_id.to_owned());
        let key = served.then(|| json!({ "label": "a", "algorithm": "Rsa", "bits": 3072, "fingerprint": "sha256:aa" }));
        let view = json!({
            "name": "voice", "groupId": 1, "epoch": 1, "generation": 1, "policyRevision": 1, "trafficKeys": [],
            "rekeySa": null, "nextRekeyMs": null, "nextRekeyReason": null, "lastRekey": null, "rekeys": RekeyCounts::default(),
            "members": 0, "senderIdsUsed": 0, "senderIdsCapacity": 1, "pseudotimeMs": 0, "signingKey": key,
        });
        server.groups = vec![serde_json::from_value(view).expect("a group")];
        server
    };
    // Each call uses the status from the previous call as its input.
    let mut previous = GetVpnGroupStatus::default();
    let mut condition_for = |servers: Vec<ServerStatus>| {
        let observed = ObservedKeyServers {
            servers: servers.into_iter().enumerate().collect(),
            ..ObservedKeyServers::default()
        };
        let status_inputs = GroupStatusInputs {
            previous: Some(&previous),
            ..status_inputs(&objects.groups[0], &observed)
        };
        previous = compute_status(&status_inputs);
        let known = previous.key_servers.clone().expect("key servers");
        (known.formation, known.formations_lost)
    };
    let expected = |name: &str, lost: i32| (Some(name.to_owned()), lost);
    let first = |role: &str| server(0, role, "a", true);
    assert_eq!(condition_for(vec![first("Primary")]), expected("a", 0));
    let new_cluster =
        |served| vec![server(0, "Primary", "b", served), server(1, "Secondary", "b", served)];
    let mut mixed = new_cluster(true);
    mixed.push(first("NoQuorum"));
    assert_eq!(
        condition_for(mixed),
        expected("a", 0),
        "one key server still has the old cluster ID"
    );
    assert_eq!(condition_for(Vec::new()), expected("a", 0), "no key server responds");
    assert_eq!(condition_for(new_cluster(false)), expected("a", 0), "there are no keys yet");
    assert_eq!(condition_for(new_cluster(true)), expected("b", 1));
    assert_eq!(condition_for(new_cluster(true)), expected("b", 1));
}

#[test]
fn not_ready_when_no_member_registers_within_grace_period() {
    let objects = load(&group("voice", 1, ""));
    let key = json!({ "label": "a", "algorithm": "Rsa", "bits": 3072, "fingerprint": "sha256:aa" });
    let view = json!({
        "name": "voice", "groupId": 1, "epoch": 0, "generation": 1, "policyRevision": 1, "trafficKeys": [],
        "keysLeftMs": 9_000, "nextRekeyMs": 0, "rekeyOverdueMs": 0, "rekeys": {}, "members": 0, "signingKey": key,
        "senderIdsUsed": 0, "senderIdsCapacity": 0, "pseudotimeMs": 0,
    });
    let mut primary = server_status(0, "Primary", 5);
    primary.groups = vec![serde_json::from_value(view).expect("a status")];
    let observed =
        ObservedKeyServers { servers: [(0, primary)].into(), ..ObservedKeyServers::default() };
    let pod = |created: &str| {
        let pod = json!({
            "metadata": { "name": "phone", "uid": "1", "creationTimestamp": created },
            "spec": { "containers": [{ "name": "main" }] },
        });
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        Workload::from_pod(pod)
    };
    let old = pod("2026-01-02T03:04:05Z");
    let new = pod("2026-01-02T03:14:05Z");
    let now: Time = serde_json::from_value(json!("2026-01-02T03:14:15Z")).expect("a time");
    let condition_for = |pods: &[(&Workload, bool)]| {
        let mut status_inputs = status_inputs(&objects.groups[0], &observed);
        // Set the desired replicas to zero, so that key server readiness does not affect `Ready`.
        if let Some(host) = &mut status_inputs.host {
            host.replicas = 0;
        }
        for (pod, registered) in pods {
            status_inputs.members.add_pod(pod.name.clone(), pod, *registered, None, "", &now);
        }
        let status = compute_status(&status_inputs);
        let condition = find_condition(&status.conditions, CONDITION_READY).expect("a condition");
        format!("{} {}", condition.status, condition.reason)
    };
    assert_eq!(condition_for(&[]), "True Ready");
    assert_eq!(condition_for(&[(&new, false)]), "True Ready", "a new pod may still be starting");
    assert_eq!(condition_for(&[(&old, false), (&new, false)]), "True Ready");
    assert_eq!(condition_for(&[(&old, true), (&old, false)]), "True Ready");
    assert_eq!(condition_for(&[(&old, false)]), "False NoMemberRegistered");
}
