//! The member's event loop: one task that owns the state machine and performs its I/O.
//!
//! At startup the member installs the firewall rules, reads its files, opens sockets, drops
//! privileges, creates the TUN device and registers, in that order. A failure at any step leaves
//! the firewall rules active.

mod drops;
mod enforcement;
mod event_log;
mod handover;
mod monitoring;
mod reconfiguring;
mod reporting;
mod start;

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use gm_core::data_plane::Direction;
use gm_core::member::{GroupMember, GroupSettings, Membership};
use runtime::health::Health;
use runtime::shutdown::Shutdown;
use runtime::{clock, entropy};
use tokio::sync::{mpsc, oneshot, watch};

use crate::clone_detection::Signs;
use crate::config::Config;
use crate::control::Command;
use crate::datapath::{Handle, UnknownSpi};
use crate::firewall::Guard;
use crate::ike::{Arrival, IkeSockets, RekeyGroup};
use crate::metrics::LatestReport;
use crate::network::{Network, NetworkError};
use crate::tables::{self, Tables};
use crate::{network_policies, or_never};
use drops::Drops;
use enforcement::Enforcement;
use event_log::Journal;
use monitoring::{KernelNews, TICK};

pub use handover::{Handover, Inheritance};
pub(crate) use start::close_with;
pub use start::{RunError, close, close_despite, run};

/// Number of ticks for which the data path keeps encrypting queued packets after their flows switch
/// to plaintext. Two ticks guarantee one full tick interval.
const TICKS_TO_LEAVE: u8 = 2;

/// How long kernel updates are batched while the firewall blocks all traffic, such as when a member
/// of many groups starts. Each update rewrites the rules of all groups.
const GATHERED: Duration = Duration::from_secs(1);

/// Timeout for leaving the groups at shutdown.
const LEAVE_LIMIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct RunOptions {
    /// Whether to remove the firewall rules on a clean shutdown.
    pub remove_guard: bool,
    /// See [`GroupMember::open_until`].
    pub open_until: Option<Instant>,
    /// State received from the previous process, which is still handling packets.
    pub inheritance: Option<Inheritance>,
    /// Channel that yields the successor's connection if the shutdown is for a handover.
    pub successor: Option<oneshot::Receiver<UnixStream>>,
}

/// A new configuration for a running member, with its credentials loaded.
pub struct Update {
    pub config: Config,
    /// Settings and credentials for each group.
    pub settings: Vec<GroupSettings>,
    /// IDs of the groups that were deleted and recreated since the previous configuration.
    pub made_anew: Vec<u32>,
}

/// Channels and shared state that connect a running member to its configuration source.
pub struct Inputs {
    /// Receiver for configuration updates.
    pub updates: mpsc::Receiver<Update>,
    /// Shared slot in which the runner publishes its status report.
    pub latest: LatestReport,
    /// The operator's address, from which the firewall must accept responses. `None` outside pods.
    pub operator: Option<watch::Receiver<Option<SocketAddr>>>,
    /// The roster and Service tables, which the operator's feed updates.
    pub tables: Tables,
}

/// State of a running member.
struct Runner {
    config: Config,
    member: GroupMember,
    ike: IkeSockets,
    network: Network,
    enforcement: Enforcement,
    tables: Tables,
    /// Whether the installed NetworkPolicy rules differ from the configuration.
    policies_outdated: bool,
    news: KernelNews,
    operator: Option<watch::Receiver<Option<SocketAddr>>>,
    data_path: Handle,
    journal: Journal,
    /// Protected interfaces that do not support multicast.
    without_multicast: Vec<String>,
    /// Remaining ticks for which queued packets are still encrypted after their flows switched to
    /// plaintext.
    ticks_to_leave: u8,
    /// Time at which pending state machine changes are applied to the kernel. `None` if nothing is
    /// pending.
    enforce_at: Option<Instant>,
    health: Health,
    latest: LatestReport,
    started: Instant,
    drops: Drops,
}

