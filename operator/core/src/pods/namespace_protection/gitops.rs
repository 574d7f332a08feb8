//! Turns objects into manifests that can be committed and applied any number of times.

use crds::v1alpha1::MemberPlacement;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::CREATED_BY_LABEL;
use crate::objects::labels;

/// The value of the `created-by` label on an exported group. getvpn edits only groups with the
/// usual value. A different value, unlike none, replaces that one when the manifest is applied.
const EXPORTED: &str = "getvpn-protect-dry-run";

/// Annotations that `kubectl apply` and the user's commands set at run time.
const RUNTIME_ANNOTATIONS: [&str; 3] = [
    "kubectl.kubernetes.io/last-applied-configuration",
    labels::REKEY_REQUESTED_AT_ANNOTATION,
    labels::RETRY_REQUESTED_AT_ANNOTATION,
];

pub(super) fn is_exported(group: &ObjectMeta) -> bool {
    labels::get(group, CREATED_BY_LABEL.0) == Some(EXPORTED)
}

/// Returns the manifest of a group or SecurityAssociation, without what the cluster has added.
pub fn export_for_git(object: &Value) -> Value {
    let mut metadata = object["metadata"].as_object().cloned().unwrap_or_default();
    metadata
        .retain(|key, _| ["name", "namespace", "labels", "annotations"].contains(&key.as_str()));
    if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.retain(|key, _| !RUNTIME_ANNOTATIONS.contains(&key.as_str()));
    }
    metadata.retain(|_, value| *value != json!({}));
    let (label, value) = CREATED_BY_LABEL;
    if let Some(found) =
        (metadata.get_mut("labels").and_then(|it| it.get_mut(label))).filter(|it| **it == value)
    {
        *found = json!(EXPORTED);
    }
    json!({ "apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": metadata, "spec": object["spec"] })
}

/// Builds the manifest that enables injection in a namespace.
///
/// It repeats the other labels, which `kubectl apply` might otherwise remove. Its annotations keep
/// Argo CD and Flux from deleting the namespace together with the file.
pub fn build_namespace_manifest(namespace: &ObjectMeta, placement: MemberPlacement) -> Value {
    let mut all = labels::get_all(namespace).clone();
    all.remove(labels::NAMESPACE_NAME_LABEL);
    if !labels::is_injection_enabled(&all) {
        all.extend(labels::from_pairs(&[(
            labels::NAMESPACE_INJECTION_LABEL,
            labels::INJECTION_ENABLED,
        )]));
    }
    all.insert(
        labels::NAMESPACE_PROTECTED_LABEL.to_owned(),
        format!("{placement:?}"),
    );
    let annotations = json!({
        // Otherwise the Application stays OutOfSync after a revert.
        "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
        "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        "helm.sh/resource-policy": "keep",
        "kustomize.toolkit.fluxcd.io/prune": "disabled",
    });
    let metadata = json!({ "name": namespace.name, "labels": all, "annotations": annotations });
    json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata })
}
