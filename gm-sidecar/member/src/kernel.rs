//! The owner of a member's nftables tables and routes.
//!
//! The event loop and the feed only change the desired `Ruleset`. `plan` decides which writes
//! lead there, and in which order. The `reconciler` performs them on its own thread, and again
//! whenever another program changes something. A failed write leaves the old rules active and the
//! member not ready.

pub mod boot_rules;
mod cleanup;
pub mod client_tags;
mod conntrack;
mod cut_off;
mod events;
mod flow_addresses;
pub mod host_exemption;
pub mod netfilter;
pub(crate) mod netlink;
pub mod network;
pub mod open_connections;
mod paused_connections;
mod plan;
mod reconciler;
mod statistics;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;

use gm_firewall::layout::TableId;
use gm_firewall::nft::Table;
use gm_firewall::rules::firewall::INBOUND_ONLY_CHAIN;
use gm_firewall::{Elements, Firewall, PodRules, Rules, Ruleset};
use runtime::health::Health;
use tokio::sync::{mpsc, oneshot, watch};

use crate::kernel::netfilter::has_table;
use crate::kernel::netfilter::nft::{FirewallError, replace_table, replace_tables, run_nft_list};
use crate::kernel::network::{NetworkError, RoutingIdsInUse};
pub use cleanup::{list_member_tables, remove_kernel_state};
use crds::member_config::NetworkConfig;
pub(crate) use statistics::Statistics;

/// Handle to the desired state, and to what the reconciler has made of it.
#[derive(Clone)]
pub struct Kernel {
    /// The desired state, and its generation, which each change increments.
    desired: watch::Sender<(u64, Ruleset)>,
    status: watch::Sender<Status>,
    pub(crate) flow_addresses: Arc<flow_addresses::FlowAddresses>,
    /// Notified once the routes are in line with a change of the host's addresses or routes.
    pub(crate) network_changed: Arc<tokio::sync::Notify>,
}

/// The result of the reconciler's last pass.
#[derive(Default)]
pub struct Status {
    generation: u64,
    /// The tables in the kernel, or `None` if some table is missing or outdated.
    pub(crate) applied: Option<Ruleset>,
    pub(crate) has_firewall: bool,
    /// Protected interfaces that do not support multicast.
    pub(crate) without_multicast: Vec<String>,
    redirects_inbound: bool,
    pub(crate) statistics: Statistics,
    pub(crate) cut_off: Option<cut_off::CutOff>,
}

#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    #[error(transparent)]
    Firewall(#[from] FirewallError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error("the thread that maintains the firewall rules and routes failed: {0}")]
    Thread(std::io::Error),
}

pub(crate) struct ReconcilerOptions {
    pub(crate) network: NetworkConfig,
    pub(crate) tun_index: u32,
    /// The routing of the process that this one replaces.
    pub(crate) inherited: Option<RoutingIdsInUse>,
    pub(crate) health: Health,
    pub(crate) redirect: Redirect,
    /// The firewall that this process has installed, if the pod has never run.
    pub(crate) closed_firewall: Option<Table>,
    /// Whether the kernel is known to support the redirect.
    pub(crate) has_redirect_features: bool,
}

/// How far the interface may stand in for the TUN device. See [`gm_firewall::rules::redirect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Redirect {
    Off,
    Outbound,
    Both,
}

enum Request {
    ReadStatistics(oneshot::Sender<()>),
    StopRedirecting,
    Stop { has_successor: bool },
}

/// Handle to the reconciler's thread, which stops when the handle is dropped.
pub(crate) struct ReconcilerHandle {
    requests: mpsc::UnboundedSender<Request>,
    result: oneshot::Receiver<Result<RoutingIdsInUse, KernelError>>,
}

impl Kernel {
    /// Creates the desired state. Nothing is written before [`Self::start`].
    pub(crate) fn new(initial: Ruleset) -> Self {
        Self {
            desired: watch::Sender::new((1, initial)),
            status: watch::Sender::default(),
            flow_addresses: Arc::default(),
            network_changed: Arc::default(),
        }
    }

    /// Starts the reconciler in this thread's network namespace, with this thread's capabilities.
    pub(crate) fn start(
        &self,
        options: ReconcilerOptions,
    ) -> Result<ReconcilerHandle, KernelError> {
        let ((requests, receiver), (sender, result)) =
            (mpsc::unbounded_channel(), oneshot::channel());
        let guard = StopGuard(self.clone());
        let run = move || {
            let runtime = crate::build_runtime().map_err(KernelError::Thread);
            let reconciler = reconciler::run(&guard.0, options, receiver);
            let _ = sender.send(runtime.and_then(|it| it.block_on(reconciler)));
            drop(guard);
        };
        let thread = std::thread::Builder::new().name("getvpn-kernel".to_owned());
        thread.spawn(run).map_err(KernelError::Thread)?;
        Ok(ReconcilerHandle { requests, result })
    }

    /// Returns `false` only if the pod surely has no flow with a selected address. Blocks.
    pub(crate) fn may_have_flow(&self, is_selected: impl Fn(&std::net::IpAddr) -> bool) -> bool {
        self.flow_addresses.may_include(&self.desired_rules().firewall.member, is_selected)
    }

