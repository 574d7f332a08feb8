//! Walks the schemas, and changes each field in turn. The output must change, or a warning must
//! name the field.

use std::collections::BTreeSet;
use std::path::Path;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use kube::CustomResourceExt;
use operator_core::key_server::warnings::collect_group_warnings;
use serde_json::{Value, from_value, json};
use testbed::resources::ValidatedManifests;

use crate::cluster::gateway_config::build_config;
use crate::site::{Site, describe_ignored_fields};

/// Fields that need no warning, or whose effect these tests cannot see.
const EXPLAINED: [&str; 7] = [
    // It is only for readers.
    "group.description",
    // These have only one value.
    "member.bypass.action",
    "member.failClosed.allowClear.action",
    // Loading the files fails unless these name a group that accepts them.
    "association.groupRef.namespace",
    "member.groupRef.namespace",
    // These require `issuer: CertManager`, which the operator refuses.
    "group.authentication.certificate.issuerRef.kind",
    "group.authentication.certificate.issuerRef.name",
];

/// Specs in which each optional part occurs at least once.
const SAMPLES: [&str; 2] = ["
group:
  groupID: 1
  keyServers: {}
  identity: DistinguishedName
  authorization: {mode: Certificate, subjects: ['*'], addresses: [10.0.0.0/8]}
  rekey: {transport: Multicast, multicast: {address: 232.1.1.1}}
association:
  groupRef: {name: wan}
  order: 1
  antiReplay: {mode: TimeBased}
  rules: [{name: a, action: Permit, source: 10.0.0.0/8, destination: 11.0.0.0/8, protocol: TCP, sourcePorts: ['1'], destinationPorts: ['1']}]
member:
  groupRef: {name: wan}
  bypass: [&flow {name: a, source: 10.0.0.0/8, destination: 11.0.0.0/8, protocol: TCP, sourcePorts: ['1'], destinationPorts: ['1']}]
  failClosed: {allowClear: [*flow]}
", "
group:
  groupID: 1
  keyServers: {}
  authentication: {mode: PreSharedKey}
  authorization: {mode: PreSharedKey, hostnames: ['*']}
  registration: {gdoi: {mode: Allowed}}
  traffic: {prestagedKeys: 0}
association:
  groupRef: {name: wan}
  order: 1
  antiReplay: {mode: Disabled}
  transform: {encapsulation: ESP}
  rules: [{name: a, action: Permit, source: 10.0.0.0/8, destination: 10.0.0.0/8}]
member: {groupRef: {name: wan}, bypass: [{name: a}], failClosed: {allowClear: [{name: a}]}}
"];

pub(super) fn parse(specs: &str) -> Value {
    serde_saphyr::from_str(specs).expect("YAML")
}

pub(super) fn to_resources(specs: &Value) -> Option<ValidatedManifests> {
    Some(ValidatedManifests {
        groups: vec![GetVpnGroup::new("wan", from_value(specs["group"].clone()).ok()?)],
        security_associations: vec![SecurityAssociation::new(
            "lans",
            from_value(specs["association"].clone()).ok()?,
        )],
        members: vec![GroupMember::new("paris", from_value(specs["member"].clone()).ok()?)],
        warnings: Vec::new(),
        skipped: Vec::new(),
        sources: Default::default(),
    })
}

fn schema() -> Value {
    let spec = |crd| {
        json!(crd)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"].take()
    };
    json!({ "properties": { "group": spec(GetVpnGroup::crd()), "association": spec(SecurityAssociation::crd()), "member": spec(GroupMember::crd()) } })
}

/// Returns the smallest value that has the schema's type.
fn placeholder(schema: &Value) -> Value {
    let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    match schema["type"].as_str() {
        _ if !schema["default"].is_null() => schema["default"].clone(),
        _ if schema["enum"].is_array() => schema["enum"][0].clone(),
        _ if schema["format"] == "date-time" => json!("2030-01-01T00:00:00Z"),
        Some("object") => required.map(|it| (it, placeholder(&schema["properties"][it]))).collect(),
        Some("array") => json!([]),
        Some("integer") => json!(schema["minimum"].as_f64().unwrap_or(0.0) as i64),
        _ => json!("1"),
    }
}

/// Returns copies of `value` in which one field differs, each with that field's path.
fn vary(schema: &Value, value: &Value, path: &str) -> Vec<(String, Value)> {
    let value = if value.is_null() { placeholder(schema) } else { value.clone() };
    if let Some(fields) = schema["properties"].as_object() {
        let mut all = Vec::new();
        for (name, field) in fields {
            for (path, other) in
                vary(field, &value[name], format!("{path}.{name}").trim_start_matches('.'))
            {
                let mut copy = value.clone();
                copy[name] = other;
                all.push((path, copy));
            }
        }
        return all;
    }
    let others = match (&value, schema["enum"].as_array()) {
        (Value::Array(_), _) => {
            return vary(&schema["items"], &value[0], path)
                .into_iter()
                .map(|(path, it)| (path, json!([it])))
                .collect();
        }
        (_, Some(choices)) if choices.len() == 1 => Vec::new(),
        (_, Some(choices)) => choices.clone(),
        (Value::Bool(it), _) => vec![json!(!it)],
        (Value::Number(it), _) => vec![json!(it.as_i64().expect("an integer") + 1)],
        (Value::Object(_), _) => vec![json!({ "cpu": "1" })],
        _ if schema["format"] == "date-time" => vec![value],
        _ => ["2", "12.0.0.0/8", "232.1.1.2"].map(Value::from).into(),
    };
    others.into_iter().map(|it| (path.to_owned(), it)).collect()
}

/// Returns the fields that change no output of `run`, and that none of its warnings names.
fn find_silent_fields(
    samples: &[Value],
    run: impl Fn(&ValidatedManifests) -> (String, Vec<String>),
) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut noticed = BTreeSet::from(EXPLAINED.map(str::to_owned));
    for sample in samples {
        let (before, _) = run(&to_resources(sample).expect("a valid sample"));
        assert!(!before.contains("Err("), "{before}");
        for (path, specs) in vary(&schema(), sample, "") {
            let field = path.split_once('.').expect("a field").1;
            let names_field = |warning: &String| {
                warning.split('`').any(|it| it == field || field.starts_with(&format!("{it}.")))
            };
            if to_resources(&specs).map(|it| run(&it)).is_some_and(|(after, warnings)| {
                after != before || warnings.iter().any(names_field)
            }) {
                noticed.insert(path.clone());
            }
            all.insert(path);
        }
    }
    assert!(all.len() > 150, "{all:?}");
    &all - &noticed
}

