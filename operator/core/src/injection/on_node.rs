//! Injection without a sidecar (`placement: Node`).
//!
//! The pod gets labels and an annotation for the node agent. Both can also be added to or removed
//! from a running pod. A new pod also gets a node selector, a readiness gate and an init container.

use crds::node_member::{
    ANNOTATION, NODE_LABEL, READINESS_GATE, READY, WAIT_CONTAINER, WAIT_VARIABLE,
};
use crds::v1alpha1::{GroupMember, MemberPlacement};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};

use super::patch::{self, Addition};
use super::{Catalog, Decision, Template, decide, record, sidecar};
use crate::labels;
use crate::selection::name;

/// UID of the init container, unless the pod specifies a non-root user.
const NONROOT: u64 = 65_532;

/// Returns whether `members` use `placement: Node`. All GroupMembers of a pod have the same
/// placement.
pub(super) fn is_wanted(members: &[&GroupMember]) -> bool {
    members
        .iter()
        .any(|member| member.spec.placement == MemberPlacement::Node)
}

/// Returns the labels and the annotations for a pod that belongs to `members`.
fn marks(members: &[&GroupMember], version: &str) -> [Vec<(String, String)>; 2] {
    let told = sidecar::beginning(members);
    let told = serde_json::to_string(&told).expect("the node member config has only string keys");
    let names: Vec<String> = members.iter().map(|member| name(member)).collect();
    let annotations = vec![
        (
            labels::INJECTED.to_owned(),
            record(&names, &json!(told), version),
        ),
        (ANNOTATION.to_owned(), told),
    ];
    [patch::own_labels(&names), annotations]
}

/// Returns the merge patch that makes a running pod a member. Returns `None` unless the webhook
/// would inject the pod with `placement: Node`.
pub fn joining(pod: &Pod, catalog: &Catalog<'_>, template: &Template) -> Option<Value> {
    let Decision::Inject(injection) = decide(&json!(pod), catalog, template) else {
        return None;
    };
    let members = injection.members.iter();
    let members: Vec<_> = members.filter_map(|it| catalog.members.named(it)).collect();
    let [labels, annotations] = marks(&members, &template.version)
        .map(|marks| marks.into_iter().map(|(key, value)| (key, json!(value))));
    is_wanted(&members).then(|| metadata(pod, labels.collect(), annotations.collect()))
}

/// Returns the merge patch that ends a running pod's membership, or `None` unless the pod has opted
/// out.
///
/// Losing all GroupMembers is not enough, because an accidental deletion must not disable
/// encryption.
pub fn leaving(pod: &Pod) -> Option<Value> {
    let own = pod.metadata.labels.as_ref()?;
    let is_on_node = pod.metadata.annotations.as_ref()?.contains_key(ANNOTATION);
    if !is_on_node || own.get(labels::INJECT)? != labels::DISABLED {
        return None;
    }
    let is_ours = |label: &&String| *label == labels::ROLE || labels::member_of(label).is_some();
    let gone = own
        .keys()
        .filter(is_ours)
        .map(|it| (it.clone(), Value::Null));
    let annotations = [labels::INJECTED, ANNOTATION].map(|it| (it.to_owned(), Value::Null));
    Some(metadata(pod, gone.collect(), Map::from_iter(annotations)))
}

/// Builds a metadata merge patch that applies only if the pod's `resourceVersion` is unchanged.
fn metadata(pod: &Pod, labels: Map<String, Value>, annotations: Map<String, Value>) -> Value {
    json!({ "metadata": {
        "resourceVersion": pod.metadata.resource_version,
        "labels": labels,
        "annotations": annotations,
    } })
}

/// Returns the JSON Patch for a new pod. The patch is empty if the pod is already injected.
pub(super) fn additions(
    pod: &Value,
    members: &[&GroupMember],
    template: &Template,
) -> Vec<Addition> {
    let [labels, annotations] = marks(members, &template.version);
    let nodes = [(NODE_LABEL.to_owned(), READY.to_owned())];
    let mut patch = Vec::new();
    for (place, entries) in [
        ("/metadata/labels", labels),
        ("/metadata/annotations", annotations),
        ("/spec/nodeSelector", nodes.to_vec()),
    ] {
        let there = pod.pointer(place);
        let missing = entries
            .into_iter()
            .filter(|(key, value)| there.and_then(|all| all.get(key)) != Some(&json!(value)));
        let missing: Vec<_> = missing.collect();
        if !missing.is_empty() {
            patch::put(&mut patch, pod, place, missing);
        }
    }
    let mut containers = sidecar::list(pod, "/spec/initContainers").iter();
    if !containers.any(|it| sidecar::name_of(it) == WAIT_CONTAINER) {
        patch::insert_first(
            &mut patch,
            pod,
            "/spec/initContainers",
            wait_container(pod, template),
        );
    }
    let gate = json!({ "conditionType": READINESS_GATE });
    if !sidecar::list(pod, "/spec/readinessGates").contains(&gate) {
        patch::append(&mut patch, pod, "/spec/readinessGates", vec![gate]);
    }
    patch
}

/// Returns the unprivileged init container that delays the other containers until the member is
/// ready.
fn wait_container(pod: &Value, template: &Template) -> Value {
    let first = &pod["spec"]["containers"][0];
    // Copy the first container's resources, so that the pod's effective requests, QoS class and
    // quota usage do not change.
    let mut resources = json!({});
    for (kind, name) in ["requests", "limits"]
        .into_iter()
        .flat_map(|kind| [(kind, "cpu"), (kind, "memory")])
    {
        if let Some(quantity) = first["resources"][kind].get(name) {
            resources[kind][name] = quantity.clone();
        }
    }
    let users = [first, &pod["spec"]].map(|it| it["securityContext"]["runAsUser"].as_u64());
    let user = users.into_iter().flatten().find(|user| *user != 0);
    let annotation = format!("metadata.annotations['{ANNOTATION}']");
    json!({
        "name": WAIT_CONTAINER,
        "image": template.image,
        // The agent has pulled this image, so the pod's namespace needs no pull secret.
        "imagePullPolicy": if template.image_pull_policy == "Never" { "Never" } else { "IfNotPresent" },
        "args": ["wait"],
        "env": [{ "name": WAIT_VARIABLE, "valueFrom": { "fieldRef": { "apiVersion": "v1", "fieldPath": annotation } } }],
        "resources": resources,
        "securityContext": {
            "runAsUser": user.unwrap_or(NONROOT),
            "runAsNonRoot": true,
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": { "drop": ["ALL"] },
            "seccompProfile": { "type": "RuntimeDefault" },
        },
    })
}
