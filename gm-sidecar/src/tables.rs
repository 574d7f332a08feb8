//! The kernel's tables for the roster and for Services. They follow the operator's feed, or a configuration that lists Services.

mod connections;
mod roster;
mod services;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use crds::feed::{Items, Response, Settings};
use gm_core::feed::{Changes, HELLO_PORT, Replica};
use gm_core::member::TrafficPlan;
use runtime::health::Health;
use runtime::{clock, lock};
use tokio::sync::Notify;

use crate::config::Config;
use crate::guard::{GuardError, TableFamily, has_table, remove_table};
use crate::netfilter::elements::{Batch, Writer};
use crate::or_never;
use services::ServiceTable;

/// The readiness blocker for tables that could not be written.
const TABLES: &str = "services";
/// The readiness blocker for a pod that other members may not know yet.
const ROSTER: &str = "roster";

/// Removes the tables of `member`, if there are any.
pub(crate) fn remove(member: &str) -> Result<(), GuardError> {
    remove_table(TableFamily::Inet, &services::name(member))?;
    remove_table(TableFamily::Inet, &roster::name(member))
}

/// The tables of one member. The runner and the subscriptions to the feed share them.
#[derive(Clone, Default)]
pub struct Tables {
    state: Arc<Mutex<State>>,
    /// Signals every change that [`Self::wait`] or [`Self::run_timers`] may be waiting for.
    changed: Arc<Notify>,
}

#[derive(Default)]
struct State {
    seed: String,
    /// `None` if the member has no feed.
    settings: Option<Settings>,
    replicas: BTreeMap<u32, Replica>,
    /// The Services of the configuration.
    configured: Items,
    /// The groups that have a rule between members.
    active: BTreeSet<u32>,
    /// Whether hellos would be encrypted.
    can_send: bool,
    /// `None` until the member starts. Before that, another process may own the tables.
    kernel: Option<Kernel>,
}

struct Kernel {
    health: Health,
    device: String,
    mark: u32,
    writer: Writer,
    services: ServiceTable,
    roster_table: String,
    /// The chains of the roster's table. `None` if there is no table, or if it comes from an earlier process.
    chains: Option<String>,
    /// Whether the roster's table is up to date.
    roster_is_current: bool,
}

