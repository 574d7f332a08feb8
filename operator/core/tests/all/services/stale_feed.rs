//! Tests how a node agent updates the Services of a stale feed.

use std::collections::BTreeSet;

use crds::feed::{FeedState, Frontend, PortMapping};
use operator_core::pods::services::ServiceCatalog;

use super::*;

const MEMBERS: [&str; 2] = ["10.244.0.3", "10.244.0.4"];
const UNKNOWN: &str = "10.244.0.9";
const CLUSTER_IP: &str = "10.96.0.7";

fn stale_feed() -> FeedState {
    FeedState {
        members: MEMBERS.map(address).into(),
        nodes: [address("192.0.2.1")].into(),
        service_networks: ["10.96.0.0/16".parse().expect("a network")].into(),
        is_stale: true,
        ..FeedState::default()
    }
}

/// Applies a cluster whose only Service has `endpoints`, and returns those that members use.
fn refresh(state: &mut FeedState, endpoints: &[&str], injects: bool) -> Vec<String> {
    let endpoints = endpoints.iter().map(|it| json!({ "addresses": [it] }));
    let mut slice = slice("web", endpoints.collect());
    slice.metadata.namespace = Some("shop".to_owned());
    let without_injection = BTreeSet::from_iter((!injects).then(|| "shop".to_owned()));
    let catalog = ServiceCatalog::new([&service("web", json!({}))], [&slice], &without_injection);
    state.apply(&catalog.refresh(state));
    assert!(catalog.refresh(state).is_empty());
    assert_eq!(state.members, stale_feed().members);
    let endpoints = state.ports.values().flat_map(|it| &it.endpoints);
    endpoints.map(|it| it.address.ip().to_string()).collect()
}

#[test]
fn endpoints_on_the_roster_come_and_go() {
    let mut state = stale_feed();
    for endpoints in [&MEMBERS[..], &MEMBERS[..1], &[], &MEMBERS[1..]] {
        assert_eq!(refresh(&mut state, endpoints, true), endpoints);
        assert_eq!((state.ports.len(), state.passed.len()), (1, 0));
    }
}

#[test]
fn the_address_of_a_pod_that_is_gone_gets_traffic_only_without_another_endpoint() {
    let mut state = stale_feed();
    state.former_members.insert(address(UNKNOWN));
    assert_eq!(refresh(&mut state, &[MEMBERS[0], UNKNOWN], true), MEMBERS[..1]);
    assert_eq!(refresh(&mut state, &[UNKNOWN], true), [UNKNOWN]);
}

#[test]
fn an_address_that_may_be_a_new_member_gets_no_traffic() {
    let mut state = stale_feed();
    assert!(refresh(&mut state, &[UNKNOWN], true).is_empty());
    assert!(state.passed.is_empty(), "the node would send plaintext");
    assert_eq!(refresh(&mut state, &[MEMBERS[0], UNKNOWN], true), MEMBERS[..1]);
    assert!(refresh(&mut state, &[UNKNOWN], true).is_empty());
    assert!(state.passed.is_empty());
}

#[test]
fn a_service_of_outsiders_is_left_to_the_node_until_it_has_a_member() {
    let mut state = stale_feed();
    assert!(refresh(&mut state, &[UNKNOWN], false).is_empty());
    assert_eq!(state.passed, [address(CLUSTER_IP)].into());
    let mixed = [MEMBERS[0], UNKNOWN];
    assert_eq!(refresh(&mut state, &mixed, false), mixed);
    assert!(state.passed.is_empty());
}

#[test]
fn a_deleted_service_goes_and_a_host_port_stays() {
    let mut state = stale_feed();
    let frontend = Frontend::new(ServiceProtocol::Tcp, Some(address("192.0.2.1")), 80);
    let host_port = PortMapping { frontends: [frontend].into(), ..PortMapping::default() };
    state.ports.insert("host".to_owned(), host_port);
    refresh(&mut state, &MEMBERS, true);
    state.apply(&ServiceCatalog::new([], [], &BTreeSet::new()).refresh(&state));
    assert_eq!(state.ports.keys().collect::<Vec<_>>(), ["host"]);
}

#[test]
fn an_unready_endpoint_stays_only_as_the_operators_fallback_for_an_empty_port() {
    use EndpointState::{Ready, Terminating};

    let unready = json!({ "addresses": [MEMBERS[0]], "conditions": { "ready": false } });
    let ready = json!({ "addresses": [MEMBERS[1]] });
    for (published, endpoints, expected) in [
        (Ready, json!([unready]), &[][..]),
        (Terminating, json!([unready]), &MEMBERS[..1]),
        (Terminating, json!([unready, ready]), &MEMBERS[1..]),
    ] {
        let mut state = stale_feed();
        refresh(&mut state, &MEMBERS[..1], true);
        let known = &mut state.ports.values_mut().next().expect("a port").endpoints;
        let mut endpoint = known.pop_first().expect("an endpoint");
        endpoint.state = published;
        known.insert(endpoint);

        let mut slice = slice("web", endpoints);
        slice.metadata.namespace = Some("shop".to_owned());
        let catalog = ServiceCatalog::new([&service("web", json!({}))], [&slice], &BTreeSet::new());
        state.apply(&catalog.refresh(&state));
        let used = state.ports.values().flat_map(|it| &it.endpoints);
        let used: Vec<_> = used.map(|it| it.address.ip().to_string()).collect();
        assert_eq!(used, expected, "{published:?}");
    }
}
