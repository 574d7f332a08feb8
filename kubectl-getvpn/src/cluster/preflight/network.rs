//! Detects the network plugin, the Service proxy, the CNI directories and the MTU.

use crds::v1alpha1::Severity;
use k8s_openapi::api::apps::v1::DaemonSet;

use super::report::Report;
use super::state::ClusterState;

/// Known CNI plugins, as pairs of display name and DaemonSet name substring.
const CNI_PLUGINS: [(&str, &str); 11] = [
    ("Cilium", "cilium"),
    ("GKE Dataplane V2", "anetd"),
    ("Calico", "calico-node"),
    ("Canal", "canal"),
    ("Flannel", "flannel"),
    ("AWS VPC CNI", "aws-node"),
    ("Azure CNI", "azure-cns"),
    ("Antrea", "antrea-agent"),
    ("OVN-Kubernetes", "ovnkube-node"),
    ("kindnet", "kindnet"),
    ("kube-router", "kube-router"),
];
/// Minimum pod MTU: the 1280 bytes that IPv6 requires, plus the encryption overhead.
const MIN_POD_MTU: u16 = 1360;

pub(super) fn check(state: &ClusterState, report: &mut Report) {
    let (mut names, daemon_sets): (Vec<_>, Vec<_>) = CNI_PLUGINS
        .into_iter()
        .filter_map(|(name, part)| Some((name, state.find_daemon_set(part)?)))
        .unzip();
    // Also detect Flannel from the node metadata, because k3s runs it without a DaemonSet.
    if names.is_empty()
        && state.has_node_label_or_annotation("flannel.alpha.coreos.com/backend-type")
    {
        names.push("Flannel");
    }
    if names.is_empty() && state.has_list_permission("daemonsets") {
        report.finding_recorder("Cluster", "network").add(
            Severity::Warning,
            "UnknownNetworkPlugin",
            "the network plugin is not recognised, so its MTU, its CNI directories and its handling of Services were not checked",
            "a rehearsal shows whether encrypted packets pass before any traffic changes; `protect --rehearse` stops after it",
        );
    }
    report.cluster.network_plugins = names;
    report.cluster.proxy_mode = detect_proxy_mode(state);
    if state.find_daemon_set("multus").is_some() {
        report.mark_node_agents_unsupported(
            state,
            "Multus",
            "node agents do not work with Multus",
            "use sidecars",
        );
    }
    if state.config_map_value("cilium-config", "cni-exclusive") == Some("true") {
        report.mark_node_agents_unsupported(
            state,
            "ExclusivePlugin",
            "Cilium removes the CNI configuration of node agents",
            "set `cni.exclusive=false` in Cilium's chart, or use sidecars",
        );
    }
    if state.find_daemon_set("cilium").is_some() && !translates_services_in_sockets(state) {
        report.finding_recorder("Cluster", "network").add(
            Severity::Note,
            "OpenConnections",
            "Cilium translates Services outside of netfilter, so open connections to a Service cannot be encrypted",
            "`protect` waits until they close; `protect --reset-connections` breaks them instead",
        );
    }
    check_cni_directories(state, &daemon_sets, report);

    let settings = [
        state.config_map_value("cilium-config", "mtu"),
        state.config_map_value("calico-config", "veth_mtu"),
    ];
    // Cilium and Calico use 0 to mean "detect the MTU automatically". Skip that value.
    report.cluster.mtu =
        settings.into_iter().filter_map(|text| text?.parse().ok()).find(|mtu| *mtu != 0);
    if let Some(mtu @ ..MIN_POD_MTU) = report.cluster.mtu {
        let message = format!("a pod MTU of {mtu} leaves less than 1280 bytes after encryption");
        let remedy = format!("raise the MTU to {MIN_POD_MTU} if pods use IPv6");
        report.finding_recorder("Cluster", "network").add_warning("SmallMTU", &message, &remedy);
    }
}

/// Returns whether this is Cilium with its socket load balancer in pods.
pub fn translates_services_in_sockets(state: &ClusterState) -> bool {
    let is_set = |key| {
        let value = state.config_map_value("cilium-config", key);
        matches!(value, Some("true" | "strict"))
    };
    let in_sockets = is_set("kube-proxy-replacement") || is_set("bpf-lb-sock");
    state.find_daemon_set("cilium").is_some() && in_sockets && !is_set("bpf-lb-sock-hostns-only")
}

fn detect_proxy_mode(state: &ClusterState) -> Option<String> {
    if let Some("true" | "strict") =
        state.config_map_value("cilium-config", "kube-proxy-replacement")
    {
        return Some("Cilium".to_owned());
    }
    let config = state
        .config_map_value("kube-proxy", "config.conf")
        .or(state.config_map_value("kube-proxy-config", "config"))?;
    let config: serde_json::Value = serde_saphyr::from_str(config).ok()?;
    let mode = config["mode"].as_str().filter(|mode| !mode.is_empty());
    Some(format!("kube-proxy ({})", mode.unwrap_or("iptables")))
}

/// Returns the CNI configuration and binary directories, based on a DaemonSet's `hostPath` volumes.
fn mounted_cni_directories(daemon_set: &DaemonSet) -> Option<[&str; 2]> {
    let volumes = daemon_set.spec.as_ref()?.template.spec.as_ref()?.volumes.as_ref()?;
    let find = |suffixes: &[&str]| {
        volumes
            .iter()
            .filter_map(|volume| Some(volume.host_path.as_ref()?.path.trim_end_matches('/')))
            // Skip paths with special characters, because the report prints them in a shell
            // command.
            .filter(|path| path.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it)))
            .find(|path| suffixes.iter().any(|suffix| path.ends_with(suffix)))
    };
    Some([find(&["/net.d"])?, find(&["/bin", "/data/cni"])?])
}

fn check_cni_directories(state: &ClusterState, plugins: &[&DaemonSet], report: &mut Report) {
    let of_plugin = plugins.iter().find_map(|it| mounted_cni_directories(it));
    let of_agent = state.node_agent().and_then(mounted_cni_directories);
    if let Some(directories) = of_plugin.or(of_agent) {
        [report.cluster.cni_config_directory, report.cluster.cni_binary_directory] =
            directories.map(|it| Some(it.to_owned()));
        // The Helm value `platform=k3s` selects k3s's built-in CNI directories. Do not recommend it
        // if the cluster runs a separate CNI plugin with its own directories.
        if of_plugin.is_some() && state.platform() == Some("k3s") {
            report.helm_values.remove("platform");
        }
        let defaults = [
            ("nodeAgent.networkConfigurations", "/etc/cni/net.d"),
            ("nodeAgent.networkPlugins", "/opt/cni/bin"),
        ];
        for ((key, default), directory) in defaults.into_iter().zip(directories) {
            if directory != default {
                report.set_helm_value(key, directory);
            }
        }
    }
    let status = state.node_agent().and_then(|agent| agent.status.as_ref());
    if let Some(status) = status.filter(|it| it.number_ready < it.desired_number_scheduled) {
        let mut message = format!(
            "{} of {} node agents are ready",
            status.number_ready, status.desired_number_scheduled
        );
        if of_plugin.is_some() && of_plugin != of_agent {
            message.push_str("; they use other CNI directories than the network plugin");
        }
        let remedy = "apply the Helm values below, and label the operator's namespace `pod-security.kubernetes.io/enforce=privileged`; the agents' Events show the cause";
        report.finding_recorder("Cluster", "node-agents").add_error(
            "AgentsNotReady",
            &message,
            remedy,
        );
    }
}
