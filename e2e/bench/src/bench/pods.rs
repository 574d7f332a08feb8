//! The benchmark in real pods: clients on one node call a Service whose pod is on another.
//!
//! All rounds use the same pods, because new ones differ by more than most changes to getvpn.

mod latency;
mod manifests;
mod slow_link;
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
use super::measure::{BenchMetric, Sample};
use super::pod_load::{LinkQuality, Neighbours, PodLoad, PodTraffic};
use super::quiet::BackgroundLoad;
use super::rounds::{self, BenchPlan, Round, Rounds};
use super::tunnel::{DataPath, PodPath};
use manifests::Role;
use slow_link::SlowLink;

const TIMEOUT: Duration = Duration::from_secs(180);
/// A node with two CPUs has room for the CPU requests of this many paths.
const MAX_PATHS_AT_ONCE: usize = 3;
/// The busy pods get this weight without requesting it, so that the other pods still fit.
const BUSY_POD_MILLICORES: u32 = 800;

/// Runs all rounds on the running cluster. `bin_dir` holds `kubectl-getvpn`.
pub fn run(
    paths: &[PodPath],
    loads: &[PodLoad],
    plan: &BenchPlan,
    shutdown: &Shutdown,
) -> Result<Rounds> {
    let cluster = Cluster::connect()?;
    if loads.iter().any(|load| matches!(load.traffic, PodTraffic::OverLink(_))) {
        super::install::ensure_debian_packages(&slow_link::PACKAGES, shutdown)?;
    }
    let neighbours = create_plain_namespace(&cluster, "bench-neighbours")?;
    let busy_loops = BusyLoops::start(&neighbours)?;
    let mut rounds = Rounds::default();
    for paths in paths.chunks(MAX_PATHS_AT_ONCE) {
        rounds.all.extend(compare(&cluster, paths, loads, &busy_loops, plan, shutdown)?.all);
    }
    Ok(rounds)
}