impl Tables {
    /// `seed` distinguishes this pod from others, so that session affinity spreads the clients over the endpoints.
    pub(crate) fn new(seed: String) -> Self {
        let tables = Self::default();
        tables.state().seed = seed;
        tables
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Changes the state and writes the `Changes` that result to the kernel.
    fn modify(&self, change: impl FnOnce(&mut State) -> Changes) -> Result<(), GuardError> {
        let mut state = self.state();
        let changes = change(&mut state);
        self.changed.notify_waiters();
        state.write(&changes)
    }

    async fn wait(&self, condition: impl Fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.state()) {
                return;
            }
            changed.await;
        }
    }

    /// Sets the groups whose feeds the member follows.
    pub(crate) fn follow(&self, settings: Option<Settings>) {
        if self.state().settings == settings {
            return;
        }
        // `verify` retries after an error.
        let _ = self.modify(|state| {
            for group in settings.iter().flat_map(|it| &it.groups) {
                state.replicas.entry(group.group_id).or_default();
            }
            state.settings = settings;
            state.remove_unused();
            Changes::everything()
        });
    }

    /// Waits until every group has sent a snapshot.
    pub(crate) async fn synchronized(&self) {
        self.wait(|state| state.unsynchronized().is_none()).await;
    }

    /// Waits until the member has started and the kernel follows the feed.
    pub(crate) async fn started(&self) {
        self.wait(|state| state.kernel.is_some()).await;
    }

    /// Applies a message of the feed of a group. Returns whether it must be acknowledged.
    pub(crate) fn handle(&self, group_id: u32, response: Response) -> Result<bool, GuardError> {
        let mut needs_ack = false;
        self.modify(|state| {
            let replica = state.replicas.get_mut(&group_id);
            let changes = replica.and_then(|it| it.handle(response, clock::now()));
            needs_ack = changes.is_some();
            if state.settings.is_some() && state.unsynchronized().is_none() {
                state.configured = Items::default();
            }
            changes.unwrap_or_default()
        })?;
        Ok(needs_ack)
    }

    /// Returns whether all members of a group have confirmed that they know this pod.
    pub(crate) fn is_confirmed(&self, group_id: u32) -> bool {
        let state = self.state();
        state
            .replicas
            .get(&group_id)
            .is_some_and(Replica::is_confirmed)
    }

    /// Takes over the kernel's tables.
    pub(crate) fn start(&self, config: &Config, health: Health) -> Result<(), GuardError> {
        let (roster_table, mark) = (roster::name(&config.name), config.network.mark);
        self.modify(|state| {
            // The rules of the previous process use its table until there is a plan.
            if has_table(TableFamily::Inet, &roster_table) {
                state.active = state.replicas.keys().copied().collect();
            }
            state.configured = Items::from(&config.services);
            state.kernel = Some(Kernel {
                health,
                device: config.tun_device.clone(),
                mark,
                writer: Writer::default(),
                services: ServiceTable::new(&config.name, mark, state.seed.clone()),
                roster_table,
                chains: None,
                roster_is_current: false,
            });
            Changes::everything()
        })
    }

    /// Takes over the Services of a new configuration, unless they come from the feed.
    pub(crate) fn configure(&self, config: &Config) {
        if self.state().settings.is_none() {
            // `verify` retries after an error.
            let _ = self.modify(|state| {
                state.configured = Items::from(&config.services);
                Changes::everything()
            });
        }
    }

    /// Installs the rosters that `plan` needs. Returns `false` if that is not possible: the member must then stay closed.
    pub(crate) fn prepare(&self, plan: &TrafficPlan) -> bool {
        let groups: BTreeSet<u32> = plan.roster_groups().collect();
        if groups.is_empty() {
            return true;
        }
        let _ = self.modify(|state| {
            let is_new = !groups.is_subset(&state.active);
            state.active.extend(&groups);
            if let Some(kernel) = &mut state.kernel {
                let chains = Some(roster::chains(plan, &kernel.device, kernel.mark));
                kernel.roster_is_current &= !is_new && kernel.chains == chains;
                kernel.chains = chains;
            }
            Changes::default()
        });
        let state = self.state();
        let has_snapshot = |id| {
            state
                .replicas
                .get(id)
                .is_some_and(|it| it.items().is_some())
        };
        groups.iter().all(has_snapshot)
            && state.kernel.as_ref().is_some_and(|it| it.roster_is_current)
    }

    /// Removes the rosters that `plan` does not need, after it has taken effect.
    pub(crate) fn finish(&self, plan: &TrafficPlan) {
        let groups: BTreeSet<u32> = plan.roster_groups().collect();
        // `verify` retries after an error.
        let _ = self.modify(|state| {
            state.can_send = !plan.closed;
            if state.active == groups {
                return Changes::default();
            }
            state.active = groups;
            state.remove_unused();
            Changes::everything()
        });
    }

    /// Restores the tables if another program has removed them, or if a change has failed.
    pub(crate) fn verify(&self) {
        let _ = self.modify(|state| {
            if let Some(kernel) = &mut state.kernel {
                kernel.services.verify();
                kernel.roster_is_current &=
                    state.active.is_empty() || has_table(TableFamily::Inet, &kernel.roster_table);
            }
            Changes::default()
        });
    }

    /// Sends hellos and expires addresses when they are due.
    pub(crate) async fn run_timers(self) {
        loop {
            let changed = self.changed.notified();
            let due = self.state().next_timeout();
            tokio::select! {
                () = changed => {}
                () = or_never(due.map(|at| tokio::time::sleep_until(at.into()))) => {
                    let _ = self.modify(|state| state.handle_timeout(clock::now()));
                }
            }
        }
    }
}

impl State {
    fn follows(&self, group_id: u32) -> bool {
        let mut groups = self.settings.iter().flat_map(|it| &it.groups);
        groups.any(|it| it.group_id == group_id)
    }

    /// Forgets groups that the pod has left. A roster stays for as long as a rule uses it.
    fn remove_unused(&mut self) {
        let mut replicas = std::mem::take(&mut self.replicas);
        replicas.retain(|id, _| self.follows(*id) || self.active.contains(id));
        self.replicas = replicas;
    }

