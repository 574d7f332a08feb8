//! Tests calls to a Service whose pods belong to another group.

use std::time::Instant;

use crds::feed::{Frontend, Response};
use operator_core::feed::{ClusterState, MembershipTopic, NamespaceState, Subscriber};
use operator_core::migration::refused_sources::list_refused_sources;
use operator_core::pods::injection::ResourceIndex;
use operator_core::pods::services::build_streamed_services;
use operator_core::workload::Identity;
use serde_json::json;

use super::{address, service, slice};
use crate::support::{association, group, load, member, permit};

use crate::support::admitted;

#[test]
fn a_service_is_blocked_only_if_its_pods_would_drop_the_plaintext() {
    let pods = permit("all", "10.244.0.0/16");
    let others = permit("all", "10.244.9.0/24");
    let deny = "name: web, action: Deny, source: 0.0.0.0/0, destination: 0.0.0.0/0, protocol: TCP";
    for (rules, direction, is_blocked) in [
        (&[&*pods][..], "Bidirectional", true),
        (&[&pods], "ReceiveOnly", false),
        (&[&others], "Bidirectional", false),
        (&[deny, &pods], "Bidirectional", false),
        (&["name: all, action: Permit, between: Members"], "Bidirectional", false),
    ] {
        let text = group("wan", 1, &format!("  direction: {direction}\n"))
            + &association("all", "wan", 1, rules, "")
            + &member("pods", "wan", "");
        let loaded = load(&text);
        let catalog =
            ResourceIndex::new(&loaded.groups, &loaded.security_associations, &loaded.members);
        let endpoints = slice("api", json!([{ "addresses": ["10.244.9.3"] }]));
        let mut services =
            build_streamed_services(&[&service("api", json!({}))], &[&endpoints], &[]);
        services[0]
            .record_refused_sources(|it| list_refused_sources(&catalog, &loaded.members[0], it));
        let caller = admitted(
            Identity { addresses: vec![address("10.244.0.2")], ..Identity::default() },
            "front/wan",
            Default::default(),
        );
        let cluster = ClusterState {
            namespaces: [
                ("shop".to_owned(), NamespaceState { services, ..Default::default() }),
                ("front".to_owned(), NamespaceState { pods: vec![caller], ..Default::default() }),
            ]
            .into(),
            service_networks: ["10.96.0.0/16".parse().expect("a network")].into(),
            ..ClusterState::default()
        };
        let now = Instant::now();
        let mut topic = MembershipTopic::new("front/wan".to_owned(), now, now);
        topic.subscribe(1, Subscriber::Agent { node: "a".to_owned() });
        topic.publish(&cluster, &["front".to_owned()].into(), now);
        let Ok(Response::Snapshot(items)) = serde_json::from_slice(&topic.poll(now)[0].1) else {
            panic!("a snapshot")
        };
        let mut frontends = items.ports.values().flat_map(|port| &port.frontends);
        let has_block = frontends.any(|frontend| frontend.port == Frontend::ALL_PORTS);
        assert_eq!((has_block, items.passed.is_empty()), (is_blocked, is_blocked), "{rules:?}");
    }
}
