//! Tests the status of a GroupMember.

use std::collections::BTreeMap;

use crate::support::{association, group, injection_allowed, load, member, permit};
use crds::admin::status::{MemberActivity, MemberRow};
use crds::enrolment::{GroupReport, MemberReport};
use crds::pod::NO_TUN_DEVICE;
use k8s_openapi::api::core::v1::Pod;
use operator_core::key_server::status::MemberCounts;
use operator_core::member_status::policy_coverage::{
    CONDITION_TRAFFIC_UNENCRYPTED, build_unencrypted_traffic_condition,
};
use operator_core::member_status::{
    CONDITION_MULTICAST_UNAVAILABLE, CONDITION_POLICY_IN_SYNC, CONDITION_REGISTERED,
    MemberStatusInputs, compute_status, compute_status_with_conditions,
};
use operator_core::objects::conditions::{CONDITION_READY, find_condition, time_from_millis};
use operator_core::resources::group_member::pods::{group_members_for_pod, uninjected_pod_names};
use operator_core::resources::group_member::warnings::collect_member_warnings;
use operator_core::resources::pod_selection::SelectorIndex;
use operator_core::resources::{group::validate_with_associations, policy::build};
use operator_core::workload::{Kind, REASON_NODE_NOT_READY, Workload};
use serde_json::{Value, json};

/// Returns the YAML for the group `voice` and a GroupMember that references it.
fn group_with_member(name: &str, extra_spec: &str) -> String {
    [group("voice", 7, ""), member(name, "voice", extra_spec)].concat()
}

pub(crate) fn pod(number: u8) -> Workload {
    let mut pod = Workload::default();
    pod.identity.kind = Kind::Sidecar;
    pod.identity.name = format!("web-{number}");
    pod.identity.uid = format!("uid-{number}");
    pod.identity.addresses = vec![[10, 1, 1, number].into()];
    pod.identity.node = Some(format!("node-{}", number % 2));
    pod.member.is_ready = true;
    pod.member.sidecar_image = Some("sidecar:1".to_owned());
    pod
}

fn pod_with(number: u8, change: impl FnOnce(&mut Workload)) -> Workload {
    let mut pod = pod(number);
    change(&mut pod);
    pod
}

