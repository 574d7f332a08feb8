//! Test fixtures for namespaces, groups and pods.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e_cluster::addresses::Node;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::topology::ClusterTopology;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::runtime::wait::await_condition;
use operator_core::resources::group_member::pods::is_ready;
use processes::last_lines;
use serde_json::{Value, json};

use super::{Cluster, TOOLS_IMAGE, parse_pod_ip};

/// The value of the `app.kubernetes.io/managed-by` label on test namespaces.
const MANAGED_BY: &str = "getvpn-tests";

/// The number of trailing lines printed from each diagnostic command when a test fails.
const DIAGNOSTIC_LINES: usize = 25;

/// A typical enterprise ResourceQuota, with a LimitRange that provides defaults for pods that
/// specify no resources.
const QUOTA_YAML: &str = "apiVersion: v1
kind: ResourceQuota
metadata: { name: quota }
spec: { hard: { requests.cpu: 20, requests.memory: 40Gi, limits.cpu: 200, limits.memory: 80Gi, pods: 100 } }
---
apiVersion: v1
kind: LimitRange
metadata: { name: usual }
spec: { limits: [{ type: Container, defaultRequest: { cpu: 10m, memory: 32Mi }, default: { cpu: 2, memory: 512Mi } }] }
";

/// A test namespace that is deleted on drop.
pub struct Namespace<'a> {
    pub cluster: &'a Cluster,
    pub name: String,
}

impl<'a> Namespace<'a> {
    /// Creates a namespace with sidecar injection enabled.
    pub fn new(cluster: &'a Cluster, name: &str) -> Result<Self> {
        Self::create(cluster, name, json!({ "getvpn.dev/injection": "enabled" }))
    }

    /// Creates a namespace that has none of getvpn's labels.
    pub fn without_labels(cluster: &'a Cluster, name: &str) -> Result<Self> {
        Self::create(cluster, name, json!({}))
    }

    fn create(cluster: &'a Cluster, name: &str, mut labels: Value) -> Result<Self> {
        // Delete any namespace of the same name left by an earlier run.
        if cluster.json(&["namespace", name]).is_ok() {
            let delete = ["delete", "namespace", name, "--ignore-not-found"];
            cluster.kubectl(&[&delete[..], &["--timeout=300s"]].concat())?;
        }
        labels["pod-security.kubernetes.io/enforce"] = json!("privileged");
        labels["app.kubernetes.io/managed-by"] = json!(MANAGED_BY);
        let metadata = json!({ "name": name, "labels": labels });
        cluster
            .create(&json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }))?;
        if CLUSTER_CONFIG.like.is_hardened() {
            cluster.apply(name, QUOTA_YAML)?;
        }
        Ok(Self { cluster, name: name.to_owned() })
    }

    pub fn apply(&self, yaml: &str) -> Result<()> {
        self.cluster.apply(&self.name, yaml)
    }

    /// Runs kubectl in the namespace.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut all = vec!["-n", &self.name];
        all.extend(arguments);
        self.cluster.kubectl(&all)
    }

    /// Returns what `kubectl get -o json` prints for these arguments in this namespace.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let mut all = vec!["-n", &self.name];
        all.extend(arguments);
        self.cluster.json(&all)
    }

    /// Waits until the group is `Ready` and returns its status. On timeout, the error includes the
    /// condition's reason and message.
    pub fn wait_for_group_ready(&self, group: &str, timeout: Duration) -> Result<Value> {
        Cluster::wait_for(&format!("group {group} to be Ready"), timeout, || {
            let object = self.json(&["getvpngroup", group])?;
            let conditions = object["status"]["conditions"].as_array();
            let ready =
                conditions.into_iter().flatten().find(|condition| condition["type"] == "Ready");
            match ready {
                Some(ready) if ready["status"] == "True" => Ok(Some(object["status"].clone())),
                Some(ready) => anyhow::bail!("{}: {}", ready["reason"], ready["message"]),
                None => Ok(None),
            }
        })
    }

    /// Waits until a pod is ready and returns its IP address.
    pub fn wait_for_pod_ready(&self, pod: &str, timeout: Duration) -> Result<IpAddr> {
        let condition = |pod: Option<&Pod>| pod.is_some_and(is_ready);
        // Retry, because the watch fails if a test restarts the API server.
        Cluster::wait_for(&format!("pod {pod} to be Ready"), timeout, || {
            let ready = self.with_pods(async |pods| {
                tokio::time::timeout(timeout, await_condition(pods, pod, condition)).await
            })??;
            parse_pod_ip(&json!(ready)).map(Some)
        })
    }

    /// Runs `request` with a client for the pods of this namespace.
    pub fn with_pods<T>(&self, request: impl AsyncFnOnce(Api<Pod>) -> T) -> T {
        self.cluster
            .with_client(async |client| request(Api::namespaced(client.clone(), &self.name)).await)
    }

    /// Returns how many times the member in `pod` has registered since it started, according to its
    /// own status.
    pub fn registrations(&self, pod: &str) -> Result<u64> {
        let state = self.member_state(pod)?;
        let groups = state["groups"].as_array().context("member status has no groups")?;
        Ok(groups.iter().filter_map(|group| group["registrations"].as_u64()).sum())
    }

    pub fn member_state(&self, pod: &str) -> Result<Value> {
        let socket = "/run/getvpn/state/control.sock";
        let status = ["/gm-sidecar", "status", "--socket", socket, "--output", "json"];
        let text = self.cluster.exec(&self.name, pod, "getvpn", &status)?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Prints resources, events and logs to help debug a failed test.
    fn print_diagnostics(&self) {
        self.print_kubectl_output(&["get", "pods,getvpngroups,groupmembers", "-o", "wide"]);
        self.print_kubectl_output(&["get", "events", "--sort-by=.lastTimestamp"]);
        let pods = self.kubectl(&["get", "pods", "-o", "name"]);
        for pod in pods.iter().flat_map(|text| text.lines()) {
            self.print_kubectl_output(&["logs", "--all-containers", "--prefix", "--tail=15", pod]);
        }
        for component in ["operator", "node-agent"] {
            let selector = format!("--selector=app.kubernetes.io/component={component}");
            let logs =
                ["-n", super::OPERATOR_NAMESPACE, "logs", "--prefix", "--tail=20", &selector];
            if let Ok(text) = self.cluster.kubectl(&logs) {
                eprintln!("--- {component}\n{text}");
            }
        }
    }

    fn print_kubectl_output(&self, arguments: &[&str]) {
        if let Ok(text) = self.kubectl(arguments) {
            eprintln!("--- {}\n{}", arguments.join(" "), last_lines(&text, DIAGNOSTIC_LINES));
        }
    }
}

