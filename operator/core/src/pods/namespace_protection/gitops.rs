//! Manifests to commit to Git. An object has one form, whether it is new or comes from the cluster.

use crds::Kind;
use crds::v1alpha1::{MemberDirection, MemberPlacement};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::CREATED_BY_LABEL;
use super::coverage::COVERED_ANNOTATION;
use crate::link;
use crate::objects::labels::{self, Labels};
use crate::objects::list_utils::join;
use crate::resources::deletion::{ALLOW_DELETION_ANNOTATION, UNPROTECT_ANNOTATION};

/// The value of the `created-by` label on an exported group. getvpn edits only groups with the
/// usual value. A different value, unlike none, replaces that one when the manifest is applied.
const EXPORTED: &str = "getvpn-protect-dry-run";

/// Labels and annotations that the cluster, a command or the tool that applies a manifest sets.
/// An entry that ends with a slash is a prefix.
const RUNTIME_KEYS: [&str; 26] = [
    "applyset.kubernetes.io/",
    "argocd.argoproj.io/installation-id",
    "argocd.argoproj.io/instance",
    ARGO_TRACKING_ANNOTATION,
    "config.k8s.io/owning-inventory",
    "helm.toolkit.fluxcd.io/name",
    "helm.toolkit.fluxcd.io/namespace",
    "kapp.k14s.io/app",
    "kapp.k14s.io/association",
    "kapp.k14s.io/identity",
    "kapp.k14s.io/original",
    "kapp.k14s.io/original-diff-md5",
    "kubectl.kubernetes.io/last-applied-configuration",
    "kustomize.toolkit.fluxcd.io/name",
    "kustomize.toolkit.fluxcd.io/namespace",
    "meta.helm.sh/",
    "objectset.rio.cattle.io/",
    labels::NAMESPACE_NAME_LABEL,
    labels::REKEY_REQUESTED_AT_ANNOTATION,
    labels::RETRY_REQUESTED_AT_ANNOTATION,
    crds::pod::RELEASED_LABEL,
    link::ABANDON_GENERATION_ANNOTATION,
    link::CUT_FLOWS_ANNOTATION,
    ALLOW_DELETION_ANNOTATION,
    COVERED_ANNOTATION,
    UNPROTECT_ANNOTATION,
];
const HELM_POLICY_ANNOTATION: &str = "helm.sh/resource-policy";
const ARGO_TRACKING_ANNOTATION: &str = "argocd.argoproj.io/tracking-id";

/// The sets to which `protect` adds. Their order depends on how they came about.
const SORTED_LISTS: [&str; 4] = [
    "/allowedNamespaces/names",
    "/flowAnnouncements/allowedProtocols",
    "/ignorePluginPolicies",
    "/ignorePluginPoliciesIn",
];

pub(super) fn is_exported(group: &ObjectMeta) -> bool {
    labels::get(group, CREATED_BY_LABEL.0) == Some(EXPORTED)
}

/// Returns the manifest of a getvpn resource, without defaults and without what others have added.
/// Fields that only a later release knows stay.
pub fn export_for_git(kind: Kind, object: &Value) -> Value {
    let original = ObjectMeta::deserialize(&object["metadata"]).unwrap_or_default();
    let mut own_labels = without_runtime_keys(&original, &original.labels);
    if kind != Kind::GroupMember && super::is_created_by_namespace_protection(&original) {
        own_labels.insert(CREATED_BY_LABEL.0.to_owned(), EXPORTED.to_owned());
    }
    let annotations = without_runtime_keys(&original, &original.annotations);
    let metadata = ObjectMeta {
        name: original.name.clone(),
        namespace: original.namespace.clone(),
        labels: (!own_labels.is_empty()).then_some(own_labels),
        annotations: (!annotations.is_empty()).then_some(annotations),
        ..ObjectMeta::default()
    };

    let mut spec = object["spec"].clone();
    // `unprotect` has set this, and not the user.
    if labels::annotation(&original, UNPROTECT_ANNOTATION).is_some()
        && spec["direction"] == json!(MemberDirection::InboundOnly)
    {
        spec["direction"] = Value::Null;
    }
    remove_defaults(&mut spec, &kind.schema()["properties"]["spec"]);
    for pointer in SORTED_LISTS {
        if let Some(Value::Array(items)) = spec.pointer_mut(pointer) {
            items.sort_by(|one, other| one.as_str().cmp(&other.as_str()));
        }
    }
    json!({ "apiVersion": object["apiVersion"], "kind": kind.name(), "metadata": metadata, "spec": spec })
}

/// `entries` are the labels or the annotations of `object`.
fn without_runtime_keys(object: &ObjectMeta, entries: &Option<Labels>) -> Labels {
    let mut kept = entries.clone().unwrap_or_default();
    kept.retain(|key, value| !is_set_at_runtime(object, key, value));
    kept
}

