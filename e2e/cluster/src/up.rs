//! Starts a cluster. Components that are already running are left untouched.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::json;

use crate::addresses::{IpFamilies, PodNetwork};
use crate::binaries::{self, Versions};
use crate::component::Component;
use crate::files;
use crate::flavor::ClusterFlavor;
use crate::kubectl::kubectl;
use crate::lock::FileLock;
use crate::machine::{Machine, spawn};
use crate::network::{connect_node, create_bridge, disconnect_node, write_resolv_conf};
use crate::paths::ClusterPaths;
use crate::record::{Process, ProcessTable};
use crate::topology::{CONTROL_MACHINE, ClusterTopology};
use crate::{
    certificates, control_plane, crun, down, forward, host, kube_router, load, netns, node,
    socket_lb, standard_images, volumes,
};
use processes::{run, run_with_input, tail_file};

/// Manifests applied to every new cluster.
const BASE_MANIFESTS: &str = include_str!("../manifests/base.yaml");
/// Timeout for the API server port forwarder to start listening.
const FORWARDER_TIMEOUT: Duration = Duration::from_secs(60);

/// Options for starting a cluster.
#[derive(Debug)]
pub struct UpOptions {
    /// Number of nodes, from 1 to 9.
    pub nodes: u8,
    /// See [`ClusterTopology::skipped_nodes`].
    pub skipped_nodes: u8,
    /// Pod network. If `None`, a running cluster keeps its current pod network.
    pub pods: Option<PodNetwork>,
    /// Cluster flavor. If `None`, a running cluster keeps its current flavor.
    pub flavor: Option<ClusterFlavor>,
    /// IP versions. If `None`, a running cluster keeps its current ones.
    pub families: Option<IpFamilies>,
    /// Kubernetes and Helm versions for a new cluster. A running cluster keeps its versions.
    pub versions: Versions,
    /// Whether to translate Service addresses when a socket connects. See [`socket_lb`].
    pub socket_lb: bool,
    /// Command line for the helper processes. With `forward`, `volumes` or `socket-lb` appended, it
    /// must call that module's `serve` for the cluster named by its environment variables.
    pub helper_command: Vec<PathBuf>,
}

/// Starts the cluster, or only its missing components if it is already running.
///
/// The error lists missing host prerequisites, or names the component that failed and includes its
/// log tail.
pub fn up(paths: &ClusterPaths, options: &UpOptions) -> Result<()> {
    host::check_prerequisites(paths)?;
    let max_nodes = 9 - options.skipped_nodes;
    if !(1..=max_nodes).contains(&options.nodes) {
        bail!("invalid node count {}: must be from 1 to {max_nodes}", options.nodes);
    }
    options.versions.install(paths)?;
    let pause = standard_images::build_pause_binary(paths)?;

    let mut lock = lock_state_dir(paths)?;
    let mut topology = ClusterTopology {
        nodes: options.nodes,
        skipped_nodes: options.skipped_nodes,
        port: paths.port,
        pods: options.pods.unwrap_or_default(),
        like: options.flavor.unwrap_or_default(),
        versions: options.versions,
        families: options.families.unwrap_or_default(),
    };
    let needs_ipv4 = topology.like == ClusterFlavor::Production || options.socket_lb;
    if needs_ipv4 && topology.families != IpFamilies::Ipv4 {
        bail!("`--like production` and `--socket-lb` support only `--ip-families ipv4`");
    }
    if let Some(old) = ClusterTopology::read(paths)? {
        let records = ProcessTable::read(&paths.state)?;
        let all_running =
            old.machine_names().iter().all(|name| Machine::find(&records, name).is_ok());
        if all_running {
            let reject = |description: String| {
                bail!(
                    "a cluster {description} is already running; run `cargo xtask cluster down` first"
                )
            };
            if old.nodes != topology.nodes {
                return reject(format!("of {} nodes", old.nodes));
            }
            if options.pods.is_some_and(|pods| pods != old.pods) {
                return reject(format!("with pods in {}", old.pods));
            }
            if options.flavor.is_some_and(|flavor| flavor != old.like) {
                return reject(format!("of flavor `{}`", old.like.name()));
            }
            if options.families.is_some_and(|families| families != old.families) {
                return reject(format!("with IP families `{}`", old.families.name()));
            }
            if ![Versions::Current, old.versions].contains(&options.versions) {
                return reject("of another version".to_owned());
            }
            if options.socket_lb && crun::path(paths).is_some() {
                return reject("that was created without `--socket-lb`".to_owned());
            }
            topology = ClusterTopology { port: paths.port, ..old };
        } else {
            println!("removing the leftovers of a stopped cluster");
            down::down_locked(paths)?;
            lock = lock_state_dir(paths)?;
        }
    }
    if topology.like == ClusterFlavor::Production {
        kube_router::build(paths)?;
    }
    let start = Instant::now();
    let mut records = ProcessTable::read(&paths.state)?;
    if Machine::find(&records, CONTROL_MACHINE).is_err() {
        prepare(paths, topology, options.socket_lb)?;
        start_machines(paths, &mut records, topology)?;
        print_progress(start, "created machines and certificates");
    }
    start_forwarder(paths, &mut records, options)?;
    for name in topology.machine_names() {
        start_components(paths, &mut records, topology, &name, |component| {
            print_progress(start, &format!("{} is running", component.log_name()));
        })?;
    }
    let images =
        standard_images::pack(paths, &pause, &binaries::cluster_bin_dir(paths)?.join("coredns"))?;
    for image in images {
        load::load(paths, &image)?;
    }
    wait_for_nodes(paths, topology)?;
    print_progress(start, "every node is Ready");
    let mut apply = kubectl(paths)?;
    apply.args(["apply", "--server-side", "--force-conflicts"]);
    apply.args(["--field-manager=getvpn-cluster", "-f", "-"]);
    let dns = topology.families.dns_service_ip().to_string();
    run_with_input(&mut apply, &BASE_MANIFESTS.replace("DNS_SERVICE_IP", &dns))?;
    run(kubectl(paths)?
        .args(["--namespace", "kube-system", "rollout", "status"])
        .args(["deployment/coredns", "--timeout=400s"]))?;
    start_helper(paths, &mut records, options, volumes::PROCESS_NAME)?;
    if options.socket_lb {
        socket_lb::check_support(paths)?;
        start_helper(paths, &mut records, options, socket_lb::PROCESS_NAME)?;
    }
    print_progress(start, "cluster DNS is ready");
    drop(lock);
    Ok(())
}

