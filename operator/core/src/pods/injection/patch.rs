//! Builds the JSON Patch (RFC 6902) that injects a pod.

use crds::v1alpha1::GroupMember;
use serde::Serialize;
use serde_json::{Value, json};

use super::{InjectionTemplate, ResourceIndex, format_injection_annotation, sidecar};
use crate::objects::labels;
use crate::resources::pod_selection::group_member_name;

/// A JSON Patch operation. Locations are JSON Pointers (RFC 6901).
///
/// The webhook deserializes only some of a pod's fields. Never use part of the parsed pod as a
/// patch value, because the other fields would be lost.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum PatchOperation {
    /// Inserts `value` before the array element at `path`, or sets the object field at `path`.
    Add {
        path: String,
        value: Value,
    },
    Move {
        from: String,
        path: String,
    },
}

impl PatchOperation {
    fn add(path: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::Add { path: path.into(), value: value.into() }
    }
}

/// Returns the JSON Patch that injects the sidecar.
///
/// # Errors
/// Returns a message for the user if the pod already uses a container or volume name that the
/// sidecar needs.
pub(super) fn build_patch(
    pod: &Value,
    members: &[&GroupMember],
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
) -> Result<Vec<PatchOperation>, String> {
    if sidecar::has_sidecar_container(pod) {
        return Err(format!(
            "the pod already has a container `{}`, a name reserved for the sidecar; rename the container",
            crds::pod::CONTAINER
        ));
    }
    let mounted = sidecar::build_volumes_and_mounts(members, catalog, template).into_iter();
    let (volumes, mounts): (Vec<Value>, Vec<Value>) = mounted.unzip();
    let container = sidecar::build_container(members, catalog, template, mounts);
    // Skip the volume name check if the pod was already injected once. Another webhook may have
    // removed the sidecar container but left the sidecar's volumes.
    let is_reinjection = pod["metadata"]["annotations"].get(labels::INJECTED_ANNOTATION).is_some();
    let name_in_use = |volume: &&Value| {
        let existing = sidecar::array_at(pod, "/spec/volumes");
        existing.iter().any(|other| other.get("name") == volume.get("name"))
    };
    if let Some(volume) = volumes.iter().find(name_in_use)
        && !is_reinjection
    {
        return Err(format!(
            "the pod already has a volume {}, a name reserved for the sidecar; rename the volume",
            volume.get("name").unwrap_or(&Value::Null)
        ));
    }
    let names: Vec<String> = members.iter().map(|member| group_member_name(member)).collect();
    let content = json!([container, volumes]);
    let annotation = format_injection_annotation(&names, &content, &template.version);

    let mut patch = Vec::new();
    prepend_to_array(&mut patch, pod, "/spec/initContainers", container);
    let missing = volumes.iter().filter(|volume| !name_in_use(volume)).cloned();
    append_to_array(&mut patch, pod, "/spec/volumes", missing.collect());
    insert_map_entries(&mut patch, pod, "/metadata/labels", build_member_pod_labels(&names));
    let annotations = vec![
        (labels::INJECTED_ANNOTATION.to_owned(), annotation),
        (
            labels::SAFE_TO_EVICT_LOCAL_VOLUMES_ANNOTATION.to_owned(),
            safe_to_evict_annotation_value(pod, &volumes),
        ),
    ];
    insert_map_entries(&mut patch, pod, "/metadata/annotations", annotations);
    Ok(patch)
}

/// Builds a patch that moves the container `name` to the start of `initContainers`.
///
/// Istio and Linkerd prepend their own init containers. The API server then reinvokes this webhook,
/// which restores the order.
pub(super) fn move_init_container_to_front(pod: &Value, name: &str) -> Vec<PatchOperation> {
    let mut containers = sidecar::array_at(pod, "/spec/initContainers").iter();
    match containers.position(|container| sidecar::name_field(container) == name) {
        None | Some(0) => Vec::new(),
        Some(index) => vec![PatchOperation::Move {
            from: format!("/spec/initContainers/{index}"),
            path: "/spec/initContainers/0".to_owned(),
        }],
    }
}

/// Returns the labels for a member pod, given the names of the pod's GroupMembers.
pub(super) fn build_member_pod_labels(names: &[String]) -> Vec<(String, String)> {
    let memberships = names.iter().map(|name| (labels::membership_label_key(name), String::new()));
    let role = (labels::ROLE_LABEL.to_owned(), labels::ROLE_MEMBER.to_owned());
    memberships.chain([role]).collect()
}

/// Appends the sidecar's local volumes to the pod's `safe-to-evict-local-volumes` annotation and
/// returns the new value. This stops the volumes from blocking a Cluster Autoscaler scale-down.
fn safe_to_evict_annotation_value(pod: &Value, volumes: &[Value]) -> String {
    let existing = &pod["metadata"]["annotations"][labels::SAFE_TO_EVICT_LOCAL_VOLUMES_ANNOTATION];
    let existing = existing.as_str().unwrap_or_default();
    let mut names: Vec<&str> = existing.split(',').filter(|name| !name.is_empty()).collect();
    let is_local =
        |volume: &&Value| ["emptyDir", "hostPath"].iter().any(|kind| volume.get(kind).is_some());
    let sidecar_volumes = volumes.iter().filter(is_local).map(sidecar::name_field);
    for name in sidecar_volumes {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names.join(",")
}

/// Builds the patch that labels a pod as unable to have a sidecar. The GroupMember status counts
/// pods with this label.
pub(super) fn build_uninjectable_label_patch(
    pod: &Value,
    members: &[&GroupMember],
) -> Vec<PatchOperation> {
    let mut patch = Vec::new();
    let role = pod["metadata"]["labels"][labels::ROLE_LABEL].as_str();
    if role != Some(labels::ROLE_UNINJECTABLE) && !members.is_empty() {
        let label = vec![(labels::ROLE_LABEL.to_owned(), labels::ROLE_UNINJECTABLE.to_owned())];
        insert_map_entries(&mut patch, pod, "/metadata/labels", label);
    }
    patch
}

/// Returns whether `pod` has a non-null value at the JSON `pointer`.
fn has_value_at(pod: &Value, pointer: &str) -> bool {
    pod.pointer(pointer).is_some_and(|value| !value.is_null())
}

pub(super) fn prepend_to_array(
    patch: &mut Vec<PatchOperation>,
    pod: &Value,
    pointer: &str,
    value: Value,
) {
    patch.push(if has_value_at(pod, pointer) {
        PatchOperation::add(format!("{pointer}/0"), value)
    } else {
        PatchOperation::add(pointer, vec![value])
    });
}

pub(super) fn append_to_array(
    patch: &mut Vec<PatchOperation>,
    pod: &Value,
    pointer: &str,
    values: Vec<Value>,
) {
    if has_value_at(pod, pointer) {
        let at_end = |value| PatchOperation::add(format!("{pointer}/-"), value);
        patch.extend(values.into_iter().map(at_end));
    } else if !values.is_empty() {
        patch.push(PatchOperation::add(pointer, values));
    }
}

pub(super) fn insert_map_entries(
    patch: &mut Vec<PatchOperation>,
    pod: &Value,
    pointer: &str,
    entries: Vec<(String, String)>,
) {
    if has_value_at(pod, pointer) {
        for (key, value) in entries {
            patch.push(PatchOperation::add(
                format!("{pointer}/{}", escape_pointer_token(&key)),
                value,
            ));
        }
    } else {
        patch.push(PatchOperation::add(pointer, Value::from_iter(entries)));
    }
}

/// Escapes a key for use in a JSON Pointer (RFC 6901 §3).
fn escape_pointer_token(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1")
}
