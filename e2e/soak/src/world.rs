//! What the threads of a run share: the cluster, its pods, the clock and the history.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use e2e::cluster::{CLUSTER_CONFIG, Cluster, pod_processes};
use e2e_cluster::flavor::ClusterFlavor;
use e2e_cluster::kubectl;
use e2e_cluster::machine::Machine;
use e2e_cluster::record::ProcessTable;
use e2e_cluster::topology::CONTROL_MACHINE;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use operator_core::resources::group_member::pods::is_ready;
use processes::ProcessRecord;
use runtime::lock;

use crate::application::{Twin, Workload};
use crate::history::{Fault, History, Span};

/// The name of the group and of the SecurityAssociation that `protect` creates.
pub(crate) const GROUP: &str = "cluster";

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Placement {
    Node,
    Sidecar,
}

#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long)]
    pub(crate) placement: Placement,
    /// Switch to pair keys after the first `protect`, or after the upgrade
    #[arg(long)]
    pub(crate) pair_keys: bool,
    /// The chart protects the namespaces, so nothing turns encryption or pair keys off
    #[arg(long)]
    pub(crate) protect_all: bool,
    #[arg(long)]
    pub(crate) prometheus: PathBuf,
    /// The `kubectl-getvpn` of the installed version
    #[arg(long)]
    pub(crate) plugin: PathBuf,
    /// The `kubectl-getvpn` to use after the upgrade
    #[arg(long)]
    pub(crate) new_plugin: Option<PathBuf>,
    /// The chart to upgrade to
    #[arg(long)]
    pub(crate) new_chart: Option<PathBuf>,
    /// Its values, as for `helm --set`
    #[arg(long)]
    pub(crate) new_values: Option<String>,
}

pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) cluster: Cluster,
    /// The directory for the results.
    pub(crate) output: PathBuf,
    pub(crate) plugin: Mutex<PathBuf>,
    /// The pods as last seen. They stay available while the API server is down.
    pub(crate) pods: Mutex<Vec<Pod>>,
    pub(crate) slices: Mutex<Vec<EndpointSlice>>,
    pub(crate) primary_key_server: Mutex<Option<String>>,
    history: Mutex<History>,
    start: (Instant, Timestamp),
    is_over: AtomicBool,
}

/// Records a fault from its creation until it is dropped.
pub(crate) struct Ongoing<'a>(&'a World, usize);

impl Drop for Ongoing<'_> {
    fn drop(&mut self) {
        self.0.history().faults[self.1].1.end = self.0.now();
    }
}

impl World {
    pub(crate) fn new(options: Options, output: PathBuf) -> Result<Self> {
        let history = History {
            enforces_policies: CLUSTER_CONFIG.like == ClusterFlavor::Production,
            has_sidecars: options.placement == Placement::Sidecar,
            ready_at: f64::INFINITY,
            ..History::default()
        };
        Ok(Self {
            plugin: Mutex::new(options.plugin.clone()),
            options,
            cluster: Cluster::connect()?,
            output,
            pods: Mutex::default(),
            slices: Mutex::default(),
            primary_key_server: Mutex::default(),
            history: Mutex::new(history),
            start: (Instant::now(), Timestamp::now()),
            is_over: AtomicBool::new(false),
        })
    }

    pub(crate) fn has_sidecars(&self) -> bool {
        self.options.placement == Placement::Sidecar
    }

    pub(crate) fn now(&self) -> f64 {
        self.start.0.elapsed().as_secs_f64()
    }

    pub(crate) fn time_of(&self, timestamp: Timestamp) -> f64 {
        timestamp.duration_since(self.start.1).as_secs_f64()
    }

    /// Formats a time as in the logs of the pods.
    pub(crate) fn clock(&self, time: f64) -> String {
        let timestamp = self.start.1 + Duration::from_secs_f64(time.max(0.0));
        timestamp.strftime("%H:%M:%S%.1f").to_string()
    }

    pub(crate) fn finish(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Sleeps, and returns whether the run continues.
    pub(crate) fn tick(&self, interval: Duration) -> bool {
        std::thread::sleep(interval);
        !self.is_over.load(Ordering::Relaxed)
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Prints a line and adds it to the timeline.
    pub(crate) fn note(&self, text: String) {
        let now = self.now();
        println!("{}  {text}", self.clock(now));
        self.history().notes.push((now, text));
    }

    pub(crate) fn fail(&self, error: &anyhow::Error) {
        self.history().errors.push((self.now(), format!("{error:#}")));
    }

    pub(crate) fn begin(&self, fault: Fault) -> Ongoing<'_> {
        let mut history = self.history();
        history.faults.push((fault, Span::new(self.now(), f64::INFINITY)));
        Ongoing(self, history.faults.len() - 1)
    }

    pub(crate) fn control_machine(&self) -> Result<Machine> {
        let records = ProcessTable::read(&self.cluster.paths.state)?;
        Machine::find(&records, CONTROL_MACHINE)
    }

    /// Returns a `kubectl getvpn` command.
    pub(crate) fn getvpn(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&*lock(&self.plugin));
        command.env("KUBECONFIG", self.cluster.paths.kubeconfig());
        command.args(arguments);
        command
    }

