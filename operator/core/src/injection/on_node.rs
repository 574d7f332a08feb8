//! What makes a pod a member without a sidecar (`placement: Node`): an annotation for the agent of its node and labels, which a
//! running pod can also get and lose. A new pod also gets a node selector, a readiness gate and an init container.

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

/// The user of the init container, unless the pod names one other than root.
const NONROOT: u64 = 65_532;

/// Whether the pod's member runs on its node. All of `members` say the same.
pub(super) fn is_wanted(members: &[&GroupMember]) -> bool {
    members
        .iter()
        .any(|member| member.spec.placement == MemberPlacement::Node)
}

/// Labels and annotations of a pod that takes part by `members`.
fn marks(members: &[&GroupMember], version: &str) -> [Vec<(String, String)>; 2] {
    let told = sidecar::beginning(members);
    let told = serde_json::to_string(&told).expect("it has no odd keys");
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

/// The merge patch that makes a running pod a member; none unless the webhook would give it a member on its node.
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

/// The merge patch that ends the membership of a running pod; none unless the pod has opted out. That no GroupMember chooses it any
/// more is not enough: a deletion by mistake must not end the encryption.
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

/// A change that applies only to the pod as it was seen.
fn metadata(pod: &Pod, labels: Map<String, Value>, annotations: Map<String, Value>) -> Value {
    json!({ "metadata": {
        "resourceVersion": pod.metadata.resource_version,
        "labels": labels,
        "annotations": annotations,
    } })
}

/// What is added to a new pod; nothing when all of it is there.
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

/// Returns the init container that holds back the others. It needs no privilege.
fn wait_container(pod: &Value, template: &Template) -> Value {
    let first = &pod["spec"]["containers"][0];
    // With the first container's resources, the pod's requests, its QoS class and its fit with a quota stay as they are.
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
