//! Starts a cluster. Components that are already running are left untouched.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::binaries::{self, Versions};
use crate::files;
use crate::flavor::Like;
use crate::kubectl::kubectl;
use crate::lock::Lock;
use crate::machine::{Machine, spawn};
use crate::network::{PodNetwork, connect_control, connect_node, unplug_node, write_resolver};
use crate::paths::Place;
use crate::record::{Process, Records};
use crate::topology::Shape;
use crate::{
    certificates, control_plane, down, forward, host, load, netns, node, standard_images, volumes,
};
use processes::{run, run_with_input, tail_of};

/// Manifests applied to every new cluster.
const BASE: &str = include_str!("../manifests/base.yaml");
/// Timeout for the API server port forwarder to start listening.
const FORWARD: Duration = Duration::from_secs(60);

/// Options for starting a cluster.
#[derive(Debug)]
pub struct UpOptions {
    /// Number of nodes, from 1 to 9.
    pub nodes: u8,
    /// Pod network. If `None`, a running cluster keeps its current pod network.
    pub pods: Option<PodNetwork>,
    /// Cluster flavor. If `None`, a running cluster keeps its current flavor.
    pub like: Option<Like>,
    /// Kubernetes and Helm versions for a new cluster. A running cluster keeps its versions.
    pub versions: Versions,
    /// Command line for the helper processes. With `forward` or `volumes` appended, it must call
    /// [`forward::serve`] or [`volumes::serve`] for the cluster named by its environment variables.
    pub helper: Vec<PathBuf>,
}

/// Starts the cluster, or only its missing components if it is already running.
///
/// The error lists missing host prerequisites, or names the component that failed and includes its
/// log tail.
pub fn up(place: &Place, options: &UpOptions) -> Result<()> {
    host::check(place)?;
    if !(1..=9).contains(&options.nodes) {
        bail!("invalid node count {}: must be from 1 to 9", options.nodes);
    }
    options.versions.install(place)?;
    let pause = standard_images::pause_program(place)?;

    let mut lock = own_directory(place)?;
    let mut shape = Shape {
        nodes: options.nodes,
        port: place.port,
        pods: options.pods.unwrap_or_default(),
        like: options.like.unwrap_or_default(),
        versions: options.versions,
    };
    if let Some(old) = Shape::read(place)? {
        let records = Records::read(&place.state)?;
        let whole = old
            .machines()
            .iter()
            .all(|name| Machine::find(&records, name).is_some());
        if whole {
            let refuse = |which: String| {
                bail!("a cluster {which} is already running; run `cargo xtask cluster down` first")
            };
            if old.nodes != shape.nodes {
                return refuse(format!("of {} nodes", old.nodes));
            }
            if options.pods.is_some_and(|pods| pods != old.pods) {
                return refuse(format!("with pods in {}", old.pods));
            }
            if options.like.is_some_and(|like| like != old.like) {
                return refuse(format!("of flavor `{}`", old.like.name()));
            }
            if options.versions == Versions::Oldest && old.versions != Versions::Oldest {
                return refuse("of a newer version".to_owned());
            }
            (shape.pods, shape.like, shape.versions) = (old.pods, old.like, old.versions);
        } else {
            println!("removing the leftovers of a stopped cluster");
            down::remove(place)?;
            lock = own_directory(place)?;
        }
    }
    let start = Instant::now();
    let mut records = Records::read(&place.state)?;
    if Machine::find(&records, control_plane::MACHINE).is_none() {
        prepare(place, shape)?;
        machines(place, &mut records, shape)?;
        said(start, "created machines and certificates");
    }
    forwarder(place, &mut records, options)?;
    for name in shape.machines() {
        programs_of(place, &mut records, shape, &name, start)?;
    }
    let images =
        standard_images::pack(place, &pause, &binaries::directory(place)?.join("coredns"))?;
    for image in images {
        load::load(place, &image)?;
    }
    nodes_ready(place, shape)?;
    said(start, "every node is Ready");
    let mut apply = kubectl(place)?;
    apply.args(["apply", "--server-side", "--force-conflicts"]);
    apply.args(["--field-manager=getvpn-cluster", "-f", "-"]);
    run_with_input(&mut apply, BASE)?;
    run(kubectl(place)?
        .args(["--namespace", "kube-system", "rollout", "status"])
        .args(["deployment/coredns", "--timeout=400s"]))?;
    helper(place, &mut records, options, volumes::NAME)?;
    said(start, "cluster DNS is ready");
    drop(lock);
    Ok(())
}

/// Downloads or builds the cluster binaries to fill the cache.
pub fn build(place: &Place, versions: Versions) -> Result<()> {
    versions.install(place)?;
    standard_images::pause_program(place)?;
    Ok(())
}

/// Creates and locks the state directory. Fails if it already contains files that do not belong to
/// a cluster.
fn own_directory(place: &Place) -> Result<Lock> {
    let state = &place.state;
    let foreign = state.exists()
        && !state.join("lock").exists()
        && fs::read_dir(state)
            .with_context(|| format!("cannot read {}", state.display()))?
            .next()
            .is_some();
    if foreign {
        bail!(
            "{} contains files that do not belong to a cluster: set GETVPN_CLUSTER_DIR to another directory",
            state.display()
        );
    }
    files::make_directory(state)?;
    Lock::cluster(state)
}