pub(crate) fn member_inputs(objects: &crds::Manifests) -> MemberStatusInputs<'_> {
    static NO_REPORTS: BTreeMap<String, MemberReport> = BTreeMap::new();
    MemberStatusInputs {
        member: &objects.members[0],
        now: time_from_millis(0).expect("a time"),
        rejection: None,
        group: Some(&objects.groups[0]),
        pods: &[],
        without_sidecar: &[],
        registered: None,
        reports: &NO_REPORTS,
        sidecar_image: "sidecar:1",
        injection: injection_allowed(),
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
fn pods_that_missed_a_rekey_are_listed_and_block_readiness() {
    let mut objects = load(&group_with_member("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let pods: Vec<Workload> = (1..=5).map(pod).collect();
    let reports = BTreeMap::new();
    let evaluate = |missed: &[u8]| {
        let rows = (1..=5).map(|number| row(number, u32::from(missed.contains(&number))));
        let registered: BTreeMap<String, MemberRow> = rows.collect();
        compute_status(&MemberStatusInputs {
            pods: &pods,
            registered: Some(&registered),
            reports: &reports,
            ..member_inputs(&objects)
        })
    };
    let in_sync = evaluate(&[]);
    let status_and_reason = |status: &crds::v1alpha1::GroupMemberStatus, kind| {
        let condition = find_condition(&status.conditions, kind).expect("a condition");
        (condition.status.clone(), condition.reason.clone())
    };
    assert_eq!(status_and_reason(&in_sync, CONDITION_READY).0, "True");
    assert_eq!(status_and_reason(&in_sync, CONDITION_POLICY_IN_SYNC).0, "True");
    let partial = evaluate(&[2, 4]);
    assert_eq!(
        status_and_reason(&partial, CONDITION_POLICY_IN_SYNC),
        ("False".to_owned(), "StalePolicy".to_owned())
    );
    assert_eq!(
        status_and_reason(&partial, CONDITION_READY).0,
        "False",
        "stale pods block readiness"
    );
    let message = &find_condition(&partial.conditions, CONDITION_POLICY_IN_SYNC)
        .expect("the condition exists")
        .message;
    assert!(message.contains("2 pods did not acknowledge"), "{message}");
    let unhealthy: Vec<_> =
        partial.unhealthy.iter().map(|pod| (pod.pod_name.as_str(), pod.reason.as_str())).collect();
    assert_eq!(unhealthy, [("web-2", "StalePolicy"), ("web-4", "StalePolicy")]);
}

/// Members report to different operator replicas, so this replica's report may predate the
/// registration.
#[test]
fn stale_report_does_not_override_key_servers_and_probe() {
    let mut objects = load(&group_with_member("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let mut pods: Vec<Workload> = (1..=2).map(pod).collect();
    let stale_report = MemberReport {
        fail_closed_active: true,
        groups: vec![GroupReport {
            group_id: 7,
            registered: false,
            reason: "NotRegistered".to_owned(),
            exposed: false,
        }],
        ..MemberReport::default()
    };
    let reports = BTreeMap::from([("uid-2".to_owned(), stale_report)]);
    let evaluate = |pods: &[Workload], registered: Option<&BTreeMap<String, MemberRow>>| {
        let status = compute_status(&MemberStatusInputs {
            pods,
            registered,
            reports: &reports,
            ..member_inputs(&objects)
        });
        let counts = status.pods.expect("counts");
        (counts.registered, counts.fail_closed_active)
    };
    // Count the fail-closed pods as the group's status does.
    let fail_closed_count = |pods: &[Workload]| {
        let now = time_from_millis(0).expect("a time");
        let mut counts = MemberCounts::default();
        for pod in pods {
            let report = reports.get(&pod.uid).cloned();
            counts.add_pod(
                pod.name.clone(),
                pod,
                pod.member.is_registered(Some(true)),
                report,
                "sidecar:1",
                &now,
            );
        }
        counts.fail_closed_active
    };
    let rows = BTreeMap::from([row(1, 0), row(2, 0)]);
    assert_eq!(evaluate(&pods, Some(&rows)), (2, 0));
    assert_eq!(fail_closed_count(&pods), 0);
    // While the key servers cannot be queried, the readiness probe alone determines registration.
    assert_eq!(evaluate(&pods, None), (2, 0));
    pods[1].member.is_ready = false;
    assert_eq!(evaluate(&pods, None), (1, 1));
    assert_eq!(evaluate(&pods, Some(&rows)), (1, 1));
    assert_eq!(fail_closed_count(&pods), 1);
}

/// Returns the count of registered pods, and the reason and message of the `Ready` condition. The
/// key servers list `pod`, which has sent `report`.
fn summarize(pod: Workload, report: Option<MemberReport>) -> (i32, String, String) {
    let mut objects = load(&group_with_member("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let status = compute_status(&MemberStatusInputs {
        reports: &BTreeMap::from_iter(report.map(|it| (pod.uid.clone(), it))),
        pods: &[pod],
        registered: Some(&BTreeMap::from([row(1, 0)])),
        ..member_inputs(&objects)
    });
    let ready = find_condition(&status.conditions, CONDITION_READY).expect("a condition");
    let registered = status.pods.as_ref().expect("counts").registered;
    (registered, ready.reason.clone(), ready.message.clone())
}

fn report_with_keys(registered: bool) -> MemberReport {
    MemberReport {
        groups: vec![GroupReport {
            group_id: 7,
            registered,
            reason: if registered { "" } else { "NoAnswer" }.to_owned(),
            exposed: false,
        }],
        ..MemberReport::default()
    }
}

#[test]
fn unready_node_is_named_whatever_its_pod_reported_last() {
    for had_keys in [true, false] {
        let mut pod = pod(1);
        pod.member.mark_unready(REASON_NODE_NOT_READY);
        let (registered, reason, message) = summarize(pod, Some(report_with_keys(had_keys)));
        assert_eq!((registered, reason.as_str()), (0, "NodeNotReady"));
        assert!(message.ends_with("`web-1` on node `node-1`"), "{message}");
    }
}

#[test]
fn pod_that_is_cut_off_is_named_with_the_cause_in_both_placements() {
    for on_node in [true, false] {
        let report = MemberReport {
            cut_off: Some("table `strict` drops UDP 4500".to_owned()),
            ..report_with_keys(true)
        };
        let (registered, reason, message) = summarize(
            pod_with(1, |pod| {
                pod.identity.kind = if on_node { Kind::OnNode } else { Kind::Sidecar }
            }),
            Some(report),
        );
        assert_eq!((registered, reason.as_str()), (0, "PodCutOff"));
        let expected = "`web-1` on node `node-1` (table `strict` drops UDP 4500)";
        assert!(message.ends_with(expected), "{message}");
    }
}

/// Returns the reason and message of the `Registered` condition when the only pod is unregistered
/// and reports `reason`.
fn unregistered(reason: &str, exposed: bool) -> (String, String) {
    let objects = load(&group_with_member("phones", ""));
    let report = MemberReport {
        groups: vec![GroupReport {
            group_id: 7,
            registered: false,
            reason: reason.to_owned(),
            exposed,
        }],
        ..MemberReport::default()
    };
    let status = compute_status(&MemberStatusInputs {
        pods: &[pod(1)],
        registered: Some(&BTreeMap::new()),
        reports: &BTreeMap::from([("uid-1".to_owned(), report)]),
        ..member_inputs(&objects)
    });
    let condition =
        find_condition(&status.conditions, CONDITION_REGISTERED).expect("the condition exists");
    (condition.reason.clone(), condition.message.clone())
}

#[test]
fn distinguishes_unauthorized_member_from_unreachable_key_server() {
    let reason = |reported: &str| unregistered(reported, false).0;
    assert_eq!(reason("NotAuthorized"), "AuthorizationFailed");
    assert_eq!(reason("KeyServerUnreachable"), "SomeUnregistered");
}

#[test]
fn distinguishes_exposed_pod_from_fail_closed_pod() {
    let message = |exposed| unregistered("KeyServerUnreachable", exposed).1;
    assert_eq!(message(false), "1 of 1 pods are not registered");
    assert!(message(true).ends_with("is sent unencrypted by 1 of them"));
}

#[test]
fn finds_uninjected_pods_unless_terminating_or_opted_out() {
    let objects =
        load(&group_with_member("phones", "  podSelector: { matchLabels: { app: phone } }\n"));
    let members = SelectorIndex::new(&objects.members);
    let pod = |name: &str, labels: Value| -> Pod {
        let annotations = (name == "member").then(|| json!({ "getvpn.dev/node-member": "{}" }));
        let metadata = json!({ "name": name, "labels": labels, "annotations": annotations });
        serde_json::from_value(json!({ "metadata": metadata })).expect("a pod")
    };
    let mut terminating = pod("leaving", json!({ "app": "phone" }));
    terminating.metadata.deletion_timestamp = time_from_millis(0);
    let pods = [
        pod("member", json!({ "app": "phone" })),
        pod("old-1", json!({ "app": "phone", "getvpn.dev/inject": "" })),
        pod("other", json!({ "app": "fax" })),
        pod("old-2", json!({ "app": "phone", "getvpn.dev/role": "member" })),
        pod("meant", json!({ "app": "phone", "getvpn.dev/inject": "disabled" })),
        terminating,
    ];
    let member_pods: Vec<_> = pods
        .iter()
        .filter(|pod| {
            group_members_for_pod(pod, &members)
                .iter()
                .any(|member| member.metadata.name.as_deref() == Some("phones"))
        })
        .filter_map(|pod| pod.metadata.name.as_deref())
        .collect();
    assert_eq!(member_pods, ["member"], "a pod injected for another GroupMember is adopted");
    let found = uninjected_pod_names(pods[1..].iter().map(|pod| &pod.metadata), "phones", &members);
    assert_eq!(found, ["old-1", "old-2"]);
}

#[test]
fn a_member_whose_pods_have_no_sidecar_is_not_ready() {
    let mut objects = load(&group_with_member("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let evaluate = |pods: &[Workload], names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let status = compute_status(&MemberStatusInputs {
            pods,
            without_sidecar: &names,
            registered: Some(&BTreeMap::new()),
            ..member_inputs(&objects)
        });
        let condition =
            |kind| find_condition(&status.conditions, kind).expect("the condition exists").clone();
        let ready = condition(CONDITION_READY);
        let registered = condition(CONDITION_REGISTERED);
        assert_eq!(ready.status, registered.status);
        (registered.status, registered.reason, registered.message)
    };
    let (condition_status, reason, message) = evaluate(&[], &["old-1", "old-2"]);
    assert_eq!((condition_status.as_str(), reason.as_str()), ("False", "NoSidecar"));
    let expected = "2 pods have no member and send unencrypted: `old-1`, `old-2`; restart them";
    assert!(message.starts_with(expected), "{message}");
    // The message still includes the problems of the pods that have a sidecar.
    let (_, reason, message) = evaluate(&[pod(1)], &["old-1"]);
    assert_eq!(reason, "NoSidecar");
    let expected =
        "1 of 1 pods are not registered; 1 pod has no member and sends unencrypted: `old-1`";
    assert!(message.starts_with(expected), "{message}");
    assert_eq!(evaluate(&[], &[]).0, "True");
}

#[test]
fn no_pod_is_registered_with_missing_group() {
    let objects = load(&group_with_member("phones", ""));
    let registered = |group| {
        let status = compute_status(&MemberStatusInputs {
            group,
            pods: &[pod(1)],
            // The key servers could not be queried, and the sidecar's readiness indicates that it
            // has keys.
            ..member_inputs(&objects)
        });
        status.pods.expect("pod counts").registered
    };
    assert_eq!(registered(Some(&objects.groups[0])), 1);
    assert_eq!(registered(None), 0);
}

#[test]
fn reports_missing_tun_device_until_sidecar_is_ready() {
    let no_tun_device = |ready: bool, message: &str| {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": { "name": "a" },
            "spec": { "containers": [] },
            "status": { "initContainerStatuses": [{
                "name": "getvpn", "image": "", "imageID": "", "restartCount": 1, "ready": ready,
                "lastState": { "terminated": { "exitCode": 2, "message": message } },
            }] },
        }))
        .expect("a pod");
        Workload::from_pod(pod).member.no_tun_device
    };
    let termination_message = format!("gm-sidecar: {NO_TUN_DEVICE}; ask the node's administrator");
    assert!(no_tun_device(false, &termination_message));
    assert!(!no_tun_device(true, &termination_message));
    assert!(!no_tun_device(false, "gm-sidecar: killed"));
}

// GET VPN row 169
#[test]
fn warns_about_bypass_flow_blocked_before_registration() {
    let message = |fail_closed: &str| {
        let text = format!(
            "  podSelector: {{ matchLabels: {{ app: phone }} }}\n  bypass: [{{ name: ospf, protocol: OSPF }}]\n  failClosed: {fail_closed}\n"
        );
        let objects = load(&group_with_member("phones", &text));
        let status = compute_status(&member_inputs(&objects));
        find_condition(&status.conditions, CONDITION_READY)
            .expect("the condition exists")
            .message
            .clone()
    };
    assert_eq!(
        message("{ localBypass: Exclude }"),
        "all pods are healthy; flow `ospf` of `bypass` is dropped until the first registration, because it is not listed in `failClosed.allowClear`"
    );
    for valid in [
        "{ localBypass: Include }",
        "{ localBypass: Exclude, allowClear: [{ name: routing, protocol: OSPF }] }",
    ] {
        assert_eq!(message(valid), "all pods are healthy", "{valid}");
    }
}

// GET VPN row 174
#[test]
fn warns_about_gateway_without_management_access() {
    let warnings = |extra_spec: &str| {
        let objects = load(&member("gateway", "voice", extra_spec));
        collect_member_warnings(&objects.members[0])
    };
    let with_allowed =
        |flow: &str| warnings(&format!("  failClosed: {{ allowClear: [{flow}] }}\n"));
    for locked in [
        warnings(""),
        with_allowed("{ name: routing, protocol: OSPF }"),
        with_allowed("{ name: dns, protocol: TCP, sourcePorts: [\"53\"] }"),
        // A flow for the machine's own outgoing connections allows no management access.
        with_allowed("{ name: updates, protocol: TCP, destinationPorts: [\"443\"] }"),
        with_allowed("{ name: eigrp, protocolNumber: 88 }"),
    ] {
        assert_eq!(locked.len(), 1, "{locked:?}");
        assert!(locked[0].contains("locks you out"), "{locked:?}");
    }
    for open in [
        with_allowed(
            "{ name: ssh, protocol: TCP, sourcePorts: [\"22\"], destination: 192.0.2.0/24 }",
        ),
        with_allowed("{ name: manager, protocol: TCP, sourcePorts: [\"400-500\"] }"),
        with_allowed(
            "{ name: clients, protocol: TCP, sourcePorts: [\"22\"], destinationPorts: [\"1024-65535\"] }",
        ),
        with_allowed("{ name: everything-there, destination: 192.0.2.7/32 }"),
        warnings("  failureMode: FailOpen\n"),
        warnings("  podSelector: { matchLabels: { app: phone } }\n"),
    ] {
        assert_eq!(open, Vec::<String>::new());
    }
}

// GET VPN row 178
#[test]
fn annotation_suppresses_lockout_warning() {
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
        let status = compute_status(&member_inputs(&objects));
        let ready =
            find_condition(&status.conditions, CONDITION_READY).expect("the condition exists");
        ready.message.clone()
    };
    for annotation in [None, Some(""), Some("everybody")] {
        let warning = message(annotation);
        assert!(warning.contains("locks you out"), "{warning}");
        assert!(
            warning.ends_with(
                "if this is intended, annotate the GroupMember with `getvpn.dev/management-access: none`"
            ),
            "{warning}"
        );
    }
    assert_eq!(message(Some("none")), "all pods are healthy");
}

