use super::*;
use crate::policy::{
    Action, AntiReplay, Encapsulation, EspEncryption, GdoiPolicy, SignatureAlgorithm,
};

fn policy() -> GroupPolicy {
    serde_json::from_str(
        r#"{
            "name": "branch-voice", "groupId": 1234,
            "securityAssociations": [{
                "name": "voice", "order": 100,
                "rules": [{"name": "all", "action": "Permit", "source": "10.0.0.0/8", "destination": "10.0.0.0/8"}]
            }]
        }"#,
    )
    .expect("a policy")
}

/// Applies `change` to a valid policy and returns the resulting validation error. Panics unless
/// there is exactly one.
fn validation_error(change: impl FnOnce(&mut GroupPolicy)) -> String {
    let mut policy = policy();
    change(&mut policy);
    let errors = policy.validate().expect_err("the policy should be invalid");
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors[0].to_string()
}

#[test]
fn minimal_policy_has_valid_defaults() {
    assert_eq!(policy().validate(), Ok(()));
    assert_eq!(policy().prestaged_keys, 1);
    assert_eq!(policy().sender_id_bits, 24);
}

#[test]
fn errors_include_field_value_constraint_and_remedy() {
    assert_eq!(
        validation_error(|policy| policy.name = "Branch".to_owned()),
        "name is Branch: it must start with a letter and contain at most 49 lower-case letters, \
         digits and '-'; rename the group"
    );
    assert_eq!(
        validation_error(|policy| policy.group_id = u32::MAX),
        "groupId is 4294967295: it must be between 0 and 2147483647; set it in that range"
    );
    assert_eq!(
        validation_error(|policy| policy.sender_id_bits = 20),
        "senderIdBits is 20: it must be 8, 12, 16, 24 or 32; use 24 unless third-party members need fewer"
    );
    assert_eq!(
        validation_error(|policy| policy.deactivation_delay_ms = 1_000),
        "deactivationDelayMs is 1000: old keys may not be removed before new ones are used \
         (activationDelayMs 5000); raise it above activationDelayMs"
    );
    assert_eq!(
        validation_error(|policy| policy.rekey.kek_lifetime_seconds = 3_000),
        "rekey.kekLifetimeSeconds is 3000: the key encryption key must live at least as long as the longest \
         traffic key (3600000 ms); raise it, or lower the lifetimes of the security associations"
    );
    assert_eq!(
        validation_error(|policy| policy.security_associations[0].rules[0].source =
            "10.0.0.1/8".parse().expect("CIDR")),
        "securityAssociations[0].rules[0].source is 10.0.0.1/8: it must be a CIDR without host bits; \
         write 10.0.0.0/8"
    );
    assert_eq!(
        validation_error(
            |policy| policy.security_associations[0].rules[0].destination_ports = vec![(80, 90)]
        ),
        "securityAssociations[0].rules[0].destinationPorts is 1 ranges: ports may be set only when protocol is \
         6 (TCP) or 17 (UDP); set the protocol or remove the ports"
    );
    assert_eq!(
        validation_error(|policy| policy.security_associations.clear()),
        "securityAssociations is 0 entries: a group must have 1 to 100 security associations; add a security association"
    );
}

#[test]
fn families_ports_names_and_multicast_addresses_are_checked() {
    let rule = |change: fn(&mut crate::policy::Rule)| {
        validation_error(|policy| change(&mut policy.security_associations[0].rules[0]))
    };
    assert!(
        rule(|rule| rule.destination = "fd00::/16".parse().expect("CIDR"))
            .contains("same IP family")
    );
    let swapped = rule(|rule| {
        rule.protocol = Some(17);
        rule.source_ports = vec![(9, 1)];
    });
    assert!(swapped.contains("9-1"), "{swapped}");
    let duplicate = validation_error(|policy| {
        let mut second = policy.security_associations[0].clone();
        second.order = 200;
        policy.security_associations.push(second);
    });
    assert!(duplicate.contains("names must be unique"), "{duplicate}");
    for address in ["10.0.0.1", "224.0.0.5", "fd00::1"] {
        let address = address.parse().expect("an address");
        let transport =
            RekeyTransport::Multicast { address, port: 848, hop_limit: 8, interface: None };
        assert!(
            validation_error(|policy| policy.rekey.transport = transport)
                .contains("routable multicast address")
        );
    }
    let deny_only = validation_error(|policy| {
        policy.security_associations[0].rules[0].action = crate::policy::Action::Deny
    });
    assert!(deny_only.contains("at least one rule must be Permit"), "{deny_only}");
}

