//! Builds the JSON Patch (RFC 6902) that injects a pod, using only `add` operations.

use crds::v1alpha1::GroupMember;
use serde::Serialize;
use serde_json::{Value, json};

use super::{Catalog, Template, record, sidecar};
use crate::labels;
use crate::selection::name;

/// A JSON Patch `add` operation. It inserts `value` before the array element at `path`, or sets the
/// object field at `path`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "op", rename = "add")]
pub struct Addition {
    /// The target location, as a JSON Pointer (RFC 6901).
    pub path: String,
    pub value: Value,
}

impl Addition {
    fn new(path: impl Into<String>, value: impl Into<Value>) -> Self {
        Self {
            path: path.into(),
            value: value.into(),
        }
    }
}

/// Returns the JSON Patch that injects the sidecar.
///
/// # Errors
/// Returns a message for the user if the pod already uses a container or volume name that the
/// sidecar needs.
pub(super) fn additions(
    pod: &Value,
    members: &[&GroupMember],
    catalog: &Catalog<'_>,
    template: &Template,
) -> Result<Vec<Addition>, String> {
    if sidecar::present(pod) {
        return Err(format!(
            "the pod already has a container `{}`, a name reserved for the sidecar; rename the container",
            crds::pod::CONTAINER
        ));
    }
    let mounted = sidecar::volumes(members, catalog, template).into_iter();
    let (volumes, mounts): (Vec<Value>, Vec<Value>) = mounted.unzip();
    let container = sidecar::container(members, catalog, template, mounts);
    // If another webhook removed the sidecar container, the sidecar's volumes may still be present.
    let again = pod["metadata"]["annotations"]
        .get(labels::INJECTED)
        .is_some();
    let taken = |volume: &&Value| {
        let theirs = sidecar::list(pod, "/spec/volumes");
        theirs
            .iter()
            .any(|other| other.get("name") == volume.get("name"))
    };
    if let Some(volume) = volumes.iter().find(taken)
        && !again
    {
        return Err(format!(
            "the pod already has a volume {}, a name reserved for the sidecar; rename the volume",
            volume.get("name").unwrap_or(&Value::Null)
        ));
    }
    let names: Vec<String> = members.iter().map(|member| name(member)).collect();
    let content = json!([container, volumes]);
    let annotation = record(&names, &content, &template.version);

    let mut patch = Vec::new();
    insert_first(&mut patch, pod, "/spec/initContainers", container);
    let missing = volumes.iter().filter(|volume| !taken(volume)).cloned();
    append(&mut patch, pod, "/spec/volumes", missing.collect());
    put(&mut patch, pod, "/metadata/labels", own_labels(&names));
    let annotations = vec![
        (labels::INJECTED.to_owned(), annotation),
        (labels::SAFE_TO_EVICT.to_owned(), evictable(pod, &volumes)),
    ];
    put(&mut patch, pod, "/metadata/annotations", annotations);
    Ok(patch)
}

/// Returns the labels for a pod that belongs to the GroupMembers `names`.
pub(super) fn own_labels(names: &[String]) -> Vec<(String, String)> {
    let memberships = names
        .iter()
        .map(|name| (labels::membership(name), String::new()));
    let role = (labels::ROLE.to_owned(), labels::MEMBER.to_owned());
    memberships.chain([role]).collect()
}

/// Returns the value of the cluster autoscaler's safe-to-evict annotation: the volumes already
/// listed, plus the sidecar's local volumes. The sidecar stores nothing that should block a
/// scale-down.
fn evictable(pod: &Value, volumes: &[Value]) -> String {
    let stated = &pod["metadata"]["annotations"][labels::SAFE_TO_EVICT];
    let stated = stated.as_str().unwrap_or_default();
    let mut names: Vec<&str> = stated.split(',').filter(|name| !name.is_empty()).collect();
    let is_local = |volume: &&Value| {
        ["emptyDir", "hostPath"]
            .iter()
            .any(|kind| volume.get(kind).is_some())
    };
    let ours = volumes.iter().filter(is_local).map(sidecar::name_of);
    for name in ours {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names.join(",")
}

/// Returns the patch that labels a pod as an outsider, so that the GroupMembers that select the pod
/// can count it.
pub(super) fn mark_outsider(pod: &Value, members: &[&GroupMember]) -> Vec<Addition> {
    let mut patch = Vec::new();
    let role = pod["metadata"]["labels"][labels::ROLE].as_str();
    if role != Some(labels::OUTSIDER) && !members.is_empty() {
        let label = vec![(labels::ROLE.to_owned(), labels::OUTSIDER.to_owned())];
        put(&mut patch, pod, "/metadata/labels", label);
    }
    patch
}

/// Returns whether `pod` has a non-null value at the JSON `pointer`.
fn exists(pod: &Value, place: &str) -> bool {
    pod.pointer(place).is_some_and(|value| !value.is_null())
}

pub(super) fn insert_first(patch: &mut Vec<Addition>, pod: &Value, place: &str, value: Value) {
    patch.push(if exists(pod, place) {
        Addition::new(format!("{place}/0"), value)
    } else {
        Addition::new(place, vec![value])
    });
}

pub(super) fn append(patch: &mut Vec<Addition>, pod: &Value, place: &str, values: Vec<Value>) {
    if exists(pod, place) {
        let at_end = |value| Addition::new(format!("{place}/-"), value);
        patch.extend(values.into_iter().map(at_end));
    } else if !values.is_empty() {
        patch.push(Addition::new(place, values));
    }
}

pub(super) fn put(
    patch: &mut Vec<Addition>,
    pod: &Value,
    place: &str,
    entries: Vec<(String, String)>,
) {
    if exists(pod, place) {
        for (key, value) in entries {
            patch.push(Addition::new(format!("{place}/{}", escaped(&key)), value));
        }
    } else {
        patch.push(Addition::new(place, Value::from_iter(entries)));
    }
}

/// Escapes a key for use in a JSON Pointer (RFC 6901 §3).
fn escaped(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1")
}
