//! Tests a group's status in failure and edge cases.

use std::collections::BTreeMap;

use crate::support::{association, group, load, permit};
use crds::admin::status::{RefusedPeer, RekeyCounts, ServerStatus};
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, KeyServersStatus, SigningKeyStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::conditions::{READY, find, time_from_millis};
use operator_core::group_member::pods::MemberPod;
use operator_core::key_server::observed::Observed;
use operator_core::key_server::status::{
    Facts, Host, KEY_SERVER_MISMATCH, KEY_SERVERS_AVAILABLE, KEYS_CURRENT, Members,
    SIGNING_KEY_READY, rekey_request, rotation_due, status,
};
use operator_core::policy::Summary;
use serde_json::{Value, json};

#[test]
fn a_generated_signing_key_is_replaced_when_it_reaches_its_age_and_not_twice() {
    let day = 86_400_000;
    let at = |days: u64| time_from_millis(days * day).expect("a time");
    let known = SigningKeyStatus {
        fingerprint: "sha256:aa".to_owned(),
        bits: 3072,
        created_time: Some(at(100)),
    };
    let due = |days, present, now| rotation_due(&known, days, present, &at(now));
    assert!(due(30, Some("sha256:aa"), 130));
    assert!(!due(30, Some("sha256:aa"), 129));
    // A key's age counts only from when the status records the key.
    assert!(!due(30, Some("sha256:bb"), 130));
    assert!(!due(30, None, 130));
    assert!(!due(0, Some("sha256:aa"), 9_000));
}

#[test]
fn a_long_request_for_a_rekey_is_told_in_as_many_characters_as_the_status_takes() {
    let time = "2026-01-02T03:04:05Z";
    assert_eq!(rekey_request(time), time);
    let most = "é".repeat(256);
    assert_eq!(rekey_request(&most), most);
    let (one, other) = (format!("{most}1"), format!("{most}2"));
    assert!(rekey_request(&one).chars().count() <= 256);
    assert_eq!(rekey_request(&one), rekey_request(&one));
    assert_ne!(rekey_request(&one), rekey_request(&other));
}

/// Returns minimal status inputs for a group with the `observed` key servers.
fn facts<'a>(group: &'a GetVpnGroup, observed: &'a Observed) -> Facts<'a> {
    Facts {
        group,
        previous: None,
        now: time_from_millis(0).expect("a time"),
        paused: false,
        refusals: &[],
        rejections: &[],
        warnings: &[],
        policy: None,
        policy_in_force: None,
        policy_refused: None,
        host: Some(Host {
            group: "voice",
            replicas: 3,
            observed,
            step: None,
            growing: Vec::new(),
            asked: true,
        }),
        members: Members::default(),
        failure: None,
        retried: None,
        signing_key_fault: None,
        evicted: None,
        pod_selectors: BTreeMap::new(),
        handled_rekey_request: None,
    }
}

#[test]
fn a_group_that_admits_gdoi_says_what_its_security_loses() {
    let said = |spec: &str| {
        let plain = "  transform: { encapsulation: ESP }\n  antiReplay: { mode: Counter }\n";
        let association = association("a", "voice", 1, &[&permit("all", "10.0.0.0/8")], plain);
        let objects = load(&(group("voice", 1, spec) + &association));
        let validated =
            operator_core::group::validate(&objects.groups[0], &objects.security_associations)
                .expect("served");
        let policy = operator_core::policy::build(&validated).expect("built");
        let observed = Observed::default();
        let status = status(&Facts {
            policy: Some(operator_core::policy::summary(&policy)),
            ..facts(&objects.groups[0], &observed)
        });
        find(&status.conditions, "SecurityReduced").map(|it| it.message.clone())
    };
    assert_eq!(said(""), None);
    let with = |more: &str| {
        let gdoi = format!("  registration: {{ gdoi: {{ mode: Allowed{more} }} }}\n");
        let keys =
            "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: keys } }\n";
        said(&(gdoi + keys + "  traffic: { prestagedKeys: 0 }\n")).expect("a condition")
    };
    assert!(with("").contains("quantum") && !with("").contains("SHA-1"));
    assert!(with(", signatureHash: SHA1").contains("SHA-1"));
}

