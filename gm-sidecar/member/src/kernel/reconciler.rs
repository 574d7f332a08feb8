//! The loop that keeps the kernel in the desired state, and reports the result as readiness.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_firewall::Ruleset;
use gm_firewall::layout::{TABLE_PREFIX, TableId};
use gm_firewall::rules::masqueraded_connections;
use gm_firewall::rules::redirect;
use nix::time::{ClockId, clock_gettime};
use runtime::health::Health;
use runtime::log_event;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use super::cut_off::{self, CutOff, FirewallCheck};
use super::events::RulesetWatcher;
use super::paused_connections::PausedConnections;
use super::plan::{Backend, Installed, TableState};
use super::writer::Writer;
use super::{Kernel, KernelError, ReconcilerOptions, Redirect, Request, conntrack};
use crate::kernel::netfilter;
use crate::kernel::netfilter::has_legacy_table;
use crate::kernel::netfilter::messages::list_chains;
use crate::kernel::netfilter::nft::{FirewallError, check_nft_script};
use crate::kernel::network::{NetworkError, NetworkEvents, RoutingIdsInUse, RoutingManager};
use crate::messages;

/// Interval for reading the counters and retrying failed writes.
const TICK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval for reading the counters during a migration, which must not advance while it drops.
const MIGRATION_READ_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between checks of the routes for changes that produced no event.
const ROUTE_CHECK_TICKS: u64 = 60;
/// Limit on repairs in one tick, so that a fight with another program cannot use a whole CPU.
const MAX_REPAIRS_PER_TICK: u32 = 100;

struct Reconciler {
    kernel: Kernel,
    health: Health,
    installed: Installed,
    writer: Writer,
    network_events: NetworkEvents,
    firewall_check: FirewallCheck,
    /// The last result of `firewall_check`.
    firewall_cut_off: Option<CutOff>,
    may_redirect_inbound: bool,
}

