//! Tests of the CEL rules for a SecurityAssociation.

use serde_json::{Value, json};

use crate::support::{security_association, validate_create, with_field};
use crate::{case, run};

#[test]
fn traffic_rules_must_be_enforceable() {
    let base = security_association();
    let rules = |rule: Value| {
        (
            "/spec/rules",
            json!([{ "name": "all", "action": "Permit", "source": "10.0.0.0/8", "destination": "10.0.0.0/8" }, rule]),
        )
    };
    let rule = |overrides: Value| {
        let mut rule = json!({ "name": "more", "action": "Deny", "source": "10.0.0.0/8", "destination": "10.0.0.0/8" });
        for (key, value) in overrides.as_object().expect("an object") {
            rule[key] = value.clone();
        }
        let fields = rule.as_object_mut().expect("an object");
        fields.retain(|_, value| !value.is_null());
        rules(rule)
    };
    let cidr = "spec.rules[1].source: must be a CIDR without host bits, for example '10.0.0.0/8'";
    let mut cases = vec![
        case(
            "rule uses one IP family",
            &base,
            &[rule(json!({ "source": "fd00::/8", "destination": "fd00::/8" }))],
            &[rule(json!({ "destination": "fd00::/8" }))],
            &[
                "spec.rules[1].destination: `source` and `destination` must be of the same IP family",
            ],
        ),
        case(
            "destination ports require TCP or UDP",
            &base,
            &[rule(json!({ "protocol": "UDP", "destinationPorts": ["16384-32767"] }))],
            &[rule(json!({ "protocol": "OSPF", "destinationPorts": ["16384-32767"] }))],
            &[
                "spec.rules[1].destinationPorts: `destinationPorts` may be set only when `protocol` is 'TCP' or 'UDP'",
            ],
        ),
        case(
            "source ports require TCP or UDP",
            &base,
            &[rule(json!({ "protocol": "TCP", "sourcePorts": ["22"] }))],
            &[rule(json!({ "sourcePorts": ["22"] }))],
            &[
                "spec.rules[1].sourcePorts: `sourcePorts` may be set only when `protocol` is 'TCP' or 'UDP'",
            ],
        ),
        case(
            "at least one Permit rule",
            &base,
            &[],
            &[(
                "/spec/rules",
                json!([{ "name": "a", "action": "Deny", "source": "10.0.0.0/8", "destination": "10.0.0.0/8" }]),
            )],
            &["spec.rules: must contain at least one rule with `action` 'Permit'"],
        ),
        case(
            "unique rule names",
            &base,
            &[rule(json!({}))],
            &[rule(json!({ "name": "all" }))],
            &["spec.rules: rule names must be unique"],
        ),
        case(
            "protocolNumber requires protocol Any",
            &base,
            &[rule(json!({ "protocolNumber": 112 }))],
            &[rule(json!({ "protocol": "TCP", "protocolNumber": 112 }))],
            &[
                "spec.rules[1].protocolNumber: `protocolNumber` may be set only when `protocol` is 'Any'",
            ],
        ),
        case(
            "ICMP version matches IP family",
            &base,
            &[rule(
                json!({ "protocol": "ICMPv6", "source": "fd00::/8", "destination": "fd00::/8" }),
            )],
            &[rule(json!({ "protocol": "ICMPv6" }))],
            &["spec.rules[1].protocol: `protocol` must be 'ICMP' for IPv4 and 'ICMPv6' for IPv6"],
        ),
        case(
            "between excludes source and destination",
            &base,
            &[rule(
                json!({ "action": "Permit", "between": "Members", "source": null, "destination": null }),
            )],
            &[rule(json!({ "action": "Permit", "between": "Members" }))],
            &["spec.rules[1]: either `source` and `destination`, or `between` must be set"],
        ),
        case(
            "rule name is a DNS label",
            &base,
            &[rule(json!({ "name": "rtp-2" }))],
            &[rule(json!({ "name": "RTP" }))],
            &[
                "spec.rules[1].name: must contain only lower-case letters, digits and '-', and start and end with a letter or digit",
            ],
        ),
    ];
    for rejected in ["10.0.0.1/8", "10.0.0.0", "10.0.0.0/33", "any"] {
        cases.push(case(
            "CIDR without host bits",
            &base,
            &[rule(json!({ "source": "10.1.0.0/16" }))],
            &[rule(json!({ "source": rejected }))],
            &[],
        ));
    }
    for case in &mut cases {
        if case.rule == "CIDR without host bits" {
            assert_eq!(validate_create(&case.rejected), [cidr], "should reject {}", case.rejected);
            case.rejected = case.accepted.clone();
        }
    }
    run(cases);
}