// GET VPN rows 99, 120
#[test]
fn the_sas_that_a_policy_takes_and_rules_that_were_added_by_themselves_are_shown() {
    let objects = load(&group("voice", 1, ""));
    let observed = Observed::default();
    let figures = Summary {
        permit_rules: 100,
        security_associations: 200,
        implicit_rules: 1,
        revision: "abc".to_owned(),
        gdoi_losses: Vec::new(),
    };
    let status = status(&Facts {
        policy: Some(figures),
        ..facts(&objects.groups[0], &observed)
    });
    let shown = status.policy.expect("a policy status");
    assert_eq!(
        (shown.permit_rules, shown.security_associations),
        (100, 200)
    );
    assert_eq!(shown.implicit_rules, 1);
}

// GET VPN row 60
#[test]
fn the_selector_of_the_key_servers_and_the_addresses_it_found_show_together() {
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
        let observed = Observed::new("voice", None, &pods, BTreeMap::new());
        let status = status(&facts(&objects.groups[0], &observed));
        status.key_servers.expect("key servers")
    };
    let resolved = |status: &KeyServersStatus| -> Vec<Option<String>> {
        let peers = status.peers.iter();
        peers.map(|peer| peer.address.clone()).collect()
    };
    let starting = key_servers([Some("10.244.1.7"), None]);
    assert_eq!(
        starting.selector,
        "getvpn.dev/group=voice,getvpn.dev/role=key-server"
    );
    assert_eq!(
        resolved(&starting),
        [Some("10.244.1.7".to_owned()), None],
        "the second pod has no address yet"
    );
    let started = key_servers([Some("10.244.1.7"), Some("fd00::9")]);
    assert_eq!(started.selector, starting.selector);
    assert_eq!(
        resolved(&started),
        [Some("10.244.1.7".to_owned()), Some("fd00::9".to_owned())]
    );
}

