//! Tests the group policy that is sent to the key servers.

use crate::support::{association, group, load, permit, policy};
use crds::identity::IdentityKind;
use crds::policy::{
    Action, AntiReplay, Direction, Encapsulation, EspEncryption, GdoiSignatureHash, GroupPolicy,
    RekeyTransport, Rule, SignatureAlgorithm,
};
use operator_core::objects::names::member_subject;
use operator_core::resources::group::validate_with_associations;
use operator_core::resources::policy::{
    REKEY_EXEMPTION_RULE_NAME, build, build_with_group_isolation, compute_revision_hash, summarize,
    with_previous_keying,
};

fn rules(policy: &GroupPolicy) -> Vec<(&str, String)> {
    let text = |rule: &Rule| {
        format!(
            "{:?} {:?} {} {:?} -> {} {:?}",
            rule.action,
            rule.protocol,
            rule.source,
            rule.source_ports,
            rule.destination,
            rule.destination_ports
        )
    };
    policy
        .security_associations
        .iter()
        .flat_map(|object| &object.rules)
        .map(|rule| (rule.name.as_str(), text(rule)))
        .collect()
}

#[test]
fn asymmetric_rule_gets_mirror_rule() {
    let built = policy(&[
        group("voice", 1, ""),
        association(
            "a",
            "voice",
            1,
            &[
                "name: web, action: Permit, protocol: TCP, source: 10.1.0.0/16, destination: 10.2.0.0/16, destinationPorts: [\"443\"]",
                "name: one-way, action: Permit, source: 10.3.0.0/16, destination: 10.4.0.0/16, mirror: Disabled",
                "name: same, action: Permit, source: 10.5.0.0/16, destination: 10.5.0.0/16",
                "name: rtp, action: Permit, protocol: UDP, source: 10.6.0.0/16, destination: 10.6.0.0/16, destinationPorts: [\"5004-5005\"]",
                "name: stream, action: Permit, source: 10.7.0.0/16, destination: 239.1.0.0/16",
            ],
            "",
        ),
    ]);
    let expected = [
        ("web", "Permit Some(6) 10.1.0.0/16 [] -> 10.2.0.0/16 [(443, 443)]"),
        ("web.mirror", "Permit Some(6) 10.2.0.0/16 [(443, 443)] -> 10.1.0.0/16 []"),
        ("one-way", "Permit None 10.3.0.0/16 [] -> 10.4.0.0/16 []"),
        ("same", "Permit None 10.5.0.0/16 [] -> 10.5.0.0/16 []"),
        ("rtp", "Permit Some(17) 10.6.0.0/16 [] -> 10.6.0.0/16 [(5004, 5005)]"),
        ("rtp.mirror", "Permit Some(17) 10.6.0.0/16 [(5004, 5005)] -> 10.6.0.0/16 []"),
        ("stream", "Permit None 10.7.0.0/16 [] -> 239.1.0.0/16 []"),
    ];
    assert_eq!(rules(&built), expected.map(|(name, text)| (name, text.to_owned())));
    let counts = summarize(&built);
    assert_eq!(
        (counts.permit_rules, counts.security_associations, counts.implicit_rules),
        (7, 14, 0)
    );
}

#[test]
fn converts_protocols_to_numbers() {
    for (protocol, number) in [
        ("protocol: ICMP", Some(1)),
        ("protocol: TCP", Some(6)),
        ("protocol: UDP", Some(17)),
        ("protocol: GRE", Some(47)),
        ("protocol: ESP", Some(50)),
        ("protocol: OSPF", Some(89)),
        ("protocolNumber: 112", Some(112)),
        ("protocol: Any", None),
    ] {
        let rule = format!(
            "name: a, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8, {protocol}"
        );
        let built = policy(&[group("voice", 1, ""), association("a", "voice", 1, &[&rule], "")]);
        assert_eq!(built.security_associations[0].rules[0].protocol, number, "{protocol}");
    }
    let rule = "name: a, action: Permit, source: fd00::/8, destination: fd00::/8, protocol: ICMPv6";
    let built = policy(&[group("voice", 1, ""), association("a", "voice", 1, &[rule], "")]);
    assert_eq!(built.security_associations[0].rules[0].protocol, Some(58));
}

