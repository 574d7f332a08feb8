//! Tests for a pod's selection of Service endpoints.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crds::feed::{
    Endpoint, FeedState, Frontend, PortMapping, Response, SubscriptionSettings, Update,
};
use crds::services::{EndpointState, ServiceProtocol};
use gm_feed::{DnatTable, GroupReplica, ReplicaChanges};

const CLUSTER_IP: [u8; 4] = [10, 96, 0, 7];
/// The port of an endpoint that is terminating. All other endpoints are ready.
const TERMINATING: u16 = 99;

fn frontend() -> Frontend {
    Frontend::new(ServiceProtocol::Tcp, Some(CLUSTER_IP.into()), 80)
}

/// Updates the Service, and returns the ports of the selected endpoints. `None` means that the node
/// translates it.
fn select(translations: &mut DnatTable, frontend: &Frontend, ports: &[u16]) -> Option<Vec<u16>> {
    let endpoint = |port: &u16| Endpoint {
        state: match *port {
            TERMINATING => EndpointState::Terminating,
            _ => EndpointState::Ready,
        },
        ..SocketAddr::from(([10, 244, 0, port.to_le_bytes()[0]], *port)).into()
    };
    let port = PortMapping {
        frontends: [frontend.clone()].into(),
        endpoints: ports.iter().map(endpoint).collect(),
    };
    let items = FeedState { ports: [("web".to_owned(), port)].into(), ..FeedState::default() };
    let settings = SubscriptionSettings {
        namespace: "shop".to_owned(),
        left_to_node: vec![IpAddr::from(CLUSTER_IP)],
        ..SubscriptionSettings::default()
    };
    translations.sync_service_ports(
        &[&items.clone().into()],
        &settings,
        &ReplicaChanges::new_full_resync(),
    );
    let (_, entry) = translations.entries().iter().next()?;
    Some(entry.slots.iter().map(SocketAddr::port).collect())
}

#[test]
fn session_affinity_survives_changes_to_other_endpoints() {
    let sticky = Frontend { affinity: true, ..frontend() };
    let mut used = BTreeSet::new();
    for client in 0..30 {
        let mut translations = DnatTable::new(client.to_string());
        let first = select(&mut translations, &sticky, &[1, 2, 3]).expect("translated");
        let [own] = first[..] else { panic!("{first:?}") };
        assert_eq!(select(&mut translations, &sticky, &[own, 4, 5, 6]), Some(vec![own]));
        assert_eq!(select(&mut translations, &sticky, &[7]), Some(vec![7]));
        used.insert(own);
    }
    assert_eq!(used, [1, 2, 3].into());
}

#[test]
fn terminating_endpoint_gets_connections_only_if_none_is_ready() {
    let select = |ports| select(&mut DnatTable::default(), &frontend(), ports);
    assert_eq!(select(&[1, TERMINATING, 2]), Some(vec![1, 2]));
    assert_eq!(select(&[TERMINATING]), Some(vec![TERMINATING]));
}

#[test]
fn udp_flow_keeps_an_endpoint_that_new_flows_no_longer_get() {
    let [near, far, terminating] = [1, 2, 3].map(|it| SocketAddr::from(([10, 244, 0, it], 53)));
    let endpoint = |address: SocketAddr, node: &str| {
        let mut endpoint = Endpoint::from(address);
        endpoint.node = Some(node.into());
        endpoint.hints.get_or_insert_default().nodes = vec![node.to_owned()];
        if address == terminating {
            endpoint.state = EndpointState::Terminating;
        }
        endpoint
    };
    let settings = SubscriptionSettings { node: "a".to_owned(), ..SubscriptionSettings::default() };
    for local in [false, true] {
        let frontend = Frontend { local, protocol: ServiceProtocol::Udp, ..frontend() };
        let port = PortMapping {
            frontends: [frontend].into(),
            endpoints: [endpoint(near, "a"), endpoint(far, "b"), endpoint(terminating, "a")].into(),
        };
        let items = FeedState { ports: [("dns".to_owned(), port)].into(), ..FeedState::default() };
        let mut table = DnatTable::default();
        table.sync_service_ports(
            &[&items.clone().into()],
            &settings,
            &ReplicaChanges::new_full_resync(),
        );
        let (_, entry) = table.entries().iter().next().expect("translated");
        assert_eq!(entry.slots, [near]);
        assert_eq!(entry.serving, [near, far, terminating].into());
    }
}

