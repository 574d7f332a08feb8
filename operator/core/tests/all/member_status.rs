//! Tests the status of a GroupMember.

use std::collections::BTreeMap;

use crate::support::{association, group, injected, load, member, permit};
use crds::admin::status::{MemberActivity, MemberRow};
use crds::enrolment::{GroupReport, MemberReport};
use crds::pod::NO_TUN_DEVICE;
use k8s_openapi::api::core::v1::Pod;
use operator_core::conditions::{READY, find, time_from_millis};
use operator_core::group_member::coverage::{Place, TRAFFIC_IN_CLEAR, finding};
use operator_core::group_member::pods::{MemberPod, is_concerned, outsiders, without_sidecar};
use operator_core::group_member::status::{
    Facts, MULTICAST_UNAVAILABLE, POLICY_IN_SYNC, REGISTERED, status, status_with,
};
use operator_core::group_member::warnings::member_warnings;
use operator_core::key_server::status::Members;
use operator_core::selection::Selectors;
use operator_core::{group::validate, policy::build};
use serde_json::{Value, json};

/// Returns the YAML for the group `voice` and a GroupMember that references it.
fn in_group(name: &str, more: &str) -> String {
    [group("voice", 7, ""), member(name, "voice", more)].concat()
}

fn pod(number: u8) -> MemberPod {
    MemberPod {
        name: format!("web-{number}"),
        uid: format!("uid-{number}"),
        address: Some([10, 1, 1, number].into()),
        node: Some(format!("node-{}", number % 2)),
        ready: true,
        on_node: false,
        sidecar_image: Some("sidecar:1".to_owned()),
        waiting: None,
        no_tun_device: false,
        made: None,
        ends: false,
    }
}

fn row(number: u8, missed_rekeys: u32) -> (String, MemberRow) {
    let name = format!("web-{number}.wan.member.getvpn");
    let row = MemberRow {
        identity: format!("FQDN:{name}"),
        registration_id: format!("{number:016x}"),
        address: ([10, 1, 1, number], 848).into(),
        key_server: "voice-ks-0".to_owned(),
        sender_ids: vec![u32::from(number)],
        registered_unix_ms: 0,
        last_acknowledgement_unix_ms: None,
        missed_rekeys,
        acknowledges: true,
        activity: MemberActivity::Active,
        version: None,
        gdoi: false,
    };
    (name, row)
}

// GET VPN row 193
#[test]
fn a_change_that_some_pods_did_not_take_is_not_done_and_they_are_named() {
    let mut objects = load(&in_group("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let pods: Vec<MemberPod> = (1..=5).map(pod).collect();
    let reports = BTreeMap::new();
    let judge = |missed: &[u8]| {
        let rows = (1..=5).map(|number| row(number, u32::from(missed.contains(&number))));
        let registered: BTreeMap<String, MemberRow> = rows.collect();
        status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods: &pods,
            without_sidecar: &[],
            registered: Some(&registered),
            reports: &reports,
            sidecar_image: "sidecar:1",
            injection: injected(),
        })
    };
    let done = judge(&[]);
    let holds = |status: &crds::v1alpha1::GroupMemberStatus, kind| {
        let condition = find(&status.conditions, kind).expect("a condition");
        (condition.status.clone(), condition.reason.clone())
    };
    assert_eq!(holds(&done, READY).0, "True");
    assert_eq!(holds(&done, POLICY_IN_SYNC).0, "True");
    let partial = judge(&[2, 4]);
    assert_eq!(
        holds(&partial, POLICY_IN_SYNC),
        ("False".to_owned(), "StalePolicy".to_owned())
    );
    assert_eq!(
        holds(&partial, READY).0,
        "False",
        "stale pods block readiness"
    );
    let message = &find(&partial.conditions, POLICY_IN_SYNC)
        .expect("the condition exists")
        .message;
    assert!(message.contains("2 pods did not acknowledge"), "{message}");
    let named: Vec<_> = partial
        .unhealthy
        .iter()
        .map(|pod| (pod.pod_name.as_str(), pod.reason.as_str()))
        .collect();
    assert_eq!(named, [("web-2", "StalePolicy"), ("web-4", "StalePolicy")]);
}

