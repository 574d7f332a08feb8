//! The rig of the cluster tests: a real Kubernetes that `cargo xtask cluster up` started, with the chart installed.

mod fixtures;
mod pods;
pub mod quickstart;
mod watch;

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use e2e_cluster::kubectl;
use e2e_cluster::place::Place;
use processes::{run, run_with_input};
use serde_json::Value;

pub use fixtures::{NODES, Namespace, earlier_tests_are_gone, group, member_pod, pod_network};
pub use pods::{PodNetwork, ip, pod_process};
pub use watch::{ClusterWatch, Seen};

/// Namespace of the operator.
pub const SYSTEM: &str = "getvpn-system";
/// Image of pods that tests make.
pub const TOOLS: &str = concat!("getvpn/e2e-tools:", env!("CARGO_PKG_VERSION"));

/// Words of the API server when it did nothing, and would a moment later. Whoever makes pods for a living tries again.
const NOT_YET: [&str; 8] = [
    "failed calling webhook",
    // A policy whose kind of parameters was made or removed just now.
    "failed to configure",
    // A namespace gets its account, and an old one of the same name goes, in the background.
    "error looking up service account",
    "object is being deleted",
    "TLS handshake timeout",
    "connection refused",
    "error dialing backend",
    // etcd waits for seven seconds, and a busy machine may stand still for longer.
    "etcdserver: request timed out",
];
/// How long it is asked again.
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Cluster {
    pub place: Place,
}

impl Cluster {
    /// The cluster that runs.
    pub fn running() -> Result<Self> {
        let cluster = Self {
            place: Place::from_environment()?,
        };
        cluster
            .kubectl(&["-n", SYSTEM, "get", "deployment", "getvpn-operator"])
            .context(
                "the cluster tests need `cargo xtask cluster up` and `cargo xtask cluster install`",
            )?;
        Ok(cluster)
    }

    /// Runs kubectl; what it wrote.
    pub fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        patiently(|| {
            let output = kubectl::kubectl(&self.place)?.args(arguments).output()?;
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

    /// Runs kubectl with `input`; what it wrote.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> Result<String> {
        patiently(|| {
            let mut command = kubectl::kubectl(&self.place)?;
            Ok(run_with_input(command.args(arguments), input)?)
        })
    }

    /// Applies YAML to a namespace.
    pub fn apply(&self, namespace: &str, yaml: &str) -> Result<()> {
        self.kubectl_with(&["-n", namespace, "apply", "-f", "-"], yaml)
            .map(drop)
    }

    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let mut all = vec!["get", "-o", "json"];
        all.extend(arguments);
        Ok(serde_json::from_str(&self.kubectl(&all)?)?)
    }

    /// Items of a list as JSON.
    pub fn items(&self, arguments: &[&str]) -> Result<Vec<Value>> {
        let list = self.json(arguments)?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    /// Runs a program in the container of a pod; what it wrote.
    pub fn exec(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        program: &[&str],
    ) -> Result<String> {
        let mut arguments = vec!["-n", namespace, "exec", pod, "-c", container, "--"];
        arguments.extend(program);
        self.kubectl(&arguments)
    }

    /// A program in the network of a machine of the cluster.
    pub fn on_machine(&self, machine: &str, program: &str) -> Command {
        processes::inside(&e2e_cluster::names::of(&self.place, machine), program)
    }

    /// The pods of the operator.
    pub(crate) fn operators(&self) -> Result<Vec<Value>> {
        let label = "app.kubernetes.io/component=operator";
        self.items(&["-n", SYSTEM, "pods", "-l", label])
    }

    /// The sum of the operators' metrics whose lines begin so.
    pub fn of_operators(&self, start: &str) -> Result<f64> {
        let mut sum = 0.0;
        for operator in self.operators()? {
            // One that is only being made has counted nothing.
            let Ok(address) = ip(&operator) else { continue };
            let mut ask = self.on_machine(NODES[0], "curl");
            ask.args(["-sf", "-m", "30", &format!("http://{address}:8080/metrics")]);
            let text = run(&mut ask)?;
            let lines = text.lines().filter(|line| line.starts_with(start));
            let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            sum += values.sum::<f64>();
        }
        Ok(sum)
    }

    /// Waits until a rollout is done.
    pub fn rolled_out(&self, namespace: &str, what: &str, limit: Duration) -> Result<()> {
        let timeout = format!("--timeout={}s", limit.as_secs());
        self.kubectl(&["-n", namespace, "rollout", "status", what, &timeout])
            .map(drop)
    }

    /// Asks again and again until the answer is something.
    /// Errors: At the deadline, with the last reason.
    pub fn wait_for<T>(
        what: &str,
        limit: Duration,
        look: impl FnMut() -> Result<Option<T>>,
    ) -> Result<T> {
        // Each look starts kubectl, which takes CPU time from the cluster.
        crate::waiting::wait_for(what, limit, Duration::from_millis(500), look)
    }
}

/// Does something again while the API server is [`NOT_YET`] ready for it.
fn patiently(mut act: impl FnMut() -> Result<String>) -> Result<String> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let outcome = act();
        let text = match &outcome {
            Ok(_) => return outcome,
            Err(error) => format!("{error:#}"),
        };
        if Instant::now() > deadline || !NOT_YET.iter().any(|words| text.contains(words)) {
            return outcome;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}
