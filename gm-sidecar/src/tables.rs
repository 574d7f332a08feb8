//! Maintains two nftables tables. One lists the addresses of the group's members, and the other
//! applies Service DNAT.
//!
//! The contents come from the operator's update stream, or from the Services in the configuration.

mod member_addresses;
mod monitor;
mod plaintext_flows;
mod probes;
mod services;
mod stale_conntrack;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use crds::feed::{FeedState, MigrationStep, Response, SubscriptionSettings};
use gm_core::feed::{GroupReplica, ReplicaChanges};
use gm_core::member::TrafficPlan;
use runtime::health::Health;
use runtime::{clock, lock};
use tokio::sync::Notify;

use crate::config::Config;
use crate::firewall::{FirewallError, TableFamily, remove_table};
use crate::netfilter::set_elements::SetElementClient;
use crate::{await_or_pending, open_connections};
use member_addresses::MemberAddressTable;
use monitor::FlowMonitor;
use plaintext_flows::FlowRuleParams;
use services::ServiceTable;

/// Name of the readiness check that fails if the nftables tables cannot be updated.
const NFTABLES_READINESS_CHECK: &str = "services";
/// Name of the readiness check that fails until the other members know this pod's address.
const MEMBER_ADDRESSES_READINESS_CHECK: &str = "roster";

/// Removes the nftables tables for member addresses and Services, if they exist.
pub(crate) fn remove_nftables_tables(member: &str) -> Result<(), FirewallError> {
    remove_table(TableFamily::Inet, &services::table_name(member))?;
    remove_table(TableFamily::Inet, &member_addresses::table_name(member))?;
    open_connections::stop_connection_tracking(member)
}

/// Shared handle to the nftables tables for member addresses and Services. The event loop and the
/// tasks that receive operator updates both use it.
#[derive(Clone, Default)]
pub struct NftablesTables {
    state: Arc<Mutex<TablesState>>,
    /// Notification that the state changed. It wakes [`Self::wait_until`] and [`Self::run_timers`].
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
    /// Whether the pod was already running, unencrypted, when it was added to a group.
    pub(crate) is_joining: bool,
}

#[derive(Default)]
struct TablesState {
    pod: PodInfo,
    monitor: FlowMonitor,
    /// Settings for the operator's update stream, or `None` if the member does not subscribe to it.
    settings: Option<SubscriptionSettings>,
    replicas: BTreeMap<u32, GroupReplica>,
    /// Services listed in the configuration.
    configured_services: FeedState,
    /// IDs of the groups whose policy has a member-to-member rule. To match packets against such a
    /// rule, nftables needs the addresses of the group's members.
    member_to_member_groups: BTreeSet<u32>,
    /// Whether this pod may send hellos (address announcements) and connectivity probes to other
    /// members. They must be encrypted, so this is false until encryption works.
    can_send_control_datagrams: bool,
    /// MTU of the TUN device. Path probes have this size, including the IP header.
    mtu: usize,
    /// State of the tables installed in nftables. `None` until the member starts, because the
    /// previous member process may still own the tables.
    kernel: Option<KernelTables>,
}

struct KernelTables {
    member: String,
    health: Health,
    device: String,
    mark: u32,
    writer: SetElementClient,
    services: ServiceTable,
    roster: MemberAddressTable,
    /// Whether [`open_connections::start_connection_tracking`] has run.
    is_tracking: bool,
}

impl NftablesTables {
    pub(crate) fn new(pod: PodInfo) -> Self {
        let tables = Self::default();
        tables.lock_state().pod = pod;
        tables
    }