/// Members report to different operator replicas, so this replica's report may predate the
/// registration.
#[test]
fn what_a_member_said_earlier_does_not_outweigh_key_servers_and_probe() {
    let mut objects = load(&in_group("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let mut pods: Vec<MemberPod> = (1..=2).map(pod).collect();
    let earlier = MemberReport {
        fail_closed_active: true,
        groups: vec![GroupReport {
            group_id: 7,
            registered: false,
            reason: "NotRegistered".to_owned(),
            exposed: false,
        }],
        ..MemberReport::default()
    };
    let reports = BTreeMap::from([("uid-2".to_owned(), earlier)]);
    let judge = |pods: &[MemberPod], registered: Option<&BTreeMap<String, MemberRow>>| {
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods,
            without_sidecar: &[],
            registered,
            reports: &reports,
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        let counted = status.pods.expect("counts");
        (counted.registered, counted.fail_closed_active)
    };
    // Count the fail-closed pods as the group's status does.
    let held_back = |pods: &[MemberPod]| {
        let now = time_from_millis(0).expect("a time");
        let mut counted = Members::default();
        for pod in pods {
            let report = reports.get(&pod.uid).cloned();
            counted.count(
                pod,
                pod.is_registered(Some(true)),
                report,
                "sidecar:1",
                &now,
            );
        }
        counted.fail_closed_active
    };
    let rows = BTreeMap::from([row(1, 0), row(2, 0)]);
    assert_eq!(judge(&pods, Some(&rows)), (2, 0));
    assert_eq!(held_back(&pods), 0);
    // While the key servers cannot be queried, the readiness probe alone determines registration.
    assert_eq!(judge(&pods, None), (2, 0));
    pods[1].ready = false;
    assert_eq!(judge(&pods, None), (1, 1));
    assert_eq!(judge(&pods, Some(&rows)), (1, 1));
    assert_eq!(held_back(&pods), 1);
}

/// Returns the reason and message of the `Registered` condition when the only pod is unregistered
/// and reports `reason`.
fn unregistered(reason: &str, exposed: bool) -> (String, String) {
    let objects = load(&in_group("phones", ""));
    let report = MemberReport {
        groups: vec![GroupReport {
            group_id: 7,
            registered: false,
            reason: reason.to_owned(),
            exposed,
        }],
        ..MemberReport::default()
    };
    let status = status(&Facts {
        member: &objects.members[0],
        now: time_from_millis(0).expect("a time"),
        rejection: None,
        group: Some(&objects.groups[0]),
        pods: &[pod(1)],
        without_sidecar: &[],
        registered: Some(&BTreeMap::new()),
        reports: &BTreeMap::from([("uid-1".to_owned(), report)]),
        sidecar_image: "sidecar:1",
        injection: injected(),
    });
    let condition = find(&status.conditions, REGISTERED).expect("the condition exists");
    (condition.reason.clone(), condition.message.clone())
}

#[test]
fn a_member_that_is_not_admitted_is_told_from_one_that_finds_no_key_server() {
    let reason = |said: &str| unregistered(said, false).0;
    assert_eq!(reason("NotAuthorized"), "AuthorizationFailed");
    assert_eq!(reason("KeyServerUnreachable"), "SomeUnregistered");
}

#[test]
fn a_pod_that_sends_in_clear_what_the_group_protects_is_told_from_one_that_holds_it_back() {
    let message = |exposed| unregistered("KeyServerUnreachable", exposed).1;
    assert_eq!(message(false), "1 of 1 pods are not registered");
    assert!(message(true).ends_with("is sent unencrypted by 1 of them"));
}

#[test]
fn pods_in_the_network_of_their_node_count_for_the_member_that_chooses_them() {
    let objects = load(
        &[
            in_group("phones", "  podSelector: { matchLabels: { app: phone } }\n"),
            member("files", "voice", ""),
        ]
        .concat(),
    );
    let members = Selectors::new(&objects.members);
    let outsider = |phase: &str, mut labels: Value, named: &str| -> Pod {
        labels["getvpn.dev/role"] = json!("outsider");
        let annotations = json!({ "getvpn.dev/group-members": named });
        serde_json::from_value(json!({
            "metadata": { "name": "a", "labels": labels, "annotations": annotations },
            "spec": { "containers": [], "hostNetwork": true },
            "status": { "phase": phase },
        }))
        .expect("a pod")
    };
    let phone = json!({ "app": "phone" });
    let opted_out = json!({ "app": "phone", "getvpn.dev/inject": "disabled" });
    let pods = [
        outsider("Running", phone.clone(), ""),
        outsider("Succeeded", phone, ""),
        outsider("Running", json!({}), "files,phones"),
        outsider("Running", opted_out, ""),
    ];
    assert_eq!(outsiders(&pods, "phones", &members), 2);
    assert_eq!(outsiders(&pods, "files", &members), 1);
}

#[test]
fn pods_that_were_there_before_their_member_are_found_until_they_end_or_opt_out() {
    let objects = load(&in_group(
        "phones",
        "  podSelector: { matchLabels: { app: phone } }\n",
    ));
    let members = Selectors::new(&objects.members);
    let pod = |name: &str, labels: Value| -> Pod {
        let metadata = json!({ "name": name, "labels": labels });
        serde_json::from_value(json!({ "metadata": metadata })).expect("a pod")
    };
    let mut leaving = pod("leaving", json!({ "app": "phone" }));
    leaving.metadata.deletion_timestamp = time_from_millis(0);
    let pods = [
        pod("old-2", json!({ "app": "phone" })),
        pod("old-1", json!({ "app": "phone", "getvpn.dev/inject": "" })),
        pod("other", json!({ "app": "fax" })),
        pod(
            "member",
            json!({ "app": "phone", "getvpn.dev/role": "member" }),
        ),
        pod(
            "meant",
            json!({ "app": "phone", "getvpn.dev/inject": "disabled" }),
        ),
        leaving,
    ];
    let concerned: Vec<_> = pods
        .iter()
        .filter(|pod| is_concerned(pod, "phones", &members))
        .filter_map(|pod| pod.metadata.name.as_deref())
        .collect();
    assert_eq!(
        concerned,
        ["member"],
        "a pod injected for another GroupMember is adopted"
    );
    let found = without_sidecar(pods.iter().map(|pod| &pod.metadata), "phones", &members);
    assert_eq!(found, ["old-1", "old-2"]);
}

#[test]
fn a_member_whose_pods_have_no_sidecar_is_not_ready() {
    let mut objects = load(&in_group("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let judge = |pods: &[MemberPod], names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods,
            without_sidecar: &names,
            registered: Some(&BTreeMap::new()),
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        let of = |kind| {
            find(&status.conditions, kind)
                .expect("the condition exists")
                .clone()
        };
        let (ready, registered) = (of(READY), of(REGISTERED));
        assert_eq!(ready.status, registered.status);
        (registered.status, registered.reason, registered.message)
    };
    let (holds, reason, message) = judge(&[], &["old-1", "old-2"]);
    assert_eq!((holds.as_str(), reason.as_str()), ("False", "NoSidecar"));
    let words = "2 pods have no sidecar and send unencrypted: `old-1`, `old-2`; restart them";
    assert!(message.starts_with(words), "{message}");
    // The message still includes the problems of the pods that have a sidecar.
    let (_, reason, message) = judge(&[pod(1)], &["old-1"]);
    assert_eq!(reason, "NoSidecar");
    let words =
        "1 of 1 pods are not registered; 1 pod has no sidecar and sends unencrypted: `old-1`";
    assert!(message.starts_with(words), "{message}");
    assert_eq!(judge(&[], &[]).0, "True");
}

#[test]
fn no_pod_is_registered_with_a_group_that_there_is_not() {
    let objects = load(&in_group("phones", ""));
    let registered = |group| {
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group,
            pods: &[pod(1)],
            without_sidecar: &[],
            // The key servers could not be queried, and the sidecar's readiness indicates that it
            // has keys.
            registered: None,
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        status.pods.expect("pod counts").registered
    };
    assert_eq!(registered(Some(&objects.groups[0])), 1);
    assert_eq!(registered(None), 0);
}

#[test]
fn a_sidecar_that_ended_without_a_tun_device_says_so_until_it_is_ready() {
    let view = |ready: bool, message: &str| {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "name": "a" },
            "spec": { "containers": [] },
            "status": { "initContainerStatuses": [{
                "name": "getvpn", "image": "", "imageID": "", "restartCount": 1, "ready": ready,
                "lastState": { "terminated": { "exitCode": 2, "message": message } },
            }] },
        }))
        .expect("a pod");
        MemberPod::new(&pod).expect("a view").no_tun_device
    };
    let last_words = format!("gm-sidecar: {NO_TUN_DEVICE}; ask the node's administrator");
    assert!(view(false, &last_words));
    assert!(!view(true, &last_words));
    assert!(!view(false, "gm-sidecar: killed"));
}