fn is_set_at_runtime(object: &ObjectMeta, key: &str, value: &str) -> bool {
    match key {
        "app.kubernetes.io/managed-by" => value == "Helm",
        // Argo CD puts the Application's name there, unless it tracks by annotation alone.
        "app.kubernetes.io/instance" => {
            match labels::annotation(object, ARGO_TRACKING_ANNOTATION) {
                Some(id) => id.split(':').next() == Some(value),
                None => object
                    .managed_fields
                    .iter()
                    .flatten()
                    .any(|entry| entry.manager.as_deref() == Some("argocd-controller")),
            }
        }
        // Without its generation, it would apply to every later link.
        link::ABANDON_ANNOTATION => {
            labels::annotation(object, link::ABANDON_GENERATION_ANNOTATION).is_some()
        }
        _ => RUNTIME_KEYS
            .iter()
            .any(|known| key == *known || (known.ends_with('/') && key.starts_with(known))),
    }
}

/// The items of an atomic list keep their defaults, because Argo CD compares such a list as a whole.
fn remove_defaults(value: &mut Value, schema: &Value) {
    match value {
        Value::Array(items) if schema["x-kubernetes-list-type"] == "map" => {
            for item in items {
                remove_defaults(item, &schema["items"]);
            }
        }
        Value::Object(fields) => fields.retain(|name, field| {
            let schema = &schema["properties"][name];
            remove_defaults(field, schema);
            match (field, &schema["default"]) {
                (Value::Object(inner), Value::Object(_)) => !inner.is_empty(),
                (Value::Object(inner), _) if inner.is_empty() => {
                    add_one_default(inner, schema);
                    true
                }
                (field, default) => !field.is_null() && field != default,
            }
        }),
        _ => {}
    }
}

/// Server-side apply refuses `{}` in place of an object whose fields it has all set before. An
/// object whose presence has a meaning therefore keeps one field, such as `keyServers.replicas`.
fn add_one_default(object: &mut Map<String, Value>, schema: &Value) {
    let properties = schema["properties"].as_object().into_iter().flatten();
    let defaults = properties.map(|(name, property)| (name, &property["default"]));
    let scalars = defaults.filter(|(_, default)| default.is_number() || default.is_string());
    if let Some((name, default)) = scalars.min_by_key(|(_, default)| default.is_string()) {
        object.insert(name.clone(), default.clone());
    }
}

/// Returns the labels that make the pods of a namespace members.
pub fn build_namespace_labels(namespace: &ObjectMeta, placement: MemberPlacement) -> Labels {
    let mut wanted =
        labels::from_pairs(&[(labels::NAMESPACE_PROTECTED_LABEL, &format!("{placement:?}"))]);
    if !labels::is_injection_enabled(labels::get_all(namespace)) {
        let injection = (labels::NAMESPACE_INJECTION_LABEL, labels::INJECTION_ENABLED);
        wanted.extend(labels::from_pairs(&[injection]));
    }
    wanted
}

/// Builds the manifest that enables injection in a namespace.
///
/// It repeats the other labels, and the annotations of the file that it replaces, which applying it
/// might otherwise remove. Its own annotations keep Helm, Argo CD and Flux from deleting the namespace.
pub fn build_namespace_manifest(namespace: &ObjectMeta, placement: MemberPlacement) -> Value {
    let mut all = without_runtime_keys(namespace, &namespace.labels);
    all.extend(build_namespace_labels(namespace, placement));
    let mut annotations = without_runtime_keys(namespace, &namespace.annotations);
    annotations.retain(|key, _| is_from_printed_file(namespace, key));
    for (key, options) in [
        // Otherwise the Application stays OutOfSync after a revert.
        ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
        ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
    ] {
        let old = annotations.remove(key).unwrap_or_default();
        let others = old.split(',').filter(|option| !options.contains(option));
        annotations.insert(key.to_owned(), join([options].into_iter().chain(others), ","));
    }
    annotations.extend(labels::from_pairs(&[
        (HELM_POLICY_ANNOTATION, "keep"),
        ("kustomize.toolkit.fluxcd.io/prune", "disabled"),
    ]));
    let metadata = json!({ "name": namespace.name, "labels": all, "annotations": annotations });
    json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata })
}

/// Returns whether the tool that has applied a printed Namespace has also set the annotation `key`.
/// Those of controllers, such as OpenShift's ranges of user IDs, do not belong in Git.
fn is_from_printed_file(namespace: &ObjectMeta, key: &str) -> bool {
    let entries = namespace.managed_fields.iter().flatten();
    entries.flat_map(|entry| &entry.fields_v1).any(|fields| {
        let owned = &fields.0["f:metadata"]["f:annotations"];
        [key, HELM_POLICY_ANNOTATION].iter().all(|key| owned.get(format!("f:{key}")).is_some())
    })
}
