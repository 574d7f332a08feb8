//! What a member makes of the feeds of its groups: the desired state of its kernel, what happens to
//! its open connections, and its reports.

mod connections;
mod flush;
mod hosts;
mod links;
mod monitor;
mod network_policies;
mod plaintext;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use crds::feed::{FeedState, LinkState, MigrationStep, Response, SubscriptionSettings};
use crds::member_config::network_policies::NetworkPolicies;
use ipnet::IpNet;

use super::group_state::GroupState;
use super::key_ring::KeyRing;
use super::replica::{GroupReplica, Peer, ReplicaChanges};
use super::service_dnat::{DnatEntry, DnatTable, ServiceFrontend};
use connections::Connections;
use gm_core::ip::flow::SocketPair;
use gm_core::member::TrafficPlan;
use gm_core::shared_map::SharedMap;
use monitor::Monitor;
use network_policies::Policies;

pub use connections::{Adoption, OpenConnection};
pub use flush::{Action, Flush};
pub use monitor::Observation;
pub use network_policies::ListedPeers;

/// The part of the kernel's state that follows from the feed. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredState {
    /// This member's own step.
    pub step: MigrationStep,
    pub peers: SharedMap<IpAddr, Peer>,
    /// Connections that are reset because they would continue unencrypted, as they leave the pod.
    pub resets: Arc<BTreeSet<SocketPair>>,
    pub frontends: SharedMap<ServiceFrontend, DnatEntry>,
    pub nodes: Arc<BTreeSet<IpAddr>>,
    /// Cluster IPs that are left to the node.
    pub passed: Arc<BTreeSet<IpAddr>>,
    /// The addresses of the cluster that would otherwise count as public.
    pub internal: Arc<BTreeSet<IpAddr>>,
    pub service_networks: BTreeSet<IpNet>,
    /// The networks behind other members and those of linked clusters, each with its step.
    pub host_networks: BTreeMap<IpNet, MigrationStep>,
    /// Whether this is a host whose roster may lack members.
    pub is_stale_host: bool,
    pub network_policies: Option<Arc<NetworkPolicies>>,
    /// The contents of the lists that `network_policies` name.
    pub listed_peers: ListedPeers,
}

/// The pod for which a member starts.
#[derive(Default)]
pub struct PodInfo {
    /// The pod's `namespace/name`. If a Service has session affinity, the pod hashes this name to
    /// select an endpoint. This spreads the pods across the endpoints.
    pub name: String,
    /// Whether the pod already runs, unencrypted.
    pub is_joining: bool,
    /// Whether an earlier process was ready, so that the other members know the pod.
    pub has_started: bool,
}

/// What an earlier process has left in the kernel.
#[derive(Debug, Default)]
pub struct Inherited {
    /// The addresses to which no plaintext may leave.
    pub protected: BTreeSet<IpAddr>,
    pub resets: BTreeSet<SocketPair>,
}

#[derive(Default)]
pub struct MemberFeed {
    pod: PodInfo,
    /// `None` if the member subscribes to no feed.
    settings: Option<SubscriptionSettings>,
    replicas: BTreeMap<u32, GroupReplica>,
    /// Number of snapshots received. Each starts a new stream from the operator.
    snapshots: u64,
    /// Since when the feed of some group has been stale.
    stale_since: Option<Instant>,
    configured_services: GroupState,
    plan: TrafficPlan,
    /// IDs of the groups whose policy has a member-to-member rule, and so needs the roster.
    roster_groups: BTreeSet<u32>,
    /// Whether this pod may send hellos and probes. They must be encrypted, so this is false until
    /// encryption works.
    can_send_control_datagrams: bool,
    /// Nothing is derived before the start, because the previous process may own the kernel state.
    is_started: bool,

    /// This member's step and its peers. The desired state follows them once no open connection
    /// would lose its protection.
    step: MigrationStep,
    peers: SharedMap<IpAddr, Peer>,
    /// The step of each member that is not at `Bidirectional`, including this pod.
    steps: BTreeMap<IpAddr, MigrationStep>,
    /// [`FeedState::hosts`] of all groups, without this member.
    hosts: BTreeMap<IpNet, IpAddr>,
    /// [`FeedState::links`] of all groups.
    links: BTreeMap<String, LinkState>,
    links_with_keys: BTreeSet<u32>,
    pub keys: KeyRing,
    policies: Policies,
    translations: DnatTable,
    connections: Connections,
    monitor: Monitor,
    desired: DesiredState,
}

impl MemberFeed {
    pub fn new(pod: PodInfo) -> Self {
        Self { translations: DnatTable::new(pod.name.clone()), pod, ..Self::default() }
    }