/// Downloads or builds the cluster binaries to fill the cache.
pub fn build(paths: &ClusterPaths, versions: Versions) -> Result<()> {
    versions.install(paths)?;
    standard_images::build_pause_binary(paths)?;
    Ok(())
}

/// Creates and locks the state directory. Fails if it already contains files that do not belong to
/// a cluster.
fn lock_state_dir(paths: &ClusterPaths) -> Result<FileLock> {
    let state = &paths.state;
    let has_unrelated_files = state.exists()
        && !state.join("lock").exists()
        && fs::read_dir(state)
            .with_context(|| format!("cannot read {}", state.display()))?
            .next()
            .is_some();
    if has_unrelated_files {
        bail!(
            "{} contains files that do not belong to a cluster: set GETVPN_CLUSTER_DIR to another directory",
            state.display()
        );
    }
    files::create_dir_all(state)?;
    FileLock::for_cluster(state)
}

fn prepare(paths: &ClusterPaths, topology: ClusterTopology, socket_lb: bool) -> Result<()> {
    host::check_port(paths.port)?;
    netns::ensure_available(paths, &topology.machine_names())?;
    paths.write_metadata(&topology)?;
    files::create_dir_all(&paths.log_dir())?;
    files::create_dir_all(&paths.state.join("images"))?;
    write_resolv_conf(&paths.state)?;
    certificates::generate(paths, topology)?;
    control_plane::write_config_files(paths)?;
    // Socket load balancing needs the cgroup v2 mount, which `machine.sh` may remove for crun.
    if topology.like == ClusterFlavor::Plain && !socket_lb {
        crun::enable(paths)?;
    }
    for node in topology.nodes() {
        node::write_config_files(paths, &node, topology)?;
        host::create_cgroup(paths, &node.name)?;
    }
    Ok(())
}

fn start_machines(
    paths: &ClusterPaths,
    records: &mut ProcessTable,
    topology: ClusterTopology,
) -> Result<()> {
    let control = start_machine(paths, records, CONTROL_MACHINE)?;
    create_bridge(&control, topology.families)?;
    for node in &topology.nodes() {
        let machine = start_machine(paths, records, &node.name)?;
        connect_node(&control, &machine, node, topology)?;
    }
    Ok(())
}

fn start_machine(paths: &ClusterPaths, records: &mut ProcessTable, name: &str) -> Result<Machine> {
    let pause = standard_images::build_pause_binary(paths)?;
    let visible = [&*paths.state, &paths.cache];
    let machine = Machine::start(paths, records, name, &pause, &visible)?;
    netns::register(paths, &machine)?;
    Ok(machine)
}

/// Simulates a power failure: kills a node, calls `while_down`, then restarts the node from its
/// disk state. Returns once the kubelet is running.
pub fn reboot(paths: &ClusterPaths, name: &str, while_down: impl FnOnce()) -> Result<()> {
    let topology = ClusterTopology::read(paths)?.context("no cluster is running")?;
    let node = topology.nodes().into_iter().find(|node| node.name == name);
    let node = node.with_context(|| format!("there is no node {name}"))?;
    let records = ProcessTable::read(&paths.state)?;
    let control = Machine::find(&records, CONTROL_MACHINE)?;
    disconnect_node(&control, &node)?;
    Machine::find(&records, name)?.init.kill()?;
    netns::unregister(paths, std::slice::from_ref(&node.name))?;
    host::remove_pod_cgroups(paths, name)?;
    while_down();
    let lock = lock_state_dir(paths)?;
    let machine = start_machine(paths, &mut ProcessTable::read(&paths.state)?, name)?;
    connect_node(&control, &machine, &node, topology)?;
    drop(lock);
    restart_components(paths, name)
}

