//! Tests for a pod's selection of Service endpoints.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crds::feed::{FeedState, Frontend, PortMapping, SubscriptionSettings};
use crds::services::ServiceProtocol;
use gm_core::feed::DnatTable;

const CLUSTER_IP: [u8; 4] = [10, 96, 0, 7];

fn frontend() -> Frontend {
    Frontend::new(ServiceProtocol::Tcp, Some(CLUSTER_IP.into()), 80)
}

/// Updates the Service, and returns the ports of the selected endpoints. `None` means that the node
/// translates it.
fn select(translations: &mut DnatTable, frontend: &Frontend, ports: &[u16]) -> Option<Vec<u16>> {
    let endpoint =
        |port: &u16| SocketAddr::from(([10, 244, 0, port.to_le_bytes()[0]], *port)).into();
    let port = PortMapping {
        frontends: [frontend.clone()].into(),
        endpoints: ports.iter().map(endpoint).collect(),
    };
    let items = FeedState {
        ports: [("web".to_owned(), port)].into(),
        ..FeedState::default()
    };
    let settings = SubscriptionSettings {
        namespace: "shop".to_owned(),
        left_to_node: vec![IpAddr::from(CLUSTER_IP)],
        ..SubscriptionSettings::default()
    };
    translations.sync_service_ports(&[&items], &settings, |_| true);
    let (_, endpoints) = translations.iter().next()?;
    Some(endpoints.iter().map(SocketAddr::port).collect())
}

#[test]
fn session_affinity_survives_changes_to_other_endpoints() {
    let sticky = Frontend {
        affinity: true,
        ..frontend()
    };
    let mut used = BTreeSet::new();
    for client in 0..30 {
        let mut translations = DnatTable::new(client.to_string());
        let first = select(&mut translations, &sticky, &[1, 2, 3]).expect("translated");
        let [own] = first[..] else {
            panic!("{first:?}")
        };
        assert_eq!(
            select(&mut translations, &sticky, &[own, 4, 5, 6]),
            Some(vec![own])
        );
        assert_eq!(select(&mut translations, &sticky, &[7]), Some(vec![7]));
        used.insert(own);
    }
    assert_eq!(used, [1, 2, 3].into());
}

#[test]
fn endpoints_keep_their_index() {
    let mut translations = DnatTable::default();
    select(&mut translations, &frontend(), &[1, 2, 3, 4]);
    assert_eq!(
        select(&mut translations, &frontend(), &[2, 3, 4]),
        Some(vec![4, 2, 3])
    );
}

#[test]
fn external_addresses_of_other_namespaces_and_optional_exceptions_are_left_to_the_node() {
    let in_namespace = |name: &str| Frontend {
        namespace: Some(name.to_owned()),
        ..frontend()
    };
    let optional = Frontend {
        optional: true,
        ..frontend()
    };
    for (frontend, expected) in [
        (in_namespace("shop"), Some(vec![1])),
        (in_namespace("other"), None),
        (optional, None),
    ] {
        assert_eq!(select(&mut DnatTable::default(), &frontend, &[1]), expected);
    }
}
