//! Structural schema validation: types, required and unknown fields, bounds and list uniqueness.
//!
//! This module supports only the JSON Schema keywords that getvpn's CRDs use. The tests in
//! `tests/all/schema.rs` fail if a CRD uses an unsupported keyword.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{Violation, json_array_strings};

/// Known `metadata` fields, whether set by users or by the API server.
const METADATA_FIELDS: [&str; 14] = [
    "annotations",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "labels",
    "managedFields",
    "name",
    "namespace",
    "ownerReferences",
    "resourceVersion",
    "uid",
];

/// Validates the structure of `object` against `schema` and returns all violations.
pub(super) fn find_violations(schema: &Value, object: &Value) -> Vec<Violation> {
    let mut validator = StructureValidator(Vec::new());
    validator.check_value(schema, object, "");
    validator.check_metadata(object.get("metadata"));
    validator.0
}

struct StructureValidator(Vec<Violation>);

impl StructureValidator {
    fn add_violation(&mut self, field: &str, message: impl Into<String>) {
        self.0.push(Violation { field: field.to_owned(), message: message.into() });
    }

    fn check_metadata(&mut self, metadata: Option<&Value>) {
        let Some(metadata) = metadata.and_then(Value::as_object) else {
            self.add_violation("metadata", "is required");
            return;
        };
        match metadata.get("name").and_then(Value::as_str) {
            Some("") | None => self.add_violation("metadata.name", "is required"),
            Some(_) => {}
        }
        for (key, value) in metadata {
            let field = format!("metadata.{key}");
            if !METADATA_FIELDS.contains(&key.as_str()) {
                self.add_violation(&field, unknown_field_message(METADATA_FIELDS.into_iter(), key));
            } else if matches!(key.as_str(), "annotations" | "labels") {
                self.check_string_map(&field, value);
            } else if matches!(key.as_str(), "name" | "namespace") && !value.is_string() {
                self.add_violation(
                    &field,
                    format!("must be a string, not {}", describe_type(value)),
                );
            }
        }
    }

    fn check_string_map(&mut self, field: &str, value: &Value) {
        let Some(map) = value.as_object() else {
            self.add_violation(field, format!("must be an object, not {}", describe_type(value)));
            return;
        };
        for (key, value) in map {
            if !value.is_string() {
                self.add_violation(
                    &format!("{field}[{key}]"),
                    format!("must be a string, not {}; put it in quotes", describe_type(value)),
                );
            }
        }
    }

    fn check_value(&mut self, schema: &Value, value: &Value, field: &str) {
        let expected_type = schema["type"].as_str();
        let must_be = |kind: &str| format!("must be {kind}, not {}", describe_type(value));
        match (expected_type, value) {
            (Some("object"), Value::Object(object)) => self.check_object(schema, object, field),
            (Some("object"), _) => self.add_violation(field, must_be("an object")),
            (Some("array"), Value::Array(items)) => self.check_list(schema, items, field),
            (Some("array"), _) => self.add_violation(field, must_be("a list")),
            (Some("string"), Value::String(text)) => self.check_string(schema, text, field),
            (Some("string"), _) => self.add_violation(field, must_be("a string")),
            (Some("integer"), _) => match value.as_i64() {
                Some(number) => self.check_integer(schema, number, field),
                None => self.add_violation(field, must_be("an integer")),
            },
            _ => {}
        }
        if let Some(allowed) = schema.get("enum").and_then(Value::as_array)
            && expected_type == Some(json_type(value))
            && !allowed.contains(value)
        {
            let allowed = allowed.iter().map(quote_if_string).collect::<Vec<_>>().join(", ");
            let message =
                format!("{} is not supported; must be one of {allowed}", quote_if_string(value));
            self.add_violation(field, message);
        }
    }

