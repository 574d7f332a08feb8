//! Turns the feed, or the Services in the configuration, into desired kernel state.

mod connections;
mod hosts;
mod journal;
mod monitor;
mod pair_keys;
mod probes;
mod roster_reader;
mod silent_endpoints;
mod staleness;
mod stuck_attempts;
#[cfg(test)]
pub mod tests;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use crds::feed::{FeedState, MigrationStep, Response, SubscriptionSettings};
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::drop_reason::DropCounters;
use gm_core::feed::{DnatTable, GroupReplica, KeyRing, Peer, ReplicaChanges};
use gm_core::member::TrafficPlan;
use ipnet::IpNet;
use runtime::health::Health;
use runtime::{clock, lock};
use tokio::sync::Notify;

use crate::await_or_pending;
use crate::config::Config;
use crate::datapath::{Handle, PeerHandle, TunWriter};
use crate::kernel::Kernel;
use crate::kernel::nftables::{Elements, PodRules};
use connections::OpenConnections;
pub use journal::Journal;
use monitor::FlowMonitor;
use roster_reader::RosterReader;

/// Name of the readiness check that fails until the other members know this pod's address.
const ROSTER_READINESS_CHECK: &str = "roster";

/// A member's view of the feeds of its groups. The event loop and the subscriptions share it.
#[derive(Clone, Default)]
pub struct Feed {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

/// Identity and join state of a member's pod.
#[derive(Default)]
pub(crate) struct PodInfo {
    /// The pod's `namespace/name`. If a Service has session affinity, the pod hashes this name to
    /// select an endpoint. This spreads the pods across the endpoints.
    pub(crate) name: String,
    /// The pod's UID, if the node agent runs the member.
    pub(crate) uid_on_node: Option<String>,
    /// Whether the pod already runs, unencrypted.
    pub(crate) is_joining: bool,
    /// Whether an earlier process was ready, so that the other members know the pod.
    pub(crate) has_started: bool,
}

#[derive(Default)]
struct State {
    pod: PodInfo,
    /// `None` if the member subscribes to no feed.
    settings: Option<SubscriptionSettings>,
    replicas: BTreeMap<u32, GroupReplica>,
    /// Number of snapshots received. Each starts a new stream from the operator.
    snapshots: u64,
    /// Since when the feed of some group has been stale.
    stale_since: Option<Instant>,
    configured_services: FeedState,
    plan: TrafficPlan,
    /// IDs of the groups whose policy has a member-to-member rule, and so needs the roster.
    roster_groups: BTreeSet<u32>,
    /// The step of each member that is not at `Bidirectional`, including this pod.
    steps: BTreeMap<IpAddr, MigrationStep>,
    /// [`FeedState::hosts`] of all groups, without this member.
    hosts: BTreeMap<IpNet, IpAddr>,
    keys: KeyRing,
    /// As configured. The kernel gets them without the addresses that have a new owner.
    network_policies: Option<NetworkPolicies>,
    translations: DnatTable,
    rules: PodRules,
    elements: Elements,
    /// Whether this pod may send hellos and probes. They must be encrypted, so this is false until
    /// encryption works.
    can_send_control_datagrams: bool,
    /// MTU of the TUN device. Probes have this size, including the IP header.
    mtu: usize,
    connections: OpenConnections,
    monitor: FlowMonitor,
    traffic: traffic::Traffic,
    /// `None` until the member starts, because the previous process may still own the kernel state.
    running: Option<Running>,
}

struct Running {
    kernel: Kernel,
    health: Health,
    tun: TunWriter,
    peers: PeerHandle,
    roster: RosterReader,
    drops: Arc<DropCounters>,
}

impl Feed {
    pub(crate) fn new(pod: PodInfo) -> Self {
        let feed = Self::default();
        feed.lock_state().translations = DnatTable::new(pod.name.clone());
        feed.lock_state()
            .rules
            .uid_on_node
            .clone_from(&pod.uid_on_node);
        feed.lock_state().pod = pod;
        feed
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn update(&self, change: impl FnOnce(&mut State) -> ReplicaChanges) {
        let mut state = self.lock_state();
        let changes = change(&mut state);
        state.update_staleness(clock::now());
        state.derive_kernel_state(&changes);
        self.changed.notify_waiters();
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.lock_state()) {
                return;
            }
            changed.await;
        }
    }

