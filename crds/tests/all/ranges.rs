//! Tests of value ranges and defaults, and that every policy page of a legacy management UI maps to
//! a CRD field.

use crate::support::{group, member, security_association, with_field};
use crds::Kind;
use serde_json::{Value, json};

/// Validates a new object and returns the error messages.
fn validate(object: &Value) -> Vec<String> {
    let kind = Kind::from_name(object["kind"].as_str().expect("a kind")).expect("our kind");
    let violations = crds::check::create(kind, object).err();
    let violations = violations.into_iter().flatten();
    violations.map(|violation| violation.to_string()).collect()
}

/// Returns the validation errors of a group that has `value` at `pointer`.
fn validate_group_with(pointer: &str, value: i64) -> Vec<String> {
    let parent = pointer.rsplit_once('/').expect("a pointer").0;
    let mut object = group();
    if parent == "/spec/registration" {
        object = with_field(&object, parent, json!({}));
    }
    if parent == "/spec/keyServers/deadPeerDetection" {
        object = with_field(&object, parent, json!({}));
    }
    validate(&with_field(&object, pointer, json!(value)))
}

fn assert_range(pointer: &str, accepted: &[i64], rejected: &[i64]) {
    let field = pointer.trim_start_matches('/').replace('/', ".");
    for value in accepted {
        assert_eq!(validate_group_with(pointer, *value), Vec::<String>::new(), "{field} {value}");
    }
    for value in rejected {
        let errors = validate_group_with(pointer, *value);
        assert!(
            errors.iter().any(|message| message.starts_with(&format!("{field}: "))),
            "{field} {value}: {errors:?}"
        );
    }
}

fn schema_default(pointer: &str) -> Value {
    let mut schema = Kind::GetVpnGroup.schema();
    for part in pointer.trim_start_matches('/').split('/') {
        schema = &schema["properties"][part];
    }
    schema["default"].clone()
}

// GET VPN rows 125, 127, 128, 130
#[test]
fn unset_fields_get_defaults() {
    let read = |object: &Value, pointer: &str| {
        let kind = Kind::from_name(object["kind"].as_str().expect("a kind")).expect("our kind");
        let stored = crds::check::with_defaults(kind, object);
        stored.pointer(pointer).cloned()
    };
    let traffic = read(&group(), "/spec/traffic").expect("lifetimes");
    assert_eq!(traffic["lifetimeSeconds"], 3_600);
    assert_eq!(traffic["lifetimeKilobytes"], 4_608_000);
    let association = security_association();
    assert_eq!(
        read(&association, "/spec/transform"),
        Some(json!({ "encryption": "AES256GCM", "encapsulation": "UDP" }))
    );
    assert_eq!(read(&association, "/spec/antiReplay"), Some(json!({ "mode": "TimeBased" })));
}

// GET VPN row 53
#[test]
fn priorities_are_from_1_to_100() {
    let priorities = |priority: i64| {
        validate(&with_field(
            &group(),
            "/spec/keyServers/priorities",
            json!([{ "ordinal": 0, "priority": priority }]),
        ))
    };
    for accepted in [1, 100] {
        assert_eq!(priorities(accepted), Vec::<String>::new());
    }
    for rejected in [0, 101] {
        let errors = priorities(rejected);
        assert!(errors[0].starts_with("spec.keyServers.priorities[0].priority: "), "{errors:?}");
    }
}

// GET VPN rows 211, 212
#[test]
fn lifetimes_of_the_registration_exchange_have_their_range_and_defaults() {
    for field in ["keyServerLifetimeSeconds", "memberLifetimeSeconds"] {
        let pointer = format!("/spec/registration/{field}");
        assert_range(&pointer, &[3_600], &[0, 86_401]);
    }
    assert_range("/spec/registration/keyServerLifetimeSeconds", &[86_400], &[86_401]);
    assert_eq!(schema_default("/spec/registration/keyServerLifetimeSeconds"), json!(86_400));
}

