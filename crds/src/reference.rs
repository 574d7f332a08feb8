//! Generation of the CRD reference page from the field documentation.

use serde_json::Value;

use crate::check::json_array_strings;
use crate::kind::Kind;
use crate::{GROUP, VERSION};

/// Renders the CRD reference as Markdown. Lists each kind's fields alphabetically, with type,
/// bounds, default and validation rules.
#[must_use]
pub fn reference_markdown() -> String {
    let mut page = format!(
        "<!-- Generated from the types in crds/src by `cargo run -p crds -F resources --example generate`. Do \
         not edit. -->\n\n\
         # Custom resources\n\n\
         All kinds are in `{GROUP}/{VERSION}` and are namespaced. `kubectl explain` shows the same \
         descriptions.\n"
    );
    for kind in Kind::ALL {
        write_kind_section(&mut page, kind);
    }
    page
}

fn write_kind_section(page: &mut String, kind: Kind) {
    let manifest = crate::manifest(kind);
    let schema = kind.schema();
    let names = &manifest["spec"]["names"];
    page.push_str(&format!(
        "\n## {kind}\n\nShort name `{}`, category `{}`.\n{}\n",
        str_or_empty(&names["shortNames"][0]),
        str_or_empty(&names["categories"][0]),
        escaped_description(schema)
    ));
    for (part, title) in [("spec", "Spec"), ("status", "Status")] {
        page.push_str(&format!("\n### {title}\n\n"));
        page.push_str("| Field | Type | Default | Meaning |\n|---|---|---|---|\n");
        write_field_rows(page, &schema["properties"][part], part);
    }
    page.push_str("\n### Rules\n\n");
    write_cel_rules(page, schema, "");
}

/// Appends a table row for each field under `node`, recursively.
fn write_field_rows(page: &mut String, node: &Value, path: &str) {
    for (name, child) in schema_properties(node) {
        let path = format!("{path}.{name}");
        let default = match child.get("default") {
            Some(default) if !default.is_object() => format_as_inline_code(default),
            _ if json_array_strings(&node["required"]).any(|it| it == name) => {
                "required".to_owned()
            }
            _ => String::new(),
        };
        let field_type = describe_type(child);
        let meaning = escaped_description(child);
        page.push_str(&format!("| `{path}` | {field_type} | {default} | {meaning} |\n"));
        write_field_rows(page, child, &path);
        if let Some(items) = child.get("items") {
            write_field_rows(page, items, &format!("{path}[]"));
        }
    }
}

/// Describes the type and bounds of a schema node.
fn describe_type(node: &Value) -> String {
    let number = |key: &str| node.get(key).and_then(Value::as_i64);
    let up_to = |key: &str, unit: &str| {
        number(key).map_or_else(String::new, |max| format!(", at most {max} {unit}"))
    };
    if let Some(values) = node.get("enum").and_then(Value::as_array) {
        let supported = values.iter().filter(|value| !is_unsupported_enum_value(value));
        return supported.map(format_as_inline_code).collect::<Vec<_>>().join(", ");
    }
    match node.get("type").and_then(Value::as_str) {
        Some("integer") => match (number("minimum"), number("maximum")) {
            (Some(minimum), Some(maximum)) => format!("{minimum} to {maximum}"),
            _ => "integer".to_owned(),
        },
        Some("string") if node.get("format").is_some() => "time".to_owned(),
        Some("string") => format!("text{}", up_to("maxLength", "characters")),
        Some("array") => {
            let items = node.get("items").map(describe_type).unwrap_or_default();
            let items = items.split(", at most").next().unwrap_or_default();
            format!("list of {items}{}", up_to("maxItems", "items"))
        }
        Some("object") if node.get("additionalProperties").is_some() => {
            format!("map{}", up_to("maxProperties", "entries"))
        }
        _ => "object".to_owned(),
    }
}

/// Returns whether `value` is an enum value that validation always rejects.
///
/// The schema lists such values so that a CEL rule can reject them with an explanation. An unlisted
/// value would get a generic schema error.
fn is_unsupported_enum_value(value: &Value) -> bool {
    value.as_str().is_some_and(|name| name.ends_with("CBC"))
}

fn format_as_inline_code(value: &Value) -> String {
    value.as_str().map_or_else(|| format!("`{value}`"), |text| format!("`{text}`"))
}

/// Appends a list item for each CEL rule at or under `node`.
fn write_cel_rules(page: &mut String, node: &Value, path: &str) {
    let validations = node["x-kubernetes-validations"].as_array();
    for rule in validations.into_iter().flatten() {
        let field = format!("{path}{}", str_or_empty(&rule["fieldPath"]));
        let field = field.trim_start_matches('.');
        let message = str_or_empty(&rule["message"]);
        page.push_str(&format!("- `{field}`: {message}.\n"));
    }
    for (name, child) in schema_properties(node) {
        write_cel_rules(page, child, &format!("{path}.{name}"));
    }
    if let Some(items) = node.get("items") {
        write_cel_rules(page, items, &format!("{path}[]"));
    }
    if let Some(values) = node.get("additionalProperties") {
        write_cel_rules(page, values, &format!("{path}{{}}"));
    }
}

fn schema_properties(node: &Value) -> impl Iterator<Item = (&String, &Value)> {
    node["properties"].as_object().into_iter().flatten()
}

/// Returns the description of `node`, escaped for a Markdown table cell.
fn escaped_description(node: &Value) -> String {
    let description = str_or_empty(&node["description"]);
    description.replace('\n', " ").replace('|', "\\|")
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