    /// Returns `None` before [`Self::start`]. Pass the result to the kernel after every call that
    /// takes `&mut self`.
    pub fn desired_state(&self) -> Option<&DesiredState> {
        self.is_started.then_some(&self.desired)
    }

    pub fn settings(&self) -> Option<&SubscriptionSettings> {
        self.settings.as_ref()
    }

    /// Sets the groups whose feed the member receives.
    pub fn set_settings(&mut self, settings: Option<SubscriptionSettings>, now: Instant) {
        if self.settings == settings {
            return;
        }
        if let Some(settings) = &settings {
            let step = if std::mem::take(&mut self.pod.is_joining) {
                MigrationStep::InboundOnly
            } else {
                MigrationStep::Bidirectional
            };
            for group in &settings.groups {
                let replica = self.replicas.entry(group.group_id);
                let replica = replica.or_insert_with(|| GroupReplica::new(settings, step));
                if self.pod.has_started {
                    replica.set_started();
                }
            }
            // A group that is added later must still admit the pod.
            self.pod.has_started = false;
        }
        self.settings = settings;
        self.remove_unused_groups();
        self.derive(&ReplicaChanges::new_full_resync(), now);
    }

    /// Applies a message of a group's feed. Returns whether it must be acknowledged, which the
    /// caller does after a [`Flush`].
    pub fn handle_response(&mut self, group_id: u32, response: Response, now: Instant) -> bool {
        self.snapshots += u64::from(matches!(response, Response::Snapshot(_)));
        let replica = self.replicas.get_mut(&group_id);
        let changes = replica.and_then(|replica| replica.handle_response(response, now));
        if self.settings.is_some() && self.is_synchronized() {
            self.configured_services = GroupState::default();
        }
        let needs_ack = changes.is_some();
        self.derive(&changes.unwrap_or_default(), now);
        needs_ack
    }

    /// Starts to derive the kernel's state. `services` are those of the configuration.
    pub fn start(&mut self, services: FeedState, inherited: Option<Inherited>, now: Instant) {
        self.is_started = true;
        self.desired.step = MigrationStep::InboundOnly;
        self.configured_services = services.into();
        // Members may have left while no process followed the feed.
        if let Some(Inherited { mut protected, resets }) = inherited {
            protected.retain(|address| {
                !self.replicas.values().any(|group| group.contains_member(*address))
            });
            for replica in self.replicas.values_mut() {
                replica.inherit(&protected, now);
            }
            for address in protected {
                self.peers.set(address, Some(Peer::Former));
            }
            self.roster_groups = self.replicas.keys().copied().collect();
            self.desired.resets = Arc::new(resets);
        }
        self.derive(&ReplicaChanges::new_full_resync(), now);
    }

    /// Sets the Services of a new configuration, unless they come from the feed.
    pub fn set_configured_services(&mut self, services: FeedState, now: Instant) {
        if self.settings.is_none() {
            self.configured_services = services.into();
            self.derive(&ReplicaChanges::new_full_resync(), now);
        }
    }

    /// Adds the rosters that `plan` needs. Returns `false` if one is unknown. The caller must then
    /// fail closed.
    pub fn prepare_policy(&mut self, plan: &TrafficPlan, now: Instant) -> bool {
        let groups: BTreeSet<u32> = plan.member_to_member_group_ids().collect();
        let is_new = !groups.is_subset(&self.roster_groups);
        self.roster_groups.extend(&groups);
        self.plan = plan.clone();
        self.can_send_control_datagrams &= !is_new;
        let protected = plan.protected_selectors().map(|selector| selector.destination);
        let changes = ReplicaChanges {
            everything: is_new,
            frontends: self.translations.set_protected_ranges(protected.collect()),
            ..ReplicaChanges::default()
        };
        self.derive(&changes, now);
        groups.iter().all(|id| self.group_state(*id).is_some())
    }

    /// Removes the rosters that `plan` does not need, once it is active.
    pub fn finish_policy(&mut self, plan: &TrafficPlan, now: Instant) {
        let groups: BTreeSet<u32> = plan.member_to_member_group_ids().collect();
        self.can_send_control_datagrams = !plan.closed;
        if plan.closed || self.roster_groups == groups {
            return;
        }
        self.roster_groups = groups;
        self.remove_unused_groups();
        // The policy has released the flows with these members.
        for (address, peer) in self.peers.clone().iter() {
            let mut kept = self.roster_groups.iter().filter_map(|id| self.replicas.get(id));
            if matches!(peer, Peer::Member(_))
                && kept.all(|replica| replica.peer(*address).is_none())
            {
                self.peers.set(*address, None);
            }
        }
        self.derive(&ReplicaChanges::new_full_resync(), now);
    }

