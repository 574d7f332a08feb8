//! Does the I/O for [`MemberFeed`], which turns the feed into desired kernel state.
//!
//! Whatever can block runs on another thread, and never while the state is locked.

mod connections;
mod journal;
mod monitor;
mod multicast;
mod pair_keys;
mod probes;
mod roster_reader;
mod silent_endpoints;
mod stuck_attempts;
#[cfg(test)]
mod tests;
mod traffic;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use crds::announcements::AnnouncementStep;
use crds::feed::{FeedState, Response, SubscriptionSettings};
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::drop_reason::DropCounters;
use gm_core::heard_peers::HeardPeers;
use gm_core::member::TrafficPlan;
use gm_feed::{Action, Flush, Inherited, MemberFeed, PodInfo};
use gm_firewall::roster_sets::RosterSets;
use gm_firewall::{Elements, PodRules};
use runtime::health::Health;
use runtime::{clock, lock};
use tokio::sync::{Notify, OwnedMutexGuard};

use crate::config::Config;
use crate::datapath::{Handle, PeerHandle, TunWriter};
use crate::kernel::{Kernel, open_connections};
use crate::{await_or_pending, run_blocking};
pub use journal::Journal;
use roster_reader::RosterReader;

/// Name of the readiness check that fails until the other members know this pod's address.
const ROSTER_READINESS_CHECK: &str = "roster";