fn build_site(resources: &ValidatedManifests) -> (String, BTreeSet<String>) {
    let mut site = Site::default();
    let mut notes = BTreeSet::new();
    super::set_key_servers(&mut site, &[10, 11]);
    let gateways = site
        .build_gateways(resources, &mut notes)
        .map(|all| all.iter().map(|it| json!(it.config)).collect::<Value>());
    (format!("{:?} {gateways:?}", resources.build_policy("wan")), notes)
}

#[test]
fn site_ignores_no_field_silently() {
    let silent = find_silent_fields(&SAMPLES.map(parse), |it| {
        (format!("{:?}", build_site(it)), describe_ignored_fields(it))
    });
    assert!(silent.is_empty(), "{silent:#?}");
}

fn read_sources(path: &Path) -> String {
    let name = path.file_stem().and_then(|it| it.to_str()).unwrap_or_default();
    match std::fs::read_dir(path) {
        _ if ["tests", "warnings"].contains(&name) => String::new(),
        Ok(entries) => entries.flatten().map(|it| read_sources(&it.path())).collect(),
        Err(_) => std::fs::read_to_string(path)
            .unwrap_or_default()
            .split("#[cfg(test)]\nmod tests {")
            .take(1)
            .collect(),
    }
}

/// The operator builds policies and configurations with the same code as a site. The other fields
/// act through controllers, so this only checks that code reads them.
fn find_fields_that_the_operator_ignores() -> BTreeSet<String> {
    let code = ["../operator", "../crds/src/v1alpha1/migration.rs"]
        .map(|it| read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(it)))
        .concat();
    let mut silent = find_silent_fields(&SAMPLES.map(parse), |it| {
        (build_site(it).0, collect_group_warnings(&it.groups[0], 0))
    });
    let read: BTreeSet<String> = code
        .split('.')
        .filter_map(|it| it.split(|it: char| !it.is_alphanumeric() && it != '_').next())
        .map(|it| it.replace('_', ""))
        .collect();
    silent.retain(|path| !path.split('.').skip(1).all(|it| read.contains(&it.to_lowercase())));
    silent
}

#[test]
fn operator_ignores_no_field_silently() {
    let silent = find_fields_that_the_operator_ignores();
    assert!(silent.is_empty(), "{silent:#?}");
}

#[test]
fn policy_fields_are_reported_with_external_key_servers() {
    let sample = parse(
        "group: {groupID: 1, externalKeyServers: {addresses: [192.0.2.1], protocol: G-IKEv2}}\nassociation: {groupRef: {name: wan}, order: 1, rules: []}\nmember: {groupRef: {name: wan}}",
    );
    let mut silent = find_silent_fields(&[sample], |it| {
        (
            format!("{:?}", build_config(&it.members[0], &it.groups[0], "wan", &[])),
            collect_group_warnings(&it.groups[0], 0),
        )
    });
    let outside_policy = find_silent_fields(&SAMPLES.map(parse), |it| {
        (format!("{:?}", it.build_policy("wan")), Vec::new())
    });
    // The schema forbids it beside `externalKeyServers`.
    silent.retain(|it| !it.starts_with("group.keyServersFrom."));
    silent.retain(|it| it.starts_with("group.") && !outside_policy.contains(it));
    assert!(silent.is_empty(), "{silent:#?}");
}