    /// Returns the deadline for [`Self::handle_timeout`].
    pub fn next_timeout(&self) -> Option<Instant> {
        let timeouts = self.replicas.iter().flat_map(|(id, replica)| {
            let sends = self.can_send_control_datagrams && self.roster_groups.contains(id);
            [replica.next_member_expiry(), replica.next_hello_deadline().filter(|_| sends)]
        });
        timeouts.flatten().chain(self.policies.next_timeout()).min()
    }

    /// Expires former members. Returns the members to which the caller must send a hello.
    pub fn handle_timeout(&mut self, now: Instant) -> Vec<IpAddr> {
        let mut changes = ReplicaChanges::default();
        let mut hellos = Vec::new();
        for (id, replica) in &mut self.replicas {
            changes.peers.extend(replica.remove_expired_members(now));
            if self.can_send_control_datagrams && self.roster_groups.contains(id) {
                hellos.extend(replica.poll_hello_recipients(now));
            }
        }
        self.derive(&changes, now);
        hellos
    }

    /// Changes the endpoints that get no new connections because they do not respond. Returns
    /// whether they differ from before.
    pub fn change_silent_endpoints(
        &mut self,
        change: impl FnOnce(&mut BTreeSet<SocketAddr>),
        now: Instant,
    ) -> bool {
        let before = self.translations.silent_endpoints.clone();
        change(&mut self.translations.silent_endpoints);
        let has_changed = before != self.translations.silent_endpoints;
        if has_changed {
            self.derive(&ReplicaChanges::new_full_resync(), now);
        }
        has_changed
    }

    pub fn silent_endpoints(&self) -> &BTreeSet<SocketAddr> {
        &self.translations.silent_endpoints
    }

    /// Installs all known keys at once. In a handover, packets arrive before the start.
    pub fn preload_keys(&mut self) {
        self.keys.update(&self.replicas, &ReplicaChanges::new_full_resync());
        self.keys.install(self.keys.revision());
    }

    /// See [`GroupReplica::group_state`].
    pub fn group_state(&self, group_id: u32) -> Option<&FeedState> {
        self.replicas.get(&group_id)?.group_state()
    }

    /// Returns a snapshot from which another process can continue.
    pub fn to_snapshot(&self, group_id: u32) -> Option<FeedState> {
        Some(self.replicas.get(&group_id)?.whole_state()?.to_snapshot())
    }

    /// Returns whether the state of every group is known. It may be stale.
    pub fn is_synchronized(&self) -> bool {
        self.replicas.values().all(|replica| replica.group_state().is_some())
    }

    pub fn stale_since(&self) -> Option<Instant> {
        self.stale_since
    }

    /// Returns a group that keeps the pod from starting.
    pub fn first_awaited_group(&self) -> Option<u32> {
        let unknown = self.replicas.keys().find(|id| self.group_state(**id).is_none());
        let is_awaited =
            |id: &&u32| !self.replicas.get(id).is_some_and(GroupReplica::can_pod_start);
        unknown.or_else(|| self.roster_groups.iter().find(is_awaited)).copied()
    }

    /// Returns whether all members of the group have acknowledged this pod's addresses.
    pub fn is_known_to_all_members(&self, group_id: u32) -> bool {
        self.replicas.get(&group_id).is_some_and(GroupReplica::is_known_to_all_members)
    }

    /// Returns whether this pod is at `InboundOnly` in every group, and so sends plaintext.
    pub fn is_inbound_only(&self) -> bool {
        self.own_step(self.replicas.values()) == MigrationStep::InboundOnly
    }

    /// Returns the group whose feed carries the pod's reports and configuration.
    pub fn first_group_id(&self) -> Option<u32> {
        Some(self.settings.as_ref()?.groups.first()?.group_id)
    }

    /// Returns `Some` while the feed can carry the pod's configuration. The value changes with each
    /// new stream, on which the member must repeat its request.
    pub fn configuration_stream(&self) -> Option<u64> {
        let state = self.group_state(self.first_group_id()?)?;
        (state.serves_configuration && !state.is_stale).then_some(self.snapshots)
    }

    /// Returns whether the feed of this group carries the pod's traffic counts now.
    pub fn carries_counts(&self, group_id: u32) -> bool {
        self.roster_groups.first() == Some(&group_id)
            && self.group_state(group_id).is_some_and(|state| state.sums_traffic && !state.is_stale)
    }

    /// Returns whether any feed does.
    pub fn can_send_counts(&self) -> bool {
        self.roster_groups.first().is_some_and(|group_id| self.carries_counts(*group_id))
    }