    pub(crate) fn desired_rules(&self) -> Arc<Rules> {
        Arc::clone(&self.desired.borrow().1.rules)
    }

    /// Changes the desired rules. Returns whether they differ from before.
    pub(crate) fn update_rules(&self, change: impl FnOnce(&mut Rules)) -> bool {
        self.update(|it| change(Arc::make_mut(&mut it.rules)))
    }

    pub(crate) fn update_elements(&self, change: impl FnOnce(&mut Elements)) {
        self.update(|it| change(&mut it.elements));
    }

    /// Sets everything that follows from the feed, so that it reaches the kernel together.
    pub(crate) fn set_pod(&self, rules: &PodRules, elements: &Elements) {
        self.update(|it| {
            if it.rules.pod != *rules {
                Arc::make_mut(&mut it.rules).pod = rules.clone();
            }
            it.elements =
                Elements { esp_flows: Arc::clone(&it.elements.esp_flows), ..elements.clone() };
        });
    }

    fn update(&self, change: impl FnOnce(&mut Ruleset)) -> bool {
        self.desired.send_if_modified(|(generation, desired)| {
            let mut new = desired.clone();
            change(&mut new);
            let is_changed = new != *desired;
            if is_changed {
                (*generation, *desired) = (*generation + 1, new);
            }
            is_changed
        })
    }

    /// Returns whether decrypted packets arrive on the pod's interface.
    pub(crate) fn redirects_inbound(&self) -> bool {
        self.status().redirects_inbound
    }

    pub(crate) fn status(&self) -> watch::Ref<'_, Status> {
        self.status.borrow()
    }

    /// Waits until the reconciler has tried to apply every change made so far. Returns whether all
    /// tables are up to date.
    pub(crate) async fn reconciled(&self) -> bool {
        let (generation, mut status) = (self.desired.borrow().0, self.status.subscribe());
        let status = status.wait_for(|it| it.generation >= generation).await;
        status.is_ok_and(|it| it.applied.is_some())
    }
}

/// Fails all calls of [`Kernel::reconciled`] once the reconciler has stopped or panicked.
struct StopGuard(Kernel);

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.status.send_modify(|it| (it.generation, it.applied) = (u64::MAX, None));
    }
}

impl ReconcilerHandle {
    /// Brings [`Status::statistics`] up to date.
    pub(crate) async fn read_statistics(&self) {
        let (sender, done) = oneshot::channel();
        let _ = self.requests.send(Request::ReadStatistics(sender));
        let _ = done.await;
    }

    /// Removes the redirect, which an older release could neither use nor remove.
    pub(crate) fn stop_redirecting(&self) {
        let _ = self.requests.send(Request::StopRedirecting);
    }

    /// Waits until the reconciler exits, which it does unasked only for a fatal error. Cancel-safe.
    pub(crate) async fn exited(&mut self) -> Result<RoutingIdsInUse, KernelError> {
        let panicked = |_| KernelError::Thread(std::io::Error::other("it panicked"));
        (&mut self.result).await.map_err(panicked)?
    }

    /// Stops the reconciler. The firewall and the routes stay.
    pub(crate) async fn stop(
        mut self,
        has_successor: bool,
    ) -> Result<RoutingIdsInUse, KernelError> {
        let _ = self.requests.send(Request::Stop { has_successor });
        self.exited().await
    }
}

/// Installs one table without elements, to protect a member until its reconciler starts.
pub(crate) fn install_table(rules: &Rules, table: TableId) -> Result<(), FirewallError> {
    replace_table(&table.name(&rules.firewall.member), &rules.build(table))
}

/// Installs the firewall and, if the kernel can filter packet sockets, the table that does.
pub(crate) fn install_firewall(rules: &Rules) -> Result<(), FirewallError> {
    if rules.has(TableId::InterfaceFrames) {
        let tables = [TableId::Firewall, TableId::InterfaceFrames]
            .map(|table| (table.name(&rules.firewall.member), rules.build(table)));
        if replace_tables(tables.iter().map(|(name, table)| (name, table))).is_ok() {
            return Ok(());
        }
    }
    install_table(rules, TableId::Firewall)
}

/// What the firewall in the kernel does, whichever process installed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirewallState {
    /// It is missing, or has no drop rule.
    Inactive,
    /// See [`Rules::encrypts_nothing`].
    InboundOnly,
    Active,
}

pub(crate) fn read_firewall_state(firewall: &Firewall) -> Result<FirewallState, FirewallError> {
    let table = TableId::Firewall.name(&firewall.member);
    if !has_table(&table) {
        return Ok(FirewallState::Inactive);
    }
    let listing = run_nft_list(&format!("table {table}"))?;
    let has_word = |word| listing.split_whitespace().any(|it| it == word);
    Ok(if has_word(INBOUND_ONLY_CHAIN) {
        FirewallState::InboundOnly
    } else if has_word("drop") {
        FirewallState::Active
    } else {
        FirewallState::Inactive
    })
}

pub(crate) fn is_firewall_active(firewall: &Firewall) -> Result<bool, FirewallError> {
    Ok(read_firewall_state(firewall)? != FirewallState::Inactive)
}