    /// Sets the groups whose feed the member receives.
    pub(crate) fn set_settings(&self, settings: Option<SubscriptionSettings>) {
        if self.lock_state().settings == settings {
            return;
        }
        self.update(|state| {
            if let Some(settings) = &settings {
                let step = match std::mem::take(&mut state.pod.is_joining) {
                    true => MigrationStep::InboundOnly,
                    false => MigrationStep::Bidirectional,
                };
                for group in &settings.groups {
                    let replica = state.replicas.entry(group.group_id);
                    let replica = replica.or_insert_with(|| GroupReplica::new(settings, step));
                    if state.pod.has_started {
                        replica.set_started();
                    }
                }
                // A group that is added later must still admit the pod.
                state.pod.has_started = false;
                state.rules.addresses.clone_from(&settings.addresses);
                state.rules.denies_outsiders = settings.denies_outsiders;
                state.rules.hosts.own = settings.host.clone().unwrap_or_default();
            }
            state.settings = settings;
            state.remove_unused_groups();
            ReplicaChanges::new_full_resync()
        });
    }

    /// Waits until the state of every group is known. It may be stale.
    pub(crate) async fn wait_for_initial_sync(&self) {
        self.wait_until(|state| state.first_unsynced_group().is_none())
            .await;
    }

    /// Waits until updates are written to the kernel.
    pub(crate) async fn wait_until_started(&self) {
        self.wait_until(|state| state.running.is_some()).await;
    }

    /// Applies a message of a group's feed. Returns whether it must be acknowledged, which the
    /// caller does after [`Self::flush`].
    pub(crate) fn handle_response(&self, group_id: u32, response: Response) -> bool {
        let mut needs_ack = false;
        self.update(|state| {
            state.snapshots += u64::from(matches!(response, Response::Snapshot(_)));
            let replica = state.replicas.get_mut(&group_id);
            let changes = replica.and_then(|it| it.handle_response(response, clock::now()));
            needs_ack = changes.is_some();
            if state.settings.is_some() && state.first_unsynced_group().is_none() {
                state.configured_services = FeedState::default();
            }
            let mut changes = changes.unwrap_or_default();
            changes
                .vacated
                .retain(|_| state.roster_groups.contains(&group_id));
            changes
        });
        needs_ack
    }

