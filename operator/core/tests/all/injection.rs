//! Sidecar injection tests and their shared fixtures.

mod admission_policy;
mod coexistence;
mod decision;
mod golden;
mod joining;
mod property;

use std::sync::LazyLock;

use crate::support::{association, group, load, member, permit};
use crds::Manifests;
use crds::v1alpha1::Resources;
use operator_core::pods::injection::{
    InjectionDecision, InjectionTemplate, PatchOperation, ResourceIndex, TunDeviceSource,
    decide_injection,
};
use serde_json::{Value, json};

/// Returns the injection template that all tests use.
pub(crate) fn template() -> InjectionTemplate {
    InjectionTemplate {
        image: "getvpn/gm-sidecar:0.1.0".to_owned(),
        image_pull_policy: "IfNotPresent".to_owned(),
        version: "0.1.0".to_owned(),
        tun: TunDeviceSource::HostPath,
        selinux_type: None,
        resources: Resources::default(),
        traces: None,
        node_agents: true,
        node_selector: Default::default(),
        operator: None,
    }
}

/// Returns the shared fixtures: two groups with disjoint rules, GroupMembers that select by label
/// or only by annotation, and conflicting objects.
pub(crate) fn objects() -> &'static Manifests {
    static OBJECTS: LazyLock<Manifests> = LazyLock::new(load_objects);
    &OBJECTS
}

fn load_objects() -> Manifests {
    load(
        &[
            group("voice", 1, ""),
            association("voice", "voice", 1, &[&permit("a", "10.1.0.0/16")], ""),
            group(
                "data",
                2,
                "  authentication: { mode: PreSharedKey, preSharedKeySecretRef: { name: data-psk } }\n",
            ),
            association("data", "data", 1, &[&permit("a", "10.2.0.0/16")], ""),
            group("clash", 3, ""),
            association("clash", "clash", 1, &[&permit("wide", "10.0.0.0/8")], ""),
            member("phones", "voice", "  podSelector: { matchLabels: { app: phone } }\n"),
            member("files", "data", "  sidecar: { logLevel: Debug, resources: { requests: { cpu: 50m, memory: 32Mi }, limits: { memory: 128Mi } } }\n"),
            member("broad", "clash", ""),
            member("open", "clash", "  failureMode: FailOpen\n"),
            member("other-nic", "clash", "  interfaces: [net1]\n"),
            member("again", "voice", ""),
            member("lost", "nowhere", ""),
            group("twin", 1, ""),
            association("twin", "twin", 1, &[&permit("a", "10.3.0.0/16")], ""),
            member("twin", "twin", ""),
        ]
        .concat(),
    )
}

pub(crate) fn catalog(objects: &Manifests) -> ResourceIndex<'_> {
    ResourceIndex::new(&objects.groups, &objects.security_associations, &objects.members)
}

/// Returns the injection decision for `pod` with the default [`objects`].
pub(crate) fn decide_pod(pod: &Value, template: &InjectionTemplate) -> InjectionDecision {
    decide_pod_with(pod, template, objects())
}

/// Returns the injection decision for `pod` with the given `objects`.
pub(crate) fn decide_pod_with(
    pod: &Value,
    template: &InjectionTemplate,
    objects: &Manifests,
) -> InjectionDecision {
    decide_injection(pod, &catalog(objects), template)
}

/// Applies `operations` to `pod` with an independent JSON Patch implementation.
pub(crate) fn apply_patch(pod: &Value, operations: &[PatchOperation]) -> Value {
    let operations: json_patch::Patch =
        serde_json::from_value(json!(operations)).expect("a JSON patch");
    let mut pod = pod.clone();
    json_patch::patch(&mut pod, &operations).expect("every operation has a valid path");
    pod
}

/// Returns the patch of an `Inject` decision. Panics on any other decision.
pub(crate) fn expect_patch(decision: InjectionDecision) -> Vec<PatchOperation> {
    match decision {
        InjectionDecision::Inject(injection) => injection.patch,
        other => panic!("no injection: {other:?}"),
    }
}

/// Returns a group whose GroupMember selects [`phone`] and has `placement: Node`.
pub(crate) fn node_placement_objects() -> Manifests {
    let placed = "  placement: Node\n  podSelector: { matchLabels: { app: phone } }\n";
    load(
        &[
            group("voice", 1, ""),
            association("voice", "voice", 1, &[&permit("a", "10.1.0.0/16")], ""),
            member("phones", "voice", placed),
        ]
        .concat(),
    )
}

/// Returns an application pod that the GroupMember `phones` selects.
pub(crate) fn phone() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "phone-0", "namespace": "wan", "labels": { "app": "phone" } },
        "spec": { "containers": [{ "name": "app", "image": "phone:1" }] },
    })
}