    fn lock_state(&self) -> MutexGuard<'_, TablesState> {
        lock(&self.state)
    }

    /// Modifies the state with the `change` closure, then applies the resulting changes to
    /// nftables.
    fn update_state_and_nftables(
        &self,
        change: impl FnOnce(&mut TablesState) -> ReplicaChanges,
    ) -> Result<(), FirewallError> {
        let mut state = self.lock_state();
        let changes = change(&mut state);
        self.changed.notify_waiters();
        state.write_to_nftables(&changes)
    }

    async fn wait_until(&self, condition: impl Fn(&TablesState) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.lock_state()) {
                return;
            }
            changed.await;
        }
    }

    /// Sets the groups for which the member receives updates from the operator.
    pub(crate) fn set_feed_settings(&self, settings: Option<SubscriptionSettings>) {
        if self.lock_state().settings == settings {
            return;
        }
        // Ignore the error, because `reinstall_tables_if_needed` retries the nftables update.
        let _ = self.update_state_and_nftables(|state| {
            if let Some(settings) = &settings {
                let step = match std::mem::take(&mut state.pod.is_joining) {
                    true => MigrationStep::InboundOnly,
                    false => MigrationStep::Bidirectional,
                };
                for group in &settings.groups {
                    let replica = state.replicas.entry(group.group_id);
                    replica.or_insert_with(|| GroupReplica::new(&settings.addresses, step));
                }
                if let Some(rules) = state
                    .kernel
                    .as_mut()
                    .and_then(|it| it.roster.rules.as_mut())
                {
                    rules.denies_outsiders = settings.denies_outsiders;
                }
            }
            state.settings = settings;
            state.remove_unused_groups();
            ReplicaChanges::new_full_resync()
        });
    }

    /// Waits until the operator has sent the initial state of every group.
    pub(crate) async fn wait_for_initial_sync(&self) {
        self.wait_until(|state| state.first_unsynced_group().is_none())
            .await;
    }

    /// Waits until the member has started. From then on, the operator's updates are written to
    /// nftables.
    pub(crate) async fn wait_until_started(&self) {
        self.wait_until(|state| state.kernel.is_some()).await;
    }

    /// Applies an update from the operator to a group's state. Returns whether the update must be
    /// acknowledged.
    pub(crate) fn handle_operator_update(
        &self,
        group_id: u32,
        response: Response,
    ) -> Result<bool, FirewallError> {
        let mut needs_ack = false;
        self.update_state_and_nftables(|state| {
            let replica = state.replicas.get_mut(&group_id);
            let changes = replica.and_then(|it| it.handle_response(response, clock::now()));
            needs_ack = changes.is_some();
            if state.settings.is_some() && state.first_unsynced_group().is_none() {
                state.configured_services = FeedState::default();
            }
            changes.unwrap_or_default()
        })?;
        Ok(needs_ack)
    }

    /// Returns whether all members of the group have acknowledged this pod's addresses.
    pub(crate) fn is_confirmed_by_all_members(&self, group_id: u32) -> bool {
        let state = self.lock_state();
        state
            .replicas
            .get(&group_id)
            .is_some_and(GroupReplica::is_known_to_all_members)
    }

    /// Takes ownership of the nftables tables and writes the current state to them.
    pub(crate) fn start(&self, config: &Config, health: Health) -> Result<(), FirewallError> {
        let (address_table, mark) = (MemberAddressTable::new(&config.name), config.network.mark);
        self.update_state_and_nftables(|state| {
            // A previous process may have left its firewall rules and its table of member
            // addresses. Those rules use the table until this process replaces them, so keep the
            // table up to date.
            if address_table.exists() {
                state.member_to_member_groups = state.replicas.keys().copied().collect();
            }
            state.configured_services = FeedState::from(&config.services);
            let kernel = state.kernel.insert(KernelTables {
                member: config.name.clone(),
                health,
                device: config.tun_device.clone(),
                mark,
                writer: SetElementClient::default(),
                services: ServiceTable::new(&config.name, mark, state.pod.name.clone()),
                roster: address_table,
                is_tracking: false,
            });
            if config.network_policies.is_some() {
                kernel.track_connections();
            }
            ReplicaChanges::new_full_resync()
        })
    }

    /// Loads the Services from a new configuration. Does nothing if the operator streams the
    /// Services instead.
    pub(crate) fn load_configured_services(&self, config: &Config) {
        if self.lock_state().settings.is_none() {
            // Ignore the error, because `reinstall_tables_if_needed` retries the nftables update.
            let _ = self.update_state_and_nftables(|state| {
                state.configured_services = FeedState::from(&config.services);
                ReplicaChanges::new_full_resync()
            });
        }
    }

    /// Installs the member address sets that the policy's member-to-member rules need. Returns
    /// `false` on failure. The caller must then fail closed.
    pub(crate) fn install_member_addresses(
        &self,
        plan: &TrafficPlan,
        control_ports: Vec<u16>,
    ) -> bool {
        let groups: BTreeSet<u32> = plan.member_to_member_group_ids().collect();
        if groups.is_empty() {
            return true;
        }
        let _ = self.update_state_and_nftables(|state| {
            let is_new = !groups.is_subset(&state.member_to_member_groups);
            state.member_to_member_groups.extend(&groups);
            // This pod sends address announcements (hellos) and connectivity probes to other
            // members. Both must be encrypted. If a group was added, pause both until that group's
            // routes are installed.
            state.can_send_control_datagrams &= !is_new;
            if let Some(kernel) = &mut state.kernel {
                let rules = Some(FlowRuleParams {
                    plan: plan.clone(),
                    device: kernel.device.clone(),
                    own_mark: kernel.mark,
                    control_ports,
                    denies_outsiders: state
                        .settings
                        .as_ref()
                        .is_some_and(|it| it.denies_outsiders),
                });
                kernel.roster.is_current &= !is_new && kernel.roster.rules == rules;
                kernel.roster.rules = rules;
            }
            ReplicaChanges::default()
        });
        let state = self.lock_state();
        let has_snapshot = |id| {
            state
                .replicas
                .get(id)
                .is_some_and(|it| it.group_state().is_some())
        };
        groups.iter().all(has_snapshot)
            && state.kernel.as_ref().is_some_and(|it| it.roster.is_current)
    }

    /// Completes a policy update by removing unneeded member addresses from nftables. Call this
    /// once the new policy is active. `mtu` is the TUN device's MTU.
    pub(crate) fn finish_policy_update(&self, plan: &TrafficPlan, mtu: usize) {
        let groups: BTreeSet<u32> = plan.member_to_member_group_ids().collect();
        // Ignore the error, because `reinstall_tables_if_needed` retries the nftables update.
        let _ = self.update_state_and_nftables(|state| {
            (state.can_send_control_datagrams, state.mtu) = (!plan.closed, mtu);
            if state.member_to_member_groups == groups {
                return ReplicaChanges::default();
            }
            state.member_to_member_groups = groups;
            state.remove_unused_groups();
            ReplicaChanges::new_full_resync()
        });
    }

    /// Reinstalls the nftables tables if they are missing or their last update failed.
    pub(crate) fn reinstall_tables_if_needed(&self) {
        let _ = self.update_state_and_nftables(|state| {
            if let Some(kernel) = &mut state.kernel {
                kernel.services.invalidate_if_missing();
                kernel.roster.is_current &=
                    state.member_to_member_groups.is_empty() || kernel.roster.exists();
            }
            ReplicaChanges::default()
        });
    }

    /// Runs the timers that expire old member addresses and announce this pod to other members.
    pub(crate) async fn run_timers(self) {
        loop {
            let changed = self.changed.notified();
            let due = self.lock_state().next_timeout();
            tokio::select! {
                () = changed => {}
                () = await_or_pending(due.map(|at| tokio::time::sleep_until(at.into()))) => {
                    let _ = self.update_state_and_nftables(|state| state.handle_timeout(clock::now()));
                }
            }
        }
    }
}

