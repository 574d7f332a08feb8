//! Tests the configuration document as a whole: its content, its validity for the member, and its
//! revision.

use crds::member_config::{MemberConfig, NatTraversal};
use crds::services::Service;
use crds::v1alpha1::{GetVpnGroupStatus, KeyServersStatus};
use operator_core::group::validate;
use operator_core::policy::build;
use serde_json::{Value, json};

use super::fixture::{World, address, plain};
use crate::support::{association, group, member};

/// Parses and validates `document` as a member would.
fn accepted(document: &Value) -> MemberConfig {
    let config: MemberConfig = serde_json::from_value(document.clone())
        .unwrap_or_else(|error| panic!("{error}: {document}"));
    config.check().expect("the configuration is valid");
    config
}

#[test]
fn a_member_of_one_group_gets_a_whole_configuration() {
    let document = plain().document();
    let presets = json!([
        { "name": "preset.kubelet-probes-0", "protocol": 6, "destination": "192.0.2.1/32", "sourcePorts": ["8080", "9000"] },
        { "name": "preset.cluster-dns-0", "protocol": 17, "destination": "10.96.0.10/32", "destinationPorts": ["53"] },
        { "name": "preset.cluster-dns-1", "protocol": 6, "destination": "10.96.0.10/32", "destinationPorts": ["53"] },
        { "name": "preset.kubernetes-api-0", "protocol": 6, "destination": "10.96.0.1/32", "destinationPorts": ["443"] },
    ]);
    assert_eq!(
        document,
        json!({
            "name": "pod",
            "interfaces": ["eth0"],
            "tunDevice": "getvpn0",
            "controlSocket": "/run/getvpn/state/control.sock",
            "metrics": { "listen": "0.0.0.0:9446" },
            "identity": { "type": "FQDN", "value": "web-0.wan.member.getvpn" },
            "mtuBytes": 0,
            "failureMode": "FailClosed",
            "allowClear": presets,
            "localBypass": "Exclude",
            "ike": { "port": 10848 },
            "groups": [{
                "groupID": 7,
                "keyServers": ["10.244.0.10:848", "10.244.1.10:848", "10.244.2.10:848", "10.96.0.20:4500"],
                "keyServerIdentities": [{ "type": "FQDN", "value": "voice-ks.wan.keyserver.getvpn" }],
                "authentication": { "certificate": {
                    "chainFile": "voice/chain.pem", "keyFile": "member.key", "trustFile": "voice/trust.pem",
                } },
                "proposals": [
                    "AES256GCM-SHA384-X25519MLKEM768", "AES256GCM-SHA384-X25519", "AES256GCM-SHA384-ECP384",
                ],
                "bypass": presets,
                "direction": "Inherit",
            }],
        })
    );
}

#[test]
fn the_member_itself_accepts_the_document() {
    let mut world = World::new(&[
        group("voice", 7, ""),
        group(
            "data",
            8,
            "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: s } }\n",
        ),
        member(
            "phones",
            "voice",
            "  bypass: [{ name: nfs, protocol: TCP, destination: 10.9.0.0/16, destinationPorts: [\"2049\", \"100-200\"] }]\n  failClosed: { allowClear: [{ name: ospf, protocol: OSPF }] }\n",
        ),
        member("files", "data", "  direction: InboundOptional\n"),
    ]);
    world.addresses = vec![address("fd00::3")];
    let config = accepted(&world.document());
    assert_eq!(config.groups.len(), 2);
    // The first group has four preset flows and the `nfs` bypass flow.
    let flows = config.groups.iter().map(|group| group.bypass.len());
    assert_eq!(flows.collect::<Vec<_>>(), [4 + 1, 0]);
}