/// Starts the pods of all `paths`, and lets them take turns.
fn compare(
    cluster: &Cluster,
    paths: &[PodPath],
    loads: &[PodLoad],
    busy_loops: &BusyLoops,
    plan: &BenchPlan,
    shutdown: &Shutdown,
) -> Result<Rounds> {
    let create = |path| create_namespace(cluster, path, &plan.bin_dir, shutdown);
    let namespaces = paths.iter().copied().map(create);
    let namespaces = namespaces.collect::<Result<Vec<_>>>()?;
    let start = |index: usize, role| Pair::start(&namespaces[index], paths[index], role);
    let pairs = (0..paths.len()).map(|index| start(index, Role::Measured));
    let pairs = pairs.collect::<Result<Vec<_>>>()?;
    let nodes = NODES.iter().map(|node| cluster.find_process("init", node));
    let nodes = nodes.map(|init| Ok(init?.pid.cast_unsigned()));
    let background = BackgroundLoad::excluding(&nodes.collect::<Result<Vec<_>>>()?);

    let paths: Vec<_> = paths.iter().copied().map(DataPath::Pods).collect();
    let progress = &mut Progress::with_stderr_output();
    let measure = |index: usize, round: &mut Round, progress: &Progress| {
        for &load in loads {
            check_interrupted(shutdown)?;
            progress.update_step_text(&format!("({})", load.title));
            busy_loops.set_running(load.neighbours == Neighbours::Busy)?;
            let is_flooded = load.neighbours == Neighbours::Flooding;
            let flood = is_flooded.then(|| start(index, Role::Flooding));
            let flood = flood.transpose()?;
            flood.as_ref().map(traffic::start_flood).transpose()?;
            let seconds = plan.settings.stream_seconds;
            round.samples.push(pairs[index].take_sample(load, seconds, &background)?);
            flood.as_ref().map(traffic::stop_flood).transpose()?;
        }
        busy_loops.set_running(false)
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
    path: PodPath,
    /// The Service's cluster IP.
    service: String,
}

impl<'a> Pair<'a> {
    fn start(namespace: &'a Namespace<'a>, path: PodPath, role: Role) -> Result<Self> {
        namespace.apply(&manifests::service(role))?;
        let service = namespace.json(&["service", &role.server()])?;
        let service = service["spec"]["clusterIP"].as_str();
        let service = service.context("the Service has no address")?;
        let pair = Self { namespace, path, role, service: service.to_owned() };
        for pod in manifests::pair(path, role, service) {
            namespace.apply(&pod)?;
        }
        for pod in [role.server(), role.client()] {
            namespace.wait_for_pod_ready(&pod, TIMEOUT)?;
            let netns = PodNetns::attach(namespace.cluster, &namespace.name, &pod)?;
            super::requests::disable_pacing(&netns.name)?;
        }
        Cluster::wait_for("the Service to respond", TIMEOUT, || {
            let request = format!("timeout 2 wget -q -O - http://{}:8080/", pair.host());
            pair.run_in_client(&request).map(Some)
        })?;
        Ok(pair)
    }

    /// Returns the address to which the client connects.
    fn host(&self) -> &str {
        match self.path.proxy_cpu() {
            Some(_) => "127.0.0.1",
            None => &self.service,
        }
    }

    fn take_sample(
        &self,
        load: PodLoad,
        seconds: u8,
        background: &BackgroundLoad,
    ) -> Result<Sample> {
        if let PodTraffic::OverLink(quality) = load.traffic {
            return self.take_sample_over_link(load, quality, seconds, background);
        }
        let counts_entries = load.traffic == PodTraffic::NewConnections;
        if counts_entries {
            // This fails if there is no entry.
            let _ = self.run_conntrack("--delete");
        }
        let measured = traffic::measure(self, load.traffic, seconds, background)?;
        let mut values = vec![(BenchMetric::InPods(load), measured.rate)];
        if load.neighbours == Neighbours::Idle {
            let scale = if load.traffic == PodTraffic::Stream { 1.0 } else { 1e6 };
            values.push((BenchMetric::CpuInPods(load), scale * measured.cpus / measured.rate));
        }
        if counts_entries {
            let entries = self.run_conntrack("--dump")?.lines().count() as f64;
            values.push((BenchMetric::NodeConntrackEntries, 1e3 * entries / measured.requests));
        }
        Ok(Sample {
            title: load.title.to_owned(),
            values,
            background_cpu: measured.background_cpu,
            retried: false,
        })
    }

    fn take_sample_over_link(
        &self,
        load: PodLoad,
        quality: LinkQuality,
        seconds: u8,
        background: &BackgroundLoad,
    ) -> Result<Sample> {
        let Namespace { cluster, name } = self.namespace;
        let link = SlowLink::start(cluster, quality)?;
        let connect = |pod: &str, node| {
            link.add_route(self.namespace.wait_for_pod_ready(pod, TIMEOUT)?, node)?;
            PodNetns::attach(cluster, name, pod)
        };
        let [_, new_client] = manifests::pair(self.path, Role::New, &self.service);
        self.namespace.apply(&new_client)?;
        connect(&self.role.server(), 1)?;
        let client = connect(&self.role.client(), 0)?;
        let new_client = connect(&Role::New.client(), 0)?;

        // A stream needs about a hundred losses for a stable rate.
        let seconds = if quality.loss_per_mille > 0 { 5 * seconds } else { seconds };
        let mut connections = latency::connect_all(&client, self.host())?;
        let stream = || traffic::measure(self, load.traffic, seconds, background);
        let (stream, tail) = latency::measure_tail_during(&mut connections, stream)?;
        // By now, the nodes have finished their work for the new pod.
        let first = latency::measure_first_request(&new_client, self.host());
        self.namespace.kubectl(&["delete", "pod", &Role::New.client()])?;
        Ok(Sample {
            title: load.title.to_owned(),
            values: vec![
                (BenchMetric::InPods(load), stream.rate * 1e3),
                (BenchMetric::FirstRequest(load), first?.as_secs_f64() * 1e3),
                (BenchMetric::TailLatency(load), tail.as_secs_f64() * 1e3),
            ],
            background_cpu: stream.background_cpu,
            retried: false,
        })
    }

    /// Applies `action` to the entries of the client's flows on its node.
    fn run_conntrack(&self, action: &str) -> Result<String> {
        let client = self.namespace.wait_for_pod_ready(&self.role.client(), TIMEOUT)?;
        let mut conntrack = self.namespace.cluster.command_on_machine(NODES[0], "conntrack");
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
        let mut all = Vec::new();
        let cpus = std::thread::available_parallelism()?.get();
        for (index, node) in NODES.iter().enumerate() {
            let name = format!("busy-{index}");
            namespace.apply(&manifests::busy_pod(&name, node))?;
            let pod = namespace.json(&["pod", &name])?;
            let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
            all.extend(Cluster::wait_for("the busy loops", TIMEOUT, || {
                Ok(Some(pod_processes(uid, Some("yes"))).filter(|it| it.len() >= cpus))
            })?);
        }
        for process in &all {
            super::cgroups::set_pod_weight(process.pid.cast_unsigned(), BUSY_POD_MILLICORES)?;
        }
        let this = Self(all);
        this.set_running(false)?;
        Ok(this)
    }

    fn set_running(&self, is_running: bool) -> Result<()> {
        let signal = if is_running { Signal::SIGCONT } else { Signal::SIGSTOP };
        Ok(self.0.iter().try_for_each(|it| it.send_signal(signal))?)
    }
}
