//! Tests the configuration document as a whole: its content, its validity for the member, and its
//! revision.

use crds::member_config::{MemberConfig, NatTraversal};
use crds::services::Service;
use crds::v1alpha1::{GetVpnGroupStatus, KeyServersStatus};
use operator_core::resources::group::validate_with_associations;
use operator_core::resources::policy::build;
use serde_json::{Value, json};

use super::fixture::{ConfigFixture, address, default_fixture};
use crate::support::{association, group, member};

/// Parses and validates `document` as a member would.
fn parse_config(document: &Value) -> MemberConfig {
    let config: MemberConfig = serde_json::from_value(document.clone())
        .unwrap_or_else(|error| panic!("{error}: {document}"));
    config.check().expect("the configuration is valid");
    config
}

#[test]
fn builds_complete_config_for_one_group() {
    let document = default_fixture().document();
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
fn member_accepts_generated_config() {
    let mut fixture = ConfigFixture::new(&[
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
    fixture.addresses = vec![address("fd00::3")];
    let config = parse_config(&fixture.document());
    assert_eq!(config.groups.len(), 2);
    // The first group has four preset flows and the `nfs` bypass flow.
    let flows = config.groups.iter().map(|group| group.bypass.len());
    assert_eq!(flows.collect::<Vec<_>>(), [4 + 1, 0]);
}

#[test]
fn passes_through_local_interface_and_nat_traversal() {
    let spec = "  interfaces: [eth0, net1]\n  localInterface: net1\n  natTraversal: Required\n";
    let fixture = ConfigFixture::new(&[group("voice", 7, ""), member("phones", "voice", spec)]);
    let config = parse_config(&fixture.document());
    assert_eq!(config.local_interface.as_deref(), Some("net1"));
    let nat_traversal = config.groups[0].nat_traversal;
    assert_eq!(nat_traversal, NatTraversal::Required);
}

#[test]
fn uses_largest_requested_packet_queue_count() {
    let queues = |number| format!("  sidecar: {{ packetQueues: {number} }}\n");
    let fixture = ConfigFixture::new(&[
        group("voice", 7, ""),
        group("data", 8, ""),
        member("phones", "voice", &queues(4)),
        member("files", "data", &queues(2)),
    ]);
    assert_eq!(parse_config(&fixture.document()).packet_queues, 4);
}

// GET VPN rows 206, 210
#[test]
fn members_and_key_servers_get_same_proposals_per_group() {
    let shared =
        "  registration: { proposals: [{ prf: SHA512, dhGroup: ECP256 }, { dhGroup: X25519 }] }\n";
    let permit = ["name: all, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8"];
    let fixture = ConfigFixture::new(&[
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
    let config = parse_config(&fixture.document());
    let member_proposals: Vec<Vec<String>> =
        config.groups.iter().filter_map(|group| group.proposals.clone()).collect();
    let objects = &fixture.objects;
    let key_server_proposals: Vec<Vec<String>> = objects
        .groups
        .iter()
        .map(|group| {
            let validated =
                validate_with_associations(group, &objects.security_associations).expect("served");
            let policy = build(&validated).expect("built");
            let proposals = policy.registration.proposals.iter();
            proposals.map(ToString::to_string).collect()
        })
        .collect();
    assert_eq!(member_proposals, key_server_proposals);
    let expected = ["AES256GCM-SHA512-ECP256", "AES256GCM-SHA384-X25519"];
    assert_eq!(member_proposals[0], expected);
    assert_eq!(member_proposals[1], expected);
    assert_eq!(member_proposals[2].len(), 3);
}

#[test]
fn distinguished_name_group_uses_certificate_subject() {
    let fixture = ConfigFixture::new(&[
        group("voice", 7, "  identity: DistinguishedName\n"),
        member("phones", "voice", ""),
    ]);
    assert_eq!(
        fixture.document()["identity"],
        json!({
            "type": "DistinguishedName",
            "value": "CN=web-0.wan.member.getvpn,OU=wan.voice,O=getvpn",
        })
    );
}

#[test]
fn pre_shared_key_groups_use_fqdn_identity() {
    let by_subject = "  identity: DistinguishedName\n";
    let by_key = "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: s } }\n";
    let domain_name = json!({ "type": "FQDN", "value": "web-0.wan.member.getvpn" });
    let alone = ConfigFixture::new(&[
        group("data", 8, &format!("{by_subject}{by_key}")),
        member("files", "data", ""),
    ]);
    assert_eq!(alone.document()["identity"], domain_name);
    let both = ConfigFixture::new(&[
        group("voice", 7, by_subject),
        group("data", 8, by_key),
        member("phones", "voice", ""),
        member("files", "data", ""),
    ]);
    let document = both.document();
    assert_eq!(document["identity"]["type"], "DistinguishedName");
    assert_eq!(document["groups"][0].get("identity"), None);
    assert_eq!(document["groups"][1]["identity"], domain_name);
    parse_config(&document);
}

#[test]
fn head_end_replication_targets_all_other_pods() {
    let receivers = ["10.244.1.9", "10.244.0.3", "10.244.0.7", "10.244.1.9"].map(address);
    let document_for = |spec: &str| {
        let mut fixture =
            ConfigFixture::new(&[group("voice", 7, spec), member("phones", "voice", "")]);
        fixture.receivers = receivers.to_vec();
        fixture.document()
    };
    let replicated = document_for("  multicastDelivery: HeadEndReplication\n");
    assert_eq!(replicated["groups"][0]["multicastReceivers"], json!(["10.244.0.7", "10.244.1.9"]));
    assert_eq!(document_for("")["groups"][0].get("multicastReceivers"), None);
    let receivers = parse_config(&replicated).groups[0].multicast_receivers.clone();
    assert_eq!(receivers.expect("multicast receivers are set").len(), 2);
}

// GET VPN row 19
#[test]
fn group_description_does_not_affect_config() {
    let described = ConfigFixture::new(&[
        group("voice", 7, "  description: phones of all branches\n"),
        member("phones", "voice", ""),
    ]);
    assert!(described.objects.groups[0].spec.description.is_some());
    assert_eq!(described.build(), default_fixture().build());
}

#[test]
fn recreated_group_changes_origin_but_not_config() {
    let mut fixture = default_fixture();
    let first = fixture.build().expect("built");
    fixture.objects.groups[0].metadata.uid = Some("another".to_owned());
    let second = fixture.build().expect("built");
    assert_eq!(second.configuration, first.configuration);
    assert_ne!(second.origins, first.origins);
    assert_eq!(second.origins[0].group_id, first.origins[0].group_id);
    assert!(first.matches_revision(&first.revision) && !second.matches_revision(&first.revision));
    // Older operators derived the revision from the document alone. A member that alternates
    // between old and new operator replicas must not see a change each time.
    let (document, _) = second.revision.split_once('.').expect("the revision has two parts");
    assert!(first.matches_revision(document) && second.matches_revision(document));
}

#[test]
fn losing_all_key_server_volumes_changes_origin() {
    let mut fixture = default_fixture();
    let first = fixture.build().expect("built");
    let mut origins_after = |lost: i32| {
        let key_servers = KeyServersStatus {
            formation: Some("0102".to_owned()),
            formations_lost: lost,
            ..KeyServersStatus::default()
        };
        fixture.objects.groups[0].status = Some(GetVpnGroupStatus {
            key_servers: Some(key_servers),
            ..GetVpnGroupStatus::default()
        });
        fixture.build().expect("built").origins
    };
    assert_eq!(origins_after(0), first.origins, "a loss count of zero does not change the origin");
    let after_loss = origins_after(1);
    assert_ne!(after_loss, first.origins);
    assert_ne!(origins_after(2), after_loss);
}

#[test]
fn revision_is_stable_until_a_service_is_added() {
    let mut fixture = default_fixture();
    let first = fixture.build().expect("built");
    assert_eq!(fixture.build().expect("built"), first);
    fixture.services.services.push(Service {
        name: "wan/web".to_owned(),
        addresses: vec![address("10.96.0.7")],
        affinity_seconds: None,
        ports: Vec::new(),
    });
    let second = fixture.build().expect("built");
    assert_ne!(second.revision, first.revision);
    assert_eq!(second.configuration["services"]["services"][0]["name"], "wan/web");
}

#[test]
fn cross_namespace_group_uses_its_namespace_in_identities_and_paths() {
    let mut fixture = ConfigFixture::new(&[
        group("voice", 7, "  identity: DistinguishedName\n"),
        member("phones", "voice, namespace: platform", ""),
    ]);
    fixture.objects.groups[0].metadata.namespace = Some("platform".to_owned());
    let document = fixture.document();
    let subject = "CN=web-0.wan.member.getvpn,OU=platform.voice,O=getvpn";
    assert_eq!(document["identity"]["value"], subject);
    let group = &document["groups"][0];
    let key_servers = &group["keyServerIdentities"][0]["value"];
    assert_eq!(key_servers, "voice-ks.platform.keyserver.getvpn");
    let files = &group["authentication"]["certificate"];
    assert_eq!(files["chainFile"], "platform.voice/chain.pem");
}
