//! Offline validation of custom resources: structural schema, bounds, defaults and CEL rules.
//!
//! This module uses the same CRD schema as the API server. An object that is valid here is also
//! valid in a cluster.

mod structure;

use std::fmt;
use std::sync::OnceLock;

use kube::core::cel::{CompiledSchema, Validator, apply_defaults, compile_schema};
use serde_json::Value;

use crate::kind::Kind;

/// A single validation error in an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// Path of the invalid field, such as `spec.rules[0].source`; empty if the error concerns the
    /// whole object.
    pub field: String,
    /// Error text, such as `is required`. Displayed after the field path.
    pub message: String,
}

constructors! {
    Violation(field: impl Into<String>, message: impl Into<String>) {}
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.field.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.field, self.message)
        }
    }
}

/// Returns a copy of `object` with the schema's defaults applied.
#[must_use]
pub fn with_defaults(kind: Kind, object: &Value) -> Value {
    apply_defaults(kind.schema(), object)
}

/// Validates a new object.
///
/// # Errors
/// Returns all schema violations. If the object matches the schema, returns all CEL rule
/// violations.
pub fn create(kind: Kind, object: &Value) -> Result<(), Vec<Violation>> {
    validate_object(kind, object, None)
}

/// Validates an update from `old` to `object`.
///
/// # Errors
/// The same violations as [`create`], plus changes to immutable fields.
pub fn update(kind: Kind, object: &Value, old: &Value) -> Result<(), Vec<Violation>> {
    validate_object(kind, object, Some(old))
}

/// Iterates over the strings in a JSON array, such as a schema's `required` list. Yields nothing if
/// the array is absent.
pub(crate) fn json_array_strings(list: &Value) -> impl Iterator<Item = &str> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_str)
}

/// Returns the schema with its CEL rules compiled. The result is cached because compiling is much
/// slower than evaluating.
fn compiled_schema(kind: Kind) -> &'static CompiledSchema {
    static SCHEMAS: [OnceLock<CompiledSchema>; Kind::ALL.len()] =
        [const { OnceLock::new() }; Kind::ALL.len()];
    SCHEMAS[kind as usize].get_or_init(|| compile_schema(kind.schema()))
}

fn validate_object(kind: Kind, object: &Value, old: Option<&Value>) -> Result<(), Vec<Violation>> {
    let mut violations = structure::find_violations(kind.schema(), object);
    if violations.is_empty()
        && let Err(errors) = Validator::new().validate_compiled(compiled_schema(kind), object, old)
    {
        violations = errors
            .into_vec()
            .into_iter()
            // Strip the leading dot from the field path. Paths start with a dot if the CEL rule is
            // at the schema root.
            .map(|error| Violation {
                field: error.field_path.trim_start_matches('.').to_owned(),
                message: error.message,
            })
            .collect();
    }
    if violations.is_empty() {
        return Ok(());
    }
    violations.sort();
    violations.dedup();
    Err(violations)
}