// GET VPN row 218
#[test]
fn dead_peer_detection_periods_have_ranges_and_default() {
    let pointer = "/spec/keyServers/deadPeerDetection/retryPeriodSeconds";
    assert_range(pointer, &[2, 60], &[1, 61]);
    assert_eq!(schema_default(pointer), json!(2));
    assert_range("/spec/keyServers/deadPeerDetection/periodSeconds", &[10, 3_600], &[9, 3_601]);
}

#[test]
fn a_group_has_one_to_eight_key_servers() {
    assert_range("/spec/keyServers/replicas", &[1, 2, 3, 4, 5, 6, 7, 8], &[0, 9]);
}

// GET VPN row 20
#[test]
fn every_legacy_policy_page_maps_to_a_field() {
    let pages = [
        ("global settings", Kind::GetVpnGroup, "registration/requestLimit"),
        ("global settings", Kind::GetVpnGroup, "keyServers/deadPeerDetection"),
        ("global settings", Kind::GetVpnGroup, "identity"),
        ("IKE proposal", Kind::GetVpnGroup, "registration/proposals"),
        ("group encryption", Kind::GetVpnGroup, "rekey"),
        ("group encryption", Kind::GetVpnGroup, "traffic"),
        ("group encryption", Kind::GetVpnGroup, "direction"),
        ("security associations", Kind::SecurityAssociation, "rules"),
        ("security associations", Kind::SecurityAssociation, "transform"),
        ("pre-shared key", Kind::GetVpnGroup, "authentication/preSharedKeySecretRef"),
        ("PKI", Kind::GetVpnGroup, "authentication/certificate"),
        ("key servers", Kind::GetVpnGroup, "keyServers"),
        ("group members", Kind::GroupMember, "bypass"),
        ("group members", Kind::GroupMember, "interfaces"),
    ];
    for (page, kind, path) in pages {
        let mut schema = kind.schema()["properties"]["spec"].clone();
        for part in path.split('/') {
            schema = schema["properties"][part].clone();
        }
        assert!(schema.is_object(), "{page}: {kind} has no {path}");
    }
}

// GET VPN row 146
#[test]
fn group_member_has_interface_and_bypass_columns() {
    let manifest = crds::manifest(Kind::GroupMember);
    let columns: Vec<(String, String)> =
        manifest["spec"]["versions"][0]["additionalPrinterColumns"]
            .as_array()
            .expect("columns")
            .iter()
            .map(|column| {
                let text = |key: &str| column[key].as_str().expect("text").to_owned();
                (text("name"), text("jsonPath"))
            })
            .collect();
    // The legacy table's device column corresponds to the object name, which kubectl always prints.
    for (name, path) in [
        ("Interfaces", ".spec.interfaces"),
        ("Local-Interface", ".spec.localInterface"),
        ("Bypass", ".spec.bypass[*].name"),
    ] {
        assert!(columns.contains(&(name.to_owned(), path.to_owned())), "{columns:?}");
    }
}

#[test]
fn security_association_requires_rules() {
    let errors = validate(&with_field(&security_association(), "/spec/rules", Value::Null));
    assert_eq!(errors, ["spec.rules: is required"]);
}

// GET VPN row 16
#[test]
fn rejects_vrf_and_secondary_network_as_unknown_fields() {
    for field in ["vrf", "vrfName", "secondaryNetwork"] {
        let pointer = format!("/spec/{field}");
        let errors = validate(&with_field(&member(), &pointer, json!("branch")));
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert!(errors[0].starts_with(&format!("spec.{field}: unknown field")), "{errors:?}");
    }
}

// GET VPN row 73
#[test]
fn rejects_member_keepalive_as_unknown_field() {
    let fields = ["keepalive", "deadPeerDetection", "memberKeepaliveSeconds"];
    for object in [group(), member()] {
        for field in fields {
            let errors = validate(&with_field(&object, &format!("/spec/{field}"), json!({})));
            assert_eq!(errors.len(), 1, "{errors:?}");
            let expected = format!("spec.{field}: unknown field");
            assert!(errors[0].starts_with(&expected), "{errors:?}");
        }
    }
    let errors =
        validate(&with_field(&group(), "/spec/registration", json!({ "keepaliveSeconds": 10 })));
    assert!(
        errors[0].starts_with("spec.registration.keepaliveSeconds: unknown field"),
        "{errors:?}"
    );
}