// GET VPN row 60
#[test]
fn reports_pod_selector_and_addresses() {
    let pods = |member_spec: &str, found: &[Workload]| {
        let objects = load(&group_with_member("phones", member_spec));
        let status = compute_status(&MemberStatusInputs { pods: found, ..member_inputs(&objects) });
        let pods = status.pods.expect("the pod status is always set");
        (pods.selector, pods.addresses)
    };
    let labels = "  podSelector: { matchLabels: { tier: edge, app: phone } }\n";
    let mut starting = pod(3);
    starting.identity.addresses.clear();
    assert_eq!(
        pods(labels, &[pod(2), starting, pod(1)]),
        (
            Some("app=phone,tier=edge".to_owned()),
            vec!["10.1.1.1".to_owned(), "10.1.1.2".to_owned()]
        )
    );
    // A recreated pod has a different address.
    let mut recreated = pod(1);
    recreated.identity.addresses = vec![[10, 1, 7, 9].into()];
    assert_eq!(pods(labels, &[recreated]).1, ["10.1.7.9"]);
    assert_eq!(pods("  podSelector: {}\n", &[]), (Some(String::new()), vec![]));
    assert_eq!(pods("", &[pod(1)]), (None, vec!["10.1.1.1".to_owned()]));
    let many: Vec<Workload> = (0..100).map(pod).collect();
    assert_eq!(pods(labels, &many).1.len(), 64);
}

