//! Manages the member processes on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crds::enrolment::NodeLimitation;
use crds::node_member::{PodName, StartFailure};
use crds::pod::{MEMBER_NAME, TUN_NAME};
use gm_sidecar_member::agent_api::Sandbox;
use gm_sidecar_member::config::NetworkConfig;
use gm_sidecar_member::kernel::netfilter::conntrack_table::ConntrackTable;
use gm_sidecar_member::kernel::open_connections::udp_flows;
use runtime::lock;

use crate::cpu_weight::{AgentCgroup, ok_or_warn};
use crate::error::NodeError;
use crate::member::{Member, Supervisor};
use crate::{netns, state};

/// The members that this agent runs.
#[derive(Default)]
pub(crate) struct Members(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// Supervisors by sandbox ID.
    supervisors: BTreeMap<String, Supervisor>,
    /// Whether starting members is disabled, because the agent is stopping or has been replaced.
    is_spawning_disabled: bool,
    /// The namespaces in which no member may start.
    released_namespaces: BTreeSet<String>,
    cgroup: Option<AgentCgroup>,
    /// What members report about this node.
    limitations: Vec<NodeLimitation>,
}

impl Inner {
    fn write_cpu_weight(&self) {
        if let Some(cgroup) = &self.cgroup {
            ok_or_warn(cgroup.set_members(self.supervisors.values().map(|it| it.cpu_share)));
        }
    }
}

impl Members {
    /// Gives the members that start from now on the CPU weight of their pods.
    pub(crate) fn set_cgroup(&self, cgroup: AgentCgroup) {
        lock(&self.0).cgroup = Some(cgroup);
    }

    pub(crate) fn set_limitations(&self, limitations: Vec<NodeLimitation>) {
        lock(&self.0).limitations = limitations;
    }

    /// Returns the member of a sandbox, starting it if necessary.
    pub(crate) fn add(&self, sandbox: Sandbox) -> Result<Arc<Member>, NodeError> {
        // Hold the lock until the sandbox is saved to disk. Otherwise, a concurrent handover to a
        // new agent could miss this member.
        let mut inner = lock(&self.0);
        if inner.is_spawning_disabled {
            return Err(NodeError::Closed);
        }
        if inner.released_namespaces.contains(&sandbox.pod.namespace) {
            return Err(NodeError::Released(sandbox.pod.namespace));
        }
        let id = sandbox.id.clone();
        if let Some(supervisor) = inner.supervisors.get(&id) {
            return Ok(Arc::clone(&supervisor.member));
        }
        let share =
            inner.cgroup.as_ref().and_then(|it| ok_or_warn(it.read_share(&sandbox.pod.uid)));
        let supervisor =
            Supervisor::start(sandbox, share.unwrap_or_default(), inner.limitations.clone())?;
        let member = Arc::clone(&supervisor.member);
        inner.supervisors.insert(id, supervisor);
        inner.write_cpu_weight();
        Ok(member)
    }

    /// Stops the member of a sandbox that is being deleted, and deletes its state.
    pub(crate) fn remove(&self, id: &str) {
        self.stop(id);
        state::remove_member(id);
    }

    /// Stops a member and keeps its state.
    pub(crate) fn stop(&self, id: &str) {
        // Release the lock first, so that other members can start while this one stops.
        let supervisor = lock(&self.0).supervisors.remove(id);
        if let Some(supervisor) = supervisor {
            supervisor.stop();
            self.write_cpu_weight();
        }
    }

    pub(crate) fn write_cpu_weight(&self) {
        lock(&self.0).write_cpu_weight();
    }

    /// Switches a running pod back to plaintext. Stops the pod's member and removes the firewall
    /// rules and routes.
    ///
    /// If the cleanup fails, the pod's saved state is kept, so [`state::sandboxes`] still lists it.
    pub(crate) fn remove_protection(&self, pod: &PodName) -> Result<(), NodeError> {
        for sandbox in state::sandboxes().filter(|sandbox| sandbox.pod == *pod) {
            self.stop(&sandbox.id);
            netns::run_in_namespace(&sandbox.netns, || {
                let routing = NetworkConfig::default();
                gm_sidecar_member::build_runtime()
                    .map_err(NodeError::with_operation("create an async runtime"))?
                    .block_on(gm_sidecar_member::kernel::remove_kernel_state(
                        MEMBER_NAME,
                        &routing,
                        TUN_NAME,
                    ))
                    .map_err(|error| NodeError::Cleanup(Box::new(error.into())))
            })?
            .detach();
            self.remove(&sandbox.id);
        }
        Ok(())
    }