// GET VPN row 99
#[test]
fn first_rule_exempts_multicast_rekey_address() {
    for (address, source) in [("239.192.0.1", "0.0.0.0/0"), ("ff3e::1", "::/0")] {
        let rekey = format!(
            "  rekey: {{ transport: Multicast, multicast: {{ address: \"{address}\", hopLimit: 7, interfaceName: wan0 }} }}\n"
        );
        let any = permit("any", &format!("\"{source}\""));
        let built = policy(&[
            group("voice", 1, &rekey),
            association("late", "voice", 20, &[&any], ""),
            association("early", "voice", 10, &[&permit("all", "172.16.0.0/12")], ""),
        ]);
        let first = &built.security_associations[0];
        assert_eq!(first.name, "early");
        assert_eq!(
            (first.rules[0].name.as_str(), first.rules[0].action),
            (REKEY_EXEMPTION_RULE_NAME, Action::Deny)
        );
        assert_eq!(first.rules[0].source.to_string(), source);
        assert_eq!(first.rules[0].destination.addr().to_string(), address);
        assert_eq!(first.rules.len() + built.security_associations[1].rules.len(), 3);
        assert_eq!(summarize(&built).implicit_rules, 1);
        let address = address.parse().expect("an address");
        assert_eq!(
            built.rekey.transport,
            RekeyTransport::Multicast {
                address,
                port: 848,
                hop_limit: 7,
                interface: Some("wan0".to_owned()),
            }
        );
    }
}

// GET VPN row 131
#[test]
fn policy_includes_every_group_setting() {
    let built = policy(&[
        group(
            "voice",
            77,
            "  direction: ReceiveOnly
  identity: Hostname
  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: psk } }
  authorization: { mode: PreSharedKey, hostnames: [\"*.example\"], addresses: [10.1.0.0/16] }
  traffic: { lifetimeSeconds: 1200, lifetimeKilobytes: 5000, prestagedKeys: 2, activationDelaySeconds: 3, deactivationDelaySeconds: 9, senderIDBits: 16 }
  rekey:
    kekLifetimeSeconds: 7200
    leadTimeSeconds: 60
    retransmit: { attempts: 4, periodSeconds: 11 }
    unicast: { batchSize: 12, acknowledgementTimeoutSeconds: 6, evictionThreshold: 2 }
    signature: Ed25519
",
        ),
        association("own", "voice", 7, &[&permit("a", "10.0.0.0/8")], "  lifetimeSeconds: 600\n  lifetimeKilobytes: 2560\n  transform: { encryption: ChaCha20Poly1305, encapsulation: ESP }\n  antiReplay: { mode: Counter }\n"),
        association("inherited", "voice", 8, &[&permit("a", "172.16.0.0/12")], "  antiReplay: { windowMilliseconds: 250 }\n"),
        association("plain", "voice", 9, &[&permit("a", "192.168.0.0/16")], "  antiReplay: { mode: Disabled }\n  transform: { encryption: AES128GCM }\n"),
    ]);
    assert_eq!(
        (built.name.as_str(), built.group_id, built.direction),
        ("voice", 77, Direction::ReceiveOnly)
    );
    assert_eq!((built.sender_id_bits, built.prestaged_keys), (16, 2));
    assert_eq!((built.activation_delay_ms, built.deactivation_delay_ms), (3_000, 9_000));
    let authorization = &built.authorization;
    assert_eq!(
        (authorization.identities[0].kind, authorization.identities[0].value.as_str()),
        (IdentityKind::FqdnByPreSharedKey, "*.example")
    );
    assert_eq!(authorization.addresses[0].to_string(), "10.1.0.0/16");
    let rekey = &built.rekey;
    assert_eq!(rekey.transport, RekeyTransport::Unicast);
    assert_eq!((rekey.kek_lifetime_seconds, rekey.lead_time_seconds), (7_200, 60));
    assert_eq!((rekey.retransmit_attempts, rekey.retransmit_period_ms), (4, 11_000));
    assert_eq!(
        (rekey.batch_size, rekey.acknowledgement_timeout_ms, rekey.eviction_threshold),
        (12, 6_000, 2)
    );
    assert_eq!(rekey.signature, SignatureAlgorithm::Ed25519);
    let [own, inherited, plain] = &built.security_associations[..] else { panic!("three objects") };
    assert_eq!(
        (own.name.as_str(), own.order, own.lifetime_ms, own.lifetime_kilobytes),
        ("own", 7, 600_000, 2_560)
    );
    assert_eq!(
        (own.encryption, own.encapsulation, own.anti_replay),
        (EspEncryption::ChaCha20Poly1305, Encapsulation::Raw, AntiReplay::Counter)
    );
    assert_eq!((inherited.lifetime_ms, inherited.lifetime_kilobytes), (1_200_000, 5_000));
    assert_eq!(inherited.anti_replay, AntiReplay::TimeBased { window_ms: 250 });
    assert_eq!(
        (inherited.encryption, inherited.encapsulation),
        (EspEncryption::Aes256Gcm, Encapsulation::Udp)
    );
    assert_eq!(
        (plain.encryption, plain.anti_replay),
        (EspEncryption::Aes128Gcm, AntiReplay::Disabled)
    );
}

