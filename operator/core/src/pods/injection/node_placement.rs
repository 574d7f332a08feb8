//! Patches pods that use the node agent instead of a sidecar (`placement: Node`).
//!
//! The node agent reads the pod's labels and one annotation. This metadata can change while the pod
//! runs. A new pod also gets the agents' node selector, a readiness gate and an init container.

use crds::node_member::{ANNOTATION, READINESS_GATE, WAIT_CONTAINER, WAIT_VARIABLE};
use crds::v1alpha1::{GroupMember, MemberPlacement};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};

use super::patch::{self, PatchOperation};
use super::{
    InjectionDecision, InjectionTemplate, ResourceIndex, decide_injection,
    format_injection_annotation, sidecar,
};
use crate::objects::labels;
use crate::resources::group_member::pods::{is_finished_or_terminating, is_leaving, runs_member};
use crate::resources::pod_selection::{group_member_name, injected_member_names};

/// Default user ID of the injected init container. Used if the pod does not specify a non-root
/// user.
const NONROOT_UID: u64 = 65_532;

/// Returns whether `members` use `placement: Node`. All GroupMembers of a pod have the same
/// placement.
pub(super) fn has_node_placement(members: &[&GroupMember]) -> bool {
    members.iter().any(|member| member.spec.placement == MemberPlacement::Node)
}

/// Returns the labels and the annotations for a pod that belongs to `members`.
fn build_labels_and_annotations(
    members: &[&GroupMember],
    version: &str,
) -> [Vec<(String, String)>; 2] {
    let config = sidecar::build_bootstrap_config(members);
    let config =
        serde_json::to_string(&config).expect("the node member config has only string keys");
    let names: Vec<String> = members.iter().map(|member| group_member_name(member)).collect();
    let annotations = vec![
        (
            labels::INJECTED_ANNOTATION.to_owned(),
            format_injection_annotation(&names, &json!(config), version),
        ),
        (ANNOTATION.to_owned(), config),
    ];
    [patch::build_member_pod_labels(&names), annotations]
}

/// Builds the merge patch that makes a running pod a group member. Returns `None` unless the pod
/// qualifies for encryption by the node agent (`placement: Node`).
pub fn build_group_join_patch(
    pod: &Pod,
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
) -> Option<Value> {
    let InjectionDecision::Inject(injection) = decide_injection(&json!(pod), catalog, template)
    else {
        return None;
    };
    let members = injection.members.iter();
    let members: Vec<_> = members.filter_map(|it| catalog.members.get(it)).collect();
    let [labels, annotations] = build_labels_and_annotations(&members, &template.version)
        .map(|entries| entries.into_iter().map(|(key, value)| (key, json!(value))));
    has_node_placement(&members)
        .then(|| build_metadata_patch(pod, labels.collect(), annotations.collect()))
}

/// Builds the merge patch that removes a running pod from its groups. Returns `None` unless the pod
/// is labelled `getvpn.dev/inject=disabled`.
///
/// Deleting the pod's GroupMembers is not enough, because an accidental deletion must not disable
/// encryption.
pub fn build_group_leave_patch(pod: &Pod) -> Option<Value> {
    let mut patch = is_leaving(pod).then(|| build_removal_patch(pod))?;
    // Otherwise an interrupted `unprotect` would keep the pod out of every later group.
    if labels::annotation(&pod.metadata, labels::OPTED_OUT_BY_ANNOTATION).is_some() {
        patch["metadata"]["labels"][labels::POD_INJECT_LABEL] = Value::Null;
        patch["metadata"]["annotations"][labels::OPTED_OUT_BY_ANNOTATION] = Value::Null;
    }
    Some(patch)
}

/// Builds the merge patch that removes the labels and annotations of a member.
pub fn build_removal_patch(pod: &Pod) -> Value {
    let is_member_label = |label: &&String| {
        *label == labels::ROLE_LABEL || labels::parse_membership_label_key(label).is_some()
    };
    let removed = labels::get_all(&pod.metadata)
        .keys()
        .filter(is_member_label)
        .map(|it| (it.clone(), Value::Null));
    let annotations =
        [labels::INJECTED_ANNOTATION, ANNOTATION].map(|it| (it.to_owned(), Value::Null));
    build_metadata_patch(pod, removed.collect(), Map::from_iter(annotations))
}

