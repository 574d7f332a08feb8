//! The member's event loop: one task that owns the state machine and performs its I/O.
//!
//! At startup the member installs the firewall rules, reads its files, opens sockets, drops
//! privileges, creates the TUN device and registers, in that order. A failure at any step leaves
//! the firewall rules active.

mod drop_log;
mod enforcement;
mod event_log;
mod handover;
mod monitoring;
mod reconfiguration;
mod reporting;
mod start;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use gm_core::data_plane::Direction;
use gm_core::member::{GroupMember, GroupSettings, Membership};
use runtime::health::Health;
use runtime::shutdown::Shutdown;
use runtime::{clock, entropy};
use tokio::sync::{mpsc, oneshot, watch};

use crate::clone_detection::CloneDetector;
use crate::config::Config;
use crate::control::Command;
use crate::datapath::{Handle, UnknownSpi};
use crate::firewall::Firewall;
use crate::ike::{IkeSockets, ReceivedDatagram, RekeyMulticastGroup};
use crate::metrics::LatestReport;
use crate::network::{NetworkError, RoutingManager};
use crate::tables::{self, NftablesTables};
use crate::{await_or_pending, network_policies};
use drop_log::DropLogLimiter;
use enforcement::PolicyEnforcer;
use event_log::EventLog;
use monitoring::{KernelEvents, TICK_INTERVAL};

pub use handover::{Handover, HandoverState};
pub(crate) use start::check_interfaces_and_install_firewall;
pub use start::{RunError, install_fallback_firewall, install_initial_firewall, run};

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

/// Timeout for leaving the groups at shutdown.
const LEAVE_GROUPS_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct RunOptions {
    /// Whether to remove the firewall rules on a clean shutdown.
    pub remove_firewall: bool,
    /// See [`GroupMember::open_until`].
    pub open_until: Option<Instant>,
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
    /// The operator's current address, which the firewall must allow. `None` if the member does not
    /// run for a pod.
    pub operator: Option<watch::Receiver<Option<SocketAddr>>>,
    /// The nftables tables of member addresses and Services, filled from the operator's updates.
    pub tables: NftablesTables,
}

/// State of a running member.
struct Runner {
    config: Config,
    member: GroupMember,
    ike: IkeSockets,
    network: RoutingManager,
    enforcement: PolicyEnforcer,
    tables: NftablesTables,
    /// Whether the installed NetworkPolicy rules differ from the configuration.
    policies_outdated: bool,
    /// Packets that NetworkPolicies dropped, by reason, as of the last poll.
    policy_drops: BTreeMap<String, u64>,
    kernel_events: KernelEvents,
    operator: Option<watch::Receiver<Option<SocketAddr>>>,
    data_path: Handle,
    event_log: EventLog,
    /// Protected interfaces that do not support multicast.
    without_multicast: Vec<String>,
    /// Countdown that starts when a policy change switches flows to plaintext. Until it reaches
    /// zero, packets still queued in the TUN device are encrypted as before.
    drain_ticks: u8,
    /// Deadline for applying pending policy changes to the firewall and routes. `None` if nothing
    /// is pending.
    enforce_at: Option<Instant>,
    health: Health,
    latest: LatestReport,
    started: Instant,
    drop_log: DropLogLimiter,
}

