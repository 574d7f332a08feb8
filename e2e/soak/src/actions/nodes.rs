//! Faults of a whole node.

use anyhow::Result;
use e2e::cluster::CLUSTER_CONFIG;
use e2e_cluster::{network, up};
use serde_json::json;

use super::sleep;
use crate::application::Node;
use crate::history::{Dependency, Fault};
use crate::windows::Window;
use crate::world::{Ongoing, World};

pub(super) fn drain(world: &World, node: Node, seconds: u32) -> Result<()> {
    let name = CLUSTER_CONFIG.node(node.0).name;
    let faults = lose_getvpn_pods(world, node);
    // `kubectl cordon` and `uncordon` exit with 0 even if their update fails.
    let set_unschedulable = |value: bool| {
        let patch = json!({ "spec": { "unschedulable": value } });
        world.kubectl(&format!("patch node {name} -p {patch}"))
    };
    set_unschedulable(true)?;
    // A disruption budget or another event can block the drain.
    let drain = format!("drain {name} --ignore-daemonsets --delete-emptydir-data --timeout=40s");
    if let Err(error) = world.try_kubectl(&drain) {
        world.note(format!("the drain stopped: {}", processes::last_lines(&error.to_string(), 1)));
    }
    sleep(seconds);
    let _fault = world.begin(Fault::Interruption(node.workloads(), Window::PodReplaced));
    set_unschedulable(false)?;
    drop(faults);
    Ok(())
}

pub(super) fn power_off(world: &World, node: Node, seconds: u32) -> Result<()> {
    let _faults = lose_getvpn_pods(world, node);
    let mut loss = Some(world.begin(Fault::Loss(node.workloads())));
    let mut boot = None;
    up::reboot(&world.cluster.paths, &CLUSTER_CONFIG.node(node.0).name, || {
        loss = None;
        sleep(seconds);
        boot = Some(world.begin(Fault::Interruption(node.workloads(), Window::NodeBooted)));
    })
}

pub(super) fn partition(world: &World, node: Node, seconds: u32) -> Result<()> {
    let control = world.control_machine()?;
    let set_attached =
        |is_attached| network::set_attached(&control, &CLUSTER_CONFIG.node(node.0), is_attached);
    let _faults = lose_getvpn_pods(world, node);
    let _silence = world.begin(Fault::CutOff(node));
    let loss = world.begin(Fault::Loss(node.workloads()));
    set_attached(false)?;
    drop(loss);
    sleep(seconds);
    set_attached(true)
}

/// Records the outages of getvpn that the loss of a node can cause.
fn lose_getvpn_pods(world: &World, node: Node) -> Vec<Ongoing<'_>> {
    let lost = [
        Dependency::Operator,
        Dependency::KeyServers,
        Dependency::Kubelet(node),
        Dependency::Agent(node),
    ];
    lost.map(|dependency| world.begin(Fault::Outage(dependency))).into()
}
