//! Test harness for a real Kubernetes cluster, started by `cargo xtask cluster up` and with the
//! Helm chart installed.

mod api;
mod fixtures;
mod pods;
pub mod quickstart;
mod watch;

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use e2e_cluster::kubectl;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::record::{Process, ProcessTable};
use processes::{run, run_with_input};
use serde_json::Value;

use api::{ApiClient, kind_of};
pub use fixtures::find_node;
pub use fixtures::{
    CLUSTER_CONFIG, NODES, Namespace, delete_default_group, delete_test_namespaces, group_manifest,
    member_pod, pod_network,
};
pub use pods::{PodNetns, find_pod_pid, parse_pod_ip, pod_processes};
pub use watch::{ClusterCapture, PacketCounts};

/// Namespace of the operator.
pub const OPERATOR_NAMESPACE: &str = "getvpn-system";
/// The container image for test pods.
pub const TOOLS_IMAGE: &str = concat!("getvpn/e2e-tools:", env!("CARGO_PKG_VERSION"));

/// Kinds that [`Cluster::apply`] sends without kubectl.
const WORKLOAD_KINDS: [&str; 8] = [
    "Deployment",
    "Job",
    "LimitRange",
    "NetworkPolicy",
    "Pod",
    "ResourceQuota",
    "Service",
    "StatefulSet",
];

/// Lowercase substrings of transient errors. Requests that fail with these are retried, as a
/// controller would retry them.
const TRANSIENT_ERRORS: [&str; 8] = [
    "failed calling webhook",
    // An admission policy fails briefly after its parameter kind is created or deleted.
    "failed to configure",
    // Kubernetes creates a namespace's service account, and deletes an old namespace of the same
    // name, asynchronously.
    "error looking up service account",
    "object is being deleted",
    "tls handshake timeout",
    "connection refused",
    "error dialing backend",
    // etcd times out after seven seconds, and a busy machine can stall for longer.
    "etcdserver: request timed out",
];
/// The maximum time spent retrying a request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Cluster {
    pub paths: ClusterPaths,
    api: ApiClient,
}

impl Cluster {
    /// Connects to the running test cluster and checks that the operator is installed.
    pub fn connect() -> Result<Self> {
        let connect = || {
            let cluster = Self::connect_without_operator()?;
            cluster.json(&["-n", OPERATOR_NAMESPACE, "deployment", "getvpn-operator"])?;
            anyhow::Ok(cluster)
        };
        connect().context(
            "the cluster tests need `cargo xtask cluster up` and `cargo xtask cluster install`",
        )
    }

    pub fn connect_without_operator() -> Result<Self> {
        Self::open(ClusterPaths::from_environment()?)
    }

    pub fn open(paths: ClusterPaths) -> Result<Self> {
        let api = ApiClient::new(&paths)?;
        Ok(Self { paths, api })
    }

    /// Runs asynchronous requests to the API server.
    pub fn with_client<T>(&self, requests: impl AsyncFnOnce(&kube::Client) -> T) -> T {
        self.api.runtime.block_on(requests(&self.api.client))
    }