impl Runner {
    async fn run_event_loop(
        &mut self,
        mut unknown_spis: Option<mpsc::Receiver<UnknownSpi>>,
        mut commands: mpsc::Receiver<Command>,
        mut updates: mpsc::Receiver<ConfigUpdate>,
        mut shutdown: Shutdown,
    ) -> Result<(), NetworkError> {
        let mut clone_detector = CloneDetector::open();
        // Install the fail-close routes right away, in case another process removes the firewall
        // rules.
        self.check_network().await;
        let mut ticks: u64 = 0;
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.process_outputs().await;
            if let Some(gone) = self.enforcement.device_gone.take() {
                return Err(gone);
            }
            let due = self.member.poll_timeout().map(|(at, _)| at);
            let due = due.into_iter().chain(self.enforce_at).min();
            let unknown = unknown_spis.as_mut().map(mpsc::Receiver::recv);
            tokio::select! {
                () = shutdown.wait() => return Ok(()),
                kernel_event = self.kernel_events.next_event() => self.handle_kernel_event(kernel_event).await,
                clone_event = clone_detector.next() => {
                    clone_event.notify_member(&mut self.member);
                    self.install_data_plane();
                }
                datagram = self.ike.receive() => self.handle_datagram(&datagram),
                Some(unknown) = await_or_pending(unknown) => self.handle_unknown_spi(&unknown),
                Some(command) = commands.recv() => self.handle_command(command),
                Some(update) = updates.recv() => self.reconfigure(update),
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

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Status(reply) => {
                self.enforcement.refresh_counters();
                drop(reply.send(self.build_status_report()));
            }
            Command::Reregister {
                group_id,
                fresh,
                reply,
            } => {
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
            let due = self.enforce_at.is_some_and(|at| at <= clock::now());
            if due || self.enforcement.firewall_stale {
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
                self.event_log
                    .record_send_failure(clock::now(), transmit.remote, &error);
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
                self.ike
                    .set_source_address(from.map(|_| address), key_server);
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
        if self
            .enforcement
            .can_defer_firewall_update(&self.member.build_traffic_plan())
        {
            self.install_data_plane();
            self.enforce_at = Some(now + KERNEL_UPDATE_BATCH_DELAY);
        } else {
            self.enforce_at = Some(now);
        }
    }

    /// Applies the state machine's policy and keys to the data path, the routes and the firewall.
    async fn apply_policy_and_keys(&mut self) {
        let mut plan = self.member.build_traffic_plan();
        let rekey_groups = self.join_rekey_groups();
        let mut control_ports = self.ike.ports();
        control_ports.extend(rekey_groups.iter().map(SocketAddr::port));
        if !self.tables.install_member_addresses(&plan, control_ports) {
            // The firewall recognizes member-to-member traffic by an nftables set of member
            // addresses. That set could not be installed, so fail closed and retry later.
            plan.closed = true;
            self.enforce_at = Some(clock::now() + KERNEL_UPDATE_BATCH_DELAY);
        }
        // Choose an update order that drops no packets. To start encrypting a flow, update the data
        // path, then the routes, then the firewall. To stop encrypting it, use the reverse order.
        let loosens = self.enforcement.switches_flows_to_plaintext(&plan);
        let firewall_first = plan.closed || loosens;
        if firewall_first {
            self.enforcement
                .update_firewall(plan.clone(), &rekey_groups);
        }
        if loosens {
            self.enforcement.set_routes(&plan, &mut self.network).await;
        }
        // If flows switched to plaintext, keep encrypting for a few ticks. Some of their packets
        // may still be queued in the TUN device.
        self.drain_ticks = if loosens && !plan.closed {
            TUN_DRAIN_TICKS
        } else {
            0
        };
        self.install_data_plane();
        if !loosens {
            self.enforcement.set_routes(&plan, &mut self.network).await;
        }
        if !firewall_first {
            self.enforcement
                .update_firewall(plan.clone(), &rekey_groups);
        }
        self.tables
            .finish_policy_update(&plan, self.data_path.tun_mtu().into());
        self.block_readiness_if("keys", "no keys for group", |group| !group.has_keys());
        let waiting = "waiting until running members switch to the new keys of group";
        self.block_readiness_if(
            "activation",
            waiting,
            Membership::is_awaiting_key_activation,
        );
        // Report not ready if the member was excluded from a group. The member may still hold
        // unexpired keys, but its peers no longer use them.
        self.block_readiness_if("membership", "excluded from group", Membership::is_excluded);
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
            .filter(|group| affected(group))
            .map(|group| group.group_id().to_string())
            .collect();
        if affected.is_empty() {
            self.health.unblock_readiness(blocker);
        } else {
            self.health
                .block_readiness(blocker, format!("{reason} {}", affected.join(", ")));
        }
    }

    /// Joins the multicast rekey groups and returns their addresses.
    fn join_rekey_groups(&mut self) -> Vec<SocketAddr> {
        let memberships = self.member.memberships().iter();
        let desired = memberships.filter_map(|membership| {
            let group = self.config.group(membership.group_id());
            let sources = group.map(|group| group.rekey_sources.clone());
            Some((
                membership.rekey_multicast_address()?,
                sources.unwrap_or_default(),
            ))
        });
        let groups = RekeyMulticastGroup::merge(desired);
        self.ike
            .set_rekey_multicast_groups(&groups, &self.enforcement.interfaces);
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
    async fn shutdown(mut self, remove_firewall: bool) -> Result<(), RunError> {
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
        if remove_firewall {
            self.network.remove_routing().await?;
        } else {
            self.network.restore_rp_filters().await;
        }
        self.data_path.shutdown();
        if remove_firewall {
            network_policies::remove_rules(&self.config.name)?;
            Firewall::remove(&self.config.name)?;
            tables::remove_nftables_tables(&self.config.name)?;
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