// GET VPN row 100
#[test]
fn lists_pods_without_multicast_when_rekeys_use_it() {
    let message_for = |transport: &str, member_spec: &str, without: &[&str]| {
        let group = group("voice", 7, &format!("  rekey: {{ {transport} }}\n"));
        let objects = load(&[group, member("phones", "voice", member_spec)].concat());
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
        let status = compute_status(&MemberStatusInputs {
            pods: &pods,
            registered: Some(&BTreeMap::new()),
            reports: &reports,
            ..member_inputs(&objects)
        });
        let condition = find_condition(&status.conditions, CONDITION_MULTICAST_UNAVAILABLE)?;
        assert_eq!(condition.status, "True");
        Some(condition.message.clone())
    };
    let multicast = "transport: Multicast, multicast: { address: 239.192.0.1 }";
    let message = message_for(multicast, "", &["eth0"]).expect("a condition");
    assert!(message.contains("`eth0` does not support in `web-2` on node `node-0`"), "{message}");
    assert!(!message.contains("web-1"), "{message}");
    assert_eq!(message_for(multicast, "", &[]), None);
    assert_eq!(message_for("transport: Unicast", "", &["eth0"]), None);
    // Only the interface towards the key servers counts.
    let two = "  interfaces: [eth0, eth1]\n  localInterface: eth1\n";
    assert_eq!(message_for(multicast, two, &["eth0"]), None);
    assert!(message_for(multicast, two, &["eth1"]).is_some());
}