impl TablesState {
    fn is_subscribed(&self, group_id: u32) -> bool {
        let mut groups = self.settings.iter().flat_map(|it| &it.groups);
        groups.any(|it| it.group_id == group_id)
    }

    /// Discards the state of groups that the pod has left. A group is kept while the active policy
    /// still has a member-to-member rule for it.
    fn remove_unused_groups(&mut self) {
        let mut replicas = std::mem::take(&mut self.replicas);
        replicas
            .retain(|id, _| self.is_subscribed(*id) || self.member_to_member_groups.contains(id));
        self.replicas = replicas;
    }

    /// Returns the ID of a group whose initial state has not yet arrived from the operator.
    fn first_unsynced_group(&self) -> Option<u32> {
        let mut replicas = self.replicas.iter();
        replicas.find_map(|(id, it)| it.group_state().is_none().then_some(*id))
    }

    fn next_timeout(&self) -> Option<Instant> {
        let timeouts = self.replicas.iter().flat_map(|(id, replica)| {
            let sends =
                self.can_send_control_datagrams && self.member_to_member_groups.contains(id);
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
            changes
                .members
                .extend(replica.remove_expired_members(now).members);
            if self.can_send_control_datagrams && self.member_to_member_groups.contains(id) {
                probes::send_address_announcements(&replica.poll_hello_recipients(now));
            }
        }
        changes
    }

    fn write_to_nftables(&mut self, changes: &ReplicaChanges) -> Result<(), FirewallError> {
        let waiting = self.first_unsynced_group();
        let followed: Vec<u32> = self
            .replicas
            .keys()
            .copied()
            .filter(|id| self.is_subscribed(*id))
            .collect();
        let Some(kernel) = &mut self.kernel else {
            return Ok(());
        };
        let active: Vec<&GroupReplica> = self
            .member_to_member_groups
            .iter()
            .filter_map(|id| self.replicas.get(id))
            .collect();
        let waiting = waiting.or_else(|| {
            let is_admitted = |id: &u32| {
                self.replicas
                    .get(id)
                    .is_some_and(GroupReplica::can_pod_start)
            };
            self.member_to_member_groups
                .iter()
                .copied()
                .find(|id| !is_admitted(id))
        });
        match waiting {
            Some(id) => kernel.health.block_readiness(
                MEMBER_ADDRESSES_READINESS_CHECK,
                format!("waiting for the operator's updates for group {id}"),
            ),
            None => kernel
                .health
                .unblock_readiness(MEMBER_ADDRESSES_READINESS_CHECK),
        }
        let sources = followed
            .iter()
            .filter_map(|id| self.replicas.get(id)?.group_state());
        let sources: Vec<&FeedState> = sources.chain([&self.configured_services]).collect();
        let default = SubscriptionSettings::default();
        let settings = self.settings.as_ref().unwrap_or(&default);
        if !active.is_empty() || sources.iter().any(|it| !it.ports.is_empty()) {
            kernel.track_connections();
        }
        // Update the member addresses before the Services. Otherwise, Service DNAT could select an
        // endpoint that is not yet known as a member.
        let roster = kernel.roster.update(&mut kernel.writer, &active, changes);
        let services = kernel
            .services
            .update(&mut kernel.writer, &sources, settings, changes);
        let steps_changed = matches!(roster, Ok(true));
        let result = roster.and_then(|new_steps| Ok(services? || new_steps));
        match &result {
            Ok(_) => kernel.health.unblock_readiness(NFTABLES_READINESS_CHECK),
            Err(error) => {
                tracing::error!(%error, "cannot update the member addresses or Service NAT rules in nftables; retrying");
                kernel
                    .health
                    .block_readiness(NFTABLES_READINESS_CHECK, error.to_string());
            }
        }
        if (result? || changes.everything) && self.settings.is_some() {
            self.move_nat_entries_into_pod();
            if steps_changed {
                self.start_keepalives();
            }
            self.update_report(true);
        }
        Ok(())
    }
}

impl KernelTables {
    fn track_connections(&mut self) {
        if !std::mem::replace(&mut self.is_tracking, true)
            && let Err(error) = open_connections::start_connection_tracking(&self.member)
        {
            tracing::warn!(%error, "cannot track the connections that are already open; they may be reset");
        }
    }
}
