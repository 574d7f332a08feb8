use k8s_openapi::api::apps::v1::DaemonSet;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid object")
}

fn cluster(version: &str, runtime: &str) -> ClusterState {
    let info = json!({ "operatingSystem": "linux", "containerRuntimeVersion": runtime });
    let default = json!({ "storageclass.kubernetes.io/is-default-class": "true" });
    let flannel = json!({ "flannel.alpha.coreos.com/backend-type": "vxlan" });
    ClusterState {
        version: version.to_owned(),
        nodes: parse(
            json!([{ "metadata": { "annotations": flannel }, "status": { "nodeInfo": info } }]),
        ),
        storage_classes: parse(json!([{ "metadata": { "annotations": default } }])),
        namespaces: parse(json!([{ "metadata": { "name": "shop" } }])),
        ..ClusterState::default()
    }
}

fn daemon_set(name: &str, binaries: &str) -> DaemonSet {
    let volumes = ["/etc/cni/net.d", binaries].map(|path| json!({ "hostPath": { "path": path } }));
    parse(json!({
        "metadata": { "name": name },
        "spec": { "template": { "spec": { "volumes": volumes } } },
        "status": { "numberReady": 0, "desiredNumberScheduled": 1 },
    }))
}

#[track_caller]
fn expect(state: &ClusterState, findings: &[&str], values: &Value) {
    let report = check(state);
    let found = report.findings.iter().map(|it| format!("{:?} {}", it.severity, it.reason));
    assert_eq!(found.collect::<Vec<_>>(), findings);
    let mut chosen = report.helm_values.clone();
    chosen.retain(|key, _| !key.contains("seLinux"));
    assert_eq!(json!(chosen), *values);
    assert_eq!(report.passed, !findings.concat().contains("Error"));
    let text = report.to_string();
    let verdict = if report.passed { "Passed" } else { "Failed: fix " };
    assert!(text.lines().last().is_some_and(|it| it.starts_with(verdict)), "{text}");
}

#[test]
fn versions_select_the_platform_and_reject_old_clusters() {
    expect(&cluster("v1.31.0", "cri-o://1.31.1"), &[], &json!({}));
    expect(&cluster("v1.34.1+k3s1", "containerd://2.0.4-k3s2"), &[], &json!({ "platform": "k3s" }));
    expect(
        &cluster("v1.30.9-gke.1", "docker://27.1.1"),
        &["Error KubernetesTooOld", "Warning UnsupportedRuntime"],
        &json!({ "platform": "gke" }),
    );
}

#[test]
fn selinux_types_and_the_plugins_of_k3d_follow_the_nodes() {
    for (name, image, expected) in [
        (
            "a",
            "Rocky Linux 9.4",
            json!({ "nodeAgent.seLinuxOptions.type": "spc_t", "groupMember.seLinuxType": "spc_t", "platform": "k3s" }),
        ),
        (
            "k3d-a-server-0",
            "Bottlerocket OS 1.20",
            json!({ "nodeAgent.seLinuxOptions.type": "super_t", "nodeAgent.networkPlugins": "/bin", "platform": "k3s" }),
        ),
    ] {
        let mut state = cluster("v1.34.1+k3s1", "containerd://2.0.4");
        let mut node = json!(state.nodes[0]);
        node["metadata"]["name"] = json!(name);
        node["status"]["nodeInfo"]["osImage"] = json!(image);
        state.nodes = vec![parse(node)];
        assert_eq!(json!(check(&state).helm_values), expected);
    }
}

#[test]
fn restricted_namespaces_need_node_agents_that_the_plugin_allows() {
    let mut state = cluster("v1.34.1+k3s1", "containerd://1.7.0");
    state.default_pod_security = Some("baseline");
    state.daemon_sets.push(daemon_set("cilium", "/opt/cni/bin"));
    expect(
        &state,
        &["Warning PodSecurityForbids", "Note OpenConnections"],
        &json!({ "nodeAgent.enabled": "true" }),
    );
    let data = json!({ "cni-exclusive": "true", "mtu": "1280", "kube-proxy-replacement": "true" });
    state.config_maps = parse(json!([{ "metadata": { "name": "cilium-config" }, "data": data }]));
    expect(
        &state,
        &["Error PodSecurityForbids", "Warning SmallMTU", "Warning ExclusivePlugin"],
        &json!({}),
    );
    assert_eq!(check(&state).cluster.proxy_mode.as_deref(), Some("Cilium"));
}

#[test]
fn agents_get_the_directories_of_the_network_plugin() {
    let mut state = cluster("v1.34.1", "containerd://1.7.0");
    state.daemon_sets = vec![
        daemon_set("kube-flannel-ds", "/var/lib/cni/bin/"),
        daemon_set("getvpn-node-agent", "/opt/cni/bin"),
    ];
    expect(
        &state,
        &["Error AgentsNotReady"],
        &json!({ "nodeAgent.networkPlugins": "/var/lib/cni/bin" }),
    );
    state.daemon_sets = vec![daemon_set("kube-flannel-ds", "/$(id)/bin")];
    expect(&state, &[], &json!({}));
}

#[test]
fn an_unknown_network_plugin_is_a_warning() {
    let mut state = cluster("v1.34.1", "containerd://1.7.0");
    state.nodes[0].metadata.annotations = None;
    expect(&state, &["Warning UnknownNetworkPlugin"], &json!({}));
    state.forbidden.push("daemonsets".to_owned());
    expect(&state, &["Warning Forbidden"], &json!({}));
}

#[test]
fn a_resource_that_cannot_be_listed_is_not_reported_as_missing() {
    let mut state = cluster("v1.34.1", "containerd://1.7.0");
    state.storage_classes.clear();
    expect(&state, &["Note NoStorageClass"], &json!({}));
    state.forbidden.push("storageclasses".to_owned());
    expect(&state, &["Warning Forbidden"], &json!({}));
}

#[test]
fn reports_meshes_quotas_and_the_proxy_mode() {
    let mut state = cluster("v1.34.1", "containerd://1.7.0");
    state.webhooks = parse(
        json!([{ "webhooks": [{ "name": "sidecar-injector.istio.io", "reinvocationPolicy": "IfNeeded" }] }]),
    );
    state.quotas = parse(
        json!([{ "metadata": { "namespace": "shop" }, "spec": { "hard": { "limits.cpu": "1" } } }]),
    );
    state.config_maps = parse(
        json!([{ "metadata": { "name": "kube-proxy" }, "data": { "config.conf": "mode: \"\"" } }]),
    );
    expect(
        &state,
        &["Warning MeshRunsLast", "Warning QuotaForbids"],
        &json!({ "nodeAgent.enabled": "true" }),
    );
    let text = check(&state).to_string();
    for part in ["kube-proxy (iptables)", "Mesh/Istio", "  --set nodeAgent.enabled=true\n"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn objects_that_a_tenant_can_create_are_ignored() {
    for (namespace, is_running, is_trusted) in
        [("dev", false, false), ("dev", true, true), ("kube-system", false, true)]
    {
        let mut state = cluster("v1.34.1", "containerd://1.7.0");
        state.daemon_sets = parse(json!([{
            "metadata": { "name": "cilium", "namespace": namespace },
            "spec": { "template": { "spec": { "hostNetwork": true } } },
            "status": { "currentNumberScheduled": u8::from(is_running) },
        }]));
        state.remove_untrusted_objects("getvpn-system");
        assert_eq!(check(&state).cluster.network_plugins == ["Cilium"], is_trusted, "{namespace}");
    }
}