    fn check_object(&mut self, schema: &Value, object: &Map<String, Value>, field: &str) {
        let join = |key: &str| {
            if field.is_empty() { key.to_owned() } else { format!("{field}.{key}") }
        };
        for missing in
            json_array_strings(&schema["required"]).filter(|key| !object.contains_key(*key))
        {
            self.add_violation(&join(missing), "is required");
        }
        if let Some(maximum) = schema.get("maxProperties").and_then(Value::as_u64)
            && object.len() as u64 > maximum
        {
            self.add_violation(field, format!("must have no more than {maximum} entries"));
        }
        let properties = schema.get("properties").and_then(Value::as_object);
        let additional = schema.get("additionalProperties");
        // Allow unknown fields in `metadata` here, because `check_metadata` validates them.
        let allows_unknown = field == "metadata" || (properties.is_none() && additional.is_none());
        for (key, value) in object {
            if let Some(schema) = properties.and_then(|properties| properties.get(key)) {
                self.check_value(schema, value, &join(key));
            } else if let Some(schema) = additional {
                self.check_value(schema, value, &format!("{field}[{key}]"));
            } else if !allows_unknown {
                let known = properties.into_iter().flat_map(Map::keys).map(String::as_str);
                self.add_violation(&join(key), unknown_field_message(known, key));
            }
        }
    }

    fn check_list(&mut self, schema: &Value, items: &[Value], field: &str) {
        let count = items.len() as u64;
        if let Some(minimum) = schema.get("minItems").and_then(Value::as_u64)
            && count < minimum
        {
            self.add_violation(field, format!("must have at least {minimum} items"));
        }
        if let Some(maximum) = schema.get("maxItems").and_then(Value::as_u64)
            && count > maximum
        {
            self.add_violation(field, format!("must have no more than {maximum} items"));
        }
        let list_type = schema.get("x-kubernetes-list-type").and_then(Value::as_str);
        let mut seen = BTreeSet::new();
        for (index, item) in items.iter().enumerate() {
            let item_path = format!("{field}[{index}]");
            if let Some(schema) = schema.get("items") {
                self.check_value(schema, item, &item_path);
            }
            let identity = match list_type {
                Some("set") => item.to_string(),
                Some("map") => json_array_strings(&schema["x-kubernetes-list-map-keys"])
                    .map(|key| item[key].to_string())
                    .collect(),
                _ => continue,
            };
            if !seen.insert(identity) {
                self.add_violation(&item_path, "is in the list twice");
            }
        }
    }

    fn check_string(&mut self, schema: &Value, text: &str, field: &str) {
        let length = text.chars().count() as u64;
        if let Some(minimum) = schema.get("minLength").and_then(Value::as_u64)
            && length < minimum
        {
            self.add_violation(field, format!("must be at least {minimum} characters long"));
        }
        if let Some(maximum) = schema.get("maxLength").and_then(Value::as_u64)
            && length > maximum
        {
            self.add_violation(field, format!("must be no more than {maximum} characters long"));
        }
    }

    fn check_integer(&mut self, schema: &Value, number: i64, field: &str) {
        let minimum = schema.get("minimum").and_then(Value::as_i64);
        let maximum = schema.get("maximum").and_then(Value::as_i64);
        if minimum.is_some_and(|minimum| number < minimum)
            || maximum.is_some_and(|maximum| number > maximum)
        {
            let range = match (minimum, maximum) {
                (Some(minimum), Some(maximum)) => format!("between {minimum} and {maximum}"),
                (Some(minimum), None) => format!("greater than or equal to {minimum}"),
                (None, Some(maximum)) => format!("less than or equal to {maximum}"),
                (None, None) => return,
            };
            self.add_violation(field, format!("must be {range}, not {number}"));
        }
    }
}

/// Returns the error message for an unknown field, suggesting the most similar known field.
fn unknown_field_message<'a>(known: impl Iterator<Item = &'a str>, key: &str) -> String {
    let distance = |name: &str| strsim::levenshtein(&name.to_lowercase(), &key.to_lowercase());
    let nearest = known.map(|name| (distance(name), name)).min();
    match nearest {
        Some((distance, name)) if distance <= 1 + key.len() / 4 => {
            format!("unknown field; did you mean `{name}`?")
        }
        _ => "unknown field".to_owned(),
    }
}

fn quote_if_string(value: &Value) -> String {
    match value.as_str() {
        Some(text) => format!("'{text}'"),
        None => value.to_string(),
    }
}

/// Returns the JSON Schema type name of `value`.
fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn is_whole_number(number: &serde_json::Number) -> bool {
    number.as_f64().is_some_and(|number| number.fract() == 0.0)
}

/// Describes the type of `value` for error messages.
fn describe_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "nothing",
        Value::Bool(_) => "a boolean",
        Value::Number(number) if number.is_f64() && is_whole_number(number) => {
            "a number that begins with 0 (kubectl reads it as octal)"
        }
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
