//! Reference pages for `gm.yaml`, `keyserver.yaml` and the admin API, from the JSON Schemas of their
//! types.

use crds::admin::{error::ErrorBody, path, request, status};
use crds::key_server_config::KeyServerConfig;
use crds::member_config::MemberConfig;
use crds::policy::GroupPolicy;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::Value;

const HEADER: &str =
    "<!-- Generated from the types in crds/src by `cargo xtask generate`. Do not edit. -->\n\n";

pub(crate) fn pages() -> [(&'static str, String); 3] {
    [
        ("gm-yaml.md", file_page::<MemberConfig>("gm.yaml", "gm-sidecar")),
        ("keyserver-yaml.md", file_page::<KeyServerConfig>("keyserver.yaml", "keyserver")),
        ("admin-api.md", api_page()),
    ]
}

fn file_page<T: JsonSchema>(file: &str, program: &str) -> String {
    let mut generator = SchemaGenerator::default();
    let root = T::json_schema(&mut generator);
    format!(
        "{HEADER}# {file}\n\n[`site init`](../how-to/key-servers.md) writes this file, and `{program} check --config {file}` validates it. \
         Unknown fields are errors.\n\n{}{}",
        render_type(root.as_value()),
        render_definitions(&generator)
    )
}

fn api_page() -> String {
    let mut generator = SchemaGenerator::default();
    let mut page = format!(
        "{HEADER}# Admin API\n\nKey servers serve JSON over HTTPS at `admin.listen`, and require a [client certificate](../how-to/administrators.md). \
         Every key server responds to `GET` from its own state. Other methods need an administrator's certificate and, except for `/v1/recover`, \
         the primary. A successful response has status 200. Any other contains an {}.\n\n| Request | Body | Response | Purpose |\n|---|---|---|---|\n",
        type_name(generator.subschema_for::<ErrorBody>().as_value())
    );
    macro_rules! routes {
        ($($method:ident $path:expr, $request:ty => $response:ty, $purpose:literal;)*) => {$(
            let request = type_name(generator.subschema_for::<$request>().as_value());
            let response = type_name(generator.subschema_for::<$response>().as_value());
            page += &format!("| `{} {}` | {request} | {response} | {} |\n", stringify!($method), $path, $purpose);
        )*};
    }
    let group = "GROUP";
    routes! {
        GET path::STATUS, () => status::ServerStatus, "Show this key server, its peers and its groups";
        POST path::STEP_DOWN, () => (), "Make another key server the primary";
        POST path::RECOVER, request::RecoverWithEvictions => (), "Recover the cluster from this key server";
        DELETE path::peer("NAME"), () => (), "Remove a key server; also remove it from `initialMembers`";
        GET path::GROUPS, () => Vec<String>, "List the group names";
        PUT path::group(group), GroupPolicy => status::GroupStatus, "Create or update a group";
        GET path::group(group), () => status::GroupStatus, "Show a group";
        DELETE path::group(group), () => (), "Delete a group and its keys";
        GET path::policy(group), () => GroupPolicy, "Show the active policy";
        GET path::members(group), () => Vec<status::MemberRow>, "List the registered members";
        POST path::rekey(group), request::RekeyRequest => request::RekeyAccepted, "Rekey now";
        POST path::evict(group), request::EvictRequest => request::RekeyAccepted, "Evict a member";
        POST path::evict_together(group), request::EvictTogetherRequest => request::RekeyAccepted, "Exclude several members with one rekey";
        GET path::evicted(group), () => Vec<status::EvictedIdentity>, "List the evicted members";
        POST path::admit(group), request::AdmitRequest => (), "Let an evicted member register again";
        POST path::departed(group), request::DepartedRequest => (), "Remove terminated members without a rekey";
        POST path::signing_key_export(group), request::SigningKeyExportRequest => request::SigningKeyExport, "Export the signing key";
        POST path::signing_key_import(group), request::SigningKeyImportRequest => status::SigningKeyStatus, "Import a signing key";
        POST path::signing_key_rotation(group), request::SigningKeyRotationRequest => status::SigningKeyStatus, "Generate a new signing key";
    }
    page + &render_definitions(&generator)
}

fn render_definitions(generator: &SchemaGenerator) -> String {
    let render = |(name, schema)| format!("\n## {name}\n\n{}", render_type(schema));
    generator.definitions().iter().map(render).collect()
}

fn render_type(schema: &Value) -> String {
    let mut text = description(schema);
    if schema["properties"].is_object() {
        return text
            + "\n\n| Field | Type | Default | Meaning |\n|---|---|---|---|\n"
            + &render_fields(schema, "");
    }
    text += "\n\n| Value | Type | Default | Meaning |\n|---|---|---|---|\n";
    for variant in elements(&schema["oneOf"]).chain([schema]) {
        let names = elements(&variant["enum"]).chain([&variant["const"]]).filter_map(Value::as_str);
        text.extend(names.map(|name| format!("| `{name}` | | | {} |\n", description(variant))));
        for (name, content) in variant["properties"].as_object().into_iter().flatten() {
            text += &format!("| `{name}` | object | | {} |\n", description(variant));
            text += &render_fields(content, &format!("{name}."));
        }
    }
    text
}

fn render_fields(schema: &Value, prefix: &str) -> String {
    let fields = schema["properties"].as_object().into_iter().flatten();
    let render = |(name, field): (&String, &Value)| {
        let default = match &field["default"] {
            _ if elements(&schema["required"]).any(|it| it == name) => "required".to_owned(),
            Value::Null | Value::Object(_) => String::new(),
            default => format!("`{default}`"),
        };
        format!(
            "| `{prefix}{name}` | {} | {default} | {} |\n",
            type_name(field),
            description(field)
        )
    };
    fields.map(render).collect()
}

fn type_name(schema: &Value) -> String {
    // An optional value is a union with `null`, which comes last.
    let schema = elements(&schema["anyOf"]).next().unwrap_or(schema);
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|it| it.rsplit_once('/')) {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    match elements(&schema["type"]).next().unwrap_or(&schema["type"]).as_str() {
        Some("array") if schema["prefixItems"].is_array() => "pair".to_owned(),
        Some("array") => format!("list of {}", type_name(&schema["items"])),
        Some("null") => String::new(),
        other => other.unwrap_or("object").to_owned(),
    }
}

/// Returns the documentation on one line, with rustdoc's links reduced to their text.
fn description(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    text.split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .replace("[`", "`")
        .replace("`]", "`")
        .replace('|', "\\|")
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
