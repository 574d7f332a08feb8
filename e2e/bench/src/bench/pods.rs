//! The benchmark in real pods: clients on one node call a Service whose pod is on another.
//!
//! On idle nodes, all rounds use the same pods, because new ones differ by more than most changes to
//! getvpn. Beside busy neighbours, a node with two CPUs has room for the pods of only one path.

mod manifests;
mod traffic;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cluster::{Cluster, NODES, Namespace, OPERATOR_NAMESPACE, PodNetns, pod_processes};
use nix::sys::signal::Signal;
use processes::ProcessRecord;
use runtime::shutdown::Shutdown;
use testbed::progress::Progress;

use super::child::check_interrupted;
use super::measure::{BenchMetric, Neighbours, PodLoad, PodTraffic, Sample};
use super::quiet::BackgroundLoad;
use super::rounds::{self, BenchPlan, Round, Rounds};
use super::tunnel::{DataPath, PodPath};
use manifests::Role;

const TIMEOUT: Duration = Duration::from_secs(180);

/// Runs all rounds on the running cluster. `bin_dir` holds `kubectl-getvpn`.
pub fn run(
    paths: &[PodPath],
    loads: &[PodLoad],
    plan: &BenchPlan,
    shutdown: &Shutdown,
) -> Result<Rounds> {
    let cluster = Cluster::connect()?;
    let create = |path| create_namespace(&cluster, path, &plan.bin_dir, shutdown);
    let namespaces = paths.iter().copied().map(create);
    let namespaces = namespaces.collect::<Result<Vec<_>>>()?;
    let is_idle = (loads.iter()).all(|load| load.neighbours == Neighbours::Idle);
    let start = |index: usize, role| Pair::start(&namespaces[index], paths[index], role);
    let kept = (0..paths.len()).filter(|_| is_idle);
    let kept = kept.map(|index| start(index, Role::Measured));
    let kept = kept.collect::<Result<Vec<_>>>()?;
    let neighbours = create_plain_namespace(&cluster, "bench-neighbours")?;
    let busy_loops = match is_idle {
        true => BusyLoops(Vec::new()),
        false => BusyLoops::start(&neighbours)?,
    };
    let nodes = NODES.iter().map(|node| cluster.find_process("init", node));
    let nodes = nodes.map(|init| Ok(init?.pid.cast_unsigned()));
    let background = BackgroundLoad::excluding(&nodes.collect::<Result<Vec<_>>>()?);

    let paths = Vec::from_iter(paths.iter().copied().map(DataPath::Pods));
    let progress = &mut Progress::with_stderr_output();
    let measure = |index: usize, round: &mut Round, progress: &Progress| {
        let measured = match kept.get(index) {
            Some(pair) => pair,
            None => &start(index, Role::Measured)?,
        };
        for &load in loads {
            check_interrupted(shutdown)?;
            progress.update_step_text(&format!("({})", load.title));
            busy_loops.set_running(load.neighbours == Neighbours::Busy)?;
            let is_flooded = load.neighbours == Neighbours::Flooding;
            let flood = is_flooded.then(|| start(index, Role::Flooding));
            let flood = flood.transpose()?;
            flood.as_ref().map(traffic::start_flood).transpose()?;
            let seconds = plan.settings.stream_seconds;
            (round.samples).push(measured.take_sample(load, seconds, &background)?);
            flood.as_ref().map(traffic::stop_flood).transpose()?;
        }
        Ok(())
    };
    rounds::alternate(&paths, plan.rounds, progress, shutdown, measure)
}

fn create_plain_namespace<'a>(cluster: &'a Cluster, name: &str) -> Result<Namespace<'a>> {
    let namespace = Namespace::new(cluster, name)?;
    namespace.kubectl(&["label", "namespace", name, "getvpn.dev/injection-"])?;
    Ok(namespace)
}

/// Each path has its own namespace and group.
fn create_namespace<'a>(
    cluster: &'a Cluster,
    path: PodPath,
    bin_dir: &Path,
    shutdown: &Shutdown,
) -> Result<Namespace<'a>> {
    let name = format!("bench-{path:?}").to_lowercase();
    let namespace = create_plain_namespace(cluster, &name)?;
    namespace.apply(&manifests::proxy_files()?)?;
    if let Some(flags) = path.protect_flags() {
        let mut protect = Command::new(bin_dir.join("kubectl-getvpn"));
        protect.env("KUBECONFIG", cluster.paths.kubeconfig());
        protect.args(["protect", "namespace", &name, "--hold-seconds=1"]);
        protect.arg(format!("--group={OPERATOR_NAMESPACE}/{name}"));
        super::child::run(protect.args(flags.split(' ')), TIMEOUT, shutdown)?;
    }
    Ok(namespace)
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

    fn take_sample(
        &self,
        load: PodLoad,
        seconds: u8,
        background: &BackgroundLoad,
    ) -> Result<Sample> {
        let counts_entries = load.traffic == PodTraffic::NewConnections;
        if counts_entries {
            // This fails if there is no entry.
            let _ = self.run_conntrack("--delete");
        }
        let measured = traffic::measure(self, load.traffic, seconds, background)?;
        let mut values = vec![(BenchMetric::InPods(load), measured.rate)];
        if load.neighbours == Neighbours::Idle {
            let scale = if load.traffic == PodTraffic::Stream {
                1.0
            } else {
                1e6
            };
            values.push((
                BenchMetric::CpuInPods(load),
                scale * measured.cpus / measured.rate,
            ));
        }
        if counts_entries {
            let entries = self.run_conntrack("--dump")?.lines().count() as f64;
            values.push((
                BenchMetric::NodeConntrackEntries,
                1e3 * entries / measured.requests,
            ));
        }
        Ok(Sample {
            title: load.title.to_owned(),
            values,
            background_cpu: measured.background_cpu,
            retried: false,
        })
    }

    /// Applies `action` to the entries of the client's flows on its node.
    fn run_conntrack(&self, action: &str) -> Result<String> {
        let client = (self.namespace).wait_for_pod_ready(&self.role.client(), TIMEOUT)?;
        let mut conntrack = (self.namespace.cluster).command_on_machine(NODES[0], "conntrack");
        conntrack.args([action, "--orig-src", &client.to_string()]);
        Ok(processes::run(&mut conntrack)?)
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
