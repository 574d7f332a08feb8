//! The running member: one task that owns the state machine and moves its inputs and outputs.
//!
//! Order at start: firewall rules first, then files, sockets, fewer privileges, device, registration. A failure at any point
//! leaves the firewall rules active.

mod drops;
mod enforcement;
mod handover;
mod journal;
mod looking;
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

use crate::clone::Signs;
use crate::config::Config;
use crate::control::Command;
use crate::datapath::{Handle, UnknownSpi};
use crate::guard::Guard;
use crate::ike::{Arrival, IkeSockets, RekeyGroup};
use crate::metrics::LatestReport;
use crate::network::{Network, NetworkError};
use crate::tables::{self, Tables};
use crate::{network_policies, or_never};
use drops::Drops;
use enforcement::Enforcement;
use journal::Journal;
use looking::{KernelNews, TICK};

pub use handover::{Handover, Inheritance};
pub(crate) use start::close_with;
pub use start::{RunError, close, close_despite, run};

/// Ticks for which the packet path encrypts what is left in it when flows go unencrypted from now on: one whole tick.
const TICKS_TO_LEAVE: u8 = 2;

/// How long changes are gathered for the kernel while everything is held back, as at the start of a member of many groups:
/// each change concerns the rules of all of them.
const GATHERED: Duration = Duration::from_secs(1);

/// How long leaving the group may take at the end.
const LEAVE_LIMIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct RunOptions {
    /// Remove the firewall rules at an orderly end.
    pub remove_guard: bool,
    /// See [`GroupMember::open_until`].
    pub open_until: Option<Instant>,
    /// What the process before this one shares, which still carries the packets.
    pub inheritance: Option<Inheritance>,
    /// Where the process after this one is found at the end, if that is the reason for it.
    pub successor: Option<oneshot::Receiver<UnixStream>>,
}

/// A configuration for a member that runs, with its files read.
pub struct Update {
    pub config: Config,
    /// What it says about each group.
    pub settings: Vec<GroupSettings>,
    /// Numbers of the groups that were made again since the configuration before.
    pub made_anew: Vec<u32>,
}

/// What connects a running member with whoever configures it.
pub struct Inputs {
    /// Where configurations come from.
    pub updates: mpsc::Receiver<Update>,
    /// Where the member's state goes.
    pub latest: LatestReport,
    /// The operator's address, whose responses must pass the firewall rules. Only a pod has one.
    pub operator: Option<watch::Receiver<Option<SocketAddr>>>,
    /// The tables that the operator's feed changes.
    pub tables: Tables,
}

/// Everything a running member has.
struct Runner {
    config: Config,
    member: GroupMember,
    ike: IkeSockets,
    network: Network,
    enforcement: Enforcement,
    tables: Tables,
    /// Whether the kernel's NetworkPolicies differ from the configuration.
    policies_outdated: bool,
    news: KernelNews,
    operator: Option<watch::Receiver<Option<SocketAddr>>>,
    data_path: Handle,
    journal: Journal,
    /// Protected interfaces that carry no multicast.
    without_multicast: Vec<String>,
    /// How long packets that were on their way into the packet path when it was left are still encrypted, in ticks.
    ticks_to_leave: u8,
    /// When the kernel is to follow what the state machine changed; `None` when it has.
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
        // What is closed is led into the device before anybody could take the firewall rules away.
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
                // The administrator may have gone; the request is carried out all the same.
                let _ = answer.send(count);
            }
        }
    }

    /// Carries out everything the state machine wants, until it wants nothing more.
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

    /// Says whether the state machine may want more.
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

    /// Says when the kernel is to follow a change. New keys do not wait for it: others may use them already.
    fn follow_change(&mut self) {
        let now = clock::now();
        if self.enforcement.holds_back(&self.member.traffic_plan()) {
            self.install_data_plane();
            self.enforce_at.get_or_insert(now + GATHERED);
        } else {
            self.enforce_at = Some(now);
        }
    }

    /// Brings packet path and kernel in line with the state machine.
    async fn enforce(&mut self) {
        let mut plan = self.member.traffic_plan();
        let rekey_groups = self.join_rekey_groups();
        let mut control_ports = self.ike.ports();
        control_ports.extend(rekey_groups.iter().map(SocketAddr::port));
        if !self.tables.prepare(&plan, control_ports) {
            // Without its roster, a rule between members would match nothing.
            plan.closed = true;
            self.enforce_at = Some(clock::now() + GATHERED);
        }
        // What is to be encrypted from now on is led to the packet path once that can do it, and unencrypted packets are
        // stopped last; what may go unencrypted from now on is let pass first, and leaves the packet path last. So no packet
        // meets a part that does not want it any more, or not yet.
        let loosens = self.enforcement.loosens(&plan);
        let guard_first = plan.closed || loosens;
        if guard_first {
            self.enforcement.set_guard(plan.clone(), &rekey_groups);
        }
        if loosens {
            self.enforcement.set_routes(&plan, &mut self.network).await;
        }
        // What was led into the device before the routes changed is still encrypted for a moment.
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
        // Its keys may receive to their end, but nobody sends with them any more.
        self.judge_groups("membership", "excluded from group", Membership::is_excluded);
    }

    /// Is not ready while something is `wrong` with any group.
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

    /// Joins the multicast addresses on which rekeys arrive, and answers them.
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

    /// Gives the packet path what the state machine wants.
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

    /// Leaves the groups and takes down everything but the firewall rules.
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
        // The socket file is ours; a dead one would only be replaced at the next start.
        let _ = std::fs::remove_file(self.config.control_socket());
        Ok(())
    }
}

async fn sleep_until(at: Option<Instant>) {
    or_never(at.map(|at| tokio::time::sleep_until(at.into()))).await;
}
