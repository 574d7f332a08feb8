//! Tests of every CEL rule, each with an accepted object, a rejected object and the exact error
//! messages.
//!
//! Each object is validated both against the CRD schema and by the typed `validate_cel` and
//! `validate_cel_update` that the operator uses. The results must agree. With
//! `cargo xtask test --only cluster`, a real API server replaces the typed validation.

mod access;
mod group;
mod key_servers;
mod member;
mod names;
mod security_association;
#[path = "../support/mod.rs"]
mod support;

use serde_json::Value;
use support::{validate_create, validate_update, with_field};

/// A test case for one CEL rule: a valid object, an invalid object and the expected errors.
pub(crate) struct Case {
    pub(crate) rule: &'static str,
    pub(crate) accepted: Value,
    pub(crate) rejected: Value,
    expected_errors: &'static [&'static str],
}

/// Builds a test case by patching `base` at the given JSON pointers.
pub(crate) fn case(
    rule: &'static str,
    base: &Value,
    accepted: &[(&str, Value)],
    rejected: &[(&str, Value)],
    expected_errors: &'static [&'static str],
) -> Case {
    let apply = |changes: &[(&str, Value)]| {
        changes.iter().fold(base.clone(), |object, (pointer, value)| {
            with_field(&object, pointer, value.clone())
        })
    };
    Case { rule, accepted: apply(accepted), rejected: apply(rejected), expected_errors }
}

pub(crate) fn run(cases: Vec<Case>) {
    for case in cases {
        assert_eq!(
            validate_create(&case.accepted),
            Vec::<String>::new(),
            "{}: should accept {}",
            case.rule,
            case.accepted
        );
        assert_eq!(
            validate_create(&case.rejected),
            case.expected_errors,
            "{}: should reject {}",
            case.rule,
            case.rejected
        );
    }
}

/// Tests a transition rule by validating updates from `old` to `accepted` and to `rejected`.
pub(crate) fn run_update(
    rule: &str,
    old: &Value,
    accepted: &Value,
    rejected: &Value,
    expected_errors: &[&str],
) {
    assert_eq!(
        validate_update(accepted, old),
        Vec::<String>::new(),
        "{rule}: should accept {accepted}"
    );
    assert_eq!(validate_update(rejected, old), expected_errors, "{rule}: should reject {rejected}");
}