pub(super) async fn run(
    kernel: &Kernel,
    options: ReconcilerOptions,
    mut requests: mpsc::UnboundedReceiver<Request>,
) -> Result<RoutingIdsInUse, KernelError> {
    let mut this = Reconciler::new(kernel, options).await?;
    let member = kernel.desired_rules().firewall.member.clone();
    let mut desired = kernel.desired.subscribe();
    let mut ticker = tokio::time::interval_at(Instant::now() + TICK_INTERVAL, TICK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut migration_ticker = tokio::time::interval(MIGRATION_READ_INTERVAL);
    migration_ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut ticks = 0_u64;
    let mut repairs = 0;
    let mut checks_network = true;
    let mut has_network_changed = false;
    let mut paused = PausedConnections::new(&member);
    let has_successor = loop {
        this.reconcile(std::mem::take(&mut checks_network)).await?;
        if std::mem::take(&mut has_network_changed) {
            kernel.network_changed.notify_one();
        }
        let may_repair = repairs < MAX_REPAIRS_PER_TICK;
        let fight = "cannot verify the firewall rules: another program keeps changing them";
        this.report("guard verification", (!may_repair).then_some(fight));
        let roster = this.installed.tables.get(&TableId::Roster).and_then(TableState::current);
        let may_pause = roster.is_some_and(|it| masqueraded_connections::is_needed(&it.rules));
        let is_migrating = kernel.desired_rules().pod.step < Bidirectional;
        tokio::select! {
            _ = migration_ticker.tick(), if is_migrating => this.writer.read_statistics(&member),
            port = paused.resume_next(), if may_pause => this.writer.watcher.skip_own_events(port, || false),
            _ = desired.changed() => {}
            () = this.writer.watcher.changed(), if may_repair => {
                repairs += u32::from(this.record_damage());
                checks_network = this.observe_nat()?;
            }
            result = this.network_events.changed() => {
                result.map_err(NetworkError::Open)?;
                (checks_network, has_network_changed) = (true, true);
            }
            _ = ticker.tick() => {
                (ticks, repairs) = (ticks + 1, 0);
                this.writer.read_statistics(&member);
                this.check_own_firewall();
                let has_new_nat = !kernel.desired_rules().host_has_snat && has_legacy_table("nat");
                checks_network = (has_new_nat && this.observe_nat()?)
                    || this.writer.routing_error.is_some()
                    || ticks.is_multiple_of(ROUTE_CHECK_TICKS);
            }
            request = requests.recv() => match request {
                Some(Request::ReadStatistics(_done)) => this.writer.read_statistics(&member),
                Some(Request::StopRedirecting) => {
                    kernel.update_rules(|it| it.firewall.redirect = None);
                    this.update_inbound_redirect().await;
                }
                Some(Request::Stop { has_successor }) => break has_successor,
                None => return Ok(this.writer.network.routing_ids_in_use()),
            },
        }
    };
    kernel.update_rules(|it| it.has_fast_path = false);
    this.reconcile(false).await?;
    if !has_successor {
        this.writer.network.restore_rp_filters().await;
    }
    Ok(this.writer.network.routing_ids_in_use())
}

impl Reconciler {
    async fn new(kernel: &Kernel, options: ReconcilerOptions) -> Result<Self, KernelError> {
        let firewall = &kernel.desired_rules().firewall;
        // Subscribe before reading the kernel's state, so that no change is missed.
        let watcher =
            RulesetWatcher::subscribe(&firewall.member).map_err(FirewallError::Netlink)?;
        let network_events = NetworkEvents::subscribe().map_err(NetworkError::Open)?;
        let mut network = RoutingManager::open(&options.network, firewall).await?;
        let may_redirect_inbound = options.redirect == Redirect::Both
            && (options.inherited.is_none()
                || network.can_redirect_without_loss(options.tun_index).await?);
        if let Some(previous) = options.inherited {
            network.take_over_routing(previous);
        }
        // The first tables must already carry the traffic that a pod forwards.
        let uplinks = network.read_uplinks(options.tun_index).await?;
        kernel.update_rules(|it| (it.firewall.uplinks, it.is_forwarding) = uplinks);
        if options.redirect != Redirect::Off
            && let Some(interface) = network.only_ethernet_interface().await
        {
            let checked = if options.has_redirect_features {
                Ok(())
            } else {
                check_nft_script(&redirect::build_feature_check(&interface, &firewall.device))
            };
            match checked {
                Ok(()) => _ = kernel.update_rules(|it| it.firewall.redirect = Some(interface)),
                Err(error) => log_event!(&messages::TUN_DEVICE_VISIBLE, %error),
            }
        }
        let existing =
            TableId::ALL.into_iter().filter(|it| netfilter::has_table(&it.name(&firewall.member)));
        let tables: BTreeMap<_, _> = existing.map(|it| (it, TableState::Unknown)).collect();
        let is_initial = |table| matches!(table, TableId::Firewall | TableId::InterfaceFrames);
        let is_untouched = tables.keys().copied().all(is_initial);
        let closed_firewall = options.closed_firewall.filter(|_| is_untouched);
        let mut this = Self {
            kernel: kernel.clone(),
            health: options.health,
            installed: Installed { tables, routes: None, closed_firewall },
            writer: Writer {
                kernel: kernel.clone(),
                socket: netfilter::connect().map_err(FirewallError::Netlink)?,
                elements: Default::default(),
                watcher,
                network,
                tun_index: options.tun_index,
                routing_error: None,
            },
            network_events,
            firewall_check: FirewallCheck::default(),
            firewall_cut_off: None,
            may_redirect_inbound,
        };
        this.observe_nat()?;
        if !kernel.desired_rules().has(TableId::Redirect) {
            // The previous process's filter must go before its firewall rules do.
            this.update_inbound_redirect().await;
        }
        Ok(this)
    }

    /// Applies the desired state. With `checks_network`, also adapts it to the host's current
    /// links, addresses and routes. Fails only if the member cannot continue.
    async fn reconcile(&mut self, checks_network: bool) -> Result<(), KernelError> {
        if checks_network {
            let start = thread_cpu_time();
            self.check_network().await;
            self.network_events.record_cpu_time(thread_cpu_time().saturating_sub(start));
        }
        let (generation, applied) = self.apply().await;
        self.update_inbound_redirect().await;
        if let Some(gone) =
            self.writer.routing_error.take_if(|it| matches!(it, NetworkError::DeviceGone(_)))
        {
            return Err(gone.into());
        }
        self.report("routes", self.writer.routing_error.as_ref());
        self.report_cut_off();
        let firewall = self.installed.tables.get(&TableId::Firewall);
        let has_firewall = matches!(firewall, Some(TableState::Current(_)));
        self.kernel.status.send_modify(|it| {
            (it.generation, it.applied, it.has_firewall) = (generation, applied, has_firewall)
        });
        Ok(())
    }

    async fn update_inbound_redirect(&mut self) {
        let firewall = &self.kernel.desired_rules().firewall;
        let installed = self.installed.tables.get(&TableId::Firewall);
        // A device above the interface would look for an Ethernet header, which these packets lack.
        let interface = firewall.redirect.as_deref().filter(|_| {
            self.may_redirect_inbound
                && firewall.stacked_interfaces.is_empty()
                && installed.and_then(TableState::current).is_some()
        });
        let network = &mut self.writer.network;
        let tun = self.writer.tun_index;
        if let Err(error) = network.redirect_inbound(tun, interface).await {
            log_event!(&messages::TUN_DEVICE_VISIBLE, %error);
            self.may_redirect_inbound = false;
            let _ = network.redirect_inbound(tun, None).await;
        }
        let is_active = network.redirects_inbound();
        self.kernel.status.send_modify(|it| it.redirects_inbound = is_active);
    }

    /// Runs one plan. Returns the generation that it was for, and the tables if it succeeded.
    async fn apply(&mut self) -> (u64, Option<Ruleset>) {
        let (generation, desired) = self.kernel.desired.borrow().clone();
        let before = self.installed.tables.clone();
        let errors = self.installed.reconcile(&desired, &mut self.writer).await;
        for (table, state) in &self.installed.tables {
            if let Some(new) = state.current() {
                conntrack::update(
                    &self.kernel,
                    *table,
                    before.get(table).and_then(TableState::current),
                    new,
                );
            }
        }
        let mut failed_checks = BTreeMap::new();
        for (table, error) in errors {
            if table == TableId::FastPath {
                tracing::info!(%error, "raw ESP is received through the IP stack, which is slower");
            } else if self.installed.tables.get(&table) == Some(&TableState::Unsupported) {
                log_event!(&messages::PACKET_SOCKETS_OPEN, %error);
            } else {
                log_event!(&messages::FIREWALL_FAILED, ?table, %error);
                failed_checks.entry(readiness_check(table)).or_insert(error);
            }
        }
        for check in TableId::ALL.map(readiness_check) {
            self.report(check, failed_checks.get(check));
        }
        (generation, failed_checks.is_empty().then_some(desired))
    }

    async fn check_network(&mut self) {
        let stacked = self.writer.network.protect_stacked_interfaces().await;
        if let Ok(stacked) = &stacked
            && self.kernel.update_rules(|it| it.firewall.stacked_interfaces = stacked.names())
        {
            tracing::info!(devices = ?stacked.names(), "the firewall also covers devices above the protected interfaces");
            if let Err(error) = stacked.check() {
                log_event!(&messages::ROUTES_FAILED, %error);
            }
        }
        // The tables come first, because a large routing table takes long to read.
        self.apply().await;
        if let Some(rules) = &self.installed.routes {
            self.writer.write_routes(rules).await;
        }
        let network = &self.writer.network;
        if let Some(uplinks) = network.uplinks() {
            self.kernel.update_rules(|it| (it.firewall.uplinks, it.is_forwarding) = uplinks);
        }
        let checked = stacked.and_then(|it| it.check());
        self.report("interfaces", checked.and_then(|()| network.check_host_routing()).err());
        // Ignore errors here, because the routing update already reports a missing interface.
        if let Ok(without) = network.interfaces_without_multicast().await {
            self.kernel.status.send_modify(|it| it.without_multicast = without);
        }
    }

    fn check_own_firewall(&mut self) {
        let firewall = &self.kernel.desired_rules().firewall;
        // The firewall of a gateway or VM is its administrator's, and usually drops something.
        if firewall.is_pod {
            let result = self.firewall_check.run(&self.writer.socket, firewall);
            self.firewall_cut_off = result.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot check the pod's own firewall");
                None
            });
        }
    }

    fn report_cut_off(&self) {
        let desired = self.kernel.desired.borrow().1.clone();
        let found = cut_off::check_routes(&self.writer.network, &desired)
            .or_else(|| self.firewall_cut_off.clone());
        // At `InboundOnly`, the pod's traffic is still plaintext and passes.
        let cause = found.as_ref().map(|it| &it.cause);
        self.report("cut off", cause.filter(|_| desired.rules.pod.step > InboundOnly));
        if self.kernel.status().cut_off != found {
            if let Some(cause) = cause {
                log_event!(&messages::POD_CUT_OFF, cause);
            }
            self.kernel.status.send_modify(|it| it.cut_off = found);
        }
    }

    /// Marks the tables that other programs have changed. Returns whether there are any.
    fn record_damage(&mut self) -> bool {
        let changes = std::mem::take(&mut self.writer.watcher.changes);
        let tables = &mut self.installed.tables;
        if changes.tables.iter().any(|it| tables.contains_key(it)) {
            log_event!(&messages::FIREWALL_MODIFIED, tables = ?changes.tables);
        }
        tables.extend(changes.tables.iter().map(|it| (*it, TableState::Damaged)));
        if changes.lost_events {
            let current = tables.values_mut().filter(|it| it.current().is_some());
            current.for_each(|it| *it = TableState::Unknown);
        }
        changes.lost_events || !changes.tables.is_empty()
    }

    /// Looks for NAT rules of other programs. Returns whether the result is new.
    fn observe_nat(&self) -> Result<bool, FirewallError> {
        let chains = list_chains(&self.writer.socket).map_err(FirewallError::Netlink)?;
        let foreign =
            chains.iter().filter(|it| it.table().is_some_and(|it| !it.starts_with(TABLE_PREFIX)));
        let hooks: Vec<_> = foreign.filter_map(|it| it.hook("nat")).collect();
        let has_snat = hooks.contains(&libc::NF_INET_POST_ROUTING) || has_legacy_table("nat");
        let has_nat = has_snat || hooks.contains(&libc::NF_INET_PRE_ROUTING);
        let has_dnat = has_legacy_table("nat")
            || hooks.contains(&libc::NF_INET_PRE_ROUTING)
            || hooks.contains(&libc::NF_INET_LOCAL_OUT);
        Ok(self.kernel.update_rules(|rules| {
            (rules.host_has_snat, rules.firewall.host_has_nat) = (has_snat, has_nat);
            rules.has_dnat = has_dnat && rules.firewall.is_pod;
        }))
    }

    fn report(&self, check: &'static str, problem: Option<impl ToString>) {
        match problem {
            Some(problem) => self.health.block_readiness(check, problem.to_string()),
            None => self.health.unblock_readiness(check),
        }
    }
}

fn readiness_check(table: TableId) -> &'static str {
    match table {
        TableId::Roster | TableId::Services | TableId::Connections => "services",
        TableId::NetworkPolicies => "network_policies",
        _ => "guard",
    }
}

/// Returns this thread's CPU time, which other load on the host does not inflate.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}