#[test]
fn endpoints_keep_their_index() {
    let mut translations = DnatTable::default();
    select(&mut translations, &frontend(), &[1, 2, 3, 4]);
    assert_eq!(select(&mut translations, &frontend(), &[2, 3, 4]), Some(vec![4, 2, 3]));
}

#[test]
fn exceptions_are_left_to_the_node_unless_the_own_namespace_needs_them() {
    let in_namespace = |name: &str| Frontend { namespace: Some(name.to_owned()), ..frontend() };
    let optional = Frontend { optional: true, ..frontend() };
    for (frontend, expected) in
        [(in_namespace("shop"), Some(vec![1])), (in_namespace("other"), None), (optional, None)]
    {
        assert_eq!(select(&mut DnatTable::default(), &frontend, &[1]), expected);
    }
}

#[test]
fn external_ip_of_another_namespace_is_translated_unless_it_has_an_owner() {
    let address = IpAddr::from(CLUSTER_IP);
    let port = |frontend, host| PortMapping {
        frontends: [frontend].into(),
        endpoints: [SocketAddr::from(([10, 244, 0, host], 80)).into()].into(),
    };
    let foreign = Frontend { namespace: Some("other".to_owned()), ..frontend() };
    let before = FeedState {
        ports: [("a".to_owned(), port(foreign, 1))].into(),
        nodes: [address].into(),
        ..FeedState::default()
    };
    let is_translated = |protected, change: &dyn Fn(&mut FeedState)| {
        let mut replica = GroupReplica::default();
        let mut table = DnatTable::default();
        table.set_protected_ranges(protected);
        let mut after = before.clone();
        change(&mut after);
        for response in
            [Response::Snapshot(before.clone()), Response::Update(Update::diff(&before, &after))]
        {
            let changes = replica.handle_response(response, std::time::Instant::now());
            let sources = Vec::from_iter(replica.whole_state());
            table.sync_service_ports(&sources, &Default::default(), &changes.expect("changes"));
        }
        table.tcp_endpoints((address, 80).into(), &after.nodes)
            == Some(&[([10, 244, 0, 1], 80).into()])
    };
    assert!(is_translated(vec![], &|_| {}));
    assert!(!is_translated(vec![gm_core::ip::Family::V4.address_range()], &|_| {}));
    assert!(!is_translated(vec![], &|it| it.members = [address].into()));
    assert!(!is_translated(vec![], &|it| it.service_networks = [address.into()].into()));
    for owner in [frontend(), Frontend { address: None, ..frontend() }] {
        assert!(!is_translated(vec![], &|it| it
            .ports
            .extend([("b".to_owned(), port(owner.clone(), 2))])));
    }
}

/// Tries pairs of transitions between the states of two Service ports that compete for one frontend.
#[test]
fn incremental_update_gives_the_same_table_as_a_full_resync() {
    let state = |bits: u16| {
        let port = |host: u8, bits: u16| PortMapping {
            frontends: BTreeSet::from_iter(match bits & 3 {
                0 => None,
                1 => Some(frontend()),
                2 => Some(Frontend { namespace: Some("other".to_owned()), ..frontend() }),
                _ => Some(Frontend { address: None, ..frontend() }),
            }),
            endpoints: [SocketAddr::from(([10, 244, 0, host], 80 + (bits & 4))).into()].into(),
        };
        FeedState {
            ports: [("a".to_owned(), port(1, bits)), ("b".to_owned(), port(2, bits >> 3))].into(),
            nodes: [CLUSTER_IP.into()].into(),
            ..FeedState::default()
        }
    };
    let table_after = |responses: Vec<Response>| {
        let mut replica = GroupReplica::default();
        let mut table = DnatTable::default();
        for response in responses {
            let changes =
                replica.handle_response(response, std::time::Instant::now()).expect("changes");
            let sources = Vec::from_iter(replica.whole_state());
            table.sync_service_ports(&sources, &SubscriptionSettings::default(), &changes);
        }
        table.entries().clone()
    };
    let states: Vec<_> = (0..64).map(state).collect();
    let snapshot = |index: usize| Response::Snapshot(states[index].clone());
    let update =
        |from: usize, to: usize| Response::Update(Update::diff(&states[from], &states[to]));
    for third in 0..64 {
        let expected = table_after(vec![snapshot(third)]);
        for second in 0..32 {
            for first in 0..32 {
                let responses = vec![snapshot(first), update(first, second), update(second, third)];
                assert_eq!(table_after(responses), expected, "{first}, {second}, {third}");
            }
        }
    }
}