    /// Waits until the changes so far apply to new and open connections. Returns immediately if the
    /// member has not started.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        let Some(kernel) = self
            .lock_state()
            .running
            .as_ref()
            .map(|it| it.kernel.clone())
        else {
            return Ok(());
        };
        let revision = self.lock_state().connections.revision;
        let keys = self.lock_state().keys.revision();
        let mut is_applied = kernel.reconciled().await;
        if is_applied {
            self.lock_state().install_keys(keys)?;
        }
        if is_applied && self.lock_state().adapt_connections(revision) {
            self.changed.notify_waiters();
            is_applied = kernel.reconciled().await;
        }
        is_applied
            .then_some(())
            .ok_or_else(|| io::Error::other("cannot update the nftables tables"))
    }

    /// Returns whether this pod is at `InboundOnly` in every group, and so sends plaintext.
    pub(crate) fn is_inbound_only(&self) -> bool {
        let state = self.lock_state();
        state.own_step(state.replicas.values()) == MigrationStep::InboundOnly
    }

    /// Returns whether all members of the group have acknowledged this pod's addresses.
    pub(crate) fn is_confirmed_by_all_members(&self, group_id: u32) -> bool {
        let state = self.lock_state();
        state
            .replicas
            .get(&group_id)
            .is_some_and(GroupReplica::is_known_to_all_members)
    }

    /// Starts passing changes to `kernel`, whose reconciler must not run yet.
    pub(crate) fn start(
        &self,
        config: &Config,
        kernel: Kernel,
        health: Health,
        data_path: &Handle,
    ) {
        self.preload_keys(data_path);
        self.update(|state| {
            let (mut roster, mut changes) = (
                RosterReader::new(&config.name),
                ReplicaChanges::new_full_resync(),
            );
            // Members may have left while no process followed the feed.
            if let Ok(mut departed) = roster.read_protected_addresses() {
                departed.retain(|it| {
                    !state
                        .replicas
                        .values()
                        .any(|group| group.contains_member(*it))
                });
                for replica in state.replicas.values_mut() {
                    changes
                        .vacated
                        .extend(replica.inherit(&departed, clock::now()));
                }
                state.roster_groups = state.replicas.keys().copied().collect();
                state.rules.inherited_roster = true;
                state.elements.resets = Arc::new(roster.read_resets().unwrap_or_default());
            }
            state.configured_services = FeedState::from(&config.services);
            state.running = Some(Running {
                kernel,
                health,
                tun: data_path.tun_writer(),
                peers: data_path.peer_handle(),
                roster,
                drops: data_path.drop_counters(),
            });
            changes
        });
    }

    /// Loads the Services from a new configuration, unless they come from the feed.
    pub(crate) fn load_configured_services(&self, config: &Config) {
        if self.lock_state().settings.is_none() {
            self.update(|state| {
                state.configured_services = FeedState::from(&config.services);
                ReplicaChanges::new_full_resync()
            });
        }
    }

    /// Adds the rosters that `plan` needs. Returns `false` if one is unknown. The caller must then
    /// fail closed.
    pub(crate) fn prepare_policy(&self, plan: &TrafficPlan) -> bool {
        let groups: BTreeSet<u32> = plan.member_to_member_group_ids().collect();
        self.update(|state| {
            let is_new = !groups.is_subset(&state.roster_groups);
            state.roster_groups.extend(&groups);
            state.plan = plan.clone();
            state.can_send_control_datagrams &= !is_new;
            let protected = plan.protected_selectors().map(|it| it.destination);
            ReplicaChanges {
                everything: is_new,
                frontends: state.translations.set_protected_ranges(protected.collect()),
                ..ReplicaChanges::default()
            }
        });
        let state = self.lock_state();
        (groups.iter()).all(|id| {
            state
                .replicas
                .get(id)
                .is_some_and(|it| it.group_state().is_some())
        })
    }

    /// Removes the rosters that `plan` does not need, once it is active.
    pub(crate) fn finish_policy(&self, plan: &TrafficPlan, tun_mtu: usize) {
        let groups: BTreeSet<u32> = plan.member_to_member_group_ids().collect();
        self.update(|state| {
            (state.can_send_control_datagrams, state.mtu) = (!plan.closed, tun_mtu);
            if plan.closed || state.roster_groups == groups {
                return ReplicaChanges::default();
            }
            state.roster_groups = groups;
            state.remove_unused_groups();
            ReplicaChanges::new_full_resync()
        });
    }

    /// Expires former members, sends hellos and reports when the pod may start. Never returns.
    pub(crate) async fn run_timers(self) {
        loop {
            let changed = self.changed.notified();
            let was_admitted = self.lock_state().first_awaited_group().is_none();
            // If this fails, another readiness check does too.
            let _ = self.flush().await;
            let due = {
                let state = self.lock_state();
                if let Some(running) = &state.running
                    && was_admitted
                    && state.first_awaited_group().is_none()
                {
                    running.health.unblock_readiness(ROSTER_READINESS_CHECK);
                }
                state.next_timeout()
            };
            if due.is_some_and(|at| at <= clock::now()) {
                self.update(|state| state.handle_timeout(clock::now()));
            }
            tokio::select! {
                () = changed => {}
                () = await_or_pending(due.map(|at| tokio::time::sleep_until(at.into()))) => {}
            }
        }
    }
}

impl State {
    fn is_subscribed(&self, group_id: u32) -> bool {
        let mut groups = self.settings.iter().flat_map(|it| &it.groups);
        groups.any(|it| it.group_id == group_id)
    }

    /// Discards the state of groups that the pod has left, unless the active policy needs it.
    fn remove_unused_groups(&mut self) {
        let mut replicas = std::mem::take(&mut self.replicas);
        replicas.retain(|id, _| self.is_subscribed(*id) || self.roster_groups.contains(id));
        self.replicas = replicas;
    }

    fn first_unsynced_group(&self) -> Option<u32> {
        let mut replicas = self.replicas.iter();
        replicas.find_map(|(id, it)| it.group_state().is_none().then_some(*id))
    }

    /// Returns a group that keeps the pod from starting.
    fn first_awaited_group(&self) -> Option<u32> {
        let is_awaited = |id: &u32| {
            !self
                .replicas
                .get(id)
                .is_some_and(GroupReplica::can_pod_start)
        };
        (self.first_unsynced_group())
            .or_else(|| self.roster_groups.iter().copied().find(is_awaited))
    }