    /// Runs kubectl once. `arguments` are separated by spaces.
    pub(crate) fn try_kubectl(&self, arguments: &str) -> Result<String> {
        let mut command = kubectl::kubectl(&self.cluster.paths)?;
        command.arg("--request-timeout=15s").args(arguments.split(' '));
        Ok(processes::run(&mut command)?)
    }

    /// Runs kubectl until it succeeds, because another event may have stopped the API server.
    pub(crate) fn kubectl(&self, arguments: &str) -> Result<String> {
        wait_for("kubectl to succeed", || self.try_kubectl(arguments).map(Some))
    }

    pub(crate) fn find_pods(&self, matches: impl Fn(&Pod) -> bool) -> Vec<Pod> {
        lock(&self.pods).iter().filter(|pod| matches(pod)).cloned().collect()
    }

    pub(crate) fn pods_with_label(&self, key: &str, value: &str) -> Vec<Pod> {
        self.find_pods(|pod| label(pod, key) == value)
    }

    pub(crate) fn pods_of(&self, twin: Twin, workload: Workload) -> Vec<Pod> {
        self.pods_named(&twin.namespace(workload.tier()), &workload.name())
    }

    /// Finds a pod's member by its network namespace.
    pub(crate) fn member_of(&self, pod: &Pod) -> Option<ProcessRecord> {
        let network = network_of(processes_of(pod, "pause").pop()?)?;
        let agents = self.pods_with_label("getvpn.dev/role", "node-agent");
        let mut candidates = agents
            .iter()
            .chain([pod])
            .flat_map(|it| pod_processes(&it.uid().unwrap_or_default(), None));
        candidates.find(|it| is_member(*it) && network_of(*it) == Some(network))
    }

    /// Returns the pods of a workload, the newest first.
    pub(crate) fn pods_named(&self, namespace: &str, workload: &str) -> Vec<Pod> {
        let mut pods = self.find_pods(|pod| {
            pod.metadata.namespace.as_deref() == Some(namespace) && label(pod, "app") == workload
        });
        pods.sort_by_key(|pod| std::cmp::Reverse(pod.creation_timestamp()));
        pods
    }
}

/// Polls until `poll` returns a value. The timeout exceeds the kubelet's longest restart delay.
pub(crate) fn wait_for<T>(description: &str, poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    e2e::wait::wait_for(description, Duration::from_secs(420), Duration::from_secs(1), poll)
}

pub(crate) fn label<'a>(pod: &'a Pod, key: &str) -> &'a str {
    pod.labels().get(key).map_or("", String::as_str)
}

pub(crate) fn node_name(pod: &Pod) -> &str {
    let spec = pod.spec.as_ref();
    spec.and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

pub(crate) fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let all = pod.status.iter().flat_map(|it| &it.pod_ips).flatten();
    all.filter_map(|it| it.ip.parse().ok()).collect()
}

pub(crate) fn phase(pod: &Pod) -> &str {
    let status = pod.status.as_ref();
    status.and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Returns whether Services use the pod.
pub(crate) fn is_endpoint(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && is_ready(pod)
}

pub(crate) fn processes_of(pod: &Pod, program: &str) -> Vec<ProcessRecord> {
    pod_processes(&pod.uid().unwrap_or_default(), Some(program))
}

/// Returns the arguments of a process, each followed by a space.
pub(crate) fn command_line(process: ProcessRecord) -> String {
    let text = fs::read_to_string(format!("/proc/{}/cmdline", process.pid));
    text.unwrap_or_default().replace('\0', " ")
}

pub(crate) fn is_member(process: ProcessRecord) -> bool {
    command_line(process).ends_with(" pod ")
}

fn network_of(process: ProcessRecord) -> Option<u64> {
    Some(fs::metadata(format!("/proc/{}/ns/net", process.pid)).ok()?.ino())
}

/// Returns a command that runs in the network namespace of `process`.
pub(crate) fn in_network_of(process: ProcessRecord, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--net", "--target", &process.pid.to_string(), program]);
    command
}