#[test]
fn ports_are_numbers_or_ascending_ranges() {
    let ports = |text: &str| {
        with_field(
            &security_association(),
            "/spec/rules",
            json!([{ "name": "a", "action": "Permit", "source": "10.0.0.0/8", "destination": "10.0.0.0/8", "protocol": "TCP", "destinationPorts": [text] }]),
        )
    };
    for accepted in ["0", "22", "0-65535", "80-80"] {
        assert_eq!(
            validate_create(&ports(accepted)),
            Vec::<String>::new(),
            "should accept {accepted}"
        );
    }
    for rejected in ["65536", "80-79", "http", "1-2-3", "-1", "1-70000"] {
        assert_eq!(
            validate_create(&ports(rejected)),
            [
                "spec.rules[0].destinationPorts[0]: must be a port or an ascending range of ports in 0-65535, for example '22' or '16384-32767'"
            ],
            "should reject {rejected}"
        );
    }
}

#[test]
fn only_ciphers_that_authenticate_are_accepted() {
    let cipher = |name: &str| {
        with_field(&security_association(), "/spec/transform", json!({ "encryption": name }))
    };
    for accepted in ["AES256GCM", "AES128GCM", "ChaCha20Poly1305", "AES256CBC-SHA1"] {
        assert_eq!(
            validate_create(&cipher(accepted)),
            Vec::<String>::new(),
            "should accept {accepted}"
        );
    }
    for rejected in ["AES256CBC", "AES192CBC", "AES128CBC"] {
        assert_eq!(
            validate_create(&cipher(rejected)),
            [
                "spec.transform.encryption: may not be a CBC cipher; must be 'AES256GCM', 'AES128GCM' or 'ChaCha20Poly1305', which are AEAD ciphers; GDOI-only groups may use CBC with an explicit HMAC, such as 'AES256CBC-SHA256'"
            ],
            "should reject {rejected}"
        );
    }
}

#[test]
fn pair_keys_need_aes_256_gcm_between_members() {
    let between_members = json!([{ "name": "all", "action": "Permit", "between": "Members" }]);
    let rules = || ("/spec/rules", between_members.clone());
    let pairs =
        |cipher: &str| ("/spec/transform", json!({ "keying": "Pairs", "encryption": cipher }));
    let base = security_association();
    run(vec![
        case(
            "pair keys need AES256GCM",
            &base,
            &[rules(), pairs("AES256GCM")],
            &[rules(), pairs("AES128GCM")],
            &["spec.transform.encryption: must be 'AES256GCM' if `keying` is 'Pairs'"],
        ),
        case(
            "pair keys need the roster",
            &base,
            &[rules(), pairs("AES256GCM")],
            &[pairs("AES256GCM")],
            &[
                "spec.rules: `keying` 'Pairs' needs `between: Members` in every Permit rule; move rules for networks and multicast to another SecurityAssociation",
            ],
        ),
    ]);
}

#[test]
fn anti_replay_window_must_match_mode() {
    let base = security_association();
    run(vec![
        case(
            "windowSeconds requires TimeBased",
            &base,
            &[("/spec/antiReplay", json!({ "mode": "TimeBased", "windowSeconds": 5 }))],
            &[("/spec/antiReplay", json!({ "mode": "Counter", "windowSeconds": 5 }))],
            &[
                "spec.antiReplay.windowSeconds: `windowSeconds` may be set only when `mode` is 'TimeBased'",
            ],
        ),
        case(
            "windowMilliseconds requires TimeBased",
            &base,
            &[("/spec/antiReplay", json!({ "windowMilliseconds": 1500 }))],
            &[("/spec/antiReplay", json!({ "mode": "Disabled", "windowMilliseconds": 1500 }))],
            &[
                "spec.antiReplay.windowMilliseconds: `windowMilliseconds` may be set only when `mode` is 'TimeBased'",
            ],
        ),
        case(
            "only one window field",
            &base,
            &[("/spec/antiReplay", json!({ "mode": "Counter" }))],
            &[("/spec/antiReplay", json!({ "windowSeconds": 5, "windowMilliseconds": 1500 }))],
            &[
                "spec.antiReplay.windowMilliseconds: only one of `windowSeconds` and `windowMilliseconds` may be set",
            ],
        ),
    ]);
}