/// Starts the components of a machine that are not running, as a service manager would.
pub fn restart_components(paths: &ClusterPaths, machine: &str) -> Result<()> {
    let _lock = lock_state_dir(paths)?;
    let topology = ClusterTopology::read(paths)?.context("no cluster is running")?;
    let mut records = ProcessTable::read(&paths.state)?;
    start_components(paths, &mut records, topology, machine, |_| {})
}

/// Kills one component of a machine and starts it again.
pub fn restart_component(paths: &ClusterPaths, machine: &str, name: &str) -> Result<()> {
    let _lock = lock_state_dir(paths)?;
    let topology = ClusterTopology::read(paths)?.context("no cluster is running")?;
    let mut records = ProcessTable::read(&paths.state)?;
    let mut all = components(paths, topology)?.into_iter();
    let component = all.find(|it| it.machine == machine && it.name == name);
    let component = component.with_context(|| format!("{machine} has no {name}"))?;
    records.find(name, Some(machine)).map(Process::kill).transpose()?;
    let machine = Machine::find(&records, machine)?;
    component.start(paths, &mut records, &machine).map(drop)
}

/// Starts a helper process on the host unless it is already running. Returns whether it was
/// started.
fn start_helper(
    paths: &ClusterPaths,
    records: &mut ProcessTable,
    options: &UpOptions,
    name: &str,
) -> Result<bool> {
    if records.find(name, None).is_some_and(Process::is_alive) {
        return Ok(false);
    }
    let (program, arguments) =
        options.helper_command.split_first().context("the helper command is empty")?;
    let mut command = Command::new("setsid");
    command
        .arg(program)
        .args(arguments)
        .arg(name)
        .env("GETVPN_CLUSTER_DIR", &paths.state)
        .env("GETVPN_CACHE", &paths.cache)
        .env("GETVPN_CLUSTER_PORT", paths.port.to_string());
    let pid = spawn(&mut command, &paths.log_file(name))?;
    records.insert(Process::from_pid(name, None, pid)?)?;
    Ok(true)
}

fn start_forwarder(
    paths: &ClusterPaths,
    records: &mut ProcessTable,
    options: &UpOptions,
) -> Result<()> {
    if !start_helper(paths, records, options, forward::PROCESS_NAME)? {
        return Ok(());
    }
    let deadline = Instant::now() + FORWARDER_TIMEOUT;
    while std::net::TcpStream::connect(("127.0.0.1", paths.port)).is_err() {
        if Instant::now() > deadline {
            let log = paths.log_file(forward::PROCESS_NAME);
            bail!(
                "timed out waiting for the API server port forwarder: {}\n{}",
                log.display(),
                tail_file(&log, 5)
            );
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn start_components(
    paths: &ClusterPaths,
    records: &mut ProcessTable,
    topology: ClusterTopology,
    name: &str,
    on_started: impl Fn(&Component),
) -> Result<()> {
    let machine = Machine::find(records, name)?;
    for component in components(paths, topology)? {
        if component.machine == name {
            let started = component.start(paths, records, &machine)?;
            component.wait_until_ready(paths, records, &machine)?;
            if started {
                on_started(&component);
            }
        }
    }
    Ok(())
}

/// Returns all cluster components in startup order.
pub(crate) fn components(
    paths: &ClusterPaths,
    topology: ClusterTopology,
) -> Result<Vec<Component>> {
    let bin_dir = topology.versions.bin_dir(paths)?;
    let mut all = control_plane::components(paths, &bin_dir, topology);
    for node in topology.nodes() {
        all.extend(node::components(paths, &bin_dir, &node));
        if topology.like == ClusterFlavor::Production {
            all.push(kube_router::component(paths, &node)?);
        }
    }
    Ok(all)
}

fn wait_for_nodes(paths: &ClusterPaths, topology: ClusterTopology) -> Result<()> {
    for (node, zone) in topology.nodes().iter().zip(["a", "b", "c"].iter().cycle()) {
        let name = format!("node/{}", node.name);
        run(kubectl(paths)?.args(["wait", "--for=create", "--timeout=300s", &name]))?;
        let cidrs: Vec<_> = node.subnets.iter().map(|subnet| &subnet.pod_cidr).collect();
        let ranges = json!({"spec": {"podCIDR": cidrs[0], "podCIDRs": cidrs}}).to_string();
        run(kubectl(paths)?.args(["patch", &name, "--patch", &ranges]))?;
        run(kubectl(paths)?.args(["wait", "--for=condition=Ready", "--timeout=400s", &name]))?;
        if topology.like == ClusterFlavor::Production {
            let backend = "flannel.alpha.coreos.com/backend-type=vxlan";
            run(kubectl(paths)?.args(["annotate", "--overwrite", &name, backend]))?;
        }
        if topology.like.is_cloud() {
            let zone = format!("topology.kubernetes.io/zone=eu-central-1{zone}");
            run(kubectl(paths)?.args(["label", "--overwrite", &name, &zone]))?;
        }
    }
    Ok(())
}

fn print_progress(start: Instant, message: &str) {
    println!("{:>6.1} s  {message}", start.elapsed().as_secs_f64());
}
