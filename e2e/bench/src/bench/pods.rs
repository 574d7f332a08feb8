//! The benchmark in real pods: clients on one node call a Service whose pod is on another.
//!
//! Each round starts new pods for each path, so that no result depends on one set of processes.

mod manifests;
mod traffic;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cluster::{Cluster, NODES, Namespace, PodNetns, pod_processes};
use nix::sys::signal::Signal;
use processes::ProcessRecord;
use runtime::shutdown::Shutdown;
use testbed::progress::Progress;

use super::child::check_interrupted;
use super::measure::{BenchMetric, Neighbours, PodLoad, Sample, SampleSettings};
use super::quiet::BackgroundLoad;
use super::rounds::{self, Rounds};
use super::tunnel::{DataPath, PodPath};
use manifests::Role;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Runs all rounds on the running cluster. `bin_dir` holds `kubectl-getvpn`. With `only_keying`, it
/// compares only pair keys with group keys, on idle nodes.
pub fn run(
    only_keying: bool,
    rounds: u32,
    settings: &SampleSettings,
    bin_dir: &Path,
    shutdown: &Shutdown,
) -> Result<Rounds> {
    let cluster = Cluster::connect()?;
    let create = |name| Namespace::new(&cluster, &format!("bench-{name}"));
    let [plain, node, sidecar] = [create("plain")?, create("node")?, create("sidecar")?];
    let pairs = create("pairs")?;
    plain.kubectl(&["label", "namespace", &plain.name, "getvpn.dev/injection-"])?;
    plain.apply(&manifests::proxy_files()?)?;
    // A group that `protect` has created for node agents would refuse sidecars.
    for (namespace, flags) in [
        (&sidecar, "--placement=sidecar"),
        (&node, "--placement=node"),
        (
            &pairs,
            "--placement=node --keying=pairs --group=getvpn-system/pairs",
        ),
    ] {
        let mut protect = Command::new(bin_dir.join("kubectl-getvpn"));
        protect.env("KUBECONFIG", cluster.paths.kubeconfig());
        protect.args(["protect", "namespace", &namespace.name]);
        super::child::run(protect.args(flags.split(' ')), TIMEOUT, shutdown)?;
    }
    let busy_loops = BusyLoops::start(&plain)?;
    let nodes = NODES.iter().map(|node| cluster.find_process("init", node));
    let nodes = nodes.map(|init| Ok(init?.pid.cast_unsigned()));
    let background = BackgroundLoad::excluding(&nodes.collect::<Result<Vec<_>>>()?);

    let chosen: &[_] = if only_keying {
        &[PodPath::NodeAgent, PodPath::PairKeys]
    } else {
        &PodPath::ALL
    };
    let paths = Vec::from_iter(chosen.iter().copied().map(DataPath::Pods));
    let progress = &mut Progress::with_stderr_output();
    rounds::alternate(
        &paths,
        rounds,
        progress,
        shutdown,
        |index, round, progress| {
            let path = chosen[index];
            let namespace = match path {
                PodPath::NodeAgent => &node,
                PodPath::PairKeys => &pairs,
                PodPath::Sidecar => &sidecar,
                PodPath::Plain | PodPath::Proxies | PodPath::SmallProxies => &plain,
            };
            let measured = Pair::start(namespace, path, Role::Measured)?;
            for load in PodLoad::ALL
                .into_iter()
                .filter(|it| !only_keying || it.neighbours == Neighbours::Idle)
            {
                check_interrupted(shutdown)?;
                progress.update_step_text(&format!("({})", load.title));
                busy_loops.set_running(load.neighbours == Neighbours::Busy)?;
                let flood = (load.neighbours == Neighbours::Flooding)
                    .then(|| Pair::start(namespace, path, Role::Flooding))
                    .transpose()?;
                flood.as_ref().map(traffic::start_flood).transpose()?;
                let snapshot = background.snapshot();
                let value = traffic::measure(&measured, load.traffic, settings.stream_seconds)?;
                round.samples.push(Sample {
                    title: load.title.to_owned(),
                    values: vec![(BenchMetric::InPods(load), value)],
                    background_cpu: background.cpu_share_since(&snapshot),
                    retried: false,
                });
                flood.as_ref().map(traffic::check_flood).transpose()?;
            }
            Ok(())
        },
    )
}

/// A client pod and a server pod with a Service, which are deleted on drop.
struct Pair<'a> {
    namespace: &'a Namespace<'a>,
    role: Role,
    /// The address to which the client connects.
    host: String,
}

impl<'a> Pair<'a> {
    fn start(namespace: &'a Namespace<'a>, path: PodPath, role: Role) -> Result<Self> {
        let mut pair = Self {
            namespace,
            role,
            host: "127.0.0.1".to_owned(),
        };
        namespace.apply(&manifests::service(role))?;
        let service = namespace.json(&["service", &role.server()])?;
        let service = service["spec"]["clusterIP"].as_str();
        let service = service.context("the Service has no address")?;
        if path.proxy_cpu().is_none() {
            service.clone_into(&mut pair.host);
        }
        for pod in manifests::pair(path, role, service) {
            namespace.apply(&pod)?;
        }
        for pod in [role.server(), role.client()] {
            namespace.wait_for_pod_ready(&pod, TIMEOUT)?;
            let netns = PodNetns::attach(namespace.cluster, &namespace.name, &pod)?;
            super::requests::disable_pacing(&netns.name)?;
        }
        Cluster::wait_for("the Service to respond", TIMEOUT, || {
            let request = format!("timeout 2 wget -q -O - http://{}:8080/", pair.host);
            pair.run_in_client(&request).map(Some)
        })?;
        Ok(pair)
    }

    fn run_in_client(&self, script: &str) -> Result<String> {
        let Namespace { cluster, name } = self.namespace;
        cluster.exec(name, &self.role.client(), "main", &["sh", "-c", script])
    }
}

impl Drop for Pair<'_> {
    fn drop(&mut self) {
        // If this fails, the next pair fails to start.
        let pods = ["delete", "pods", &self.role.client(), &self.role.server()];
        let _ = self.namespace.kubectl(&pods);
    }
}

/// The processes of the pods that keep all CPUs of their nodes busy.
struct BusyLoops(Vec<ProcessRecord>);

impl BusyLoops {
    fn start(namespace: &Namespace<'_>) -> Result<Self> {
        let (mut all, cpus) = (Vec::new(), std::thread::available_parallelism()?.get());
        for (index, node) in NODES.iter().enumerate() {
            let name = format!("busy-{index}");
            namespace.apply(&manifests::busy_pod(&name, node))?;
            let pod = namespace.json(&["pod", &name])?;
            let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
            all.extend(Cluster::wait_for("the busy loops", TIMEOUT, || {
                Ok(Some(pod_processes(uid, Some("yes"))).filter(|it| it.len() >= cpus))
            })?);
        }
        let this = Self(all);
        this.set_running(false)?;
        Ok(this)
    }

    fn set_running(&self, is_running: bool) -> Result<()> {
        let signal = if is_running {
            Signal::SIGCONT
        } else {
            Signal::SIGSTOP
        };
        Ok(self.0.iter().try_for_each(|it| it.send_signal(signal))?)
    }
}
