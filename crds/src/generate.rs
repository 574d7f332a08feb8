//! Generation of CRD manifests from the Rust types.
//!
//! This module post-processes the output of the derive macro. It converts bounds such as `1.0` to
//! integers and removes `nullable` from optional fields. It gives `status` a default that means
//! "not reconciled yet". It also sorts keys, so that the output is deterministic.

use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::kind::Kind;
use crate::v1alpha1::NEVER_OBSERVED;
use crate::{GROUP, VERSION};

/// First lines of every generated file.
const GENERATED_FILE_HEADER: &str = "# Generated from the types in crds/src by `cargo run -p crds -F resources --example generate`. Do not edit.\n";

/// Returns the file name and YAML of every CRD.
///
/// # Panics
/// If a derived CRD is malformed, which the tests rule out.
#[must_use]
pub fn generate() -> Vec<(String, String)> {
    Kind::ALL
        .into_iter()
        .map(|kind| {
            let manifest = manifest(kind);
            let name = manifest["metadata"]["name"].as_str();
            let name = name.expect("a derived CRD has a name");
            let yaml =
                serde_saphyr::to_string(&manifest).expect("a JSON value can be written as YAML");
            (format!("{name}.yaml"), format!("{GENERATED_FILE_HEADER}{yaml}"))
        })
        .collect()
}

/// Returns the CRD for `kind` as JSON.
///
/// # Panics
/// If the derived CRD is malformed, which the tests rule out.
#[must_use]
pub fn manifest(kind: Kind) -> Value {
    let mut manifest = serde_json::to_value(kind.derived_crd()).expect("a CRD serializes to JSON");
    normalize_schema(&mut manifest);
    add_standard_fields(&mut openapi_schema_mut(&mut manifest)["properties"], kind);
    manifest.sort_all_objects();
    manifest
}

impl Kind {
    /// Returns the OpenAPI schema from this kind's CRD.
    #[must_use]
    pub fn schema(self) -> &'static Value {
        static SCHEMAS: LazyLock<[Value; 3]> =
            LazyLock::new(|| Kind::ALL.map(|kind| openapi_schema_mut(&mut manifest(kind)).take()));
        &SCHEMAS[self as usize]
    }
}

fn openapi_schema_mut(manifest: &mut Value) -> &mut Value {
    manifest
        .pointer_mut("/spec/versions/0/schema/openAPIV3Schema")
        .expect("a derived CRD has one version with a schema")
}

/// Adds schemas and descriptions for the standard top-level fields. Also makes
/// `status.observedGeneration` default to `NEVER_OBSERVED`.
fn add_standard_fields(properties: &mut Value, kind: Kind) {
    let string_schema =
        |description| json!({ "type": "string", "description": description, "maxLength": 256 });
    let version = format!("API version of this object: `{GROUP}/{VERSION}`.");
    properties["apiVersion"] = string_schema(version);
    properties["kind"] = string_schema(format!("`{kind}`."));
    // Some CEL rules validate `metadata.name` and use it as their `fieldPath`. The schema must
    // therefore declare that field.
    //
    // The API server rejects CEL rules on a name of unbounded length. `maxLength` is set only to
    // pass that check. The CEL rules enforce the real, shorter limits. `generateName` is declared
    // because the API server otherwise ignores `maxLength`.
    let name = json!({ "type": "string", "maxLength": 253 });
    properties["metadata"] =
        json!({ "type": "object", "properties": { "generateName": name, "name": name } });
    properties["spec"]["description"] = json!("Desired state.");
    let status = &mut properties["status"];
    remove_defaults(status);
    status["description"] = json!("Observed state. Written only by the operator.");
    status["default"] = json!({ "observedGeneration": NEVER_OBSERVED });
}

/// Recursively removes defaults from a schema. A status field then stays absent, rather than zero,
/// until the operator sets it.
fn remove_defaults(value: &mut Value) {
    match value {
        Value::Object(object) => {
            object.remove("default");
            object.values_mut().for_each(remove_defaults);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_defaults),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Recursively normalizes a JSON schema. Converts numbers such as `1.0` to integers, and removes
/// the `nullable` and `title` keywords.
fn normalize_schema(value: &mut Value) {
    match value {
        Value::Object(object) => {
            if object.get("type").is_some_and(Value::is_string) || object.contains_key("anyOf") {
                object.remove("nullable");
                object.remove("title");
            }
            object.values_mut().for_each(normalize_schema);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_schema),
        Value::Number(number) => {
            if let Some(integer) =
                number.as_f64().filter(|_| number.is_f64()).and_then(to_exact_integer)
            {
                *value = json!(integer);
            }
        }
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

/// Converts `float` to an integer if the conversion is exact.
pub(crate) fn to_exact_integer(float: f64) -> Option<i64> {
    const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
    #[allow(clippy::cast_possible_truncation, reason = "the value is an integer within range")]
    (float.fract() == 0.0 && float.abs() <= MAX_EXACT_INTEGER).then_some(float as i64)
}