/// A member's view of the feeds of its groups. The event loop and the subscriptions share it.
#[derive(Clone, Default)]
pub struct Feed(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Notify,
    running: OnceLock<Running>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The right to work on open connections, which one flush or tick has at a time.
type Turn = Arc<OwnedMutexGuard<()>>;

#[derive(Default)]
struct State {
    feed: MemberFeed,
    /// What the kernel last got.
    rules: PodRules,
    elements: Elements,
    /// MTU of the TUN device. The probes of a migration have this size, including the IP header.
    mtu: usize,
    has_probe_socket: bool,
    traffic: traffic::Traffic,
    multicast: multicast::Multicast,
    /// The step that the data path last got, and whether it can send announcements.
    announcements: (Option<AnnouncementStep>, bool),
}

struct Running {
    kernel: Kernel,
    health: Health,
    tun: TunWriter,
    peers: PeerHandle,
    roster: Mutex<RosterReader>,
    drops: Arc<DropCounters>,
    heard: Arc<HeardPeers>,
}

impl Feed {
    /// `uid_on_node` is the pod's UID if the node agent runs the member.
    pub(crate) fn new(pod: PodInfo, uid_on_node: Option<String>) -> Self {
        let feed = Self::default();
        feed.update(|state| {
            state.feed = MemberFeed::new(pod);
            state.rules.uid_on_node = uid_on_node;
        });
        feed
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    fn running(&self) -> io::Result<&Running> {
        Ok(self.0.running.get().ok_or(io::ErrorKind::NotFound)?)
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&MemberFeed) -> T) -> T {
        read(&self.lock_state().feed)
    }

    /// Applies `change`, passes the result to the kernel, and wakes the waiting tasks.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = self.update_quietly(change);
        self.0.changed.notify_waiters();
        result
    }

    /// For the steps of a flush, which would otherwise cause another.
    fn update_quietly<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock_state();
        let result = change(&mut state);
        if let Some(running) = self.0.running.get() {
            state.publish(running);
        }
        result
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn(&MemberFeed) -> bool) {
        self.wait_for_state(|state| condition(&state.feed)).await;
    }

    async fn wait_for_state(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.0.changed.notified();
            if condition(&self.lock_state()) {
                return;
            }
            changed.await;
        }
    }

    pub(crate) fn set_settings(&self, settings: Option<SubscriptionSettings>) {
        self.update(|state| {
            if let Some(settings) = &settings {
                state.rules.set_settings(settings);
            }
            state.feed.set_settings(settings, clock::now());
        });
    }

    /// See [`MemberFeed::set_links_with_keys`].
    pub(crate) fn set_links_with_keys(&self, group_ids: BTreeSet<u32>) {
        self.lock_state().feed.set_links_with_keys(group_ids);
    }

    /// Returns the step of announcements that both the data path and the kernel have taken.
    pub(crate) fn announcement_step(&self) -> Option<AnnouncementStep> {
        let (step, can_send) = self.lock_state().announcements;
        let status = self.running().ok()?.kernel.status();
        let applied = status.applied.as_ref()?.rules.pod.announcements.as_ref()?;
        step.min(Some(applied.step)).filter(|_| can_send)
    }

    /// See [`MemberFeed::set_network_policies`]. Returns whether the kernel's rules change at once.
    pub(crate) fn set_network_policies(&self, policies: Option<NetworkPolicies>) -> bool {
        self.update(|state| {
            state.feed.set_network_policies(policies, clock::now());
            let desired = state.feed.desired_state();
            desired.is_some_and(|desired| desired.network_policies != state.rules.network_policies)
        })
    }

    /// Returns whether the kernel has rules for the pod's NetworkPolicies.
    pub(crate) fn applies_network_policies(&self) -> bool {
        self.running().is_ok_and(|running| {
            let status = running.kernel.status();
            let applied = status.applied.as_ref();
            applied.is_some_and(|applied| applied.rules.pod.network_policies.is_some())
        })
    }

    /// See [`MemberFeed::handle_response`].
    pub(crate) fn handle_response(&self, group_id: u32, response: Response) -> bool {
        self.update(|state| state.feed.handle_response(group_id, response, clock::now()))
    }

    /// Waits until the changes so far apply to new and open connections. Returns immediately if the
    /// member has not started.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        self.flush_in_turn(&self.take_turn().await).await
    }

    async fn take_turn(&self) -> Turn {
        Arc::new(Arc::clone(&self.0.turn).lock_owned().await)
    }

    async fn flush_in_turn(&self, turn: &Turn) -> io::Result<()> {
        let mut flush = Flush::default();
        while let Some(action) = self.update_quietly(|state| state.feed.next_action(&mut flush)) {
            match action {
                Action::AwaitKernel if self.running()?.kernel.reconciled().await => {}
                Action::AwaitKernel => {
                    return Err(io::Error::other("cannot update the nftables tables"));
                }
                Action::ListConnections(vacated) => {
                    self.block(turn, move |feed| feed.reset_connections(&vacated)).await
                }
                Action::ForgetFlows(reused) => {
                    self.block(turn, move |feed| feed.running()?.forget_flows(&reused)).await?
                }
                Action::FindConnections(frontends) => {
                    self.block(turn, move |feed| feed.find_connections(&frontends)).await
                }
                Action::AdoptConnections => self.block(turn, Self::adopt_connections).await,
                Action::SendKeepalives => self.block(turn, Self::send_keepalives).await,
                Action::Report => self.block(turn, |feed| feed.update_report(true)).await,
            }
        }
        Ok(())
    }

    /// Runs `work` on another thread. It keeps the turn, even if the caller is cancelled.
    async fn block<T: Send + 'static>(
        &self,
        turn: &Turn,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let feed = self.clone();
        let turn = Arc::clone(turn);
        run_blocking(move || {
            let _turn = turn;
            work(&feed)
        })
        .await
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
        let mut roster = RosterReader::new(&config.name);
        let inherited = roster.read_protected_addresses().ok().map(|protected| Inherited {
            protected,
            resets: open_connections::list_on_wire()
                .and_then(|open| roster.read_resets(open.into_keys()))
                .unwrap_or_default(),
        });
        self.0.running.get_or_init(|| Running {
            kernel,
            health,
            tun: data_path.tun_writer(),
            peers: data_path.peer_handle(),
            roster: Mutex::new(roster),
            drops: data_path.drop_counters(),
            heard: data_path.heard_peers(),
        });
        self.update(|state| {
            state.rules.inherited_roster = inherited.is_some();
            state.feed.start(FeedState::from(&config.services), inherited, clock::now());
        });
    }

    pub(crate) fn load_configured_services(&self, config: &Config) {
        self.update(|state| {
            state.feed.set_configured_services(FeedState::from(&config.services), clock::now())
        });
    }

    /// See [`MemberFeed::prepare_policy`].
    pub(crate) fn prepare_policy(&self, plan: &TrafficPlan) -> bool {
        self.update(|state| state.feed.prepare_policy(plan, clock::now()))
    }

    /// See [`MemberFeed::finish_policy`].
    pub(crate) fn finish_policy(&self, plan: &TrafficPlan, tun_mtu: usize) {
        self.update(|state| {
            state.mtu = tun_mtu;
            state.feed.finish_policy(plan, clock::now());
        });
    }

    /// Expires former members, sends hellos and reports when the pod may start. Never returns.
    pub(crate) async fn run_timers(self) {
        let is_admitted = || self.read(|feed| feed.first_awaited_group().is_none());
        loop {
            let changed = self.0.changed.notified();
            let was_admitted = is_admitted();
            // If this fails, another readiness check does too.
            let _ = self.flush().await;
            if let Ok(running) = self.running()
                && was_admitted
                && is_admitted()
            {
                running.health.unblock_readiness(ROSTER_READINESS_CHECK);
            }
            let due = self.read(MemberFeed::next_timeout);
            if due.is_some_and(|at| at <= clock::now()) {
                probes::send_address_announcements(
                    &self.update(|state| state.feed.handle_timeout(clock::now())),
                );
            }
            tokio::select! {
                () = changed => {}
                () = await_or_pending(due.map(|at| tokio::time::sleep_until(at.into()))) => {}
            }
        }
    }
}

impl State {
    fn publish(&mut self, running: &Running) {
        let Some(desired) = self.feed.desired_state() else {
            return;
        };
        if let Some(id) = self.feed.first_awaited_group() {
            let reason = format!("waiting for the operator's updates for group {id}");
            running.health.block_readiness(ROSTER_READINESS_CHECK, reason);
        }
        let step = self.rules.announcements.as_ref().map(|settings| settings.step);
        if step != self.announcements.0 {
            let firewall = &running.kernel.desired_rules().firewall;
            let result = running.peers.set_announcement_step(step, firewall);
            if let Err(error) = &result {
                runtime::log_event!(&crate::messages::CANNOT_ANNOUNCE, %error);
            }
            self.announcements = (step, result.is_ok());
        }
        // An address loses its former owner's key before the kernel sees the new one.
        running.peers.store(self.feed.keys.table());
        self.follow_roster_receivers(running);
        for connection in desired.resets.difference(&self.elements.resets) {
            tracing::info!(source = %connection.source, destination = %connection.destination, "resetting a connection that cannot be encrypted");
        }
        self.rules.follow(desired, &mut self.elements);
        running.kernel.set_pod(&self.rules, &self.elements);
    }
}
