//! Minimal valid objects and validation helpers for the tests.

#![allow(dead_code, unreachable_pub, reason = "each test binary uses only some of the helpers")]

mod api_server;

use crds::Kind;
use crds::check::{self, Violation};
use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use serde_json::{Value, json};

/// Returns a minimal GetVpnGroup with its own key servers.
pub fn group() -> Value {
    json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "kind": "GetVpnGroup",
        "metadata": { "name": "voice" },
        "spec": { "groupID": 1, "keyServers": {} },
    })
}

/// Returns a minimal SecurityAssociation.
pub fn security_association() -> Value {
    json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "kind": "SecurityAssociation",
        "metadata": { "name": "rtp" },
        "spec": {
            "groupRef": { "name": "voice" },
            "order": 100,
            "rules": [{ "name": "all", "action": "Permit", "source": "10.0.0.0/8", "destination": "10.0.0.0/8" }],
        },
    })
}

/// Returns a minimal GroupMember.
pub fn member() -> Value {
    json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "kind": "GroupMember",
        "metadata": { "name": "branch" },
        "spec": { "groupRef": { "name": "voice" } },
    })
}

/// Returns a copy of `object` with `value` set at the JSON pointer. A `null` value removes the
/// field.
pub fn with_field(object: &Value, pointer: &str, value: Value) -> Value {
    let mut changed = object.clone();
    let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
    let parent = changed
        .pointer_mut(parent)
        .and_then(Value::as_object_mut)
        .expect("the parent is an object");
    if value.is_null() {
        parent.remove(key);
    } else {
        parent.insert(key.to_owned(), value);
    }
    changed
}

/// Validates a new object and returns the error messages. Asserts that schema validation and typed
/// validation agree.
pub fn validate_create(object: &Value) -> Vec<String> {
    let by_schema = error_messages(check::create(kind(object), object));
    assert_validators_agree(object, None, &by_schema);
    by_schema
}

/// Validates an update and returns the error messages. Asserts that schema validation and typed
/// validation agree.
pub fn validate_update(object: &Value, old: &Value) -> Vec<String> {
    let by_schema = error_messages(check::update(kind(object), object, old));
    assert_validators_agree(object, Some(old), &by_schema);
    by_schema
}

fn kind(object: &Value) -> Kind {
    Kind::from_name(object["kind"].as_str().expect("a kind")).expect("our kind")
}

fn error_messages(result: Result<(), Vec<Violation>>) -> Vec<String> {
    result.err().into_iter().flatten().map(|violation| violation.to_string()).collect()
}

/// Asserts that schema validation and typed validation report the same errors. An object that
/// cannot be deserialized only has to fail schema validation.
///
/// If `GETVPN_KUBECONFIG` is set, compares with that API server instead of typed validation.
fn assert_validators_agree(object: &Value, old: Option<&Value>, by_schema: &[String]) {
    if let Some(path) = std::env::var_os("GETVPN_KUBECONFIG") {
        api_server::assert_same_errors(path.as_ref(), object, old, by_schema);
    } else if let Some(by_type) = validate_typed(object, old) {
        assert_eq!(by_schema, by_type, "schema validation and typed validation should agree");
    } else {
        assert!(
            !by_schema.is_empty(),
            "the schema should reject an object that cannot be deserialized"
        );
    }
}

fn validate_typed(object: &Value, old: Option<&Value>) -> Option<Vec<String>> {
    macro_rules! validate_as {
        ($kind:ty) => {{
            let object: $kind = serde_json::from_value(object.clone()).ok()?;
            match old {
                None => object.validate_cel(),
                Some(old) => {
                    let old: $kind =
                        serde_json::from_value(old.clone()).expect("the old object is valid");
                    object.validate_cel_update(&old)
                }
            }
        }};
    }
    let result = match kind(object) {
        Kind::GetVpnGroup => validate_as!(GetVpnGroup),
        Kind::SecurityAssociation => validate_as!(SecurityAssociation),
        Kind::GroupMember => validate_as!(GroupMember),
    };
    let mut messages: Vec<_> = result
        .err()
        .into_iter()
        .flat_map(|errors| errors.into_vec())
        .map(|error| error.to_string().trim_start_matches('.').to_owned())
        .collect();
    messages.sort();
    messages.dedup();
    Some(messages)
}