// GET VPN row 169
#[test]
fn a_flow_that_stays_in_clear_but_is_not_freed_before_registration_is_pointed_out() {
    let message = |closed: &str| {
        let text = format!(
            "  podSelector: {{ matchLabels: {{ app: phone }} }}\n  bypass: [{{ name: ospf, protocol: OSPF }}]\n  failClosed: {closed}\n"
        );
        let objects = load(&in_group("phones", &text));
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods: &[],
            without_sidecar: &[],
            registered: None,
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        find(&status.conditions, READY)
            .expect("the condition exists")
            .message
            .clone()
    };
    assert_eq!(
        message("{ localBypass: Exclude }"),
        "all pods are healthy; flow `ospf` of `bypass` is dropped until the first registration, because it is not listed in `failClosed.allowClear`"
    );
    for quiet in [
        "{ localBypass: Include }",
        "{ localBypass: Exclude, allowClear: [{ name: routing, protocol: OSPF }] }",
    ] {
        assert_eq!(message(quiet), "all pods are healthy", "{quiet}");
    }
}

// GET VPN row 174
#[test]
fn a_gateway_that_nobody_could_reach_before_its_first_registration_is_pointed_out() {
    let words = |more: &str| {
        let objects = load(&member("gateway", "voice", more));
        member_warnings(&objects.members[0])
    };
    let freed = |flow: &str| words(&format!("  failClosed: {{ allowClear: [{flow}] }}\n"));
    for locked in [
        words(""),
        freed("{ name: routing, protocol: OSPF }"),
        freed("{ name: dns, protocol: TCP, sourcePorts: [\"53\"] }"),
        // A flow for the machine's own outgoing connections allows no management access.
        freed("{ name: updates, protocol: TCP, destinationPorts: [\"443\"] }"),
        freed("{ name: eigrp, protocolNumber: 88 }"),
    ] {
        assert_eq!(locked.len(), 1, "{locked:?}");
        assert!(locked[0].contains("locks you out"), "{locked:?}");
    }
    for open in [
        freed("{ name: ssh, protocol: TCP, sourcePorts: [\"22\"], destination: 192.0.2.0/24 }"),
        freed("{ name: manager, protocol: TCP, sourcePorts: [\"400-500\"] }"),
        freed(
            "{ name: clients, protocol: TCP, sourcePorts: [\"22\"], destinationPorts: [\"1024-65535\"] }",
        ),
        freed("{ name: everything-there, destination: 192.0.2.7/32 }"),
        words("  failureMode: FailOpen\n"),
        words("  podSelector: { matchLabels: { app: phone } }\n"),
    ] {
        assert_eq!(open, Vec::<String>::new());
    }
}

