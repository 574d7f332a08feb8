//! Starts, kills and recovers lab nodes, and waits for them to become ready.

use std::time::Duration;

use crds::admin::status::{ServerRole, ServerStatus};
use nix::sys::signal::Signal;

use processes::{ProcessRecord, build_netns_command};

use super::admin::LabAdminClient;
use super::control;
use super::error::LabError;
use super::network;
use super::state::{Lab, Node, NodeRole};
use super::wait;

/// Time allowed for a process to exit after SIGTERM.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(15);

/// Time allowed for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts the process of a stopped node.
pub fn start(node: &mut Node) -> Result<(), LabError> {
    let mut command = build_netns_command(&node.namespace, &node.program);
    command.arg("--config").arg(&node.configuration);
    let process = ProcessRecord::start(&command, &node.log)?;
    node.process = Some(process);
    Ok(())
}

/// Stops a node's process with `SIGKILL` if `force` is set, otherwise with `SIGTERM`, and waits for
/// it to exit.
pub fn kill(lab: &Lab, name: &str, force: bool) -> Result<(), LabError> {
    let node = lab.node(name)?;
    let Some(process) = node.process else {
        return Ok(());
    };
    process.send_signal(if force { Signal::SIGKILL } else { Signal::SIGTERM })?;
    Ok(process.wait_for_exit(TERMINATION_TIMEOUT)?)
}

/// Removes a node's network partitions, restarts the node if it is stopped, and waits until it is
/// ready.
pub fn recover_node(lab: &mut Lab, name: &str) -> Result<(), LabError> {
    let lab_name = lab.name.clone();
    let others: Vec<String> = lab.nodes.iter().map(|node| node.name.clone()).collect();
    let node = lab.node_mut(name)?;
    network::remove_partition(&lab_name, network::PartitionScope::Node(name))?;
    for other in others.iter().filter(|other| *other != name) {
        network::remove_partition(&lab_name, network::PartitionScope::Pair(name, other))?;
    }
    if !node.is_running() {
        start(node)?;
        lab.save()?;
    }
    wait_ready_unless_evicted(lab, name)
}

/// Removes all partitions, restarts all stopped nodes, and waits until they are ready.
pub fn recover_all_nodes(lab: &mut Lab) -> Result<(), LabError> {
    network::remove_all_partitions(&lab.name)?;
    for node in &mut lab.nodes {
        if !node.is_running() {
            start(node)?;
        }
    }
    lab.save()?;
    let mut nodes = lab.nodes.iter();
    nodes.try_for_each(|node| wait_ready_unless_evicted(lab, &node.name))
}

/// Waits until a node is ready. Skips an evicted member, which is banned from registering and so
/// never becomes ready.
fn wait_ready_unless_evicted(lab: &Lab, name: &str) -> Result<(), LabError> {
    let node = lab.node(name)?;
    if node.role == NodeRole::Member
        && control::check_ready(node).is_err()
        && is_evicted(lab, node)?
    {
        return Ok(());
    }
    wait_ready(lab, name, READY_TIMEOUT)
}

/// Returns whether the member was evicted (banned) from one of its groups, according to a key
/// server.
fn is_evicted(lab: &Lab, member: &Node) -> Result<bool, LabError> {
    let admin = LabAdminClient::new(&lab.name)?;
    Ok(member.groups.iter().any(|group| {
        admin
            .call_primary_key_server(lab, group, async |client| client.evicted(group).await)
            .is_ok_and(|evicted| evicted.iter().any(|it| it.identity == member.identity))
    }))
}

/// Waits until a node is ready. A key server is ready once it knows the primary (Raft leader). A
/// member is ready once it has keys.
pub fn wait_ready(lab: &Lab, name: &str, timeout: Duration) -> Result<(), LabError> {
    let node = lab.node(name)?;
    match node.role {
        NodeRole::Host => Ok(()),
        NodeRole::KeyServer => {
            let admin = LabAdminClient::new(&lab.name)?;
            let waiting_for = format!("key server {name} to know the primary");
            wait::until(&waiting_for, timeout, || {
                wait::ensure_running([node], &waiting_for)?;
                Ok(match admin.fetch_status(node) {
                    Ok(ServerStatus { primary: Some(_), .. }) => Ok(()),
                    Ok(status) => Err(format!("its role is {:?}", status.role)),
                    Err(error) => Err(error.to_string()),
                })
            })
        }
        NodeRole::Member => {
            let waiting_for = format!("member {name} to be registered");
            wait::until(&waiting_for, timeout, || {
                wait::ensure_running([node], &waiting_for)?;
                Ok(control::check_ready(node))
            })
        }
    }
}

/// Queries a group's running key servers and returns the primary's status, if there is a primary.
pub fn fetch_primary_status(lab: &Lab, group: &str) -> Result<Option<ServerStatus>, LabError> {
    let admin = LabAdminClient::new(&lab.name)?;
    let running = lab.key_servers_of(group).filter(|node| node.is_running());
    let mut statuses = running.filter_map(|node| admin.fetch_status(node).ok());
    Ok(statuses.find(|status| status.role == ServerRole::Primary))
}

/// Returns the lab's groups that are missing on the primary key server. For example, groups go
/// missing when all key servers lose their data.
pub fn find_groups_unknown_to_primary(lab: &Lab) -> Result<Vec<String>, LabError> {
    let mut lost = Vec::new();
    for group in &lab.groups {
        let name = &group.policy.name;
        let known = fetch_primary_status(lab, name)?
            .is_none_or(|status| status.groups.iter().any(|group| group.name == *name));
        if !known {
            lost.push(name.clone());
        }
    }
    Ok(lost)
}