impl Runner {
    async fn serve(
        &mut self,
        mut unknown_spis: Option<mpsc::Receiver<UnknownSpi>>,
        mut commands: mpsc::Receiver<Command>,
        mut updates: mpsc::Receiver<Update>,
        mut shutdown: Shutdown,
    ) -> Result<(), NetworkError> {
        let mut signs = Signs::open();
        // Install the fail-close routes right away, in case another process removes the firewall
        // rules.
        self.look_at_network().await;
        let mut ticks: u64 = 0;
        let mut ticker = tokio::time::interval(TICK);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            self.move_outputs().await;
            if let Some(gone) = self.enforcement.device_gone.take() {
                return Err(gone);
            }
            let due = self.member.poll_timeout().map(|(at, _)| at);
            let due = due.into_iter().chain(self.enforce_at).min();
            let unknown = unknown_spis.as_mut().map(mpsc::Receiver::recv);
            tokio::select! {
                () = shutdown.wait() => return Ok(()),
                news = self.news.next() => self.handle_news(news).await,
                sign = signs.next() => {
                    sign.tell(&mut self.member);
                    self.install_data_plane();
                }
                arrival = self.ike.receive() => self.handle_arrival(&arrival),
                Some(unknown) = or_never(unknown) => self.handle_unknown_spi(&unknown),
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

    fn handle_arrival(&mut self, arrival: &Arrival) {
        self.member.handle_datagram(
            clock::now(),
            clock::since_epoch().as_secs(),
            arrival.local,
            arrival.remote,
            &arrival.payload,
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
            Command::Status(answer) => {
                self.enforcement.count();
                drop(answer.send(self.report()));
            }
            Command::Reregister {
                group_id,
                fresh,
                answer,
            } => {
                let now = clock::now();
                let mut count = 0;
                for membership in self.member.memberships_mut() {
                    if group_id.is_none_or(|group| group == membership.group_id()) {
                        membership.register_again(now, fresh);
                        count += 1;
                    }
                }
                // Ignore a disconnected client. The re-registration proceeds regardless.
                let _ = answer.send(count);
            }
        }
    }

    /// Processes the state machine's outputs until none are left.
    async fn move_outputs(&mut self) {
        loop {
            self.move_events().await;
            if self.member.take_changed() {
                self.follow_change();
            }
            let due = self.enforce_at.is_some_and(|at| at <= clock::now());
            if due || self.enforcement.stale {
                self.enforce_at = None;
                self.enforce().await;
            }
            if !self.move_datagrams().await {
                return;
            }
        }
    }

    async fn move_events(&mut self) {
        while let Some((index, key_server)) = self.member.poll_connect() {
            self.connect(index, key_server).await;
        }
        while let Some(event) = self.member.poll_event() {
            self.journal.record(clock::now(), &event);
        }
    }

    /// Sends all pending datagrams. Returns whether the state machine may have more output.
    async fn move_datagrams(&mut self) -> bool {
        let mut sent = false;
        while let Some(transmit) = self.member.poll_transmit() {
            sent = true;
            if let Err(error) = self.ike.send(&transmit).await {
                self.journal
                    .send_failed(clock::now(), transmit.remote, &error);
            }
        }
        sent || self.member.poll_connect().is_some()
    }

    async fn connect(&mut self, index: usize, key_server: SocketAddr) {
        let from = self.config.local_interface.as_deref();
        let source = self.network.source_towards(key_server.ip(), from).await;
        let local_port = self.ike.local_port(key_server);
        let now = clock::now();
        let Some(membership) = self.member.memberships_mut().get_mut(index) else {
            return;
        };
        match source {
            Ok(address) => {
                self.ike.speak_from(from.map(|_| address), key_server);
                let local = SocketAddr::new(address, local_port);
                membership.handle_connect(now, local, key_server, &mut entropy::fill);
            }
            Err(error) => {
                let cause = error.to_string();
                membership.handle_unreachable(now, key_server, &cause, &mut entropy::fill);
            }
        }
    }

    /// Schedules a kernel update for a state change. New keys are installed without delay, because
    /// other members may already use them.
    fn follow_change(&mut self) {
        let now = clock::now();
        if self.enforcement.holds_back(&self.member.traffic_plan()) {
            self.install_data_plane();
            self.enforce_at.get_or_insert(now + GATHERED);
        } else {
            self.enforce_at = Some(now);
        }
    }

    /// Applies the state machine's policy and keys to the data path, the routes and the firewall.
    async fn enforce(&mut self) {
        let mut plan = self.member.traffic_plan();
        let rekey_groups = self.join_rekey_groups();
        let mut control_ports = self.ike.ports();
        control_ports.extend(rekey_groups.iter().map(SocketAddr::port));
        if !self.tables.prepare(&plan, control_ports) {
            // Fail closed and retry: without its roster, a member-to-member rule would match
            // nothing.
            plan.closed = true;
            self.enforce_at = Some(clock::now() + GATHERED);
        }
        // Order the updates so that no packet is dropped in between. To start encrypting a flow,
        // update the data path, then the routes, then the firewall. To switch a flow to plaintext,
        // use the reverse order.
        let loosens = self.enforcement.loosens(&plan);
        let guard_first = plan.closed || loosens;
        if guard_first {
            self.enforcement.set_guard(plan.clone(), &rekey_groups);
        }
        if loosens {
            self.enforcement.set_routes(&plan, &mut self.network).await;
        }
        // Briefly keep encrypting packets that entered the TUN device before the routes changed.
        self.ticks_to_leave = if loosens && !plan.closed {
            TICKS_TO_LEAVE
        } else {
            0
        };
        self.install_data_plane();
        if !loosens {
            self.enforcement.set_routes(&plan, &mut self.network).await;
        }
        if !guard_first {
            self.enforcement.set_guard(plan.clone(), &rekey_groups);
        }
        self.tables.finish(&plan, self.data_path.tun_mtu().into());
        self.judge_groups("keys", "no keys for group", |group| !group.has_keys());
        let waiting = "waiting until running members switch to the new keys of group";
        self.judge_groups("activation", waiting, Membership::awaits_activation);
        // An excluded member is not ready. Its keys stay valid for receiving until they expire, but
        // no member sends with them.
        self.judge_groups("membership", "excluded from group", Membership::is_excluded);
    }

    /// Sets the readiness blocker `blocker` if any group matches the predicate, and clears it
    /// otherwise.
    fn judge_groups(&self, what: &'static str, words: &str, wrong: impl Fn(&Membership) -> bool) {
        let groups = self.member.memberships().iter();
        let wrong: Vec<String> = groups
            .filter(|group| wrong(group))
            .map(|group| group.group_id().to_string())
            .collect();
        if wrong.is_empty() {
            self.health.unblock(what);
        } else {
            self.health
                .block(what, format!("{words} {}", wrong.join(", ")));
        }
    }

    /// Joins the multicast rekey groups and returns their addresses.
    fn join_rekey_groups(&mut self) -> Vec<SocketAddr> {
        let memberships = self.member.memberships().iter();
        let wanted = memberships.filter_map(|membership| {
            let group = self.config.group(membership.group_id());
            let sources = group.map(|group| group.rekey_sources.clone());
            Some((membership.rekey_group()?, sources.unwrap_or_default()))
        });
        let groups = RekeyGroup::collect(wanted);
        self.ike
            .set_rekey_groups(&groups, &self.enforcement.interfaces);
        groups.iter().map(|group| group.address).collect()
    }

    /// Installs the state machine's current SAs and policy in the data path.
    fn install_data_plane(&self) {
        let mut data_plane = self.member.data_plane();
        if self.ticks_to_leave > 0 {
            for group in &mut data_plane.groups {
                group.direction = Direction::Both;
            }
        }
        match self.data_path.install(data_plane) {
            Ok(()) => self.health.unblock("data path"),
            Err(error) => {
                tracing::error!(%error, "the data path rejected the new keys");
                let reason = format!("the data path rejected the new keys: {error}");
                self.health.block("data path", reason);
            }
        }
        runtime::memory::erase_stack();
    }

    /// Leaves the groups and stops the data path. Keeps the firewall rules unless `remove_firewall`
    /// is set.
    async fn end(mut self, remove_guard: bool) -> Result<(), RunError> {
        let now = clock::now();
        let mut leaving = false;
        for membership in self.member.memberships_mut() {
            leaving |= membership.leave(now, &mut entropy::fill);
        }
        if leaving {
            let deadline = tokio::time::Instant::now() + LEAVE_LIMIT;
            self.move_outputs().await;
            while let Ok(arrival) = tokio::time::timeout_at(deadline, self.ike.receive()).await {
                self.handle_arrival(&arrival);
                if let Some(event) = self.member.poll_event() {
                    self.journal.record(clock::now(), &event);
                    break;
                }
            }
        }
        if remove_guard {
            self.network.remove().await?;
        } else {
            self.network.leave().await;
        }
        self.data_path.shutdown();
        if remove_guard {
            network_policies::remove(&self.config.name)?;
            Guard::remove(&self.config.name)?;
            tables::remove(&self.config.name)?;
        } else {
            tracing::info!("the firewall rules stay active; `gm-sidecar cleanup` removes them");
        }
        // Ignore failure: the next start replaces a stale socket file.
        let _ = std::fs::remove_file(self.config.control_socket());
        Ok(())
    }
}

async fn sleep_until(at: Option<Instant>) {
    or_never(at.map(|at| tokio::time::sleep_until(at.into()))).await;
}