// GET VPN row 178
#[test]
fn a_list_that_locks_everybody_out_is_pointed_out_until_somebody_says_that_it_is_meant() {
    let message = |access: Option<&str>| {
        let mut objects = load(
            &[
                group("voice", 7, ""),
                member(
                    "gateway",
                    "voice",
                    "  failClosed: { allowClear: [{ name: ospf, protocol: OSPF }] }\n",
                ),
            ]
            .concat(),
        );
        objects.members[0].metadata.annotations = access.map(|access| {
            let name = "getvpn.dev/management-access".to_owned();
            BTreeMap::from([(name, access.to_owned())])
        });
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods: &[],
            without_sidecar: &[],
            registered: None,
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        let ready = find(&status.conditions, READY).expect("the condition exists");
        ready.message.clone()
    };
    for asked in [None, Some(""), Some("everybody")] {
        let said = message(asked);
        assert!(said.contains("locks you out"), "{said}");
        assert!(
            said.ends_with(
                "if this is intended, annotate the GroupMember with `getvpn.dev/management-access: none`"
            ),
            "{said}"
        );
    }
    assert_eq!(message(Some("none")), "all pods are healthy");
}

// GET VPN row 60
#[test]
fn the_selector_of_the_pods_and_the_addresses_it_found_show_together() {
    let pods = |own: &str, found: &[MemberPod]| {
        let objects = load(&in_group("phones", own));
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods: found,
            without_sidecar: &[],
            registered: None,
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        let pods = status.pods.expect("the pod status is always set");
        (pods.selector, pods.addresses)
    };
    let labels = "  podSelector: { matchLabels: { tier: edge, app: phone } }\n";
    let mut starting = pod(3);
    starting.address = None;
    assert_eq!(
        pods(labels, &[pod(2), starting, pod(1)]),
        (
            Some("app=phone,tier=edge".to_owned()),
            vec!["10.1.1.1".to_owned(), "10.1.1.2".to_owned()]
        )
    );
    // A recreated pod has a different address.
    let mut again = pod(1);
    again.address = Some([10, 1, 7, 9].into());
    assert_eq!(pods(labels, &[again]).1, ["10.1.7.9"]);
    assert_eq!(
        pods("  podSelector: {}\n", &[]),
        (Some(String::new()), vec![])
    );
    assert_eq!(pods("", &[pod(1)]), (None, vec!["10.1.1.1".to_owned()]));
    let many: Vec<MemberPod> = (0..100).map(pod).collect();
    assert_eq!(pods(labels, &many).1.len(), 64);
}