    /// Returns a group that has not sent a snapshot yet.
    fn unsynchronized(&self) -> Option<u32> {
        let mut replicas = self.replicas.iter();
        replicas.find_map(|(id, it)| it.items().is_none().then_some(*id))
    }

    fn next_timeout(&self) -> Option<Instant> {
        let timeouts = self.replicas.iter().flat_map(|(id, replica)| {
            let sends = self.can_send && self.active.contains(id);
            [
                replica.next_expiry(),
                replica.next_hello().filter(|_| sends),
            ]
        });
        timeouts.flatten().min()
    }

    fn handle_timeout(&mut self, now: Instant) -> Changes {
        let mut changes = Changes::default();
        for (id, replica) in &mut self.replicas {
            changes.members.extend(replica.expire(now).members);
            if self.can_send && self.active.contains(id) {
                send_hellos(&replica.hellos(now));
            }
        }
        changes
    }

    fn write(&mut self, changes: &Changes) -> Result<(), GuardError> {
        let waiting = self.unsynchronized();
        let followed: Vec<u32> = self
            .replicas
            .keys()
            .copied()
            .filter(|id| self.follows(*id))
            .collect();
        let Some(kernel) = &mut self.kernel else {
            return Ok(());
        };
        let active: Vec<&Replica> = self
            .active
            .iter()
            .filter_map(|id| self.replicas.get(id))
            .collect();
        let waiting = waiting.or_else(|| {
            let is_admitted = |id: &u32| self.replicas.get(id).is_some_and(Replica::is_admitted);
            self.active.iter().copied().find(|id| !is_admitted(id))
        });
        match waiting {
            Some(id) => kernel.health.block(
                ROSTER,
                format!("waiting for the operator's feed of group {id}"),
            ),
            None => kernel.health.unblock(ROSTER),
        }
        // The roster comes first, so that no Service leads to a member that is not on it yet.
        let roster = kernel.write_roster(&active, changes);
        let sources = followed
            .iter()
            .filter_map(|id| self.replicas.get(id)?.items());
        let sources: Vec<&Items> = sources.chain([&self.configured]).collect();
        let default = Settings::default();
        let settings = self.settings.as_ref().unwrap_or(&default);
        let result = roster.and(kernel.services.update(
            &mut kernel.writer,
            &sources,
            settings,
            changes,
        ));
        match &result {
            Ok(()) => kernel.health.unblock(TABLES),
            Err(error) => {
                tracing::error!(%error, "cannot update the roster or the translation of Services; retrying");
                kernel.health.block(TABLES, error.to_string());
            }
        }
        result
    }
}

impl Kernel {
    fn write_roster(&mut self, active: &[&Replica], changes: &Changes) -> Result<(), GuardError> {
        let is_current = std::mem::take(&mut self.roster_is_current) && !changes.everything;
        if active.is_empty() {
            self.chains = None;
            if !is_current {
                remove_table(TableFamily::Inet, &self.roster_table)?;
            }
        } else {
            let mut batch = Batch::default();
            for &address in &changes.members {
                roster::change(
                    &mut batch,
                    address,
                    active.iter().any(|it| it.contains(address)),
                );
            }
            if !is_current || self.writer.commit(&self.roster_table, batch).is_err() {
                let members = active.iter().flat_map(|it| it.members());
                roster::install(&self.roster_table, self.chains.as_deref(), members)?;
            }
        }
        self.roster_is_current = true;
        Ok(())
    }
}

/// Sends an empty datagram to each address. The addresses are on the roster, so the datagrams are encrypted.
fn send_hellos(addresses: &[IpAddr]) {
    for same in addresses.chunk_by(|a, b| a.is_ipv4() == b.is_ipv4()) {
        let local: IpAddr = match same.first() {
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        let socket =
            UdpSocket::bind((local, 0)).and_then(|it| it.set_nonblocking(true).map(|()| it));
        for address in same {
            let sent = socket
                .as_ref()
                .map(|it| it.send_to(&[], (*address, HELLO_PORT)));
            if !matches!(sent, Ok(Ok(_))) {
                tracing::debug!(%address, ?sent, "cannot send a hello");
            }
        }
    }
}