#[test]
fn a_member_is_told_from_which_interface_and_by_which_port_to_register_where_that_is_set() {
    let set = "  interfaces: [eth0, net1]\n  localInterface: net1\n  natTraversal: Required\n";
    let world = World::new(&[group("voice", 7, ""), member("phones", "voice", set)]);
    let config = accepted(&world.document());
    assert_eq!(config.local_interface.as_deref(), Some("net1"));
    let nat_traversal = config.groups[0].nat_traversal;
    assert_eq!(nat_traversal, NatTraversal::Required);
}

#[test]
fn a_pod_has_the_most_packet_queues_that_one_of_its_group_members_asks_for() {
    let queues = |number| format!("  sidecar: {{ packetQueues: {number} }}\n");
    let world = World::new(&[
        group("voice", 7, ""),
        group("data", 8, ""),
        member("phones", "voice", &queues(4)),
        member("files", "data", &queues(2)),
    ]);
    assert_eq!(accepted(&world.document()).packet_queues, 4);
}

// GET VPN rows 206, 210
#[test]
fn a_group_has_one_list_of_proposals_for_key_servers_and_members_which_another_may_share() {
    let shared =
        "  registration: { proposals: [{ prf: SHA512, dhGroup: ECP256 }, { dhGroup: X25519 }] }\n";
    let permit = ["name: all, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8"];
    let world = World::new(&[
        group("voice", 7, shared),
        group("data", 8, shared),
        group("other", 9, ""),
        member("phones", "voice", ""),
        member("files", "data", ""),
        member("rest", "other", ""),
        association("a", "voice", 1, &permit, ""),
        association("b", "data", 1, &permit, ""),
        association("c", "other", 1, &permit, ""),
    ]);
    let config = accepted(&world.document());
    let of_members: Vec<Vec<String>> = config
        .groups
        .iter()
        .filter_map(|group| group.proposals.clone())
        .collect();
    let objects = &world.objects;
    let of_key_servers: Vec<Vec<String>> = objects
        .groups
        .iter()
        .map(|group| {
            let served = validate(group, &objects.security_associations).expect("served");
            let policy = build(&served).expect("built");
            let proposals = policy.registration.proposals.iter();
            proposals.map(ToString::to_string).collect()
        })
        .collect();
    assert_eq!(of_members, of_key_servers);
    let wanted = ["AES256GCM-SHA512-ECP256", "AES256GCM-SHA384-X25519"];
    assert_eq!(of_members[0], wanted);
    assert_eq!(of_members[1], wanted);
    assert_eq!(of_members[2].len(), 3);
}

#[test]
fn a_group_that_goes_by_subject_gets_the_subject_of_the_certificate() {
    let world = World::new(&[
        group("voice", 7, "  identity: DistinguishedName\n"),
        member("phones", "voice", ""),
    ]);
    assert_eq!(
        world.document()["identity"],
        json!({
            "type": "DistinguishedName",
            "value": "CN=web-0.wan.member.getvpn,OU=wan.voice,O=getvpn",
        })
    );
}

#[test]
fn groups_with_pre_shared_keys_know_a_member_by_its_domain_name() {
    let by_subject = "  identity: DistinguishedName\n";
    let by_key = "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: s } }\n";
    let domain_name = json!({ "type": "FQDN", "value": "web-0.wan.member.getvpn" });
    let alone = World::new(&[
        group("data", 8, &format!("{by_subject}{by_key}")),
        member("files", "data", ""),
    ]);
    assert_eq!(alone.document()["identity"], domain_name);
    let both = World::new(&[
        group("voice", 7, by_subject),
        group("data", 8, by_key),
        member("phones", "voice", ""),
        member("files", "data", ""),
    ]);
    let document = both.document();
    assert_eq!(document["identity"]["type"], "DistinguishedName");
    assert_eq!(document["groups"][0].get("identity"), None);
    assert_eq!(document["groups"][1]["identity"], domain_name);
    accepted(&document);
}