/// Returns the status of a key server with `role` in a five-node cluster whose first `reached`
/// peers are reachable.
fn answer(ordinal: usize, role: &str, reached: usize) -> ServerStatus {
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
fn key_servers_that_are_cut_off_are_named_with_what_they_do() {
    let said = |spec: &str, servers: Vec<ServerStatus>| {
        let objects = load(&group("voice", 1, spec));
        let observed = Observed {
            servers: servers.into_iter().enumerate().collect(),
            ..Observed::default()
        };
        let status = status(&facts(&objects.groups[0], &observed));
        let condition = find(&status.conditions, KEY_SERVERS_AVAILABLE).expect("a condition");
        let words = condition.message.clone();
        (condition.status.clone(), condition.reason.clone(), words)
    };
    let split = || -> Vec<ServerStatus> {
        let roles = ["Primary", "Secondary", "Secondary", "NoQuorum", "NoQuorum"];
        let answers = roles.iter().enumerate();
        answers
            .map(|(ordinal, role)| answer(ordinal, role, 3))
            .collect()
    };
    let (status, reason, words) = said("", split());
    assert_eq!(
        (status.as_str(), reason.as_str()),
        ("True", "KeyServersCutOff")
    );
    assert!(
        words.contains("voice-ks-3, voice-ks-4 without a quorum"),
        "{words}"
    );
    assert!(
        words.ends_with("new members get the current keys until they expire"),
        "{words}"
    );
    let refuse = "  registration: { withoutQuorum: Refuse }\n";
    let (status, reason, words) = said(refuse, split().split_off(3));
    assert_eq!((status.as_str(), reason.as_str()), ("False", "QuorumLost"));
    assert!(words.ends_with("new members cannot register"), "{words}");
    // A joining key server has no quorum yet, but is not partitioned because the primary reaches
    // it.
    let joining = vec![answer(0, "Primary", 5), answer(1, "NoQuorum", 5)];
    assert_eq!(said("", joining).1, "QuorumHealthy");
}

#[test]
fn key_servers_that_could_not_be_asked_are_not_said_to_have_no_quorum() {
    let objects = load(&group("voice", 1, ""));
    let observed = Observed::default();
    let previous = GetVpnGroupStatus {
        key_servers: Some(KeyServersStatus {
            term: Some(3),
            ..KeyServersStatus::default()
        }),
        ..GetVpnGroupStatus::default()
    };
    let said = |asked: bool| {
        let mut facts = facts(&objects.groups[0], &observed);
        facts.previous = Some(&previous);
        if let Some(host) = &mut facts.host {
            host.asked = asked;
        }
        let status = status(&facts);
        let condition = find(&status.conditions, KEY_SERVERS_AVAILABLE).expect("a condition");
        format!("{} {}", condition.status, condition.reason)
    };
    assert_eq!(said(true), "False QuorumLost");
    assert_eq!(said(false), "Unknown NotAsked");
}

// GET VPN row 70
#[test]
fn a_key_server_with_another_signing_key_is_named_by_a_condition_and_is_not_taken_for_the_primary()
{
    let server = |ordinal: usize, role: &str, term, refuses: &str| ServerStatus {
        term,
        refused_peers: vec![RefusedPeer {
            name: refuses.to_owned(),
            address: String::new(),
            reason: "it signs with sha256:bb, this one with sha256:aa".to_owned(),
        }],
        ..answer(ordinal, role, 3)
    };
    // Key server 2 has another group's volume and leads its own cluster, with a higher term.
    let servers = [
        server(0, "Primary", 2, "voice-ks-2"),
        server(1, "Secondary", 2, "voice-ks-2"),
        server(2, "Primary", 9, "voice-ks-0"),
    ];
    let observed = Observed {
        servers: servers.into_iter().enumerate().collect(),
        ..Observed::default()
    };
    assert_eq!(observed.primary().map(|(ordinal, _)| ordinal), Some(0));
    let objects = load(&group("voice", 1, ""));
    let status = status(&facts(&objects.groups[0], &observed));
    let condition = find(&status.conditions, SIGNING_KEY_READY).expect("a condition");
    assert_eq!(
        (condition.status.as_str(), condition.reason.as_str()),
        ("False", KEY_SERVER_MISMATCH)
    );
    assert_eq!(
        condition.message,
        "`voice-ks-2` is not admitted: it signs with sha256:bb, this one with sha256:aa"
    );
}

// GET VPN row 200
#[test]
fn two_different_signing_keys_block_the_group_until_somebody_decides() {
    let objects = load(&group("voice", 1, ""));
    let observed = Observed::default();
    let judge = |fault: Option<(&'static str, String)>| {
        status(&Facts {
            signing_key_fault: fault,
            ..facts(&objects.groups[0], &observed)
        })
    };
    let words = "another key of this label is in force".to_owned();
    let blocked = judge(Some(("SecretConflict", words.clone())));
    let condition = find(&blocked.conditions, SIGNING_KEY_READY).expect("a condition");
    assert_eq!(
        (condition.status.as_str(), condition.reason.as_str()),
        ("False", "SecretConflict")
    );
    assert_eq!(condition.message, words);
    let ready = find(&blocked.conditions, READY).expect("a condition");
    assert_eq!(ready.status, "False");
    assert_eq!(ready.reason, "SecretConflict");
    let free = judge(None);
    let condition = find(&free.conditions, SIGNING_KEY_READY).expect("a condition");
    assert_ne!(condition.status, "False");
}

#[test]
fn a_group_whose_keys_end_without_others_is_not_ready() {
    let objects = load(&group("voice", 1, ""));
    let said = |left_ms: u64, overdue_ms: u64| {
        let view = json!({
            "name": "voice", "groupId": 1, "epoch": 0, "generation": 1, "policyRevision": 1,
            "trafficKeys": [], "keysLeftMs": left_ms, "nextRekeyMs": 0, "rekeyOverdueMs": overdue_ms, "rekeys": {}, "members": 0,
            "senderIdsUsed": 0, "senderIdsCapacity": 0, "pseudotimeMs": 0,
        });
        let mut primary = answer(0, "Primary", 5);
        primary.groups = vec![serde_json::from_value(view).expect("a status")];
        let observed = Observed {
            servers: [(0, primary)].into(),
            ..Observed::default()
        };
        let status = status(&facts(&objects.groups[0], &observed));
        let condition = find(&status.conditions, KEYS_CURRENT).expect("a condition");
        format!("{} {}", condition.status, condition.reason)
    };
    assert_eq!(said(9_000, 0), "True Current");
    assert_eq!(
        said(9_000, 59_000),
        "True Current",
        "a short delay is tolerated"
    );
    assert_eq!(said(9_000, 61_000), "False RekeyOverdue");
    assert_eq!(
        said(0, 1_000),
        "False RekeyOverdue",
        "all keys have expired"
    );
}

#[test]
fn key_servers_that_began_anew_are_counted_once_they_serve_and_one_lost_volume_is_not() {
    let objects = load(&group("voice", 1, ""));
    let server = |ordinal: usize, role: &str, formation: &str, served: bool| {
        let mut server = answer(ordinal, role, 5);
        server.formation = Some(formation.to_owned());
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
    let mut said = |servers: Vec<ServerStatus>| {
        let observed = Observed {
            servers: servers.into_iter().enumerate().collect(),
            ..Observed::default()
        };
        let facts = Facts {
            previous: Some(&previous),
            ..facts(&objects.groups[0], &observed)
        };
        previous = status(&facts);
        let known = previous.key_servers.clone().expect("key servers");
        (known.formation, known.formations_lost)
    };
    let of = |name: &str, lost: i32| (Some(name.to_owned()), lost);
    let first = |role: &str| server(0, role, "a", true);
    assert_eq!(said(vec![first("Primary")]), of("a", 0));
    let others = |served| {
        vec![
            server(0, "Primary", "b", served),
            server(1, "Secondary", "b", served),
        ]
    };
    let mut mixed = others(true);
    mixed.push(first("NoQuorum"));
    assert_eq!(
        said(mixed),
        of("a", 0),
        "one key server still has the old cluster ID"
    );
    assert_eq!(said(Vec::new()), of("a", 0), "no key server responds");
    assert_eq!(said(others(false)), of("a", 0), "there are no keys yet");
    assert_eq!(said(others(true)), of("b", 1));
    assert_eq!(said(others(true)), of("b", 1));
}

#[test]
fn a_group_is_not_ready_when_all_members_had_the_time_to_register_and_none_did() {
    let objects = load(&group("voice", 1, ""));
    let key = json!({ "label": "a", "algorithm": "Rsa", "bits": 3072, "fingerprint": "sha256:aa" });
    let view = json!({
        "name": "voice", "groupId": 1, "epoch": 0, "generation": 1, "policyRevision": 1, "trafficKeys": [],
        "keysLeftMs": 9_000, "nextRekeyMs": 0, "rekeyOverdueMs": 0, "rekeys": {}, "members": 0, "signingKey": key,
        "senderIdsUsed": 0, "senderIdsCapacity": 0, "pseudotimeMs": 0,
    });
    let mut primary = answer(0, "Primary", 5);
    primary.groups = vec![serde_json::from_value(view).expect("a status")];
    let observed = Observed {
        servers: [(0, primary)].into(),
        ..Observed::default()
    };
    let pod = |made: &str| {
        let pod = json!({
            "metadata": { "name": "phone", "uid": "1", "creationTimestamp": made },
            "spec": { "containers": [{ "name": "main" }] },
        });
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        MemberPod::new(&pod).expect("a member")
    };
    let (old, new) = (pod("2026-01-02T03:04:05Z"), pod("2026-01-02T03:14:05Z"));
    let now: Time = serde_json::from_value(json!("2026-01-02T03:14:15Z")).expect("a time");
    let said = |pods: &[(&MemberPod, bool)]| {
        let mut facts = facts(&objects.groups[0], &observed);
        // Set the desired replicas to zero, so that key server readiness does not affect `Ready`.
        if let Some(host) = &mut facts.host {
            host.replicas = 0;
        }
        for (pod, registered) in pods {
            facts.members.count(pod, *registered, None, "", &now);
        }
        let status = status(&facts);
        let condition = find(&status.conditions, READY).expect("a condition");
        format!("{} {}", condition.status, condition.reason)
    };
    assert_eq!(said(&[]), "True Ready");
    assert_eq!(
        said(&[(&new, false)]),
        "True Ready",
        "a new pod may still be starting"
    );
    assert_eq!(said(&[(&old, false), (&new, false)]), "True Ready");
    assert_eq!(said(&[(&old, true), (&old, false)]), "True Ready");
    assert_eq!(said(&[(&old, false)]), "False NoMemberRegistered");
}
