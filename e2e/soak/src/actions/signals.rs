//! Kills and suspends processes of the test's own cluster.

use std::time::Duration;

use anyhow::Result;
use e2e::cluster::{CLUSTER_CONFIG, OPERATOR_NAMESPACE};
use e2e_cluster::topology::CONTROL_MACHINE;
use e2e_cluster::up;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use nix::sys::signal::Signal;
use processes::ProcessRecord;

use super::sleep;
use crate::application::{Twin, Workload};
use crate::history::{Dependency, Fault};
use crate::plan::Process;
use crate::windows::Window;
use crate::world::{Ongoing, World, command_line, node_name, processes_of, wait_for};

/// A process in a pod.
struct Victim {
    process: ProcessRecord,
    pod: Pod,
    program: &'static str,
}

pub(super) fn kill(world: &World, process: Process, seconds: u32) -> Result<()> {
    let _outages = outages(world, process);
    if let Some((name, machine)) = component(process) {
        world.cluster.find_process(name, &machine)?.kill()?;
        sleep(seconds);
        up::restart_components(&world.cluster.paths, &machine)?;
        if process == Process::ApiServer {
            restart_proxies(world);
        }
        return Ok(());
    }
    let victims = find(world, process);
    if victims.is_empty() {
        return Ok(());
    }
    let _interruption = interruption(world, process, Window::MemberKilled);
    signal(&victims, Signal::SIGKILL)?;
    wait_for_kubelet(world, process, &victims)
}

pub(super) fn suspend(world: &World, process: Process, seconds: u32) -> Result<()> {
    let _outages = outages(world, process);
    if let Some((name, machine)) = component(process) {
        let component = world.cluster.find_process(name, &machine)?;
        component.signal(Signal::SIGSTOP)?;
        sleep(seconds);
        return component.resume();
    }
    let victims = find(world, process);
    let is_member = matches!(process, Process::Member(_)) && !victims.is_empty();
    let mut fault = is_member.then(|| interruption(world, process, Window::MemberHung));
    signal(&victims, Signal::SIGSTOP)?;
    // An agent must replace its member within the window, however long the member hangs.
    fault.take_if(|_| !world.has_sidecars());
    let end = world.now() + f64::from(seconds);
    while world.now() < end && victims.iter().any(|it| it.process.is_alive()) {
        std::thread::sleep(Duration::from_millis(100));
    }
    signal(&victims, Signal::SIGCONT)?;
    let killed: Vec<_> = victims.into_iter().filter(|it| !it.process.is_alive()).collect();
    wait_for_kubelet(world, process, &killed)
}

/// Ends kube-proxy's backoff. It would keep its last endpoints for over a minute, and these differ
/// between the copies if the API server died in the middle of a change.
fn restart_proxies(world: &World) {
    for node in CLUSTER_CONFIG.nodes() {
        // Another event may have powered the node off.
        let _ = up::restart_component(&world.cluster.paths, &node.name, "kube-proxy");
    }
}

/// Returns the name and the machine of a process of Kubernetes.
fn component(process: Process) -> Option<(&'static str, String)> {
    match process {
        Process::ApiServer => Some(("kube-apiserver", CONTROL_MACHINE.to_owned())),
        Process::Kubelet(node) => Some(("kubelet", CLUSTER_CONFIG.node(node.0).name)),
        _ => None,
    }
}

fn outages(world: &World, process: Process) -> Vec<Ongoing<'_>> {
    let dependencies = match process {
        Process::ApiServer => vec![Dependency::ApiServer, Dependency::Operator],
        Process::OperatorLeader => vec![Dependency::Operator],
        Process::PrimaryKeyServer | Process::AllKeyServers => vec![Dependency::KeyServers],
        Process::Kubelet(node) => vec![Dependency::Kubelet(node)],
        Process::Agent(node) if !world.has_sidecars() => vec![Dependency::Agent(node)],
        Process::Agent(_) | Process::Member(_) => vec![],
    };
    dependencies.into_iter().map(|it| world.begin(Fault::Outage(it))).collect()
}

/// Records that members stop. `window` applies to the member of an agent.
fn interruption(world: &World, process: Process, window: Window) -> Option<Ongoing<'_>> {
    Some(world.begin(match process {
        Process::Member(workload) if !world.has_sidecars() => {
            Fault::Interruption(vec![workload], window)
        }
        Process::Member(workload) => {
            Fault::Interruption(vec![workload], Window::ContainerRestarted)
        }
        Process::Agent(node) => Fault::Interruption(node.workloads(), Window::ContainerRestarted),
        _ => return None,
    }))
}

fn signal(victims: &[Victim], signal: Signal) -> Result<()> {
    Ok(victims.iter().try_for_each(|it| it.process.send_signal(signal))?)
}

/// Waits until the kubelet has restarted the containers, which it delays after each restart.
fn wait_for_kubelet(world: &World, process: Process, victims: &[Victim]) -> Result<()> {
    if matches!(process, Process::Member(_)) && !world.has_sidecars() {
        return Ok(());
    }
    wait_for("the kubelet to restart the container", || {
        let is_back = |victim: &Victim| {
            let is_deleted = world.find_pods(|it| it.uid() == victim.pod.uid()).is_empty();
            let mut running = processes_of(&victim.pod, victim.program).into_iter();
            !victim.process.is_alive() && (is_deleted || running.any(is_daemon))
        };
        Ok(victims.iter().all(is_back).then_some(()))
    })
}

fn is_daemon(process: ProcessRecord) -> bool {
    let arguments = command_line(process);
    !arguments.is_empty() && !arguments.contains("--check")
}

fn find(world: &World, process: Process) -> Vec<Victim> {
    let with_role = |role| world.pods_with_label("getvpn.dev/role", role);
    let only = |mut pods: Vec<Pod>, matches: &dyn Fn(&Pod) -> bool| {
        pods.retain(matches);
        pods
    };
    let (pods, program) = match process {
        Process::OperatorLeader => {
            let holders = "get leases -o jsonpath={..holderIdentity}";
            let holders = world.try_kubectl(&format!("-n {OPERATOR_NAMESPACE} {holders}"));
            // Without the API server, there is no leader to spare the other replica.
            let is_leader =
                |pod: &Pod| holders.as_ref().map_or(true, |it| it.contains(&pod.name_any()));
            let operators = world.pods_with_label("app.kubernetes.io/component", "operator");
            (only(operators, &is_leader), "operator")
        }
        Process::PrimaryKeyServer => {
            let primary = runtime::lock(&world.primary_key_server).clone();
            (only(with_role("key-server"), &|pod| pod.metadata.name == primary), "keyserver")
        }
        Process::AllKeyServers => (with_role("key-server"), "keyserver"),
        Process::Agent(node) => {
            let name = CLUSTER_CONFIG.node(node.0).name;
            (only(with_role("node-agent"), &|pod| node_name(pod) == name), "gm-sidecar")
        }
        Process::Member(workload) => return find_members(world, workload),
        Process::ApiServer | Process::Kubelet(_) => return Vec::new(),
    };
    let victim = |pod: Pod| {
        let process = *processes_of(&pod, program).first()?;
        Some(Victim { process, pod, program })
    };
    pods.into_iter().filter_map(victim).collect()
}

fn find_members(world: &World, workload: Workload) -> Vec<Victim> {
    let member = |pod| Some(Victim { process: world.member_of(&pod)?, pod, program: "gm-sidecar" });
    world.pods_of(Twin::Protected, workload).into_iter().filter_map(member).collect()
}