// GET VPN row 42
#[test]
fn certificates_are_authorized_by_their_subjects() {
    let more = "  identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: [\"CN=*,O=Example\"] }\n";
    let built = policy(&[
        group("voice", 1, more),
        association("a", "voice", 1, &[&permit("a", "10.0.0.0/8")], ""),
    ]);
    let pattern = &built.authorization.identities[0];
    assert_eq!(
        (pattern.kind, pattern.value.as_str()),
        (IdentityKind::DistinguishedName, "CN=*,O=Example")
    );
    assert_eq!(
        built.security_associations[0].anti_replay,
        AntiReplay::TimeBased { window_ms: 5_000 },
        "the default window"
    );
}

#[test]
fn shared_key_servers_reject_credentials_of_other_groups() {
    let by_certificate = "  identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: [\"CN=web-*,O=getvpn\"] }\n";
    let by_key = "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: psk } }\n  authorization: { mode: PreSharedKey, addresses: [10.1.0.0/16] }\n";
    let admits = |more: &str, kind, value: &str| {
        let text = [
            group("voice", 1, more),
            association("a", "voice", 1, &[&permit("a", "10.0.0.0/8")], ""),
        ];
        let mut manifests = load(&text.concat());
        manifests.groups[0].metadata.namespace = Some("wan".to_owned());
        manifests.security_associations[0].metadata.namespace = Some("wan".to_owned());
        let validated =
            validate_with_associations(&manifests.groups[0], &manifests.security_associations)
                .expect("served");
        let policy = build_with_group_isolation(&validated).expect("built");
        let mut patterns = policy.authorization.identities.iter();
        patterns.any(|pattern| pattern.matches(kind, value))
    };
    for (group, admitted) in [("voice", true), ("data", false)] {
        let subject = member_subject("web-0.wan.member.getvpn", "wan", group);
        let found = admits(by_certificate, IdentityKind::DistinguishedName, &subject);
        assert_eq!(found, admitted, "{subject}");
    }
    for (kind, admitted) in [(IdentityKind::FqdnByPreSharedKey, true), (IdentityKind::Fqdn, false)]
    {
        let found = admits(by_key, kind, "web-0.wan.member.getvpn");
        assert_eq!(found, admitted, "{kind}");
    }
}

