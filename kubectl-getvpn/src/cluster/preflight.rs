//! Decides whether getvpn can run in a cluster, and with which Helm values. Performs no I/O.
//!
//! getvpn has two deployment modes: sidecars and node agents. An error means that getvpn will not
//! work. A warning means that one mode will not work, or that a check could not run.

mod network;
mod report;
mod state;
#[cfg(test)]
mod tests;

use crds::v1alpha1::Resources;
use crds::v1alpha1::Severity;
use kube::ResourceExt;
use operator_core::objects::labels::{self, POD_SECURITY_ENFORCE_LABEL};
use operator_core::objects::list_utils::{counted, sorted_unique};
use operator_core::pods::injection::find_quota_conflict;
use operator_core::pods::namespace_protection::{EMPTY_DIR_NOTE, has_default_storage_class};

pub use network::translates_services_in_sockets;
pub use report::Report;
pub use state::{ClusterState, NETWORK_CONFIG_MAPS};

/// Runs all preflight checks on the cluster.
pub fn check(state: &ClusterState) -> Report {
    let mut report = Report::default();
    check_nodes(state, &mut report);
    network::check(state, &mut report);
    check_service_meshes(state, &mut report);
    check_namespaces(state, &mut report);
    for (namespace, bypass) in &state.plugin_policies {
        report.finding_recorder("Namespace", namespace).add_warning(
            "PluginPolicies",
            bypass,
            "keep them in effect with `protect --announce-flows`",
        );
    }
    if state.has_list_permission("storageclasses") {
        let has_class = has_default_storage_class(&state.storage_classes);
        report.cluster.default_storage_class = Some(has_class);
        if !has_class {
            report.finding_recorder("Cluster", "storage").add(
                Severity::Note,
                "NoStorageClass",
                EMPTY_DIR_NOTE,
                "nothing, or make a StorageClass the default before `protect`",
            );
        }
    }
    if !state.forbidden.is_empty() {
        let resources = sorted_unique(state.forbidden.clone()).join(", ");
        let message = format!("checks were skipped, because you may not list {resources}");
        report.finding_recorder("Cluster", "permissions").add_warning(
            "Forbidden",
            &message,
            "run this command as a cluster administrator",
        );
    }
    report.update_verdict();
    report
}

/// Splits a message of the form `PROBLEM; REMEDY`.
fn split_problem_and_remedy(message: &str) -> (&str, &str) {
    message.split_once("; ").unwrap_or((message, ""))
}

/// Returns whether a version such as `v1.30.2-gke.1` or `containerd://1.5.9` is below `minimum`.
pub(super) fn is_version_below(version: &str, minimum: [u32; 2]) -> bool {
    let numbers = version.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok());
    numbers.collect::<Vec<_>>().first_chunk().is_some_and(|found| *found < minimum)
}

fn check_nodes(state: &ClusterState, report: &mut Report) {
    report.cluster.kubernetes.clone_from(&state.version);
    if is_version_below(&state.version, [1, 31]) {
        let message = format!("Kubernetes {} is older than 1.31", state.version);
        report.finding_recorder("Cluster", "version").add_error(
            "KubernetesTooOld",
            &message,
            "upgrade the cluster",
        );
    }
    let is_autopilot = state.nodes.iter().any(|node| node.name_any().starts_with("gk3-"));
    let usable: Vec<_> = state
        .nodes
        .iter()
        .filter(|node| {
            labels::get(&node.metadata, "eks.amazonaws.com/compute-type") != Some("fargate")
        })
        .filter_map(|node| node.status.as_ref()?.node_info.as_ref())
        .filter(|info| info.operating_system == "linux" && !is_autopilot)
        .collect();
    if usable.len() < state.nodes.len() {
        let severity = if usable.is_empty() { Severity::Error } else { Severity::Note };
        let message = format!(
            "{} of {} nodes can run members; Windows, Fargate and GKE Autopilot nodes cannot",
            usable.len(),
            state.nodes.len()
        );
        report.finding_recorder("Cluster", "nodes").add(
            severity,
            "UnsupportedNodes",
            &message,
            "run member pods on ordinary Linux nodes",
        );
    }
    let runtimes = sorted_unique(usable.iter().map(|info| info.container_runtime_version.clone()));
    for runtime in &runtimes {
        let is_supported = runtime.starts_with("cri-o")
            || (runtime.starts_with("containerd") && !is_version_below(runtime, [1, 6]));
        if !is_supported {
            let message = format!(
                "node agents need containerd 1.6 or later, or CRI-O, but some nodes run {runtime}"
            );
            report.mark_node_agents_unsupported(
                state,
                "UnsupportedRuntime",
                &message,
                "use sidecars",
            );
        }
    }
    report.cluster.runtimes = runtimes;
    let old_kernels = usable.iter().filter(|it| is_version_below(&it.kernel_version, [5, 16]));
    if let count @ 1.. = old_kernels.count() {
        report.finding_recorder("Cluster", "nodes").add(
            Severity::Note,
            "PacketSocketsNotFiltered",
            &format!(
                "{} Linux older than 5.16, where a pod with NET_RAW can bypass its member",
                counted(count, "node runs", "nodes run")
            ),
            "drop NET_RAW from member pods, or upgrade the nodes",
        );
    }
    // No API shows whether a node enforces SELinux, and nodes without it ignore these types.
    if usable.iter().any(|info| info.os_image.contains("Bottlerocket")) {
        report.set_helm_value("nodeAgent.seLinuxOptions.type", "super_t");
    } else {
        report.set_helm_value("nodeAgent.seLinuxOptions.type", "spc_t");
        report.set_helm_value("groupMember.seLinuxType", "spc_t");
    }
    // k3d runs k3s in containers, which have the network plugins elsewhere.
    if state.platform() == Some("k3s")
        && state.nodes.iter().any(|node| node.name_any().starts_with("k3d-"))
    {
        report.set_helm_value("nodeAgent.networkPlugins", "/bin");
    }
    if let Some(platform) = state.platform() {
        report.set_helm_value("platform", platform);
    }
    if state.platform() == Some("openshift") {
        let remedy = "allow NET_ADMIN, user 0, any SELinux context and hostPath volumes for the service accounts of member pods";
        report.finding_recorder("Cluster", "platform").add_warning(
            "SecurityContextConstraints",
            "the constraint `restricted-v2` rejects the sidecar",
            remedy,
        );
    }
}

