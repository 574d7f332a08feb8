//! Control plane components: etcd, kube-apiserver, kube-controller-manager and kube-scheduler.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::component::Component;
use crate::files;
use crate::paths::ClusterPaths;
use crate::topology::{CONTROL_MACHINE, ClusterTopology};

/// Audit policy that logs API requests without their bodies, so that tests can check which RBAC
/// rules are used.
const AUDIT_POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  users: [\"system:apiserver\", \"system:kube-controller-manager\", \"system:kube-scheduler\", \"system:kube-proxy\"]
- level: None
  userGroups: [\"system:nodes\", \"system:serviceaccounts:kube-system\"]
- level: Metadata
";

/// Name of the file that [`ADMISSION_CONFIG`] is written to.
const ADMISSION_FILE: &str = "admission.yaml";

/// Admission configuration for hardened clusters. Enforces Pod Security `restricted` in
/// namespaces that set no level.
const ADMISSION_CONFIG: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: restricted, enforce-version: latest}
    exemptions: {namespaces: [kube-system]}
";

/// Writes the API server's audit policy and admission configuration.
pub(crate) fn write_config_files(paths: &ClusterPaths) -> Result<()> {
    files::write(&paths.state.join("audit-policy.yaml"), AUDIT_POLICY)?;
    files::write(&paths.state.join(ADMISSION_FILE), ADMISSION_CONFIG)
}

/// Returns the control plane components in startup order.
pub(crate) fn components(
    paths: &ClusterPaths,
    bin_dir: &Path,
    topology: ClusterTopology,
) -> Vec<Component> {
    vec![
        etcd(),
        api_server(paths, bin_dir, topology),
        controller_manager(paths, bin_dir, topology),
        api_client_component(paths, bin_dir, "kube-scheduler"),
    ]
}

fn etcd() -> Component {
    Component::new(CONTROL_MACHINE, "etcd", "/usr/bin/etcd".into())
        .option("--name", "control")
        .option("--data-dir", "/var/lib/etcd")
        .option("--listen-client-urls", "http://127.0.0.1:2379")
        .option("--advertise-client-urls", "http://127.0.0.1:2379")
        .option("--listen-peer-urls", "http://127.0.0.1:2380")
        .option("--initial-advertise-peer-urls", "http://127.0.0.1:2380")
        .option("--initial-cluster", "control=http://127.0.0.1:2380")
        // Skip fsync: `down` discards the data, so it need not survive a power failure.
        .flag("--unsafe-no-fsync")
        .option("--auto-compaction-retention", "10m")
        .option("--quota-backend-bytes", "2147483648")
        .with_ready_url("http://127.0.0.1:2379/health", Duration::from_secs(30))
}

fn api_server(paths: &ClusterPaths, bin_dir: &Path, topology: ClusterTopology) -> Component {
    let key = |name: &str| paths.pki_dir().join(name);
    let issuer = "https://kubernetes.default.svc.cluster.local";
    let mut server =
        Component::new(CONTROL_MACHINE, "kube-apiserver", bin_dir.join("kube-apiserver"));
    if topology.like.is_hardened() {
        let file = paths.state.join(ADMISSION_FILE);
        server = server.file_option("--admission-control-config-file", file);
    }
    server
        .option("--etcd-servers", "http://127.0.0.1:2379")
        .option("--advertise-address", &topology.families.control_plane_ips()[0].to_string())
        .option("--secure-port", "6443")
        .option("--service-cluster-ip-range", &topology.families.service_cidrs())
        .file_option("--client-ca-file", key("ca.crt"))
        .file_option("--tls-cert-file", key("apiserver.crt"))
        .file_option("--tls-private-key-file", key("apiserver.key"))
        .file_option("--kubelet-certificate-authority", key("ca.crt"))
        .file_option("--kubelet-client-certificate", key("apiserver-kubelet-client.crt"))
        .file_option("--kubelet-client-key", key("apiserver-kubelet-client.key"))
        .option("--kubelet-preferred-address-types", "InternalIP")
        .option("--service-account-issuer", issuer)
        .option("--api-audiences", issuer)
        .file_option("--service-account-key-file", key("service-account.key"))
        .file_option("--service-account-signing-key-file", key("service-account.key"))
        .option("--authorization-mode", "Node,RBAC")
        .option(
            "--enable-admission-plugins",
            // `OwnerReferencesPermissionEnforcement` is off by default but on in OpenShift. It lets
            // a client set `blockOwnerDeletion` only if the client may update the owner's
            // finalizers.
            "NodeRestriction,OwnerReferencesPermissionEnforcement",
        )
        .file_option("--requestheader-client-ca-file", key("front-proxy-ca.crt"))
        .option("--requestheader-allowed-names", "front-proxy-client")
        .option("--requestheader-extra-headers-prefix", "X-Remote-Extra-")
        .option("--requestheader-group-headers", "X-Remote-Group")
        .option("--requestheader-username-headers", "X-Remote-User")
        .file_option("--proxy-client-cert-file", key("front-proxy-client.crt"))
        .file_option("--proxy-client-key-file", key("front-proxy-client.key"))
        // The control plane has no kube-proxy, so call webhooks and aggregated APIs at their pod
        // IPs.
        .option("--enable-aggregator-routing", "true")
        .option("--allow-privileged", "true")
        .option("--profiling", "false")
        .file_option("--audit-policy-file", paths.state.join("audit-policy.yaml"))
        .option("--audit-log-path", "/var/log/audit.log")
        .option("--audit-log-maxsize", "100")
        .option("--audit-log-maxbackup", "2")
        .with_ready_url(
            &format!("https://127.0.0.1:{}/readyz", paths.port),
            Duration::from_secs(120),
        )
}

fn controller_manager(
    paths: &ClusterPaths,
    bin_dir: &Path,
    topology: ClusterTopology,
) -> Component {
    let key = |name: &str| paths.pki_dir().join(name);
    api_client_component(paths, bin_dir, "kube-controller-manager")
        .option("--cluster-name", &paths.name())
        .option("--cluster-cidr", &topology.pods.cidrs(topology.families))
        .option("--service-cluster-ip-range", &topology.families.service_cidrs())
        .option("--allocate-node-cidrs", "false")
        .file_option("--cluster-signing-cert-file", key("ca.crt"))
        .file_option("--cluster-signing-key-file", key("ca.key"))
        .file_option("--root-ca-file", key("ca.crt"))
        .file_option("--service-account-private-key-file", key("service-account.key"))
        .option("--use-service-account-credentials", "true")
        .file_option("--requestheader-client-ca-file", key("front-proxy-ca.crt"))
}

/// Returns a component that connects to the API server with the kubeconfig named after it.
fn api_client_component(paths: &ClusterPaths, bin_dir: &Path, name: &'static str) -> Component {
    let kubeconfig = || paths.pki_dir().join(format!("{name}.kubeconfig"));
    Component::new(CONTROL_MACHINE, name, bin_dir.join(name))
        .file_option("--kubeconfig", kubeconfig())
        .file_option("--authentication-kubeconfig", kubeconfig())
        .file_option("--authorization-kubeconfig", kubeconfig())
        .option("--bind-address", "127.0.0.1")
        .option("--leader-elect", "false")
        .option("--profiling", "false")
}