    /// Returns this pod's latest step in any of `replicas`.
    fn own_step<'a>(&self, replicas: impl Iterator<Item = &'a GroupReplica>) -> MigrationStep {
        let own = Vec::from_iter(self.settings.iter().flat_map(|it| &it.addresses));
        let steps = replicas.filter_map(|replica| {
            let steps = own.iter().filter_map(|it| replica.migration_step(**it));
            steps.min()
        });
        steps.max().unwrap_or_default()
    }

    /// Returns the step that applies to traffic with a member: the earlier of both pods' steps.
    fn step_with(&self, address: IpAddr) -> Option<MigrationStep> {
        match self.elements.peers.get(&self.member_for(address))? {
            Peer::Member(step) => Some(self.rules.step.min(*step)),
            Peer::Former | Peer::Released => None,
        }
    }

    fn next_timeout(&self) -> Option<Instant> {
        let timeouts = self.replicas.iter().flat_map(|(id, replica)| {
            let sends = self.can_send_control_datagrams && self.roster_groups.contains(id);
            [
                replica.next_member_expiry(),
                replica.next_hello_deadline().filter(|_| sends),
            ]
        });
        timeouts.flatten().min()
    }

    fn handle_timeout(&mut self, now: Instant) -> ReplicaChanges {
        let mut changes = ReplicaChanges::default();
        for (id, replica) in &mut self.replicas {
            let expired = replica.remove_expired_members(now);
            changes.peers.extend(expired.peers);
            if self.roster_groups.contains(id) {
                changes.vacated.extend(expired.vacated);
                if self.can_send_control_datagrams {
                    probes::send_address_announcements(&replica.poll_hello_recipients(now));
                }
            }
        }
        changes
    }

    fn derive_kernel_state(&mut self, changes: &ReplicaChanges) {
        let Some(running) = &self.running else {
            return;
        };
        if let Some(id) = self.first_awaited_group() {
            let reason = format!("waiting for the operator's updates for group {id}");
            running
                .health
                .block_readiness(ROSTER_READINESS_CHECK, reason);
        }
        let active = Vec::from_iter(
            self.roster_groups
                .iter()
                .filter_map(|id| self.replicas.get(id)),
        );
        let step = match active.is_empty() && self.plan.exposed {
            true => self.own_step(self.replicas.values()),
            false => self.own_step(active.iter().copied()),
        };
        // The update can add a former member, and remove all of them together with their group.
        let mut unblocked = self.list_unblocked_by(step);
        GroupReplica::update_peers(&active, changes, &mut self.elements.peers);
        unblocked.extend(self.list_unblocked_by(step));
        let old_steps =
            std::mem::replace(&mut self.steps, GroupReplica::migrating_members(&active));
        if step == MigrationStep::InboundOnly {
            self.reset_connections_to(&(&unblocked | &changes.vacated));
        }
        self.rules.step = step;
        let was_stale = self.rules.hosts.is_stale;
        self.derive_keys(changes);
        self.derive_hosts();
        let has_new_frontend =
            self.derive_services(changes, was_stale != self.rules.hosts.is_stale);
        if old_steps != self.steps {
            self.schedule_keepalives();
        }
        if old_steps != self.steps || has_new_frontend || changes.everything {
            self.connections.revision += 1;
        }
        self.reset_connections_to(&changes.vacated);
        self.publish();
    }

    /// Returns whether a frontend was added.
    fn derive_services(&mut self, changes: &ReplicaChanges, has_staleness_changed: bool) -> bool {
        let subscribed = self
            .replicas
            .iter()
            .filter(|(id, _)| self.is_subscribed(**id));
        let sources = subscribed.filter_map(|(_, it)| it.group_state());
        let sources: Vec<&FeedState> = sources.chain([&self.configured_services]).collect();
        if changes.everything || changes.addresses || has_staleness_changed {
            let complete = || sources.iter().filter(|it| !it.service_networks.is_empty());
            // A Service is left to the node only if no group has a member among its endpoints.
            let passed = complete().take(1).flat_map(|it| &it.passed).copied();
            let passed = passed.filter(|address| complete().all(|it| it.passed.contains(address)));
            self.elements.passed =
                Arc::new(passed.filter(|_| !self.rules.hosts.is_stale).collect());
            self.elements.nodes =
                Arc::new(sources.iter().flat_map(|it| &it.nodes).copied().collect());
            self.rules.services.networks = complete()
                .flat_map(|it| &it.service_networks)
                .copied()
                .collect();
        }
        let default = SubscriptionSettings::default();
        let settings = self.settings.as_ref().unwrap_or(&default);
        self.translations
            .sync_service_ports(&sources, settings, changes);
        let old = std::mem::replace(
            &mut self.elements.frontends,
            self.translations.entries().clone(),
        );
        let mut has_new_frontend = false;
        for (target, before, after) in old.diff(&self.elements.frontends) {
            has_new_frontend |= before.is_none();
            if let Some(entry) = after {
                self.rules.services.reserve(*target, &entry.slots);
            }
        }
        has_new_frontend
    }

    fn publish(&mut self) {
        self.reset_unmoved_connections();
        self.rules.has_resets = !self.elements.resets.is_empty();
        if let Some(running) = &self.running {
            running.kernel.set_pod(&self.rules, &self.elements);
        }
    }
}
