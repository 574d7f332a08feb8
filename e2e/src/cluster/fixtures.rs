//! Namespaces, groups and pods that tests make.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e_cluster::like::Like;
use e2e_cluster::network::Node;
use e2e_cluster::place::Place;
use e2e_cluster::shape::Shape;
use processes::tail;
use serde_json::{Value, json};

use super::{Cluster, TOOLS, ip};

/// What namespaces that tests make have in their label `app.kubernetes.io/managed-by`.
const TESTS: &str = "getvpn-tests";

/// Last lines of each text that is shown when a test fails.
const LINES: usize = 25;

/// What companies give a namespace: a pod says what it takes, or gets the usual.
const QUOTA: &str = "apiVersion: v1
kind: ResourceQuota
metadata: { name: quota }
spec: { hard: { requests.cpu: 20, requests.memory: 40Gi, limits.cpu: 200, limits.memory: 80Gi, pods: 100 } }
---
apiVersion: v1
kind: LimitRange
metadata: { name: usual }
spec: { limits: [{ type: Container, defaultRequest: { cpu: 10m, memory: 32Mi }, default: { cpu: 2, memory: 512Mi } }] }
";

/// A namespace that goes with the test.
pub struct Namespace<'a> {
    pub cluster: &'a Cluster,
    pub name: String,
}

impl<'a> Namespace<'a> {
    /// Makes a namespace with injection.
    pub fn new(cluster: &'a Cluster, name: &str) -> Result<Self> {
        // An earlier run may have left it.
        if cluster.json(&["namespace", name]).is_ok() {
            let delete = ["delete", "namespace", name, "--ignore-not-found"];
            cluster.kubectl(&[&delete[..], &["--timeout=300s"]].concat())?;
        }
        let labels = json!({
            "getvpn.dev/injection": "enabled",
            "pod-security.kubernetes.io/enforce": "privileged",
            "app.kubernetes.io/managed-by": TESTS,
        });
        let metadata = json!({ "name": name, "labels": labels });
        cluster
            .create(&json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }))?;
        if SHAPE.like == Like::Hardened {
            cluster.apply(name, QUOTA)?;
        }
        Ok(Self {
            cluster,
            name: name.to_owned(),
        })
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

    /// Objects of the namespace.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let mut all = vec!["-n", &self.name];
        all.extend(arguments);
        self.cluster.json(&all)
    }

    /// Waits until the group is `Ready`; its status.
    /// Errors: With the conditions, when it is not in time.
    pub fn group_ready(&self, group: &str, limit: Duration) -> Result<Value> {
        Cluster::wait_for(&format!("group {group} to be Ready"), limit, || {
            let object = self.json(&["getvpngroup", group])?;
            let conditions = object["status"]["conditions"].as_array();
            let ready = conditions
                .into_iter()
                .flatten()
                .find(|one| one["type"] == "Ready");
            match ready {
                Some(ready) if ready["status"] == "True" => Ok(Some(object["status"].clone())),
                Some(ready) => anyhow::bail!("{}: {}", ready["reason"], ready["message"]),
                None => Ok(None),
            }
        })
    }

    /// Waits until a pod is ready; its address.
    pub fn pod_ready(&self, pod: &str, limit: Duration) -> Result<IpAddr> {
        Cluster::wait_for(&format!("pod {pod} to be Ready"), limit, || {
            let pod = self.json(&["pod", pod])?;
            let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            let ready = conditions.any(|it| it["type"] == "Ready" && it["status"] == "True");
            ready.then(|| ip(&pod)).transpose()
        })
    }

    /// Registrations of a member since it started, as it says itself.
    pub fn registrations(&self, pod: &str) -> Result<u64> {
        let state = self.member_state(pod)?;
        let groups = state["groups"].as_array().context("no groups")?;
        Ok(groups
            .iter()
            .filter_map(|group| group["registrations"].as_u64())
            .sum())
    }

    pub fn member_state(&self, pod: &str) -> Result<Value> {
        let socket = "/run/getvpn/state/control.sock";
        let status = [
            "/gm-sidecar",
            "status",
            "--socket",
            socket,
            "--output",
            "json",
        ];
        let text = self.cluster.exec(&self.name, pod, "getvpn", &status)?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Writes what a reader of a failed test asks first.
    fn explain(&self) {
        self.show(&["get", "pods,getvpngroups,groupmembers", "-o", "wide"]);
        self.show(&["get", "events", "--sort-by=.lastTimestamp"]);
        let pods = self.kubectl(&["get", "pods", "-o", "name"]);
        for pod in pods.iter().flat_map(|text| text.lines()) {
            self.show(&["logs", "--all-containers", "--prefix", "--tail=15", pod]);
        }
        let logs = ["-n", super::SYSTEM, "logs", "deploy/getvpn-operator"];
        if let Ok(text) = self.cluster.kubectl(&logs) {
            eprintln!("--- the operator\n{}", tail(&text, LINES));
        }
    }

    fn show(&self, arguments: &[&str]) {
        if let Ok(text) = self.kubectl(arguments) {
            eprintln!("--- {}\n{}", arguments.join(" "), tail(&text, LINES));
        }
    }
}

impl Drop for Namespace<'_> {
    /// It takes Kubernetes a quarter of a minute at least to remove a namespace with pods: the next test need not wait for it.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.explain();
        }
        let _ = self
            .cluster
            .kubectl(&["delete", "namespace", &self.name, "--wait=false"]);
    }
}

/// Waits until nothing of earlier tests is left: for tests that end what removes it.
pub fn earlier_tests_are_gone(cluster: &Cluster) -> Result<()> {
    let ours = format!("app.kubernetes.io/managed-by={TESTS}");
    let delete = ["delete", "namespace", "--selector", &ours, "--timeout=300s"];
    cluster.kubectl(&delete).map(drop)
}

/// Deletes the group that `protect` creates, with its volumes.
pub fn delete_default_group(cluster: &Cluster) -> Result<()> {
    for objects in [
        ["getvpngroup,securityassociation", "cluster"],
        [
            "statefulsets,persistentvolumeclaims,secrets",
            "--selector=getvpn.dev/group=cluster",
        ],
    ] {
        let delete = [
            "-n",
            super::SYSTEM,
            "delete",
            "--ignore-not-found",
            "--timeout=300s",
        ];
        cluster.kubectl(&[&delete[..], &objects].concat())?;
    }
    Ok(())
}

/// A group with so many key servers, its one SecurityAssociation over the pod networks, and a GroupMember for pods with
/// the label `app.kubernetes.io/part-of: NAME`.
pub fn group(name: &str, replicas: u8) -> String {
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

/// What the cluster that runs is like, or one as it usually is.
static SHAPE: LazyLock<Shape> = LazyLock::new(|| {
    let place = Place::from_environment().ok();
    let shape = place.and_then(|place| Shape::read(&place).ok().flatten());
    shape.unwrap_or_default()
});

/// Names of the first two nodes.
pub static NODES: LazyLock<[&str; 2]> = LazyLock::new(|| {
    [1, 2].map(|number| &*Node::number(number, SHAPE.pods, SHAPE.like).name.leak())
});

pub fn pod_network() -> String {
    SHAPE.pods.to_string()
}

/// A pod of the group on a node, with one container that runs `command`. `more` is written below the container.
pub fn member_pod(name: &str, group: &str, node: &str, command: &[&str], more: &str) -> String {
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
    image: {TOOLS}
    command: {command:?}
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: {{ drop: [ALL] }}
      runAsNonRoot: true
      runAsUser: 65532
"
    );
    for line in more.lines() {
        let _ = writeln!(text, "    {line}");
    }
    text
}