#[test]
fn uncovered_pods_block_readiness_and_are_listed_with_remedy() {
    let evaluate = |network: &str| {
        let rules = association("lan", "voice", 1, &[&permit("pods", network)], "");
        let objects = load(&[group_with_member("phones", ""), rules].concat());
        let validated =
            validate_with_associations(&objects.groups[0], &objects.security_associations);
        let policy = build(&validated.expect("served")).expect("built");
        let running: Pod = serde_json::from_value(json!({
            "metadata": { "name": "web-1" },
            "status": { "podIP": "10.1.1.1", "podIPs": [{ "ip": "10.1.1.1" }, { "ip": "fd00::1" }] },
        }))
        .expect("a pod");
        let extra_condition = build_unencrypted_traffic_condition(
            &policy,
            &objects.members[0],
            &[Workload::from_pod(running.clone())],
        );
        let inputs = MemberStatusInputs { pods: &[pod(1)], ..member_inputs(&objects) };
        compute_status_with_conditions(&inputs, extra_condition.into_iter().collect()).conditions
    };
    let conditions = evaluate("192.168.0.0/16");
    let ready = find_condition(&conditions, CONDITION_READY).expect("the condition exists");
    assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("False", "NoPermitRule"));
    for part in [
        "`web-1` (10.1.1.1, fd00::1)",
        "`spec.rules` of SecurityAssociation `lan`",
        "192.168.0.0/16",
        "`action: Deny`",
    ] {
        assert!(ready.message.contains(part), "{part}: {}", ready.message);
    }
    assert_eq!(
        find_condition(&conditions, CONDITION_TRAFFIC_UNENCRYPTED).map(|it| it.status.as_str()),
        Some("True")
    );
    // With one address covered, the GroupMember is ready and the message lists the uncovered
    // address.
    let conditions = evaluate("10.0.0.0/8");
    let ready = find_condition(&conditions, CONDITION_READY).expect("the condition exists");
    let unencrypted =
        find_condition(&conditions, CONDITION_TRAFFIC_UNENCRYPTED).expect("the condition exists");
    assert_eq!(ready.status, "True");
    assert_eq!(unencrypted.reason, "AddressWithoutPermitRule");
    for condition in [ready, unencrypted] {
        let message = &condition.message;
        assert!(message.contains("`web-1` (fd00::1)"), "{message}");
    }
}