/// Builds the merge patch that restores the labels of a member pod, or returns `None` if it has
/// them. NetworkPolicies, monitoring and older operators select members by these labels.
pub fn build_label_repair_patch(pod: &Pod) -> Option<Value> {
    if !runs_member(pod) || is_leaving(pod) || is_finished_or_terminating(pod) {
        return None;
    }
    let missing: Map<_, _> = patch::build_member_pod_labels(&injected_member_names(&pod.metadata))
        .into_iter()
        .filter(|(key, _)| labels::get(&pod.metadata, key).is_none())
        .map(|(key, value)| (key, json!(value)))
        .collect();
    (!missing.is_empty()).then(|| build_metadata_patch(pod, missing, Map::new()))
}

/// Builds a metadata merge patch that applies only if the pod's `resourceVersion` is unchanged.
fn build_metadata_patch(
    pod: &Pod,
    labels: Map<String, Value>,
    annotations: Map<String, Value>,
) -> Value {
    json!({ "metadata": {
        "resourceVersion": pod.metadata.resource_version,
        "labels": labels,
        "annotations": annotations,
    } })
}

/// Returns the JSON Patch for a new pod. The patch is empty if the pod is already injected.
pub(super) fn build_patch(
    pod: &Value,
    members: &[&GroupMember],
    template: &InjectionTemplate,
) -> Vec<PatchOperation> {
    let [labels, annotations] = build_labels_and_annotations(members, &template.version);
    // Require only labels that a node has from its creation, so that autoscalers can add nodes for
    // the pod. If the pod's own selector conflicts, keep it: the init container then holds the pod.
    let mut node_selector = template.node_selector.clone();
    node_selector.retain(|key, _| pod["spec"]["nodeSelector"].get(key).is_none());
    let mut patch = patch::move_init_container_to_front(pod, WAIT_CONTAINER);
    for (pointer, entries) in [
        ("/metadata/labels", labels),
        ("/metadata/annotations", annotations),
        ("/spec/nodeSelector", node_selector.into_iter().collect()),
    ] {
        let existing = pod.pointer(pointer);
        let missing = entries
            .into_iter()
            .filter(|(key, value)| existing.and_then(|all| all.get(key)) != Some(&json!(value)));
        let missing: Vec<_> = missing.collect();
        if !missing.is_empty() {
            patch::insert_map_entries(&mut patch, pod, pointer, missing);
        }
    }
    let mut containers = sidecar::array_at(pod, "/spec/initContainers").iter();
    if !containers.any(|it| sidecar::name_field(it) == WAIT_CONTAINER) {
        patch::prepend_to_array(
            &mut patch,
            pod,
            "/spec/initContainers",
            build_wait_init_container(pod, template),
        );
    }
    let gate = json!({ "conditionType": READINESS_GATE });
    if !sidecar::array_at(pod, "/spec/readinessGates").contains(&gate) {
        patch::append_to_array(&mut patch, pod, "/spec/readinessGates", vec![gate]);
    }
    patch
}

/// Builds an unprivileged init container. It blocks the other containers until the pod's encryption
/// is ready.
fn build_wait_init_container(pod: &Value, template: &InjectionTemplate) -> Value {
    let first = &pod["spec"]["containers"][0];
    // Kubernetes counts an init container's resources only where they exceed those of the main
    // containers. Copy the first main container's resources, so that the pod keeps its effective
    // requests, QoS class and quota usage.
    let mut resources = json!({});
    for (kind, name) in
        ["requests", "limits"].into_iter().flat_map(|kind| [(kind, "cpu"), (kind, "memory")])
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
        // Avoid pulling the image, so that the pod needs no pull secret. The node agent uses the
        // same image, so the node already has it.
        "imagePullPolicy": if template.image_pull_policy == "Never" { "Never" } else { "IfNotPresent" },
        "args": ["wait"],
        "env": [{ "name": WAIT_VARIABLE, "valueFrom": { "fieldRef": { "apiVersion": "v1", "fieldPath": annotation } } }],
        "resources": resources,
        "securityContext": {
            "runAsUser": user.unwrap_or(NONROOT_UID),
            "runAsNonRoot": true,
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": { "drop": ["ALL"] },
            "seccompProfile": { "type": "RuntimeDefault" },
        },
    })
}
