//! Everything in two clusters that decides what is encrypted, as a set of sentences.

use std::collections::BTreeSet;

use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::{Value, json};

use crate::links::sites::{Site, Sites};

pub(super) type Facts = BTreeSet<String>;

const KINDS: [(&str, &str, &str); 6] = [
    ("", "v1", "Namespace"),
    ("", "v1", "Pod"),
    ("admissionregistration.k8s.io", "v1", "MutatingWebhookConfiguration"),
    ("getvpn.dev", "v1alpha1", "GetVpnGroup"),
    ("getvpn.dev", "v1alpha1", "GroupMember"),
    ("getvpn.dev", "v1alpha1", "SecurityAssociation"),
];
/// Their values are times and generations.
const NUMBERED_MARKS: [&str; 3] =
    ["getvpn.dev/released", "getvpn.dev/retry-requested-at", "getvpn.dev/abandon-link-generation"];
/// It differs each time that `member add` succeeds.
const RANDOM_FIELD: &str = "/spec/host/token";

pub(super) fn read(sites: &Sites) -> Facts {
    let mut facts = Facts::new();
    for site in sites.both() {
        for object in &list_objects(site) {
            let own = describe(object).into_iter();
            facts.extend(own.map(|fact| format!("{} {fact}", site.name)));
        }
    }
    let (code, evicted) = sites.run_quietly("--context west members --evicted -n getvpn-system");
    if code == 0 && evicted.contains("gone.example") {
        facts.insert("a member is evicted".to_owned());
    }
    facts
}

fn list_objects(site: &Site) -> Vec<Value> {
    let mut objects = Vec::new();
    for (group, version, kind) in KINDS {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        let list = async |client: &kube::Client| {
            let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
            api.list(&ListParams::default()).await
        };
        let items = match site.cluster.with_client(list) {
            // The CRD is gone.
            Err(kube::Error::Api(status)) if status.code == 404 => continue,
            listed => listed.expect(kind).items,
        };
        let describe = |item: DynamicObject| {
            json!({
                "kind": kind, "metadata": item.metadata, "spec": item.data["spec"], "status": item.data["status"],
            })
        };
        objects.extend(items.into_iter().map(describe));
    }
    objects
}

fn describe(object: &Value) -> Vec<String> {
    let metadata = &object["metadata"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let kind = text(&object["kind"]);
    let namespace = text(&metadata["namespace"]);
    let name = text(&metadata["name"]);
    let list_marks = |field: &str, prefix: &str| {
        let entries = metadata[field].as_object().into_iter().flatten();
        let own = entries.filter(|(key, _)| key.starts_with(prefix));
        own.map(|(key, value)| {
            if NUMBERED_MARKS.contains(&key.as_str()) {
                key.clone()
            } else {
                format!("{key}={}", text(value))
            }
        })
        .collect::<Vec<_>>()
    };
    let (subject, facts) = match kind.as_str() {
        "Namespace" if name.starts_with("getvpn") => (name, list_marks("labels", "pod-security")),
        "Namespace" => (name, list_marks("labels", "getvpn.dev/")),
        "Pod" => (namespace, list_marks("labels", "getvpn.dev/inject")),
        "MutatingWebhookConfiguration" => (name, vec!["exists".to_owned()]),
        // The operators derive these from the links.
        _ if name.starts_with("link-") => return Vec::new(),
        _ => {
            let mut facts = list_marks("annotations", "getvpn.dev/");
            add_leaves(&mut facts, "/spec", &object["spec"]);
            if kind == "GroupMember" && object["spec"]["host"].is_null() {
                facts.push(format!("step {}", object["status"]["migration"]["step"]));
            }
            if metadata["deletionTimestamp"].is_string() {
                facts.push("is being deleted".to_owned());
            }
            (format!("{namespace}/{name}"), facts)
        }
    };
    facts.iter().map(|fact| format!("{kind} {subject} {fact}")).collect::<Vec<_>>()
}

/// Lists count as sets.
fn add_leaves(facts: &mut Vec<String>, path: &str, value: &Value) {
    match value {
        _ if path == RANDOM_FIELD => {}
        Value::Array(items) => items.iter().for_each(|item| add_leaves(facts, path, item)),
        Value::Object(fields) if !fields.is_empty() => {
            for (name, field) in fields {
                add_leaves(facts, &format!("{path}/{name}"), field);
            }
        }
        _ => facts.push(format!("{path}={value}")),
    }
}
