//! The objects of the simulated cluster.

use std::net::IpAddr;

use crds::node_member;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::cluster::Object;
use operator_core::objects::labels;
use operator_core::pods::injection::{InjectionTemplate, default_sidecar_resources};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The namespace of the group, its key server, the agents and the host.
pub(crate) const SYSTEM: &str = "getvpn";
pub(crate) const GROUP: &str = "cluster";
pub(crate) const GROUP_ID: u32 = 7;
/// The name of the GroupMember in each namespace.
pub(crate) const GROUP_MEMBER: &str = "protected";
pub(crate) const HOST_ADDRESS: [u8; 4] = [192, 0, 2, 50];
pub(crate) const NODES: usize = 3;
pub(crate) const PORT: u16 = 80;
pub(crate) const BYPASSED_PORT: u16 = 9000;

pub(crate) fn parse<T: DeserializeOwned>(object: Value) -> T {
    serde_json::from_value(object).expect("a valid object")
}

pub(crate) fn injection_template() -> InjectionTemplate {
    InjectionTemplate {
        image: "getvpn".to_owned(),
        image_pull_policy: "IfNotPresent".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        tun: Default::default(),
        selinux_type: None,
        resources: default_sidecar_resources(),
        traces: None,
        node_agents: true,
        node_selector: labels::Labels::new(),
        operator: None,
    }
}

pub(crate) fn group(hold_seconds: u32, has_pair_keys: bool) -> [Object; 3] {
    let metadata = json!({ "namespace": SYSTEM, "name": GROUP, "uid": GROUP, "generation": 1 });
    let spec = json!({
        "groupID": GROUP_ID, "keyServers": {}, "identity": "Hostname",
        "authentication": { "mode": "Certificate" },
        "migration": { "holdSeconds": hold_seconds },
        "allowedNamespaces": { "from": "All" },
    });
    let status = json!({ "observedGeneration": 1, "admissions": [] });
    let rules = json!({
        "groupRef": { "name": GROUP }, "order": 100,
        "transform": { "keying": if has_pair_keys { "Pairs" } else { "Group" } },
        "rules": [{ "name": "members", "action": "Permit", "between": "Members" }],
    });
    let mut key_server = json!({
        "metadata": { "namespace": SYSTEM, "name": "cluster-ks-0", "uid": "ks", "labels": labels::for_key_server_pods(GROUP) },
        "spec": { "nodeName": "node-0", "containers": [] },
        "status": { "phase": "Running", "podIP": "10.1.0.250" },
    });
    key_server["metadata"]["labels"][labels::ROLE_LABEL] = json!(labels::ROLE_KEY_SERVER);
    [
        Object::Group(parse(json!({ "metadata": metadata, "spec": spec, "status": status }))),
        Object::Association(parse(json!({ "metadata": metadata, "spec": rules }))),
        Object::Pod(parse(key_server)),
    ]
}

/// `placement` is `None` for the host.
pub(crate) fn group_member(
    namespace: &str,
    uid: u64,
    placement: Option<&str>,
    created: &Time,
) -> Object {
    let group = json!({ "name": GROUP, "namespace": SYSTEM });
    let spec = match placement {
        Some(placement) => json!({ "groupRef": group, "podSelector": {}, "placement": placement }),
        None => json!({ "groupRef": { "name": GROUP }, "host": {
            "addresses": [format!("{}/32", IpAddr::from(HOST_ADDRESS))],
            "podNetworks": ["10.1.0.0/16"],
            "token": { "sha256": "ab".repeat(32), "expiryTime": "2100-01-01T00:00:00Z" },
        } }),
    };
    let metadata = json!({ "namespace": namespace, "name": GROUP_MEMBER, "uid": uid.to_string(), "generation": 1, "creationTimestamp": created });
    Object::Member(parse(json!({ "metadata": metadata, "spec": spec })))
}

pub(crate) fn namespace(name: &str, injection: Option<&str>) -> Object {
    let mut metadata = json!({ "name": name, "labels": { labels::NAMESPACE_NAME_LABEL: name } });
    if let Some(value) = injection {
        metadata["labels"][labels::NAMESPACE_INJECTION_LABEL] = json!(value);
    }
    Object::Namespace(parse(metadata))
}

pub(crate) fn node(index: usize, is_ready: bool, since: &Time) -> Object {
    let status = if is_ready { "True" } else { "Unknown" };
    Object::Node(parse(json!({
        "metadata": { "name": format!("node-{index}") },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": format!("192.0.2.{}", index + 1) }],
            "conditions": [{ "type": "Ready", "status": status, "lastTransitionTime": since }],
        },
    })))
}

pub(crate) fn agent(node: usize, is_running: bool) -> Object {
    let state = if is_running { json!({ "running": {} }) } else { json!({ "waiting": {} }) };
    let name = format!("agent-{node}");
    Object::Pod(parse(json!({
        "metadata": { "namespace": SYSTEM, "name": name, "uid": name, "labels": { labels::ROLE_LABEL: node_member::ROLE } },
        "spec": { "nodeName": format!("node-{node}"), "hostNetwork": true, "containers": [] },
        "status": {
            "phase": "Running",
            "conditions": [{ "type": "Ready", "status": if is_running { "True" } else { "False" } }],
            "containerStatuses": [{ "name": "agent", "ready": is_running, "state": state }],
        },
    })))
}

pub(crate) fn pod(namespace: &str, id: u64, node: usize, created: &Time) -> Value {
    json!({
        "metadata": {
            "namespace": namespace, "name": format!("{namespace}-{id}"), "uid": id.to_string(),
            "labels": { "app": "web" }, "creationTimestamp": created,
        },
        "spec": { "nodeName": format!("node-{node}"), "containers": [{ "name": "web", "image": "web" }] },
        "status": { "phase": "Pending" },
    })
}

pub(crate) fn service(namespace: &str, address: IpAddr) -> Object {
    Object::Service(parse(json!({
        "metadata": { "namespace": namespace, "name": "web", "uid": namespace },
        "spec": { "selector": { "app": "web" }, "clusterIP": address, "clusterIPs": [address], "ports": [{ "port": PORT }] },
    })))
}

pub(crate) fn endpoint_slice(namespace: &str, endpoints: &[(IpAddr, bool)]) -> Object {
    let endpoints = endpoints.iter().map(|(address, is_ready)| {
        json!({ "addresses": [address], "conditions": { "ready": is_ready, "serving": is_ready, "terminating": false } })
    });
    let labels = json!({
        "kubernetes.io/service-name": "web",
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
    });
    Object::EndpointSlice(parse(json!({
        "metadata": { "namespace": namespace, "name": "web", "labels": labels },
        "addressType": "IPv4", "ports": [{ "port": PORT, "protocol": "TCP" }], "endpoints": endpoints.collect::<Vec<_>>(),
    })))
}

pub(crate) fn is_true(pod: &Pod, kind: &str) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
    conditions.any(|condition| condition.type_ == kind && condition.status == "True")
}

pub(crate) fn set_condition(pod: &mut Pod, kind: &str, value: bool, now: Time) {
    let status = if value { "True" } else { "False" };
    let conditions = pod.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != kind || condition.status == status);
    if conditions.iter().all(|condition| condition.type_ != kind) {
        conditions.push(PodCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            last_transition_time: Some(now),
            ..PodCondition::default()
        });
    }
}