fn prepare(place: &Place, shape: Shape) -> Result<()> {
    host::check_port(place.port)?;
    netns::check(place, &shape.machines())?;
    place.describe(&shape)?;
    files::make_directory(&place.logs())?;
    files::make_directory(&place.state.join("images"))?;
    write_resolver(&place.state)?;
    certificates::make(place, &shape.nodes())?;
    control_plane::write_files(place)?;
    for one in shape.nodes() {
        node::write_files(place, &one, shape.pods, shape.like)?;
        host::make_group(place, &one.name)?;
    }
    Ok(())
}

fn machines(place: &Place, records: &mut Records, shape: Shape) -> Result<()> {
    let control = machine(place, records, control_plane::MACHINE)?;
    connect_control(&control)?;
    let nodes = shape.nodes();
    for node in &nodes {
        let machine = machine(place, records, &node.name)?;
        connect_node(&control, &machine, node, &nodes)?;
    }
    Ok(())
}

fn machine(place: &Place, records: &mut Records, name: &str) -> Result<Machine> {
    let pause = standard_images::pause_program(place)?;
    let programs = binaries::directory(place)?;
    let visible = [&place.state, pause.parent().unwrap_or(&pause), &programs];
    let machine = Machine::start(place, records, name, &pause, &visible)?;
    netns::give(place, &machine)?;
    Ok(machine)
}

/// Simulates a power failure: kills a node, calls `while_down`, then restarts the node from its
/// disk state. Returns once the kubelet is running.
pub fn reboot(place: &Place, name: &str, meanwhile: impl FnOnce()) -> Result<()> {
    let _lock = own_directory(place)?;
    let shape = Shape::read(place)?.context("no cluster is running")?;
    let nodes = shape.nodes();
    let node = nodes.iter().find(|node| node.name == name);
    let node = node.with_context(|| format!("there is no node {name}"))?;
    let mut records = Records::read(&place.state)?;
    let running = |name| {
        Machine::find(&records, name).with_context(|| format!("machine {name} is not running"))
    };
    let control = running(control_plane::MACHINE)?;
    unplug_node(&control, node)?;
    running(name)?.init.kill()?;
    netns::take(place, std::slice::from_ref(&node.name))?;
    meanwhile();
    connect_node(&control, &machine(place, &mut records, name)?, node, &nodes)?;
    programs_of(place, &mut records, shape, name, Instant::now())
}

/// Starts a helper process on the host unless it is already running. Returns whether it was
/// started.
fn helper(place: &Place, records: &mut Records, options: &UpOptions, name: &str) -> Result<bool> {
    if records.find(name, None).is_some_and(Process::is_alive) {
        return Ok(false);
    }
    let (program, arguments) = options
        .helper
        .split_first()
        .context("the helper command is empty")?;
    let mut command = Command::new("setsid");
    command
        .arg(program)
        .args(arguments)
        .arg(name)
        .env("GETVPN_CLUSTER_DIR", &place.state)
        .env("GETVPN_CACHE", &place.cache)
        .env("GETVPN_CLUSTER_PORT", place.port.to_string());
    let pid = spawn(&mut command, &place.log(name))?;
    records.put(Process::of(name, None, pid)?)?;
    Ok(true)
}

fn forwarder(place: &Place, records: &mut Records, options: &UpOptions) -> Result<()> {
    if !helper(place, records, options, forward::NAME)? {
        return Ok(());
    }
    let deadline = Instant::now() + FORWARD;
    while std::net::TcpStream::connect(("127.0.0.1", place.port)).is_err() {
        if Instant::now() > deadline {
            let log = place.log(forward::NAME);
            bail!(
                "timed out waiting for the API server port forwarder: {}\n{}",
                log.display(),
                tail_of(&log, 5)
            );
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn programs_of(
    place: &Place,
    records: &mut Records,
    shape: Shape,
    name: &str,
    start: Instant,
) -> Result<()> {
    let machine =
        Machine::find(records, name).with_context(|| format!("machine {name} is not running"))?;
    for component in shape.components(place)? {
        if component.machine == name {
            let started = component.start(place, records, &machine)?;
            component.wait(place, records, &machine)?;
            if started {
                said(start, &format!("{} is running", component.log_name()));
            }
        }
    }
    Ok(())
}

fn nodes_ready(place: &Place, shape: Shape) -> Result<()> {
    for (node, zone) in shape.nodes().iter().zip(["a", "b", "c"].iter().cycle()) {
        let name = format!("node/{}", node.name);
        run(kubectl(place)?.args(["wait", "--for=create", "--timeout=300s", &name]))?;
        let ranges = format!(
            r#"{{"spec":{{"podCIDR":"{0}","podCIDRs":["{0}"]}}}}"#,
            node.pods
        );
        run(kubectl(place)?.args(["patch", &name, "--patch", &ranges]))?;
        run(kubectl(place)?.args(["wait", "--for=condition=Ready", "--timeout=400s", &name]))?;
        if shape.like.is_in_cloud() {
            let zone = format!("topology.kubernetes.io/zone=eu-central-1{zone}");
            run(kubectl(place)?.args(["label", "--overwrite", &name, &zone]))?;
        }
    }
    Ok(())
}

fn said(start: Instant, what: &str) {
    println!("{:>6.1} s  {what}", start.elapsed().as_secs_f64());
}
