//! Tests the content and order of the key server list in a member's configuration.

use std::net::IpAddr;

use operator_core::member_configuration::{KeyServer, Unready};
use serde_json::json;

use super::fixture::{World, address, plain};
use crate::support::{group, member};

// GET VPN row 154
#[test]
fn the_order_of_key_servers_is_the_members_else_the_groups_and_the_service_comes_last() {
    let order = |group_order: &str, own: &str| {
        let world = World::new(&[
            group("voice", 7, group_order).replacen("  keyServers: {}\n", "", 1),
            member("phones", "voice", own),
        ]);
        let document = world.document();
        let servers = document["groups"][0]["keyServers"].as_array().cloned();
        servers
            .expect("a list")
            .iter()
            .map(|server| server.as_str().expect("text").to_owned())
            .collect::<Vec<_>>()
    };
    let of_group =
        "  keyServers: { registration: { defaultOrder: [1] }, service: { port: 1848 } }\n";
    assert_eq!(
        order(of_group, ""),
        [
            "10.244.1.10:1848",
            "10.244.0.10:1848",
            "10.244.2.10:1848",
            "10.96.0.20:4500"
        ]
    );
    assert_eq!(
        order(of_group, "  keyServerOrder: [2, 0]\n"),
        [
            "10.244.2.10:1848",
            "10.244.0.10:1848",
            "10.244.1.10:1848",
            "10.96.0.20:4500"
        ]
    );
}

#[test]
fn the_service_is_named_with_the_one_port_at_which_a_whole_registration_stays() {
    for (told, port) in [("Auto", 4500), ("Required", 4500), ("Disabled", 1848)] {
        let world = World::new(&[
            group("voice", 7, "")
                .replace("keyServers: {}", "keyServers: { service: { port: 1848 } }"),
            member("phones", "voice", &format!("  natTraversal: {told}\n")),
        ]);
        let document = world.document();
        let servers = &document["groups"][0]["keyServers"];
        assert_eq!(servers[2], "10.244.2.10:1848", "{told}");
        assert_eq!(servers[3], format!("10.96.0.20:{port}"), "{told}");
    }
}

#[test]
fn addresses_of_the_pods_own_family_are_preferred() {
    let mut world = plain();
    world.key_servers = vec![KeyServer {
        ordinal: 0,
        addresses: vec![address("10.244.0.10"), address("fd00::10")],
    }];
    world.register = vec![address("10.96.0.20"), address("fd00:96::20")];
    world.addresses = vec![address("fd00::3"), address("10.244.0.3")];
    let document = world.document();
    assert_eq!(
        document["groups"][0]["keyServers"],
        json!(["[fd00::10]:848", "[fd00:96::20]:4500"])
    );
    assert_eq!(document["metrics"]["listen"], "[::]:9446");
}

#[test]
fn at_most_eight_key_servers_are_named_and_the_service_is_one_of_them() {
    let mut world = plain();
    world.key_servers = (0..8)
        .map(|ordinal| KeyServer {
            ordinal,
            addresses: vec![IpAddr::from([10, 244, 0, 100 + ordinal as u8])],
        })
        .collect();
    let document = world.document();
    let servers = document["groups"][0]["keyServers"]
        .as_array()
        .cloned()
        .expect("a list");
    assert_eq!(servers.len(), 8);
    assert_eq!(servers[7], "10.96.0.20:4500");
}

#[test]
fn without_any_address_of_a_key_server_or_of_the_pod_there_is_nothing_to_say() {
    let mut world = plain();
    world.key_servers.clear();
    assert_eq!(
        world.document()["groups"][0]["keyServers"],
        json!(["10.96.0.20:4500"]),
        "the Service alone is enough"
    );
    world.register.clear();
    assert_eq!(
        world.built(),
        Err(Unready::NoKeyServers("voice".to_owned()))
    );
    let mut world = plain();
    world.addresses.clear();
    assert_eq!(world.built(), Err(Unready::NoAddress));
}

#[test]
fn a_guest_group_is_served_by_the_key_servers_of_its_host() {
    let world = World::new(&[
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
    let document = world.document();
    let group = &document["groups"][0];
    assert_eq!(group["groupID"], 2);
    assert_eq!(
        group["keyServerIdentities"][0]["value"],
        "host-ks.wan.keyserver.getvpn"
    );
    assert_eq!(
        group["authentication"],
        json!({ "preSharedKeyFile": "/run/getvpn/pre-shared-keys/guest/key" })
    );
}

// GET VPN rows 18, 98
#[test]
fn multicast_rekeys_are_taken_from_the_key_servers_only_where_the_group_says_so() {
    let of = |sources: &str| {
        let rekey = format!(
            "  rekey: {{ transport: Multicast, multicast: {{ address: 239.192.0.1, sources: {sources} }} }}\n"
        );
        let world = World::new(&[group("voice", 7, &rekey), member("phones", "voice", "")]);
        world.document()
    };
    assert_eq!(
        of("KeyServers")["groups"][0]["rekeySources"],
        json!(["10.244.0.10", "10.244.1.10", "10.244.2.10"])
    );
    assert_eq!(of("Any")["groups"][0].get("rekeySources"), None);
}
