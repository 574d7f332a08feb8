//! The member's event loop: one task that owns the state machine and performs its I/O.
//!
//! At startup the member installs the firewall rules, reads its files, opens sockets, drops
//! privileges, creates the TUN device and registers, in that order. A failure at any step leaves
//! the firewall rules active.

mod drop_log;
mod event_log;
mod handover;
mod monitoring;
mod reconfiguration;
mod reporting;
mod start;

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::sync::Weak;
use std::time::{Duration, Instant};

use gm_core::data_plane::Direction;
use gm_core::member::{GroupMember, GroupSettings, Membership, TrafficPlan};
use gm_feed::MemberFeed;
use gm_firewall::Rules;
use runtime::health::Health;
use runtime::shutdown::Shutdown;
use runtime::{clock, entropy};
use tokio::sync::{mpsc, oneshot, watch};

use crate::await_or_pending;
use crate::clone_detection::CloneDetector;
use crate::config::Config;
use crate::control::Command;
use crate::datapath::{Handle, UnknownSpi};
use crate::feed::Feed;
use crate::ike::{IkeSockets, ReceivedDatagram, RekeyMulticastGroup};
use crate::kernel::network::{MulticastMirror, RoutingManager};
use crate::kernel::{Kernel, KernelError, ReconcilerHandle, remove_kernel_state};
use crate::metrics::LatestReport;
use drop_log::DropLogLimiter;
use event_log::EventLog;
use monitoring::TICK_INTERVAL;

pub(crate) use handover::connect_to_predecessor;
pub use handover::{Handover, HandoverState};
pub(crate) use reconfiguration::changes_needing_restart;
pub use start::{RunError, install_fallback_firewall, install_initial_firewall, run};
pub(crate) use start::{check_interfaces_and_install_firewall, install_firewall_or_routes};

/// Number of timer ticks allowed for draining the TUN device.
///
/// When a policy change switches a flow to plaintext, some of its packets may still be queued in
/// the TUN device. The member keeps encrypting them for this many ticks. The first tick can come
/// immediately, so two ticks are needed to wait at least one full interval.
const TUN_DRAIN_TICKS: u8 = 2;

/// Delay for batching firewall and route updates while the firewall blocks all traffic.
///
/// Each update rewrites the rules of all groups, so batching speeds up the start of a member with
/// many groups.
const KERNEL_UPDATE_BATCH_DELAY: Duration = Duration::from_secs(1);

/// Time after its start in which a member waits for the keys of its links before it is ready.
const LINK_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for leaving the groups at shutdown.
const LEAVE_GROUPS_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct RunOptions {
    /// Whether to remove the firewall rules on a clean shutdown.
    pub remove_firewall: bool,
    /// Time until which a member without keys lets plaintext pass. It continues to do so while its
    /// pod is at `InboundOnly`.
    pub open_until: Option<Instant>,
    /// Whether the pod has never run, and this process has closed its firewall.
    pub is_new_pod: bool,
    /// Whether the node agent has found that the kernel supports the redirect.
    pub has_redirect_features: bool,
    /// Additional HTTP routes for the metrics server.
    pub extra_routes: axum::Router,
    /// The TUN device, sockets and routing state of the member process that this one replaces. That
    /// process is still handling packets.
    pub inherited: Option<HandoverState>,
    /// Receiver for the handover connection. It resolves when a replacement member process
    /// connects.
    pub successor: Option<oneshot::Receiver<UnixStream>>,
}

/// A new configuration for a running member, with its credentials loaded.
pub struct ConfigUpdate {
    pub config: Config,
    /// Settings and credentials for each group.
    pub settings: Vec<GroupSettings>,
    /// IDs of the groups that were deleted and recreated since the previous configuration.
    pub recreated_groups: Vec<u32>,
}

/// Channels and shared state for the member's event loop.
pub struct RunnerInputs {
    /// Receiver for configuration updates.
    pub updates: mpsc::Receiver<ConfigUpdate>,
    /// Shared slot in which the runner publishes its status report.
    pub latest: LatestReport,
    /// The operator's current address, which the firewall must allow. `None` if the member has a
    /// configuration file.
    pub operator: Option<watch::Receiver<Option<SocketAddr>>>,
    pub feed: Feed,
}

