use crds::pod::NO_TUN_DEVICE;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::pods::node_context::{name_servers, probe_ports};
use crate::resources::group_member::pods::{all_containers, owning_workload};
use crate::workload::MemberState;
use crate::workload::{Workload, last_start_time};

/// Returns the bytes that a copy of `pod` takes.
fn size_in_memory(pod: &Pod) -> u64 {
    allocation_counter::measure(|| drop(std::hint::black_box(Box::new(pod.clone())))).bytes_total
}

/// Returns a running pod of a Deployment with a sidecar, an init container and five volumes.
fn application_pod() -> Value {
    let repeat = |count, item: fn(usize) -> Value| (0..count).map(item).collect::<Vec<_>>();
    let mounts = repeat(5, |it| json!({ "name": format!("volume-{it}"), "mountPath": "/data" }));
    let resources = json!({ "requests": { "cpu": "1" }, "limits": { "memory": "1Gi" } });
    let container = |name: &str| {
        json!({
            "name": name, "image": "registry.example/shop:1", "resources": resources,
            "env": repeat(20, |it| json!({ "name": format!("SETTING_{it}"), "value": "on" })),
            "volumeMounts": mounts,
        })
    };
    let mut sidecar = container("getvpn");
    let mut web = container("web");
    sidecar["securityContext"] = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
    sidecar["livenessProbe"] = json!({ "httpGet": { "port": 9446 } });
    web["ports"] = json!([{ "name": "http", "containerPort": 8080 }]);
    web["readinessProbe"] = json!({ "httpGet": { "port": "http" } });
    web["startupProbe"] = json!({ "tcpSocket": { "port": 8081 } });
    web["lifecycle"] = json!({ "preStop": { "httpGet": { "port": 8082 } } });
    let status = |name: &str| {
        json!({
            "name": name, "ready": false, "imageID": "0".repeat(100), "containerID": "0".repeat(77),
            "state": { "running": { "startedAt": "2030-01-01T00:00:00Z" } },
            "lastState": { "terminated": { "exitCode": 1, "message": NO_TUN_DEVICE } },
            "resources": resources, "volumeMounts": mounts,
        })
    };
    let spec = json!({
        "nodeName": "node-1", "restartPolicy": "OnFailure",
        "dnsPolicy": "None", "dnsConfig": { "nameservers": ["10.0.0.53"] },
        "initContainers": [sidecar, container("migrate")], "containers": [web],
        "volumes": repeat(5, |it| json!({ "name": format!("volume-{it}"), "emptyDir": {} })),
    });
    json!({
        "metadata": {
            "name": "web-0", "namespace": "wan", "labels": { "app": "web" },
            "annotations": { super::LAST_APPLIED_ANNOTATION: spec.to_string() },
            "ownerReferences": [{ "kind": "StatefulSet", "name": "web", "controller": true }],
        },
        "spec": spec,
        "status": {
            "phase": "Running", "podIP": "10.0.0.1",
            "conditions": repeat(5, |it| json!({ "type": format!("Step{it}"), "status": "True" })),
            "initContainerStatuses": [status("getvpn"), status("migrate")],
            "containerStatuses": [status("web")],
        },
    })
}

/// Returns a pod as the API server stores it, and as the operator caches it.
fn store_and_cache(pod: Value) -> (Pod, Pod) {
    let stored: Pod = serde_json::from_value(pod).expect("a pod");
    let workload = Workload::from_pod(stored.clone());
    (stored, workload.member_pod().expect("a member").clone())
}

#[test]
fn cached_member_pod_takes_at_most_12_kib() {
    let (stored, cached) = store_and_cache(application_pod());
    let stored = size_in_memory(&stored);
    let cached = size_in_memory(&cached);
    println!("{stored} bytes before trimming, {cached} bytes after");
    assert!(cached <= 12 << 10 && stored > 3 * cached);
}

#[test]
fn cached_member_pod_keeps_what_the_operator_reads() {
    let (stored, cached) = store_and_cache(application_pod());
    assert_eq!(MemberState::from_pod(&cached), MemberState::from_pod(&stored));
    assert_eq!(last_start_time(&cached), last_start_time(&stored));
    assert_eq!(owning_workload(&cached), Some(("StatefulSet", "web")));
    assert_eq!(probe_ports(&cached), [8080, 8081, 8082, 9446]);
    let servers = |pod| name_servers(pod, &[[10, 96, 0, 10].into()]);
    assert_eq!(servers(&cached), servers(&stored));
    let sidecar_mounts = |pod| all_containers(pod).next()?.volume_mounts.clone();
    assert_eq!(sidecar_mounts(&cached), sidecar_mounts(&stored));
}
