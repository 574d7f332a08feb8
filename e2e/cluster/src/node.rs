//! Node components (containerd, kubelet and kube-proxy) and their configuration files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::addresses::Node;
use crate::component::Component;
use crate::crun;
use crate::files;
use crate::flavor::ClusterFlavor;
use crate::host::{CNI_PLUGIN_DIR, node_cgroup};
use crate::network::OVERLAY_MTU;
use crate::paths::ClusterPaths;
use crate::standard_images::PAUSE_IMAGE;
use crate::topology::ClusterTopology;

/// Path of containerd's socket inside a node.
pub(crate) const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";

/// Writes a node's containerd, CNI, kubelet and kube-proxy configuration.
pub(crate) fn write_config_files(
    paths: &ClusterPaths,
    node: &Node,
    topology: ClusterTopology,
) -> Result<()> {
    let directory = config_dir(paths, node);
    // `lib/cni` appears as `/var/lib/cni` inside the machine.
    let [networks, plugins] =
        ["net.d", "bin"].map(|name| paths.machine_dir(&node.name).join("lib/cni").join(name));
    for dir in [&directory, &networks, &plugins] {
        files::create_dir_all(dir)?;
    }
    // Link the CNI plugins into a per-node directory, so that plugins installed later affect only
    // this node.
    for plugin in fs::read_dir(CNI_PLUGIN_DIR)?.flatten() {
        let link = plugins.join(plugin.file_name());
        if !link.exists() {
            symlink(plugin.path(), &link)
                .with_context(|| format!("cannot create {}", link.display()))?;
        }
    }
    files::write(&directory.join("containerd.toml"), containerd_config(paths))?;
    let write = |file: PathBuf, settings: Value| files::write(&file, format!("{settings:#}"));
    write(networks.join("10-pods.conflist"), cni_config(node, topology.like))?;
    let kubelet = kubelet_config(paths, node, topology);
    write(directory.join("kubelet.yaml"), kubelet)?;
    let proxy = kube_proxy_config(paths, node, topology);
    write(directory.join("kube-proxy.yaml"), proxy)
}

/// Returns a node's components in startup order.
pub(crate) fn components(paths: &ClusterPaths, bin_dir: &Path, node: &Node) -> Vec<Component> {
    let directory = config_dir(paths, node);
    let kubeconfig = paths.pki_dir().join(format!("{}.kubeconfig", node.name));
    let addresses: Vec<_> = node.subnets.iter().map(|it| it.address.to_string()).collect();
    vec![
        Component::new(&node.name, "containerd", "/usr/bin/containerd".into())
            .file_option("--config", directory.join("containerd.toml"))
            .with_ready_socket(CONTAINERD_SOCKET, Duration::from_secs(30)),
        Component::new(&node.name, "kube-proxy", bin_dir.join("kube-proxy"))
            .file_option("--config", directory.join("kube-proxy.yaml")),
        Component::new(&node.name, "kubelet", bin_dir.join("kubelet"))
            .file_option("--config", directory.join("kubelet.yaml"))
            .file_option("--kubeconfig", kubeconfig)
            .option("--hostname-override", &node.name)
            .option("--node-ip", &addresses.join(","))
            .with_ready_url("http://127.0.0.1:10248/healthz", Duration::from_secs(30))
            // The kubelet may exit at first, because containerd listens before it has recovered its
            // containers.
            .with_restarts(),
    ]
}

fn config_dir(paths: &ClusterPaths, node: &Node) -> PathBuf {
    paths.machine_dir(&node.name).join("etc")
}

fn containerd_config(paths: &ClusterPaths) -> String {
    let runtime = json!(crun::path(paths).unwrap_or_else(|| "runc".into()));
    // Set `restrict_oom_score_adj`: lowering an OOM score needs `CAP_SYS_RESOURCE`, and without it
    // every pod sandbox would fail to start.
    format!(
        r#"version = 2
root = "/var/lib/containerd"
state = "/run/containerd"
disabled_plugins = ["io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs", "io.containerd.internal.v1.opt", "io.containerd.tracing.processor.v1.otlp"]

[grpc]
  address = "{CONTAINERD_SOCKET}"

[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE_IMAGE}"
  restrict_oom_score_adj = true
  # The defaults of newer releases: any user may ping and listen on ports below 1024.
  enable_unprivileged_icmp = true
  enable_unprivileged_ports = true

  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/var/lib/cni/bin"
    conf_dir = "/var/lib/cni/net.d"

  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
    BinaryName = {runtime}
"#
    )
}

/// Returns a node's CNI configuration: the `bridge` or `ptp` plugin, addresses from the node's pod
/// subnet, and no NAT.
fn cni_config(node: &Node, flavor: ClusterFlavor) -> Value {
    let mut plugin = if flavor.is_cloud() {
        let routes = node.subnets.iter().map(
            |subnet| json!({"dst": if subnet.address.is_ipv4() { "0.0.0.0/0" } else { "::/0" }}),
        );
        json!({"type": "ptp", "ipam": {"routes": routes.collect::<Value>()}})
    } else {
        json!({
            "type": "bridge",
            "bridge": "cni0",
            "isDefaultGateway": true,
            "hairpinMode": true,
        })
    };
    if flavor == ClusterFlavor::Production {
        plugin["mtu"] = json!(OVERLAY_MTU);
    }
    plugin["ipMasq"] = json!(false);
    plugin["ipam"]["type"] = json!("host-local");
    let ranges = node.subnets.iter();
    plugin["ipam"]["ranges"] =
        ranges.map(|it| json!([{"subnet": it.pod_cidr, "gateway": it.gateway}])).collect();
    json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [plugin] })
}

fn kubelet_config(paths: &ClusterPaths, node: &Node, topology: ClusterTopology) -> Value {
    let key = |name: &str| paths.pki_dir().join(name);
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": node.primary().address,
        "authentication": {
            "anonymous": {"enabled": false},
            "webhook": {"enabled": true},
            "x509": {"clientCAFile": key("ca.crt")},
        },
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": node_cgroup(paths, &node.name),
        "clusterDNS": [topology.families.dns_service_ip()],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": format!("unix://{CONTAINERD_SOCKET}"),
        // Disable disk-pressure eviction, so that a developer's full disk does not evict test pods.
        "evictionHard": {"imagefs.available": "0%", "nodefs.available": "0%", "memory.available": "100Mi"},
        // Allow hosts with cgroup v1.
        "failCgroupV1": false,
        "failSwapOn": false,
        // Disable image garbage collection, because there is no registry to pull the images from
        // again.
        "imageGCHighThresholdPercent": 100,
        "maxPods": 110,
        "oomScoreAdj": 0,
        "registerNode": true,
        "resolvConf": paths.state.join("resolv.conf"),
        "tlsCertFile": key(&format!("{}-server.crt", node.name)),
        "tlsPrivateKeyFile": key(&format!("{}-server.key", node.name)),
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    })
}

fn kube_proxy_config(paths: &ClusterPaths, node: &Node, topology: ClusterTopology) -> Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": if topology.like == ClusterFlavor::Production { "iptables" } else { "nftables" },
        "clusterCIDR": topology.pods.cidrs(topology.families),
        "hostnameOverride": node.name,
        "clientConnection": {
            "kubeconfig": paths.pki_dir().join("kube-proxy.kubeconfig"),
        },
        // Leave the conntrack table size alone, because it is a host-wide setting.
        "conntrack": {"maxPerCore": 0, "min": 0},
        "oomScoreAdj": 0,
    })
}
