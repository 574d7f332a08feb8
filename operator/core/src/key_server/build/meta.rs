//! Common metadata for the Kubernetes objects that a group owns.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};

use crate::key_server::inputs::KeyServerInputs;
use crate::objects::labels;
use crate::pods::network_policies::transport::build_label_selector;

/// Returns the name, namespace, labels and owner reference for one of a group's objects.
pub fn build_object_meta(inputs: &KeyServerInputs, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(inputs.namespace.clone()),
        ..build_common_metadata(&inputs.group, &inputs.uid)
    }
}

/// Returns the labels and the owner reference that all objects of a group share.
pub fn build_common_metadata(group: &str, uid: &str) -> ObjectMeta {
    ObjectMeta {
        labels: Some(labels::for_group(group)),
        owner_references: Some(vec![build_group_owner_reference(group, uid)]),
        ..ObjectMeta::default()
    }
}

/// Returns an owner reference to the group. Kubernetes garbage-collects the owned objects when the
/// group is deleted.
pub fn build_group_owner_reference(group: &str, uid: &str) -> OwnerReference {
    OwnerReference {
        api_version: format!("{}/{}", crds::GROUP, crds::VERSION),
        kind: "GetVpnGroup".to_owned(),
        name: group.to_owned(),
        uid: uid.to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Returns the label selector for the group's key server pods.
pub(super) fn key_server_pod_selector(inputs: &KeyServerInputs) -> LabelSelector {
    build_label_selector(labels::for_key_server_pods(&inputs.group))
}