#[test]
fn rejects_unknown_fields() {
    let text = r#"{"name": "a", "groupId": 1, "securityAssociations": [], "lifetime": 3}"#;
    let error = serde_json::from_str::<GroupPolicy>(text).expect_err("an unknown field");
    assert!(error.to_string().contains("unknown field `lifetime`"), "{error}");
}

#[test]
fn policy_round_trips_through_json() {
    let mut policy = policy();
    policy.rekey.transport = RekeyTransport::Multicast {
        address: "239.1.2.3".parse().expect("an address"),
        port: 848,
        hop_limit: 8,
        interface: None,
    };
    policy.security_associations[0].anti_replay =
        crate::policy::AntiReplay::TimeBased { window_ms: 5_000 };
    let text = serde_json::to_string(&policy).expect("JSON");
    assert!(text.contains(r#""antiReplay":{"TimeBased":{"windowMs":5000}}"#), "{text}");
    assert_eq!(serde_json::from_str::<GroupPolicy>(&text).expect("a policy"), policy);
}

#[test]
fn gdoi_group_rejects_features_that_gdoi_lacks() {
    type Change = fn(&mut GroupPolicy);
    let policy = |change: Change| {
        let mut policy = policy();
        policy.registration.gdoi = Some(GdoiPolicy::default());
        policy.prestaged_keys = 0;
        policy.security_associations[0].encapsulation = Encapsulation::Raw;
        change(&mut policy);
        policy
    };
    assert_eq!(policy(|_| {}).validate(), Ok(()));
    let cases: [(&str, Change); 8] = [
        ("signature is Ed25519", |it| {
            it.rekey.signature = SignatureAlgorithm::Ed25519;
        }),
        ("prestagedKeys is 1", |it| it.prestaged_keys = 1),
        ("ChaCha20", |it| {
            it.security_associations[0].encryption = EspEncryption::ChaCha20Poly1305;
        }),
        ("encapsulation is Udp", |it| {
            it.security_associations[0].encapsulation = Encapsulation::Udp;
        }),
        ("TimeBased", |it| {
            it.security_associations[0].anti_replay = AntiReplay::TimeBased { window_ms: 9 };
        }),
        ("with a Deny rule", |it| {
            let mut rule = it.security_associations[0].rules[0].clone();
            (rule.action, rule.name) = (Action::Deny, "none".to_owned());
            it.security_associations[0].rules.push(rule);
        }),
        ("with several Permit rules", |it| {
            let mut rule = it.security_associations[0].rules[0].clone();
            rule.name = "more".to_owned();
            it.security_associations[0].rules.push(rule);
        }),
        ("with several ports", |it| {
            let rule = &mut it.security_associations[0].rules[0];
            (rule.protocol, rule.source_ports) = (Some(17), vec![(80, 90)]);
        }),
    ];
    for (expected, change) in cases {
        let errors = policy(change).validate().expect_err(expected);
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].to_string().contains(expected), "{}", errors[0]);
    }
}

#[test]
fn cbc_requires_gdoi_only_group() {
    let mut policy = policy();
    policy.prestaged_keys = 0;
    policy.security_associations[0].encapsulation = Encapsulation::Raw;
    policy.security_associations[0].encryption = EspEncryption::Aes256CbcSha1;
    for gdoi in [None, Some(GdoiPolicy::default())] {
        policy.registration.gdoi = gdoi;
        let error = validation_error(|it| *it = policy.clone());
        assert!(error.contains("mode to Only"), "{error}");
    }
    policy.registration.proposals.clear();
    assert_eq!(policy.validate(), Ok(()));
    let error = validation_error(|it| it.registration.proposals.clear());
    assert!(error.contains("0 proposals"), "{error}");
}

#[test]
fn omits_gdoi_from_json_when_disabled() {
    let text = serde_json::to_string(&policy()).expect("JSON");
    assert!(!text.contains("gdoi"), "{text}");
    let text = text.replace("\"withoutQuorum\"", "\"gdoi\":{},\"withoutQuorum\"");
    let policy: GroupPolicy = serde_json::from_str(&text).expect("a policy");
    assert_eq!(policy.registration.gdoi, Some(GdoiPolicy::default()));
}