    /// Removes members whose pod sandbox no longer exists. This covers missed CNI DEL calls. A
    /// leftover member process would keep the network namespace alive.
    pub(crate) fn remove_orphaned_members(&self) {
        // During a takeover, the previous agent may have deleted the record of one of our members.
        for supervisor in lock(&self.0).supervisors.values() {
            if let Err(error) = supervisor.member.record.save() {
                tracing::debug!(%error, "cannot restore a member's record");
            }
        }
        for sandbox in state::sandboxes().filter(|sandbox| !sandbox.netns.exists()) {
            self.remove(&sandbox.id);
        }
    }

    pub(crate) fn get(&self, id: &str) -> Option<Arc<Member>> {
        let inner = lock(&self.0);
        Some(Arc::clone(&inner.supervisors.get(id)?.member))
    }

    /// Returns whether a member of this agent runs for a pod that still exists. A replacement
    /// handles the deletion of pods, so this agent may have members without one.
    pub(crate) fn serves_any_pod(&self) -> bool {
        let inner = lock(&self.0);
        let mut supervisors = inner.supervisors.iter();
        supervisors.any(|(id, it)| it.member.is_running() && state::has_sandbox(id))
    }

    pub(crate) fn list_start_failures(&self) -> Vec<StartFailure> {
        let inner = lock(&self.0);
        let members: Vec<_> = inner.supervisors.values().map(|it| Arc::clone(&it.member)).collect();
        drop(inner);
        let failures = members.iter().filter_map(|it| it.find_start_failure());
        failures.take(StartFailure::MAX_PER_REQUEST).collect()
    }

    pub(crate) fn set_released_namespaces(&self, namespaces: BTreeSet<String>) {
        lock(&self.0).released_namespaces = namespaces;
    }

    /// Prevents members from being started or restarted. Running members are not stopped.
    pub(crate) fn disable_spawning(&self) {
        let mut inner = lock(&self.0);
        inner.is_spawning_disabled = true;
        for supervisor in inner.supervisors.values() {
            supervisor.member.disable_restarts();
        }
    }

    pub(crate) fn is_spawning_disabled(&self) -> bool {
        lock(&self.0).is_spawning_disabled
    }

    /// Stops all members in parallel and keeps the state of existing pods for the next agent.
    pub(crate) fn stop_all(&self) {
        self.disable_spawning();
        let supervisors = std::mem::take(&mut lock(&self.0).supervisors);
        std::thread::scope(|scope| {
            for (id, supervisor) in supervisors {
                scope.spawn(move || {
                    supervisor.stop();
                    if !state::has_sandbox(&id) {
                        state::remove_member(&id);
                    }
                });
            }
        });
    }
}

/// Calls [`netns::run_with_node_table`] for the member of an older release.
pub(crate) fn move_nat_entries<T: Send>(
    uid: &str,
    open_table: fn() -> io::Result<ConntrackTable>,
    take_over: impl FnOnce(&ConntrackTable, &[IpAddr]) -> io::Result<T> + Send,
) -> Result<T, NodeError> {
    let sandbox = state::sandboxes()
        .find(|sandbox| sandbox.pod.uid == uid && sandbox.netns.exists())
        .ok_or_else(|| NodeError::MemberNotFound { uid: uid.to_owned() })?;
    netns::run_with_node_table(&sandbox, open_table, take_over)
}

pub(crate) fn remove_stale_nat_entries() {
    for sandbox in state::sandboxes().filter(|it| it.netns.exists()) {
        let remove = udp_flows::remove_stale_node_entries;
        if let Err(error) = netns::run_with_node_table(&sandbox, ConntrackTable::udp, remove) {
            tracing::debug!(%error, pod = sandbox.pod.name, "cannot remove stale conntrack entries");
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use test_support::sandboxes::RELEASED_SANDBOX;

    #[test]
    #[ignore = "needs root"]
    fn a_member_stops_if_another_agent_has_handled_the_deletion_of_its_pod() {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("private");
        mount(none, "/run", Some("tmpfs"), MsFlags::empty(), none).expect("an empty /run");

        let sandbox: Sandbox = serde_json::from_str(RELEASED_SANDBOX).expect("a sandbox");
        let directory = state::member_directory(&sandbox.id);
        for stop in [Members::remove_orphaned_members, Members::stop_all] {
            let members = Members::default();
            members.add(sandbox.clone()).expect("added");
            assert!(state::has_sandbox(&sandbox.id));
            state::remove_member(&sandbox.id);
            // A member does this when it enrols.
            gm_sidecar_member::create_private_dir(&directory).expect("created");
            assert!(!state::has_sandbox(&sandbox.id));
            stop(&members);
            assert!(members.get(&sandbox.id).is_none());
            assert!(!directory.exists());
        }
    }
}
