//! Checks that the generated reference pages and CRDs still contain every name that an earlier
//! release had.

use std::fs;
use std::path::{Path, PathBuf};

use e2e::compatibility::Interface;
use serde_json::Value;

/// Reference pages, each with the kind of name that the first column of its tables lists.
const REFERENCE_PAGES: [(&str, &str); 7] = [
    ("helm-values.md", "chart value"),
    ("metrics.md", "metric"),
    ("messages.md", "message code"),
    ("cli-gm-sidecar.md", "option"),
    ("cli-keyserver.md", "option"),
    ("cli-kubectl-getvpn.md", "option"),
    ("cli-operator.md", "option"),
];

/// Returns the root of this repository, or of the release sources in `GETVPN_RELEASE_SOURCES` when
/// a release is being recorded.
fn source_root() -> PathBuf {
    std::env::var_os("GETVPN_RELEASE_SOURCES")
        .map_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), PathBuf::from)
}

/// Adds the names in the first column of a page's tables to `interface`. An option is prefixed with
/// its command.
fn add_names(interface: &mut Interface, kind: &str, page: &str) {
    let mut prefix = String::new();
    let mut global = Vec::new();
    for line in page.lines() {
        if kind == "option" && line.starts_with('#') && line.ends_with('`') {
            let command = line.trim_matches(['#', ' ', '`']);
            interface.add(format!("command {command}"));
            prefix = format!("{command}: ");
            for name in &global {
                interface.add(format!("{prefix}{kind} {name}"));
            }
        }
        let Some((cell, _)) = line.strip_prefix("| `").and_then(|row| row.split_once('`')) else {
            continue;
        };
        // Placeholders such as `<FILE>` are not names.
        for name in cell.split([' ', ',']).filter(|word| kind != "option" || word.starts_with('-'))
        {
            interface.add(format!("{prefix}{kind} {name}"));
            // The plugin's own options apply to all its commands.
            global.extend((prefix == "kubectl-getvpn: ").then_some(name));
        }
    }
}

fn add_fields(interface: &mut Interface, path: &str, schema: &Value) {
    if let Some(kind) = schema["type"].as_str() {
        interface.add(format!("{path}: {kind}"));
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        add_fields(interface, &format!("{path}.{name}"), field);
    }
    for value in schema["enum"].as_array().into_iter().flatten() {
        interface.add(format!("{path}: may be {value}"));
    }
    if let Some(items) = schema.get("items") {
        add_fields(interface, &format!("{path}[]"), items);
    }
}

#[test]
fn no_chart_value_field_option_metric_or_message_code_of_a_release_is_removed() {
    let mut interface = Interface::default();
    for (page, kind) in REFERENCE_PAGES {
        let text = fs::read_to_string(source_root().join("docs/reference").join(page)).expect(page);
        add_names(&mut interface, kind, &text);
    }
    for file in fs::read_dir(source_root().join("crds/generated")).expect("definitions") {
        let text = fs::read_to_string(file.expect("an entry").path()).expect("a definition");
        let definition: Value = serde_saphyr::from_str(&text).expect("YAML");
        let kind = definition["spec"]["names"]["kind"].as_str().expect("a kind");
        let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        add_fields(&mut interface, kind, schema);
    }
    interface.check("reference.txt").unwrap_or_else(|error| panic!("{error:#}"));
}