// GET VPN row 19
#[test]
fn the_revision_changes_with_the_policy_and_with_nothing_else() {
    let object = |name, order| {
        association(name, "voice", order, &[&permit("a", &format!("10.{order}.0.0/16"))], "")
    };
    let first = policy(&[group("voice", 1, ""), object("a", 1), object("b", 2)]);
    let moved =
        policy(&[object("b", 2), group("voice", 1, "  description: the same\n"), object("a", 1)]);
    let changed = policy(&[group("voice", 1, ""), object("a", 1), object("b", 3)]);
    assert_eq!(compute_revision_hash(&first), compute_revision_hash(&moved));
    assert_ne!(compute_revision_hash(&first), compute_revision_hash(&changed));
    assert_eq!(compute_revision_hash(&first).len(), 16);
}

#[test]
fn gdoi_only_group_has_no_proposals_and_may_use_cbc() {
    let spec = "  authentication: { certificate: { issuer: Secret, secretRef: { name: rsa } } }
  registration: { gdoi: { mode: Only } }
  traffic: { prestagedKeys: 0 }
";
    let cbc = "  transform: { encryption: AES256CBC-SHA1, encapsulation: ESP }\n  antiReplay: { mode: Disabled }\n";
    let association = association("a", "wan", 1, &[&permit("all", "10.0.0.0/8")], cbc);
    let built = policy(&[group("wan", 1, spec), association]);
    assert!(built.registration.is_gdoi_only());
    let encryption = built.security_associations[0].encryption;
    assert_eq!(encryption, EspEncryption::Aes256CbcSha1);
}

#[test]
fn a_group_that_allows_gdoi_admits_routers_by_their_addresses() {
    let spec = "  identity: Hostname
  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: keys } }
  authorization: { mode: PreSharedKey, hostnames: [\"*.member.getvpn\"] }
  registration: { gdoi: { mode: Allowed, signatureHash: SHA1, acknowledgements: Disabled } }
  traffic: { prestagedKeys: 0 }
  rekey: { transport: Multicast, multicast: { address: 239.1.1.1 } }
";
    let association = |more| association("a", "wan", 1, &[&permit("all", "10.0.0.0/8")], more);
    let gdoi_compatible = "  transform: { encapsulation: ESP }\n  antiReplay: { mode: Counter }\n";
    let built = policy(&[group("wan", 1, spec), association(gdoi_compatible)]);
    let gdoi = built.registration.gdoi.expect("allowed");
    assert_eq!(gdoi.signature_hash, GdoiSignatureHash::Sha1);
    assert!(!gdoi.acknowledgements);
    let mut admitted = built.authorization.identities.iter();
    assert!(admitted.any(|pattern| pattern.matches(IdentityKind::Address, "192.0.2.1")));

    let manifests = load(&[group("wan", 1, spec), association("")].concat());
    let validated =
        validate_with_associations(&manifests.groups[0], &manifests.security_associations);
    let error =
        build(&validated.expect("served")).expect_err("GDOI cannot express UDP encapsulation");
    let error = error.to_string();
    assert!(error.contains("encapsulation is Udp"), "{error}");
}

#[test]
fn a_waiting_switch_to_pair_keys_changes_everything_but_the_keying() {
    let rule = permit("all", "10.0.0.0/8");
    let mut active = policy(&[group("wan", 1, ""), association("pods", "wan", 1, &[&rule], "")]);
    active.security_associations[0].encryption = EspEncryption::ChaCha20Poly1305;
    let mut expected = active.clone();
    expected.sender_id_bits = 16;
    let mut added = active.security_associations[0].clone();
    added.name = "added".to_owned();
    added.encryption = EspEncryption::Aes256Gcm;
    expected.security_associations.push(added);

    let mut desired = expected.clone();
    for association in &mut desired.security_associations {
        association.encryption = EspEncryption::Aes256GcmPairs;
    }
    assert_eq!(with_previous_keying(&desired, &active), expected);
}