#[test]
fn copies_of_multicast_go_to_every_other_pod_of_the_group_where_the_group_says_so() {
    let others = ["10.244.1.9", "10.244.0.3", "10.244.0.7", "10.244.1.9"].map(address);
    let of = |spec: &str| {
        let mut world = World::new(&[group("voice", 7, spec), member("phones", "voice", "")]);
        world.receivers = others.to_vec();
        world.document()
    };
    let copied = of("  multicastDelivery: HeadEndReplication\n");
    assert_eq!(
        copied["groups"][0]["multicastReceivers"],
        json!(["10.244.0.7", "10.244.1.9"])
    );
    assert_eq!(of("")["groups"][0].get("multicastReceivers"), None);
    let others = accepted(&copied).groups[0].multicast_receivers.clone();
    assert_eq!(others.expect("multicast receivers are set").len(), 2);
}

// GET VPN row 19
#[test]
fn members_hear_nothing_of_another_description_of_their_group() {
    let described = World::new(&[
        group("voice", 7, "  description: phones of all branches\n"),
        member("phones", "voice", ""),
    ]);
    assert!(described.objects.groups[0].spec.description.is_some());
    assert_eq!(described.built(), plain().built());
}

#[test]
fn a_group_that_is_made_again_has_another_origin_and_the_same_document() {
    let mut world = plain();
    let first = world.built().expect("built");
    world.objects.groups[0].metadata.uid = Some("another".to_owned());
    let second = world.built().expect("built");
    assert_eq!(second.configuration, first.configuration);
    assert_ne!(second.origins, first.origins);
    assert_eq!(second.origins[0].group_id, first.origins[0].group_id);
    assert!(first.is_of(&first.revision) && !second.is_of(&first.revision));
    // Older operators derived the revision from the document alone. A member that alternates
    // between old and new operator replicas must not see a change each time.
    let (document, _) = second
        .revision
        .split_once('.')
        .expect("the revision has two parts");
    assert!(first.is_of(document) && second.is_of(document));
}

#[test]
fn a_group_whose_key_servers_lost_all_volumes_has_another_origin() {
    let mut world = plain();
    let first = world.built().expect("built");
    let mut with = |lost: i32| {
        let key_servers = KeyServersStatus {
            formation: Some("0102".to_owned()),
            formations_lost: lost,
            ..KeyServersStatus::default()
        };
        world.objects.groups[0].status = Some(GetVpnGroupStatus {
            key_servers: Some(key_servers),
            ..GetVpnGroupStatus::default()
        });
        world.built().expect("built").origins
    };
    assert_eq!(
        with(0),
        first.origins,
        "a loss count of zero does not change the origin"
    );
    let again = with(1);
    assert_ne!(again, first.origins);
    assert_ne!(with(2), again);
}

#[test]
fn equal_configurations_have_equal_revisions_and_a_service_makes_another() {
    let mut world = plain();
    let first = world.built().expect("built");
    assert_eq!(world.built().expect("built"), first);
    world.services.services.push(Service {
        name: "wan/web".to_owned(),
        addresses: vec![address("10.96.0.7")],
        affinity_seconds: None,
        ports: Vec::new(),
    });
    let second = world.built().expect("built");
    assert_ne!(second.revision, first.revision);
    assert_eq!(
        second.configuration["services"]["services"][0]["name"],
        "wan/web"
    );
}

#[test]
fn a_group_of_another_namespace_has_that_namespace_in_its_names() {
    let mut world = World::new(&[
        group("voice", 7, "  identity: DistinguishedName\n"),
        member("phones", "voice, namespace: platform", ""),
    ]);
    world.objects.groups[0].metadata.namespace = Some("platform".to_owned());
    let document = world.document();
    let subject = "CN=web-0.wan.member.getvpn,OU=platform.voice,O=getvpn";
    assert_eq!(document["identity"]["value"], subject);
    let group = &document["groups"][0];
    let key_servers = &group["keyServerIdentities"][0]["value"];
    assert_eq!(key_servers, "voice-ks.platform.keyserver.getvpn");
    let files = &group["authentication"]["certificate"];
    assert_eq!(files["chainFile"], "platform.voice/chain.pem");
}