    /// Returns the step that applies to traffic with a member: the earlier of both pods' steps.
    pub fn step_with(&self, address: IpAddr) -> Option<MigrationStep> {
        if let Some(step) = self.link_step(address) {
            return Some(self.step.min(step));
        }
        match self.peers.get(&self.member_for(address))? {
            Peer::Member(step) => Some(self.step.min(*step)),
            Peer::Former | Peer::Released => None,
        }
    }

    pub fn tcp_endpoints(&self, service: SocketAddr) -> Option<&[SocketAddr]> {
        self.translations.tcp_endpoints(service, &self.desired.nodes)
    }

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

    /// Returns this pod's latest step in any of `replicas`.
    fn own_step<'a>(&self, replicas: impl Iterator<Item = &'a GroupReplica>) -> MigrationStep {
        let own: Vec<_> = self.settings.iter().flat_map(|it| &it.addresses).collect();
        let steps = replicas.filter_map(|replica| {
            let steps = own.iter().filter_map(|it| replica.migration_step(**it));
            steps.min()
        });
        steps.max().unwrap_or_default()
    }

    fn derive(&mut self, changes: &ReplicaChanges, now: Instant) {
        let mut subscribed = self.replicas.iter().filter(|(id, _)| self.is_subscribed(**id));
        let is_stale = subscribed.any(|(_, replica)| replica.is_stale());
        self.stale_since = is_stale.then(|| self.stale_since.unwrap_or(now));
        if !self.is_started {
            return;
        }
        let active: Vec<_> =
            self.roster_groups.iter().filter_map(|id| self.replicas.get(id)).collect();
        let step = if active.is_empty() && self.plan.exposed {
            self.own_step(self.replicas.values())
        } else {
            self.own_step(active.iter().copied())
        };
        let old_step = std::mem::replace(&mut self.step, step);
        let old_peers = self.peers.clone();
        GroupReplica::update_peers(&active, changes, &mut self.peers);
        let old_steps =
            std::mem::replace(&mut self.steps, GroupReplica::migrating_members(&active));
        self.find_vacated_addresses(old_step, &old_peers);

        self.keys.update(&self.replicas, changes);
        self.derive_policies(changes, now);
        let was_stale = self.desired.is_stale_host;
        let has_new_steps = self.derive_links() || old_steps != self.steps;
        self.derive_hosts();
        self.derive_services(changes, was_stale != self.desired.is_stale_host);
        if has_new_steps {
            self.schedule_keepalives();
        }
        if has_new_steps || changes.everything {
            self.connections.revision += 1;
        }
        self.derive_protection();
    }

    fn derive_services(&mut self, changes: &ReplicaChanges, has_staleness_changed: bool) {
        let subscribed = self.replicas.iter().filter(|(id, _)| self.is_subscribed(**id));
        let sources = subscribed.filter_map(|(_, it)| it.whole_state());
        let sources: Vec<&GroupState> = sources.chain([&self.configured_services]).collect();
        if changes.everything || changes.addresses || has_staleness_changed {
            let all = || sources.iter().map(|source| &source.items);
            let complete = || all().filter(|it| !it.service_networks.is_empty());
            // A Service is left to the node only if no group has a member among its endpoints.
            let passed = complete().take(1).flat_map(|it| &it.passed).copied();
            let passed = passed.filter(|address| complete().all(|it| it.passed.contains(address)));
            self.desired.passed =
                Arc::new(passed.filter(|_| !self.desired.is_stale_host).collect());
            self.desired.nodes = Arc::new(all().flat_map(|it| &it.nodes).copied().collect());
            self.desired.internal =
                Arc::new(all().flat_map(|state| &state.internal).copied().collect());
            self.desired.service_networks =
                complete().flat_map(|it| &it.service_networks).copied().collect();
        }
        let default = SubscriptionSettings::default();
        let settings = self.settings.as_ref().unwrap_or(&default);
        let uses_links = self.step > MigrationStep::InboundOnly && !self.links.is_empty();
        let everything = ReplicaChanges::new_full_resync();
        let changes = match std::mem::replace(&mut self.translations.uses_links, uses_links) {
            before if before == uses_links => changes,
            _ => &everything,
        };
        self.translations.sync_service_ports(&sources, settings, changes);
        let old =
            std::mem::replace(&mut self.desired.frontends, self.translations.entries().clone());
        for (frontend, before, _) in old.diff(&self.desired.frontends) {
            let addresses = &mut self.connections.new_frontends;
            match frontend.address {
                _ if before.is_some() => {}
                Some(address) => _ = addresses.insert(address),
                None => addresses.extend(self.desired.nodes.iter()),
            }
        }
    }
}