// GET VPN row 100
#[test]
fn pods_and_nodes_without_multicast_are_named_as_soon_as_the_group_wants_it() {
    let said = |transport: &str, own: &str, without: &[&str]| {
        let group = group("voice", 7, &format!("  rekey: {{ {transport} }}\n"));
        let objects = load(&[group, member("phones", "voice", own)].concat());
        let pods = [pod(1), pod(2)];
        let report = |without: &[&str]| MemberReport {
            without_multicast: without.iter().map(|name| (*name).to_owned()).collect(),
            ..MemberReport::default()
        };
        // No pod has keys yet, so the problem is detected before any traffic flows.
        let reports = BTreeMap::from([
            ("uid-1".to_owned(), report(&[])),
            ("uid-2".to_owned(), report(without)),
        ]);
        let status = status(&Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods: &pods,
            without_sidecar: &[],
            registered: Some(&BTreeMap::new()),
            reports: &reports,
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        let condition = find(&status.conditions, MULTICAST_UNAVAILABLE)?;
        assert_eq!(condition.status, "True");
        Some(condition.message.clone())
    };
    let multicast = "transport: Multicast, multicast: { address: 239.192.0.1 }";
    let message = said(multicast, "", &["eth0"]).expect("a condition");
    assert!(
        message.contains("`eth0` does not support in `web-2` on node `node-0`"),
        "{message}"
    );
    assert!(!message.contains("web-1"), "{message}");
    assert_eq!(said(multicast, "", &[]), None);
    assert_eq!(said("transport: Unicast", "", &["eth0"]), None);
    // Only the interface towards the key servers counts.
    let two = "  interfaces: [eth0, eth1]\n  localInterface: eth1\n";
    assert_eq!(said(multicast, two, &["eth0"]), None);
    assert!(said(multicast, two, &["eth1"]).is_some());
}

#[test]
fn a_member_whose_pods_no_rule_encrypts_is_not_ready_and_names_them_and_the_remedy() {
    let judge = |network: &str| {
        let rules = association("lan", "voice", 1, &[&permit("pods", network)], "");
        let objects = load(&[in_group("phones", ""), rules].concat());
        let validated = validate(&objects.groups[0], &objects.security_associations);
        let policy = build(&validated.expect("served")).expect("built");
        let running: Pod = serde_json::from_value(json!({
            "metadata": { "name": "web-1" },
            "status": { "podIP": "10.1.1.1", "podIPs": [{ "ip": "10.1.1.1" }, { "ip": "fd00::1" }] },
        }))
        .expect("a pod");
        let noticed = finding(&policy, &objects.members[0], &[Place::of(&running)]);
        let facts = Facts {
            member: &objects.members[0],
            now: time_from_millis(0).expect("a time"),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods: &[pod(1)],
            without_sidecar: &[],
            registered: None,
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        };
        status_with(&facts, noticed.into_iter().collect()).conditions
    };
    let conditions = judge("192.168.0.0/16");
    let ready = find(&conditions, READY).expect("the condition exists");
    assert_eq!(
        (ready.status.as_str(), ready.reason.as_str()),
        ("False", "NoPermitRule")
    );
    for part in [
        "`web-1` (10.1.1.1, fd00::1)",
        "`spec.rules` of SecurityAssociation `lan`",
        "192.168.0.0/16",
        "`action: Deny`",
    ] {
        assert!(ready.message.contains(part), "{part}: {}", ready.message);
    }
    assert_eq!(
        find(&conditions, TRAFFIC_IN_CLEAR).map(|it| it.status.as_str()),
        Some("True")
    );
    // With one address covered, the GroupMember is ready and the message lists the uncovered
    // address.
    let conditions = judge("10.0.0.0/8");
    let ready = find(&conditions, READY).expect("the condition exists");
    let in_clear = find(&conditions, TRAFFIC_IN_CLEAR).expect("the condition exists");
    assert_eq!(ready.status, "True");
    assert_eq!(in_clear.reason, "AddressWithoutPermitRule");
    for condition in [ready, in_clear] {
        let message = &condition.message;
        assert!(message.contains("`web-1` (fd00::1)"), "{message}");
    }
}

#[test]
fn new_pods_of_jobs_and_roll_outs_are_no_fault_for_a_minute_and_those_that_end_are_none_at_all() {
    let mut objects = load(&in_group("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let at = |seconds: u64| time_from_millis(seconds * 1000).expect("a time");
    let made = |number: u8, ends: bool| MemberPod {
        made: Some(at(100)),
        ends,
        ready: false,
        ..pod(number)
    };
    // Each call uses the status from the previous call as its input.
    let mut judge = |pods: &[MemberPod], seconds: u64| {
        let status = status(&Facts {
            member: &objects.members[0],
            now: at(seconds),
            rejection: None,
            group: Some(&objects.groups[0]),
            pods,
            without_sidecar: &[],
            registered: None,
            reports: &BTreeMap::new(),
            sidecar_image: "sidecar:1",
            injection: injected(),
        });
        let registered = find(&status.conditions, REGISTERED)
            .expect("the condition exists")
            .clone();
        objects.members[0].status = Some(status);
        (registered.status, registered.reason)
    };
    let said = |holds: &str, reason: &str| (holds.to_owned(), reason.to_owned());
    assert_eq!(judge(&[], 99), said("True", "NoPods"));
    let job = [made(1, true)];
    assert_eq!(judge(&job, 101), said("True", "PodsStarting"));
    assert_eq!(judge(&job, 161), said("False", "SomeUnregistered"));
    // A Deployment's first pods must register before the condition is true. Only later pods get the
    // grace period.
    let deployment = [pod(1), made(2, false)];
    assert_eq!(judge(&deployment, 101), said("False", "SomeUnregistered"));
    assert_eq!(judge(&deployment[..1], 101), said("True", "AllRegistered"));
    assert_eq!(judge(&deployment, 110), said("True", "PodsStarting"));
    assert_eq!(judge(&deployment, 161), said("False", "SomeUnregistered"));

    let ending = |policy: &str| -> Pod {
        let over = json!({ "name": "work", "state": { "terminated": { "exitCode": 0 } },
            "image": "", "imageID": "", "ready": false, "restartCount": 0 });
        serde_json::from_value(json!({
            "metadata": { "name": "a" },
            "spec": { "containers": [], "restartPolicy": policy },
            "status": { "phase": "Running", "containerStatuses": [over] },
        }))
        .expect("a pod")
    };
    assert_eq!(MemberPod::new(&ending("Never")), None);
    assert!(
        MemberPod::new(&ending("Always")).is_some(),
        "the container will be restarted"
    );
}
