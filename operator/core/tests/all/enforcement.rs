//! The group's record of enforcement, and the namespaces that `protect --all` skips.

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use operator_core::pods::namespace_protection::cold_start::Candidate;
use operator_core::pods::namespace_protection::webhooks::Webhooks;
use operator_core::traffic::enforcement::{self, PolicyState};
use operator_core::workload::Workload;
use serde_json::{Value, json};

use crate::index::parse;
use crate::support::{self, association};

fn time(seconds: i64) -> Time {
    Time(Timestamp::from_second(seconds).expect("a time"))
}

fn group() -> GetVpnGroup {
    let spec = json!({ "groupID": 7, "keyServers": {} });
    parse(json!({ "metadata": { "namespace": "keys", "name": "wan" }, "spec": spec }))
}

/// `state` is a migration step, or the reason of the condition `Registered`.
fn member(namespace: &str, state: &str) -> GroupMember {
    let step = if state == "NoSidecar" { "Strict" } else { state };
    let condition = json!({
        "type": "Registered", "status": "False", "reason": state, "message": "", "lastTransitionTime": time(0),
    });
    parse(json!({
        "metadata": { "namespace": namespace }, "spec": { "groupRef": { "name": "wan" } },
        "status": { "conditions": [condition], "migration": { "step": step, "sinceTime": time(0) } },
    }))
}

/// Returns the two lists after `shop` and `data` have had these states, one in each second.
fn record(states: &[[&str; 2]]) -> [Value; 2] {
    let mut enforced = Vec::new();
    let mut interruptions = Vec::new();
    for (states, second) in states.iter().zip(0..) {
        let present =
            ["shop", "data"].into_iter().zip(states).filter(|(_, state)| !state.is_empty());
        let members: Vec<_> = present.map(|(namespace, state)| member(namespace, state)).collect();
        let members = Vec::from_iter(&members);
        enforcement::update(
            &mut enforced,
            &mut interruptions,
            &group(),
            PolicyState::default(),
            &members,
            &time(second),
        );
    }
    [json!(enforced), json!(interruptions)]
}

#[test]
fn an_interruption_is_listed_and_restarts_the_enforcement() {
    for (lapse, reason) in [
        ("InboundOptional", "PlaintextAccepted"),
        ("NoSidecar", "PodsLeftOut"),
        ("", "NoGroupMember"),
    ] {
        let states = ["InboundOnly", "Bidirectional", lapse, lapse, "Strict", "Strict"];
        let [enforced, interruptions] = record(&states.map(|shop| [shop, "Bidirectional"]));
        let since =
            |namespace, second| json!({ "namespace": namespace, "sinceTime": time(second) });
        assert_eq!(enforced, json!([since("data", 0), since("shop", 4)]));
        assert_eq!(
            interruptions,
            json!([{ "namespace": "shop", "reason": reason, "startTime": time(2), "endTime": time(4) }])
        );
    }
}

#[test]
fn rules_that_turn_encryption_off_are_an_interruption_until_the_key_servers_have_others() {
    let members = "name: members, action: Permit, between: Members";
    let deny = |network: &str, rest: &str| {
        format!("name: open, action: Deny, source: {network}, destination: {network}{rest}")
    };
    let policy = |rules: &[&str]| {
        support::policy(&[support::group("wan", 7, ""), association("a", "wan", 1, rules, "")])
    };
    let mut shop = member("shop", "Bidirectional");
    shop.status.as_mut().expect("a status").pods = parse(json!({
        "addresses": ["10.1.0.3", "10.1.0.4"], "injected": 2, "registered": 2, "outdated": 0,
        "failClosedActive": 0, "summary": "2/2",
    }));
    let intact = policy(&[members]);
    for (changed, is_interrupted) in [
        (policy(&[&deny("0.0.0.0/0", ""), members]), true),
        (policy(&[&deny("10.1.0.0/16", ", protocol: TCP"), members]), true),
        (policy(&[&support::permit("elsewhere", "192.0.2.0/24")]), true),
        (policy(&[&deny("192.0.2.0/24", ""), members]), false),
        (policy(&[members, &deny("0.0.0.0/0", "")]), false),
    ] {
        let mut enforced = Vec::new();
        let mut interruptions = Vec::new();
        let states = [(&intact, false), (&changed, true), (&intact, true), (&intact, false)];
        for ((desired, is_pending), second) in states.into_iter().zip(0..) {
            let state = PolicyState { desired: Some(desired), is_pending };
            enforcement::update(
                &mut enforced,
                &mut interruptions,
                &group(),
                state,
                &[&shop],
                &time(second),
            );
        }
        let times: Vec<_> =
            interruptions.into_iter().map(|entry| (entry.start_time, entry.end_time)).collect();
        assert_eq!(times, Vec::from_iter(is_interrupted.then(|| (time(1), Some(time(3))))));
    }
}

#[test]
fn one_namespace_cannot_displace_the_interruptions_of_another() {
    let mut states = vec![["Strict", "Strict"], ["Strict", ""]];
    states.extend([["", "Strict"], ["Strict", "Strict"]].repeat(300));
    let [_, interruptions] = record(&states);
    assert_eq!(interruptions.as_array().map(Vec::len), Some(100));
    assert_eq!(interruptions[0]["namespace"], "data");
    assert_eq!(interruptions[99]["endTime"], json!(time(601)));
}

#[test]
fn a_cold_start_needs_key_servers_drivers_plugins_and_webhooks() {
    let pods = [
        ("shop", "example.com/forensics:1", "/var/log"),
        ("node-driver", "example.com/disk", "/var/lib/kubelet/plugins_registry/"),
        ("controller", "registry.k8s.io/sig-storage/csi-attacher:v4", "/tmp"),
        ("local-path", "rancher/local-path-provisioner:v0.0.30", "/tmp"),
        ("network", "example.com/node", "/etc/cni/net.d"),
    ]
    .map(|(namespace, image, path)| {
        Workload::from_pod(parse(json!({
            "metadata": { "namespace": namespace, "name": "a" },
            "spec": { "containers": [{ "name": "a", "image": image }], "volumes": [{ "name": "a", "hostPath": { "path": path } }] },
        })))
    });
    let webhook = json!({
        "name": "policy.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": { "service": { "namespace": "policy", "name": "policy" } },
    });
    let webhooks = Webhooks::new(Vec::new(), vec![parse(json!({ "webhooks": [webhook] }))]);
    let group = group();
    let mut reasons = json!({});
    for name in pods.iter().map(|pod| pod.namespace.as_str()).chain(["keys", "policy"]) {
        let candidate = Candidate {
            name,
            operator_namespace: "getvpn-system",
            pods: pods
                .iter()
                .map(|pod| &pod.identity)
                .filter(|pod| pod.namespace == name)
                .collect(),
            groups: Vec::from_iter((name == "keys").then_some(&group)),
            has_own_member: false,
        };
        if let Some(reason) = candidate.find_reason_to_skip(&webhooks) {
            reasons[name] = json!(reason);
        }
    }
    assert_eq!(
        reasons,
        json!({
            "controller": "has a storage driver, in pod `a`",
            "keys": "has the key servers of group `wan`",
            "local-path": "has a storage driver, in pod `a`",
            "network": "has a network plugin, in pod `a`",
            "node-driver": "has a storage driver, in pod `a`",
            "policy": "serves the admission webhook `policy.example.com`",
        })
    );
}
