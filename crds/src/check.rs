//! The API server's checks without an API server: the schema's structure, its bounds, its defaults and its CEL rules.
//!
//! Objects are judged against the schema of the manifest itself, so that what passes here passes in a cluster.

mod structure;

use std::fmt;
use std::sync::OnceLock;

use kube::core::cel::{CompiledSchema, Validator, apply_defaults, compile_schema};
use serde_json::Value;

use crate::kind::Kind;

/// One thing that is wrong with an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// Where, such as `spec.rules[0].source`; empty for the object as a whole.
    pub field: String,
    /// What, in words that follow the field's name.
    pub message: String,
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

/// The object with the defaults of its schema filled in.
#[must_use]
pub fn with_defaults(kind: Kind, object: &Value) -> Value {
    apply_defaults(kind.schema(), object)
}

/// Checks a new object.
///
/// # Errors
/// Everything that is wrong with it: with its structure, or if that is sound, with its meaning (the CEL rules).
pub fn create(kind: Kind, object: &Value) -> Result<(), Vec<Violation>> {
    check(kind, object, None)
}

/// Checks a changed object against what it was before.
///
/// # Errors
/// As [`create`], and changes to what cannot be changed.
pub fn update(kind: Kind, object: &Value, old: &Value) -> Result<(), Vec<Violation>> {
    check(kind, object, Some(old))
}

/// The strings of a list in a schema, such as `required`; none when there is no such list.
pub(crate) fn words(list: &Value) -> impl Iterator<Item = &str> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_str)
}

/// The schema with its CEL rules parsed: that takes much longer than to apply them, so it is done once.
fn compiled(kind: Kind) -> &'static CompiledSchema {
    static SCHEMAS: [OnceLock<CompiledSchema>; Kind::ALL.len()] =
        [const { OnceLock::new() }; Kind::ALL.len()];
    SCHEMAS[kind as usize].get_or_init(|| compile_schema(kind.schema()))
}

fn check(kind: Kind, object: &Value, old: Option<&Value>) -> Result<(), Vec<Violation>> {
    let mut violations = structure::violations(kind.schema(), object);
    if violations.is_empty()
        && let Err(errors) = Validator::new().validate_compiled(compiled(kind), object, old)
    {
        violations = errors
            .into_vec()
            .into_iter()
            // A rule on the object as a whole leaves the dot of its relative path in front.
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