#[test]
fn starting_pods_get_grace_period_and_finishing_pods_are_ignored() {
    let mut objects = load(&group_with_member("phones", ""));
    objects.members[0].metadata.namespace = Some("wan".to_owned());
    let at = |seconds: u64| time_from_millis(seconds * 1000).expect("a time");
    let new_pod = |number: u8, runs_to_completion: bool| {
        pod_with(number, |pod| {
            pod.identity.created = Some(at(100));
            pod.member.runs_to_completion = runs_to_completion;
            pod.member.is_ready = false;
        })
    };
    // Each call uses the status from the previous call as its input.
    let mut evaluate = |pods: &[Workload], seconds: u64| {
        let status = compute_status(&MemberStatusInputs {
            now: at(seconds),
            pods,
            ..member_inputs(&objects)
        });
        let registered = find_condition(&status.conditions, CONDITION_REGISTERED)
            .expect("the condition exists")
            .clone();
        objects.members[0].status = Some(status);
        (registered.status, registered.reason)
    };
    let expected =
        |condition_status: &str, reason: &str| (condition_status.to_owned(), reason.to_owned());
    assert_eq!(evaluate(&[], 99), expected("True", "NoPods"));
    let job = [new_pod(1, true)];
    assert_eq!(evaluate(&job, 101), expected("True", "PodsStarting"));
    assert_eq!(evaluate(&job, 161), expected("False", "SomeUnregistered"));
    // A Deployment's first pods must register before the condition is true. Only later pods get the
    // grace period.
    let deployment = [pod(1), new_pod(2, false)];
    assert_eq!(evaluate(&deployment, 101), expected("False", "SomeUnregistered"));
    assert_eq!(evaluate(&deployment[..1], 101), expected("True", "AllRegistered"));
    assert_eq!(evaluate(&deployment, 110), expected("True", "PodsStarting"));
    assert_eq!(evaluate(&deployment, 161), expected("False", "SomeUnregistered"));

    let exited_pod = |policy: &str| -> Pod {
        let terminated = json!({ "name": "work", "state": { "terminated": { "exitCode": 0 } },
            "image": "", "imageID": "", "ready": false, "restartCount": 0 });
        serde_json::from_value(json!({
            "metadata": { "name": "a" },
            "spec": { "containers": [], "restartPolicy": policy },
            "status": { "phase": "Running", "containerStatuses": [terminated] },
        }))
        .expect("a pod")
    };
    let has_completed = |policy| Workload::from_pod(exited_pod(policy)).member.has_completed;
    assert!(has_completed("Never"));
    assert!(!has_completed("Always"), "the container will be restarted");
}