impl Drop for Namespace<'_> {
    /// Deletes the namespace without waiting, because Kubernetes takes at least 15 s to remove a
    /// namespace with pods.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_diagnostics();
        }
        let _ = self.cluster.kubectl(&["delete", "namespace", &self.name, "--wait=false"]);
    }
}

/// Deletes the namespaces of earlier tests and waits until they are gone. Needed by tests that stop
/// the components that perform this cleanup.
pub fn delete_test_namespaces(cluster: &Cluster) -> Result<()> {
    let selector = format!("app.kubernetes.io/managed-by={MANAGED_BY}");
    let delete = ["delete", "namespace", "--selector", &selector, "--timeout=300s"];
    cluster.kubectl(&delete).map(drop)
}

/// Deletes the group that `protect` creates, with its volumes.
pub fn delete_default_group(cluster: &Cluster) -> Result<()> {
    for objects in [
        ["getvpngroup,securityassociation", "cluster"],
        ["statefulsets,persistentvolumeclaims,secrets", "--selector=getvpn.dev/group=cluster"],
    ] {
        let delete =
            ["-n", super::OPERATOR_NAMESPACE, "delete", "--ignore-not-found", "--timeout=300s"];
        cluster.kubectl(&[&delete[..], &objects].concat())?;
    }
    Ok(())
}

/// Returns the YAML for a group with `replicas` key servers, a SecurityAssociation covering the pod
/// network, and a GroupMember that selects pods labelled `app.kubernetes.io/part-of: NAME`.
pub fn group_manifest(name: &str, replicas: u8) -> String {
    let pods = pod_network();
    format!(
        "apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata: {{ name: {name} }}
spec:
  groupID: 100
  keyServers: {{ replicas: {replicas} }}
  authentication: {{ mode: Certificate }}
  identity: Hostname
---
apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata: {{ name: pods }}
spec:
  groupRef: {{ name: {name} }}
  order: 100
  rules:
  - {{ name: pods, action: Permit, source: {pods}, destination: {pods} }}
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: {{ name: {name} }}
spec:
  groupRef: {{ name: {name} }}
  podSelector: {{ matchLabels: {{ app.kubernetes.io/part-of: {name} }} }}
"
    )
}

/// The configuration of the running cluster, or the default if it cannot be read.
pub static CLUSTER_CONFIG: LazyLock<ClusterTopology> = LazyLock::new(|| {
    let paths = ClusterPaths::from_environment().ok();
    let topology = paths.and_then(|paths| ClusterTopology::read(&paths).ok().flatten());
    topology.unwrap_or_default()
});

/// Names of the first two nodes.
pub static NODES: LazyLock<[&str; 2]> =
    LazyLock::new(|| first_nodes().map(|node| &*node.name.leak()));

fn first_nodes() -> [Node; 2] {
    [1, 2].map(|number| CLUSTER_CONFIG.node(number))
}

/// Returns the addresses of one of the [`NODES`].
pub fn find_node(name: &str) -> Result<Node> {
    let node = first_nodes().into_iter().find(|node| node.name == name);
    node.with_context(|| format!("no node is named {name}"))
}

pub fn pod_network() -> String {
    CLUSTER_CONFIG.pods.to_string()
}

/// Returns the YAML for a member pod on `node` with one container that runs `command`. `extra_yaml`
/// is appended to the container spec.
pub fn member_pod(
    name: &str,
    group: &str,
    node: &str,
    command: &[&str],
    extra_yaml: &str,
) -> String {
    let mut text = format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: {name}
  labels: {{ app.kubernetes.io/part-of: {group}, app: {name} }}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 2
  automountServiceAccountToken: false
  containers:
  - name: main
    image: {TOOLS_IMAGE}
    command: {command:?}
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: {{ drop: [ALL] }}
      runAsNonRoot: true
      runAsUser: 65532
"
    );
    for line in extra_yaml.lines() {
        let _ = writeln!(text, "    {line}");
    }
    text
}
