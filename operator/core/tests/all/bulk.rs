//! Tests that a GroupMember change affects all pods that it selects and no other pods.

use std::borrow::Cow;
use std::net::IpAddr;

use crate::support::{group, load, member};
use crds::Manifests;
use crds::enrolment::WatchResponse;
use crds::services::Services;
use operator_core::key_server::inputs::{KeyServerDefaults, KeyServerInputs};
use operator_core::pods::member_configuration::{
    KeyServerPod, Membership, PodIdentity, build_pod_config,
};
use operator_core::pods::presets::MemberEnvironment;
use serde_json::{Value, json};

/// Returns the configuration of pod `web-{pod}` as a member of `objects.members[member_index]`.
fn pod_config(objects: &Manifests, member_index: usize, pod: usize) -> WatchResponse {
    let key_servers: Vec<KeyServerPod> = (0..3)
        .map(|ordinal| KeyServerPod {
            ordinal,
            addresses: vec![IpAddr::from([10, 244, 0, 10 + ordinal as u8])],
        })
        .collect();
    let service_addresses = [IpAddr::from([10, 96, 0, 20])];
    let membership = Membership {
        member: Cow::Borrowed(&objects.members[member_index]),
        group: &objects.groups[0],
        host: &objects.groups[0],
        key_servers,
        service_addresses: service_addresses.into(),
        receivers: None,
        links: Vec::new(),
    };
    let name = format!("web-{pod}");
    let identity =
        PodIdentity { name: &name, namespace: "wan", addresses: &[IpAddr::from([10, 244, 1, 9])] };
    let environment = MemberEnvironment::default();
    build_pod_config(identity, &[membership], &environment, &Services::default())
        .expect("the inputs are complete")
}

fn objects(first_member_spec: &str) -> Manifests {
    let text = [
        group("voice", 7, ""),
        member("phones", "voice", first_member_spec),
        member("desks", "voice", ""),
    ];
    load(&text.concat())
}

/// Splits a configuration into the document without `keyServers` and the `keyServers` list.
fn split_key_servers(response: &WatchResponse) -> (Value, Vec<Value>) {
    let mut document = response.configuration.clone();
    let order = document["groups"][0]["keyServers"].take();
    (document, order.as_array().cloned().expect("a list"))
}

// GET VPN row 148
#[test]
fn key_server_order_change_reaches_every_pod_and_changes_nothing_else() {
    let before = objects("");
    let after = objects("  keyServerOrder: [2, 0]\n");
    for pod in 0..50 {
        let (rest, order) = split_key_servers(&pod_config(&before, 0, pod));
        let (same, reordered) = split_key_servers(&pod_config(&after, 0, pod));
        assert_eq!(rest, same);
        assert_eq!(order[0], "10.244.0.10:848");
        assert_eq!(
            reordered[..3],
            [json!("10.244.0.12:848"), json!("10.244.0.10:848"), json!("10.244.0.11:848")]
        );
    }
}

// GET VPN row 149
#[test]
fn passive_mode_affects_only_selected_pods() {
    let before = objects("");
    let after = objects("  direction: InboundOnly\n");
    for pod in 0..50 {
        let direction = |objects| {
            let response = pod_config(objects, 0, pod);
            response.configuration["groups"][0]["direction"].clone()
        };
        assert_eq!(direction(&before), "Inherit");
        assert_eq!(direction(&after), "InboundOnly");
        let others_before = pod_config(&before, 1, pod);
        let others_after = pod_config(&after, 1, pod);
        assert_eq!(others_before, others_after);
    }
}

// GET VPN row 55
#[test]
fn default_priorities_descend_from_100_in_steps_of_5() {
    let defaults = KeyServerDefaults::default();
    let priorities = |key_servers: &str| {
        let text = group("voice", 7, "").replace("keyServers: {}", key_servers);
        let objects = load(&text);
        let inputs =
            KeyServerInputs::new(&objects.groups[0], &[], &defaults).expect("valid inputs");
        let file = operator_core::key_server::build::config::render_yaml(&inputs);
        let read: Value = serde_saphyr::from_str(&file).expect("YAML");
        let members = read["cooperative"]["initialMembers"].as_array().cloned();
        let members = members.expect("a list");
        members
            .iter()
            .map(|member| member["priority"].as_i64().expect("a number"))
            .collect::<Vec<_>>()
    };
    assert_eq!(priorities("keyServers: { replicas: 4 }"), [100, 95, 90, 85]);
    assert_eq!(
        priorities("keyServers: { replicas: 4, priorities: [{ ordinal: 2, priority: 7 }] }"),
        [100, 95, 7, 85]
    );
}

// GET VPN row 31
#[test]
fn spread_selection_distributes_pods_evenly_across_key_servers() {
    let count_first_choices = |selection: &str| {
        let text = [
            group("voice", 7, "").replace(
                "keyServers: {}",
                &format!("keyServers: {{ registration: {{ selection: {selection} }} }}"),
            ),
            member("phones", "voice", ""),
        ];
        let objects = load(&text.concat());
        let mut first = std::collections::BTreeMap::new();
        for pod in 0..300 {
            let (_, order) = split_key_servers(&pod_config(&objects, 0, pod));
            assert_eq!(order.len(), 4, "the list has all three key servers, then the Service");
            assert_eq!(order[3], "10.96.0.20:4500");
            let same = split_key_servers(&pod_config(&objects, 0, pod)).1;
            assert_eq!(order, same, "a pod always gets the same order");
            *first.entry(order[0].to_string()).or_insert(0) += 1;
        }
        first
    };
    assert_eq!(count_first_choices("InOrder").len(), 1);
    let spread = count_first_choices("Spread");
    assert_eq!(spread.len(), 3);
    // Each key server is the first choice of 25% to 42% of the pods.
    assert!(spread.values().all(|count| (75..=126).contains(count)), "{spread:?}");
}