/// State of a running member.
struct Runner {
    config: Config,
    member: GroupMember,
    ike: IkeSockets,
    /// Used only for queries. The reconciler writes the routes.
    network: RoutingManager,
    kernel: Kernel,
    feed: Feed,
    /// Indices of the protected interfaces.
    interfaces: Vec<u32>,
    multicast: MulticastMirror,
    operator: Option<watch::Receiver<Option<SocketAddr>>>,
    data_path: Handle,
    event_log: EventLog,
    /// Countdown that starts when a policy change switches flows to plaintext. Until it reaches
    /// zero, packets still queued in the TUN device are encrypted as before.
    drain_ticks: u8,
    /// Deadline for applying pending policy changes to the firewall and routes. `None` if nothing
    /// is pending.
    enforce_at: Option<Instant>,
    /// See [`RunOptions::open_until`].
    open_until: Option<Instant>,
    /// The kernel's rules at the time when free memory was last returned.
    settled_rules: Weak<Rules>,
    health: Health,
    latest: LatestReport,
    started: Instant,
    drop_log: DropLogLimiter,
    warnings: Vec<String>,
}

impl Runner {
    async fn run_event_loop(
        &mut self,
        reconciler: &mut ReconcilerHandle,
        mut unknown_spis: Option<mpsc::Receiver<UnknownSpi>>,
        mut commands: mpsc::Receiver<Command>,
        mut updates: mpsc::Receiver<ConfigUpdate>,
        mut shutdown: Shutdown,
    ) -> Result<(), KernelError> {
        let mut clone_detector = CloneDetector::open();
        let mut ticks: u64 = 0;
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.process_outputs().await;
            let due = self.member.poll_timeout().map(|(at, _)| at);
            let due = due.into_iter().chain(self.enforce_at).min();
            let unknown = unknown_spis.as_mut().map(mpsc::Receiver::recv);
            tokio::select! {
                () = shutdown.wait() => return Ok(()),
                result = reconciler.exited() => return result.map(drop),
                clone_event = clone_detector.next() => {
                    clone_event.notify_member(&mut self.member);
                    self.install_data_plane();
                }
                datagram = self.ike.receive() => self.handle_datagram(&datagram),
                Some(unknown) = await_or_pending(unknown) => self.handle_unknown_spi(&unknown),
                Some(command) = commands.recv() => self.handle_command(command, reconciler).await,
                Some(update) = updates.recv() => self.reconfigure(update).await,
                () = self.kernel.network_changed.notified() => {
                    self.member.memberships_mut().iter_mut().for_each(Membership::handle_network_change);
                }
                () = sleep_until(due) => {
                    self.member.handle_timeout(clock::now(), &mut entropy::fill);
                }
                _ = ticker.tick() => {
                    ticks = ticks.wrapping_add(1);
                    self.handle_tick(ticks).await;
                }
            }
        }
    }

    fn handle_datagram(&mut self, datagram: &ReceivedDatagram) {
        self.member.handle_datagram(
            clock::now(),
            clock::since_epoch().as_secs(),
            datagram.local,
            datagram.remote,
            &datagram.payload,
            &mut entropy::fill,
        );
    }

    fn handle_unknown_spi(&mut self, unknown: &UnknownSpi) {
        self.member.handle_unknown_spi(
            clock::now(),
            unknown.spi,
            unknown.source,
            unknown.destination,
            &mut entropy::fill,
        );
    }

    async fn handle_command(&mut self, command: Command, reconciler: &ReconcilerHandle) {
        match command {
            Command::Status(reply) => {
                reconciler.read_statistics().await;
                self.update_warnings().await;
                drop(reply.send(self.build_status_report()));
            }
            Command::Reregister { group_id, fresh, reply } => {
                let now = clock::now();
                let mut count = 0;
                for membership in self.member.memberships_mut() {
                    if group_id.is_none_or(|group| group == membership.group_id()) {
                        membership.force_reregistration(now, fresh);
                        count += 1;
                    }
                }
                // Ignore a disconnected client. The re-registration proceeds regardless.
                let _ = reply.send(count);
            }
        }
    }

    /// Processes the state machine's outputs until none are left.
    async fn process_outputs(&mut self) {
        loop {
            self.process_events().await;
            if self.member.take_changed_flag() {
                self.schedule_policy_update();
            }
            if self.enforce_at.is_some_and(|at| at <= clock::now()) {
                self.enforce_at = None;
                self.apply_policy_and_keys().await;
            }
            if !self.send_datagrams().await {
                return;
            }
        }
    }

    async fn process_events(&mut self) {
        while let Some((index, key_server)) = self.member.poll_connect() {
            self.connect_to_key_server(index, key_server).await;
        }
        while let Some(event) = self.member.poll_event() {
            self.event_log.record(clock::now(), &event);
        }
    }

    /// Sends all pending datagrams. Returns whether the state machine may have more output.
    async fn send_datagrams(&mut self) -> bool {
        let mut sent = false;
        while let Some(transmit) = self.member.poll_transmit() {
            sent = true;
            if let Err(error) = self.ike.send(&transmit).await {
                self.event_log.record_send_failure(clock::now(), transmit.remote, &error);
            }
        }
        sent || self.member.poll_connect().is_some()
    }

    async fn connect_to_key_server(&mut self, index: usize, key_server: SocketAddr) {
        let from = self.config.local_interface.as_deref();
        let source = self.network.source_address_for(key_server.ip(), from).await;
        let local_port = self.ike.local_port(key_server);
        let now = clock::now();
        let Some(membership) = self.member.memberships_mut().get_mut(index) else {
            return;
        };
        match source {
            Ok(address) => {
                self.ike.set_source_address(from.map(|_| address), key_server);
                let local = SocketAddr::new(address, local_port);
                membership.connect_to_key_server(now, local, key_server, &mut entropy::fill);
            }
            Err(error) => {
                let cause = error.to_string();
                membership.handle_key_server_unreachable(
                    now,
                    key_server,
                    &cause,
                    &mut entropy::fill,
                );
            }
        }
    }

    /// Schedules a firewall and route update after the policy or keys change. New keys are
    /// installed without delay, because other members may already use them.
    fn schedule_policy_update(&mut self) {
        let now = clock::now();
        if self.kernel.desired_rules().plan.can_delay_switch_to(&self.build_traffic_plan()) {
            self.install_data_plane();
            self.enforce_at = Some(now + KERNEL_UPDATE_BATCH_DELAY);
        } else {
            self.enforce_at = Some(now);
        }
    }

    fn update_forced_open(&mut self) {
        self.open_until.take_if(|until| {
            *until <= clock::now() && !self.feed.read(MemberFeed::is_inbound_only)
        });
        self.member.set_forced_open(self.open_until.is_some());
    }

    fn build_traffic_plan(&self) -> TrafficPlan {
        let mut plan = self.member.build_traffic_plan();
        let rules = self.kernel.desired_rules();
        plan.add_presets(&self.config.presets, &rules.firewall.uplinks.subnets);
        plan
    }

    /// Returns the policy for the kernel, and adds what it needs from the feed.
    fn prepare_policy(&mut self) -> TrafficPlan {
        let mut plan = self.build_traffic_plan();
        if !self.feed.prepare_policy(&plan) {
            if self.open_until.is_some() {
                plan = TrafficPlan::for_unregistered_member(false, Vec::new());
                self.feed.prepare_policy(&plan);
            } else {
                plan.closed = true;
            }
            self.enforce_at = Some(clock::now() + KERNEL_UPDATE_BATCH_DELAY);
        }
        plan
    }

    /// Applies the state machine's policy and keys to the data path, the routes and the firewall.
    ///
    /// This waits for the kernel, because the acknowledgement of a rekey confirms its policy.
    async fn apply_policy_and_keys(&mut self) {
        let plan = self.prepare_policy();
        let rekey_groups = self.join_rekey_groups();
        // The data path must be able to encrypt a flow for as long as routes lead it there.
        let loosens = self.kernel.desired_rules().plan.may_downgrade_to_plaintext(&plan);
        self.drain_ticks = if loosens && !plan.closed { TUN_DRAIN_TICKS } else { 0 };
        if !loosens {
            self.install_data_plane();
        }
        if self
            .kernel
            .update_rules(|it| (it.plan, it.firewall.rekey_groups) = (plan.clone(), rekey_groups))
        {
            self.kernel.reconciled().await;
        }
        if loosens {
            self.install_data_plane();
        }
        self.multicast.set_policy(&plan);
        self.multicast.sync_memberships(self.kernel.redirects_inbound());
        if self.kernel.status().applied.is_some() {
            self.feed.finish_policy(&plan, self.data_path.tun_mtu().into());
        } else {
            self.enforce_at = Some(clock::now() + KERNEL_UPDATE_BATCH_DELAY);
        }
        self.update_links();
        self.block_readiness_if("keys", "no keys for group", |group| !group.has_keys());
        let waiting = "waiting until running members switch to the new keys of group";
        self.block_readiness_if("activation", waiting, Membership::is_awaiting_key_activation);
        // Report not ready if the member was excluded from a group. The member may still hold
        // unexpired keys, but its peers no longer use them.
        self.block_readiness_if("membership", "excluded from group", Membership::is_excluded);
    }

    /// Publishes which links have keys, and lets a new member wait briefly for the others.
    fn update_links(&self) {
        let links = self.member.memberships().iter().filter(|group| group.is_link());
        let (usable, pending): (Vec<_>, Vec<_>) = links.partition(|link| link.can_encrypt());
        self.feed.set_links_with_keys(usable.iter().map(|link| link.group_id()).collect());
        if pending.is_empty() || clock::now() >= self.started + LINK_REGISTRATION_TIMEOUT {
            self.health.unblock_readiness("links")
        } else {
            self.health.block_readiness("links", "waiting for the keys of a link")
        }
    }

    /// Sets the readiness check named `blocker`. The check fails if `affected` returns true for any
    /// group.
    fn block_readiness_if(
        &self,
        blocker: &'static str,
        reason: &str,
        affected: impl Fn(&Membership) -> bool,
    ) {
        let groups = self.member.memberships().iter();
        let affected: Vec<String> = groups
            .filter(|group| !group.is_link() && affected(group))
            .map(|group| group.group_id().to_string())
            .collect();
        if affected.is_empty() {
            self.health.unblock_readiness(blocker);
        } else {
            self.health.block_readiness(blocker, format!("{reason} {}", affected.join(", ")));
        }
    }

    /// Joins the multicast rekey groups and returns their addresses.
    fn join_rekey_groups(&mut self) -> Vec<SocketAddr> {
        let memberships = self.member.memberships().iter();
        let desired = memberships.filter_map(|membership| {
            let group = self.config.group(membership.group_id());
            let sources = group.map(|group| group.rekey_sources.clone());
            Some((membership.rekey_multicast_address()?, sources.unwrap_or_default()))
        });
        let groups = RekeyMulticastGroup::merge(desired);
        self.ike.set_rekey_multicast_groups(&groups, &self.interfaces);
        groups.iter().map(|group| group.address).collect()
    }

    /// Installs the state machine's current SAs and policy in the data path.
    fn install_data_plane(&self) {
        let mut data_plane = self.member.build_data_plane();
        if self.drain_ticks > 0 {
            for group in &mut data_plane.groups {
                group.direction = Direction::Both;
            }
        }
        match self.data_path.install(data_plane) {
            Ok(()) => self.health.unblock_readiness("data path"),
            Err(error) => {
                tracing::error!(%error, "the data path rejected the new keys");
                let reason = format!("the data path rejected the new keys: {error}");
                self.health.block_readiness("data path", reason);
            }
        }
        runtime::memory::erase_stack();
    }

    /// Leaves the groups and stops the data path. Keeps the firewall rules unless `remove_firewall`
    /// is set.
    async fn shutdown(
        mut self,
        reconciler: ReconcilerHandle,
        remove_firewall: bool,
    ) -> Result<(), RunError> {
        self.feed.send_last_counts().await;
        let now = clock::now();
        let mut leaving = false;
        for membership in self.member.memberships_mut() {
            leaving |= membership.leave(now, &mut entropy::fill);
        }
        if leaving {
            let deadline = tokio::time::Instant::now() + LEAVE_GROUPS_TIMEOUT;
            self.process_outputs().await;
            while let Ok(datagram) = tokio::time::timeout_at(deadline, self.ike.receive()).await {
                self.handle_datagram(&datagram);
                if let Some(event) = self.member.poll_event() {
                    self.event_log.record(clock::now(), &event);
                    break;
                }
            }
        }
        reconciler.stop(false).await?;
        self.data_path.shutdown();
        if remove_firewall {
            let config = &self.config;
            remove_kernel_state(&config.name, &config.network, &config.tun_device).await?;
        } else {
            tracing::info!("the firewall rules stay active; `gm-sidecar cleanup` removes them");
        }
        // Ignore failure: the next start replaces a stale socket file.
        let _ = std::fs::remove_file(self.config.control_socket());
        Ok(())
    }
}

async fn sleep_until(at: Option<Instant>) {
    await_or_pending(at.map(|at| tokio::time::sleep_until(at.into()))).await;
}