    /// Runs kubectl and returns its stdout.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        retry(|| {
            let output = kubectl::kubectl(&self.paths)?.args(arguments).output()?;
            if !output.status.success() {
                bail!(
                    "kubectl {}: {}",
                    arguments.join(" "),
                    String::from_utf8_lossy(&output.stderr).trim()
                );
            }
            Ok(String::from_utf8(output.stdout)?)
        })
    }

    /// Runs kubectl with `input` on stdin and returns its stdout.
    pub fn kubectl_with_input(&self, arguments: &[&str], input: &str) -> Result<String> {
        retry(|| {
            let mut command = kubectl::kubectl(&self.paths)?;
            Ok(run_with_input(command.args(arguments), input)?)
        })
    }

    /// Applies YAML to a namespace. getvpn resources and Secrets are applied with `kubectl apply`,
    /// as a user would apply them.
    pub fn apply(&self, namespace: &str, yaml: &str) -> Result<()> {
        let objects: Vec<Value> = serde_saphyr::from_multiple(yaml)?;
        let is_workload = |object| WORKLOAD_KINDS.contains(&kind_of(object));
        if !objects.iter().all(is_workload) {
            let apply = ["-n", namespace, "apply", "-f", "-"];
            return self.kubectl_with_input(&apply, yaml).map(drop);
        }
        objects.iter().try_for_each(|object| retry(|| self.api.apply(namespace, object)))
    }

    /// Creates a cluster-scoped object and returns the response.
    pub fn create(&self, object: &Value) -> Result<Value> {
        retry(|| self.api.create(object))
    }

    /// Returns what `kubectl get -o json` prints for these arguments.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        retry(|| self.api.get(arguments)).with_context(|| format!("get {}", arguments.join(" ")))
    }

    /// Lists objects like `kubectl get` and returns the `items` array.
    pub fn items(&self, arguments: &[&str]) -> Result<Vec<Value>> {
        let list = self.json(arguments)?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Runs a command in a pod's container and returns its stdout.
    pub fn exec(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        command: &[&str],
    ) -> Result<String> {
        retry(|| self.api.exec(namespace, pod, container, command))
    }

    /// Builds a command that runs `program` in the network namespace of the cluster machine
    /// `machine`.
    pub fn command_on_machine(&self, machine: &str, program: &str) -> Command {
        processes::build_netns_command(&e2e_cluster::netns::name_for(&self.paths, machine), program)
    }

    /// Returns the operator's pods.
    pub fn operator_pods(&self) -> Result<Vec<Value>> {
        let label = "app.kubernetes.io/component=operator";
        self.items(&["-n", OPERATOR_NAMESPACE, "pods", "-l", label])
    }

    /// Sums the metric samples that start with `prefix` across all operator pods.
    pub fn sum_operator_metrics(&self, prefix: &str) -> Result<f64> {
        let mut sum = 0.0;
        for operator in self.operator_pods()? {
            // Skip a pod without an IP address: it is still starting and has no metrics yet.
            let Ok(address) = parse_pod_ip(&operator) else {
                continue;
            };
            let mut curl = self.command_on_machine(NODES[0], "curl");
            curl.args(["-sf", "-m", "30", &format!("http://{address}:8080/metrics")]);
            let text = run(&mut curl)?;
            let lines = text.lines().filter(|line| line.starts_with(prefix));
            let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            sum += values.sum::<f64>();
        }
        Ok(sum)
    }

    /// Returns a process of the cluster, such as the `kubelet` of a node.
    pub fn find_process(&self, name: &str, machine: &str) -> Result<Process> {
        let records = ProcessTable::read(&self.paths.state)?;
        let process = records.find(name, Some(machine)).cloned();
        process.with_context(|| format!("no {name} on {machine}: {:?}", records.all()))
    }

    /// Waits for the rollout of `workload` to complete.
    pub fn wait_for_rollout(
        &self,
        namespace: &str,
        workload: &str,
        timeout: Duration,
    ) -> Result<()> {
        let timeout_flag = format!("--timeout={}s", timeout.as_secs());
        self.kubectl(&["-n", namespace, "rollout", "status", workload, &timeout_flag]).map(drop)
    }

    /// Calls `poll` until it returns a value. Fails after `timeout` with the last error.
    pub fn wait_for<T>(
        description: &str,
        timeout: Duration,
        poll: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        crate::wait::wait_for(description, timeout, Duration::from_millis(500), poll)
    }
}

/// Retries a request while it fails with one of [`TRANSIENT_ERRORS`].
fn retry<T>(mut request: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let result = request();
        let text = match &result {
            Ok(_) => return result,
            Err(error) => format!("{error:#}").to_lowercase(),
        };
        if Instant::now() > deadline || !TRANSIENT_ERRORS.iter().any(|it| text.contains(it)) {
            return result;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}