fn check_service_meshes(state: &ClusterState, report: &mut Report) {
    let webhooks = || state.webhooks.iter().flat_map(|it| &it.webhooks).flatten();
    for (mesh, domain) in [
        ("Istio", "istio.io"),
        ("Linkerd", "linkerd.io"),
        ("Kuma", "kuma.io"),
        ("Consul", "consul.hashicorp.com"),
    ] {
        let own: Vec<_> = webhooks().filter(|it| it.name.ends_with(domain)).collect();
        if !own.is_empty() {
            report.cluster.meshes.push(mesh);
        }
        if own.iter().any(|it| it.reinvocation_policy.as_deref() == Some("IfNeeded")) {
            let message = format!(
                "the webhook of {mesh} may run again after getvpn's; a pod is rejected if that puts a container before the sidecar"
            );
            report.finding_recorder("Mesh", mesh).add_warning(
                "MeshRunsLast",
                &message,
                "set its `reinvocationPolicy` to `Never`, or use node agents",
            );
        }
    }
    if state.find_daemon_set("ztunnel").is_some() {
        report.finding_recorder("Mesh", "Istio").add_warning(
            "MeshNotTested",
            "getvpn has not been tested with Istio's ambient mode",
            "try it in one namespace first",
        );
    }
}

fn check_namespaces(state: &ClusterState, report: &mut Report) {
    let severity = match (report.agents_unsupported, state.node_agent()) {
        (true, _) => Severity::Error,
        (false, None) => Severity::Warning,
        (false, Some(_)) => Severity::Note,
    };
    let findings_before = report.findings.len();
    for namespace in &state.namespaces {
        let name = namespace.name_any();
        let level = labels::get(&namespace.metadata, POD_SECURITY_ENFORCE_LABEL);
        if let Some(level @ ("baseline" | "restricted")) = level.or(state.default_pod_security) {
            let message = format!("Pod Security `{level}` rejects the sidecar");
            let remedy = format!(
                "use node agents, or label the namespace `{POD_SECURITY_ENFORCE_LABEL}=privileged`"
            );
            report.finding_recorder("Namespace", &name).add(
                severity,
                "PodSecurityForbids",
                &message,
                &remedy,
            );
        }
        let quotas: Vec<_> = state
            .quotas
            .iter()
            .filter(|it| it.metadata.namespace == namespace.metadata.name)
            .collect();
        let ranges: Vec<_> = state
            .limit_ranges
            .iter()
            .filter(|it| it.metadata.namespace == namespace.metadata.name)
            .collect();
        if state.has_list_permission("limitranges")
            && let Some(problem) = find_quota_conflict(&Resources::default(), &quotas, &ranges)
        {
            let (message, remedy) = split_problem_and_remedy(&problem);
            report.finding_recorder("Namespace", &name).add(
                severity,
                "QuotaForbids",
                message,
                remedy,
            );
        }
    }
    if report.findings.len() > findings_before && !report.agents_unsupported {
        report.set_helm_value("nodeAgent.enabled", "true");
    }
}
