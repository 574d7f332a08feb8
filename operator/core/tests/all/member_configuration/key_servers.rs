//! Tests the content and order of the key server list in a member's configuration.

use std::net::IpAddr;

use operator_core::pods::member_configuration::{ConfigNotReadyError, KeyServerPod};
use serde_json::json;

use super::fixture::{ConfigFixture, address, default_fixture};
use crate::support::{group, member};

// GET VPN row 154
#[test]
fn member_order_overrides_group_order_and_service_comes_last() {
    let order = |group_order: &str, member_order: &str| {
        let fixture = ConfigFixture::new(&[
            group("voice", 7, group_order).replacen("  keyServers: {}\n", "", 1),
            member("phones", "voice", member_order),
        ]);
        let document = fixture.document();
        let servers = document["groups"][0]["keyServers"].as_array().cloned();
        servers
            .expect("a list")
            .iter()
            .map(|server| server.as_str().expect("text").to_owned())
            .collect::<Vec<_>>()
    };
    let group_spec =
        "  keyServers: { registration: { defaultOrder: [1] }, service: { port: 1848 } }\n";
    assert_eq!(
        order(group_spec, ""),
        ["10.244.1.10:1848", "10.244.0.10:1848", "10.244.2.10:1848", "10.96.0.20:4500"]
    );
    assert_eq!(
        order(group_spec, "  keyServerOrder: [2, 0]\n"),
        ["10.244.2.10:1848", "10.244.0.10:1848", "10.244.1.10:1848", "10.96.0.20:4500"]
    );
}

#[test]
fn service_port_avoids_port_switch_during_registration() {
    for (nat_traversal, port) in [("Auto", 4500), ("Required", 4500), ("Disabled", 1848)] {
        let fixture = ConfigFixture::new(&[
            group("voice", 7, "")
                .replace("keyServers: {}", "keyServers: { service: { port: 1848 } }"),
            member("phones", "voice", &format!("  natTraversal: {nat_traversal}\n")),
        ]);
        let document = fixture.document();
        let servers = &document["groups"][0]["keyServers"];
        assert_eq!(servers[2], "10.244.2.10:1848", "{nat_traversal}");
        assert_eq!(servers[3], format!("10.96.0.20:{port}"), "{nat_traversal}");
    }
}

#[test]
fn addresses_of_the_pods_own_family_are_preferred() {
    let mut fixture = default_fixture();
    fixture.key_servers = vec![KeyServerPod {
        ordinal: 0,
        addresses: vec![address("10.244.0.10"), address("fd00::10")],
    }];
    fixture.service_addresses = vec![address("10.96.0.20"), address("fd00:96::20")];
    fixture.addresses = vec![address("fd00::3"), address("10.244.0.3")];
    let document = fixture.document();
    assert_eq!(
        document["groups"][0]["keyServers"],
        json!(["[fd00::10]:848", "[fd00:96::20]:4500"])
    );
    assert_eq!(document["metrics"]["listen"], "[::]:9446");
}

#[test]
fn lists_at_most_eight_key_servers_including_service() {
    let mut fixture = default_fixture();
    fixture.key_servers = (0..8)
        .map(|ordinal| KeyServerPod {
            ordinal,
            addresses: vec![IpAddr::from([10, 244, 0, 100 + ordinal as u8])],
        })
        .collect();
    let document = fixture.document();
    let servers = document["groups"][0]["keyServers"].as_array().cloned().expect("a list");
    assert_eq!(servers.len(), 8);
    assert_eq!(servers[7], "10.96.0.20:4500");
}

#[test]
fn not_ready_without_key_server_or_pod_address() {
    let mut fixture = default_fixture();
    fixture.key_servers.clear();
    assert_eq!(
        fixture.document()["groups"][0]["keyServers"],
        json!(["10.96.0.20:4500"]),
        "the Service alone is enough"
    );
    fixture.service_addresses.clear();
    assert_eq!(fixture.build(), Err(ConfigNotReadyError::NoKeyServers("voice".to_owned())));
    let mut fixture = default_fixture();
    fixture.addresses.clear();
    assert_eq!(fixture.build(), Err(ConfigNotReadyError::NoAddress));
}

#[test]
fn a_guest_group_is_served_by_the_key_servers_of_its_host() {
    let fixture = ConfigFixture::new(&[
        group(
            "host",
            1,
            "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: s } }\n  authorization: { mode: PreSharedKey, addresses: [10.0.0.0/8] }\n",
        ),
        group(
            "guest",
            2,
            "  keyServersFrom: { groupRef: { name: host } }\n  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: s } }\n  authorization: { mode: PreSharedKey, addresses: [10.0.0.0/8] }\n",
        ),
        member("phones", "guest", ""),
    ]);
    let document = fixture.document();
    let group = &document["groups"][0];
    assert_eq!(group["groupID"], 2);
    assert_eq!(group["keyServerIdentities"][0]["value"], "host-ks.wan.keyserver.getvpn");
    assert_eq!(
        group["authentication"],
        json!({ "preSharedKeyFile": "/run/getvpn/pre-shared-keys/guest/key" })
    );
}

// GET VPN rows 18, 98
#[test]
fn rekey_sources_are_restricted_only_when_configured() {
    let document_for = |sources: &str| {
        let rekey = format!(
            "  rekey: {{ transport: Multicast, multicast: {{ address: 239.192.0.1, sources: {sources} }} }}\n"
        );
        let fixture =
            ConfigFixture::new(&[group("voice", 7, &rekey), member("phones", "voice", "")]);
        fixture.document()
    };
    assert_eq!(
        document_for("KeyServers")["groups"][0]["rekeySources"],
        json!(["10.244.0.10", "10.244.1.10", "10.244.2.10"])
    );
    assert_eq!(document_for("Any")["groups"][0].get("rekeySources"), None);
}