#[test]
fn only_adopted_pods_are_exposed_by_a_volatile_cni_directory() {
    use crds::enrolment::NodeLimitation::{NoEgressHook, VolatileCniDirectory};

    let objects = load(&group_with_member("phones", ""));
    let limitations =
        [vec![VolatileCniDirectory], vec![VolatileCniDirectory, NoEgressHook], vec![]];
    let pods = [(1, true), (2, false), (3, true)].map(|(number, is_adopted)| {
        pod_with(number, |pod| {
            pod.identity.kind = Kind::OnNode;
            pod.member.is_adopted = is_adopted;
        })
    });
    let reports = pods.iter().zip(limitations).map(|(pod, node_limitations)| {
        let report = crds::enrolment::MemberReport { node_limitations, ..Default::default() };
        (pod.uid.clone(), report)
    });
    let status = compute_status(&MemberStatusInputs {
        pods: &pods,
        reports: &reports.collect(),
        ..member_inputs(&objects)
    });
    for (kind, named) in [("PlaintextAfterReboot", "`web-1`"), ("KernelFeatureMissing", "`web-2`")]
    {
        let message = &find_condition(&status.conditions, kind).expect(kind).message;
        assert!(message.contains(named) && message.matches("`web-").count() == 1, "{message}");
    }
}
