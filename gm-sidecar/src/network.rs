//! Routes protected traffic into the TUN device, and manages the related kernel settings:
//! reverse-path filtering and multicast memberships.
//!
//! `routing_plan` converts the policy into routing rules, and this module installs and removes
//! exactly those rules. Routing never decides whether a packet may pass unencrypted.
//! [`crate::firewall`] enforces that independently.

mod destination_tables;
mod egress_map;
mod error;
mod events;
mod handover;
mod interface_address;
mod interfaces;
mod kernel;
mod known_sources;
mod link_attributes;
mod multicast;
mod routing_plan;
mod stacked;
mod sysctl;
mod tunnels;

use std::collections::HashSet;
use std::net::IpAddr;

use gm_core::ip::Family;
use gm_core::member::traffic_plan::TrafficPlan;

use crate::config::NetworkConfig;
use destination_tables::Turn;
use kernel::Kernel;
use routing_plan::{Host, Names, Route, RouteKind, RoutingPlan, Rule};

pub use error::NetworkError;
pub use events::NetworkEvents;
pub use handover::Position;
pub use multicast::MulticastMirror;
pub use stacked::Stacked;
pub use tunnels::{check_interfaces, other_tunnels};

/// Returns whether IP forwarding is enabled for IPv4 or IPv6.
pub fn forwards() -> bool {
    [Family::V4, Family::V6].into_iter().any(sysctl::forwards)
}

/// Number of `ip rule` preferences in each of the two ranges (banks) that updates alternate
/// between.
const BANK: u32 = 2000;
/// Interface index that means no device. Kernel indices start at 1.
const NO_DEVICE: u32 = 0;
/// GSO size limit of the TUN device, in bytes. After segmentation and encryption, one read fits in
/// a 65,507-byte UDP GSO batch for any link MTU of at least 800.
const LARGEST_READ: u32 = 61_000;
/// GSO size limit when the policy has a member-to-member rule. Sockets then size their packets for
/// the protected interface, and the kernel would segment in software any packet above the TUN
/// device's limit.
const LARGEST_DIVERTED_READ: u32 = 65_536;

/// Inputs from which the routes and rules are computed.
#[derive(PartialEq)]
struct Basis {
    plan: TrafficPlan,
    host: Host,
    /// Whether IPv6 is disabled on the TUN device, and therefore in the pod. The firewall rules
    /// still cover IPv6.
    lacks_ipv6: bool,
}

/// Removes the routing rules and routes that an earlier process of this member left behind. Needs a
/// tokio runtime.
pub async fn remove_left_behind(config: &NetworkConfig) -> Result<(), NetworkError> {
    Kernel::open()?.remove_ours(config.routing_table).await
}

/// Returns the next-hop addresses of this host's routes. Requires a tokio runtime.
pub async fn next_hops() -> Result<Vec<IpAddr>, NetworkError> {
    Kernel::open()?.next_hops().await
}

/// Manager of the member's routes and routing rules.
pub struct Network {
    kernel: Kernel,
    names: Names,
    preference: u32,
    /// Inputs of the last successful update. `None` if no update has completed or the last one
    /// failed.
    basis: Option<Basis>,
    /// The active routing plan. `table_parity` selects the routing tables that it uses.
    plan: RoutingPlan,
    turn: Turn,
    /// Installed routing rules, in order, with preferences starting at `first_preference`.
    rules: Vec<Rule>,
    first_preference: u32,
    routes: Vec<Route>,
    /// Whether an update was started but not completed.
    unfinished: bool,
    /// Number of our rules and routes that the kernel reported after the last update.
    held: Option<usize>,
    /// Whether the kernel's count of our rules and routes has ever matched the expected count.
    exact: bool,
    /// Whether all rules and routes must be reinstalled, for example because another process
    /// changed them.
    altered: bool,
    /// Whether rules and routes from a previous process of this member may still exist.
    inherited: bool,
    /// Whether a handover is in progress. The previous process's routes then stay until ours are
    /// installed.
    succeeds: bool,
    /// Interface index and original value of each `rp_filter` setting that was relaxed.
    relaxed: Vec<(u32, i32)>,
}

impl Network {
    /// Opens the rtnetlink socket. Keeps a previous process's routes until the first update,
    /// because they block plaintext traffic. Requires a tokio runtime. Errors: Returns a
    /// [`NetworkError`], for example if an interface does not exist.
    pub async fn open(
        config: &NetworkConfig,
        interfaces: &[String],
        tun: &str,
    ) -> Result<Self, NetworkError> {
        let kernel = Kernel::open()?;
        kernel.indices_of(interfaces).await?;
        Ok(Self {
            kernel,
            names: Names {
                mark: config.mark,
                table: config.routing_table,
                tun: tun.to_owned(),
                interfaces: interfaces.to_vec(),
            },
            preference: config.rule_preference,
            basis: None,
            plan: RoutingPlan::default(),
            turn: Turn::default(),
            rules: Vec::new(),
            first_preference: config.rule_preference,
            routes: Vec::new(),
            unfinished: false,
            held: None,
            exact: false,
            altered: false,
            inherited: true,
            succeeds: false,
            relaxed: Vec::new(),
        })
    }

    /// Installs the routing for `plan` through the TUN device with index `tun_index`.
    ///
    /// New rules are added before the old rules are removed, so every packet is routed by either
    /// the old or the new list. If nothing changed, only verifies that the rules and routes still
    /// exist. Errors: Returns a [`NetworkError`]. A failure cannot leak plaintext, because the
    /// firewall does not depend on routes.
    pub async fn apply(&mut self, plan: &TrafficPlan, tun_index: u32) -> Result<(), NetworkError> {
        let (mut host, held) = self.host().await?;
        if plan.roster_groups().next().is_some() {
            host.main_routes = self.kernel.main_routes().await?;
            let before = self.basis.as_ref();
            if before.is_none_or(|it| it.host.main_routes.is_empty()) {
                self.limit_reads(tun_index, LARGEST_DIVERTED_READ).await;
            }
        }
        if self.held.is_some_and(|known| known != held) {
            // For example, systemd-networkd removes rules that it did not create when it starts.
            tracing::warn!("routing rules or routes of this member were removed; restoring them");
            self.altered = true;
            self.held = None;
        }
        if !self.kernel.bring_up(tun_index).await? {
            return Err(NetworkError::DeviceGone(self.names.tun.clone()));
        }
        self.relax_reverse_path_checks().await?;
        let basis = Basis {
            plan: plan.clone(),
            host,
            lacks_ipv6: sysctl::lacks_ipv6(&self.names.tun),
        };
        if self.held.is_some() && self.basis.as_ref() == Some(&basis) {
            return Ok(());
        }
        self.basis = None;
        self.change(&basis, tun_index).await?;
        self.basis = Some(basis);
        Ok(())
    }

    /// Enforces the fail-close state of `plan` with routes alone, for when the firewall cannot be
    /// installed. Needs no TUN device.
    pub async fn refuse(&mut self, plan: &TrafficPlan) -> Result<(), NetworkError> {
        let (host, _) = self.host().await?;
        let basis = Basis {
            plan: plan.clone(),
            host,
            lacks_ipv6: false,
        };
        self.change(&basis, NO_DEVICE).await
    }

    /// Reconciles the kernel's rules and routes with `inputs`.
    async fn change(&mut self, basis: &Basis, tun_index: u32) -> Result<(), NetworkError> {
        let plan = RoutingPlan::build(&basis.plan, &self.names, &basis.host);
        let turn = if plan == self.plan {
            self.turn
        } else {
            self.turn.next()
        };
        let in_tables = |plan: RoutingPlan| {
            plan.in_tables(self.names.table, turn, basis.host.has_later_rules)
                .refusing_without_device()
        };
        let mut wanted = in_tables(plan.clone());
        if wanted.rules.len() > BANK as usize {
            // There are too many rules, so omit the per-source list. Dropping packets from sources
            // that no rule matches is better than having no routes.
            wanted = in_tables(RoutingPlan {
                by_source: Vec::new(),
                ..plan.clone()
            });
        }
        if basis.lacks_ipv6 {
            wanted
                .routes
                .retain(|route| route.destination.addr().is_ipv4());
        }
        if tun_index == NO_DEVICE {
            let needs_one = |kind| matches!(kind, RouteKind::Tunnel | RouteKind::TunnelMulticast);
            wanted.routes.retain(|route| !needs_one(route.kind));
        }
        if wanted.rules.len() > BANK as usize {
            return Err(NetworkError::TooManyRules(wanted.rules.len()));
        }
        if wanted.rules != self.rules || wanted.routes != self.routes {
            self.held = None;
        }
        if self.inherited {
            self.kernel.remove_ours(self.names.table).await?;
            self.inherited = false;
        }
        if std::mem::replace(&mut self.unfinished, true) {
            self.remove_leftovers().await?;
            self.altered = true;
        }
        let known: HashSet<&Route> = self.routes.iter().collect();
        for route in &wanted.routes {
            if self.altered || !known.contains(route) {
                self.kernel.add_route(route, tun_index).await?;
            }
        }
        let (old_rules, old_first) = if self.altered || wanted.rules != self.rules {
            self.add_rules(wanted.rules).await?
        } else {
            (Vec::new(), 0)
        };
        // The new plan is now active, even if removing the old plan fails.
        let old_routes = std::mem::replace(&mut self.routes, wanted.routes);
        (self.plan, self.turn) = (plan, turn);
        // Delete in reverse order. If the old rules have priority, those remaining are always a
        // prefix of the old list, followed by the complete new list.
        for at in known_sources::order(&old_rules).into_iter().rev() {
            if let (Some(rule), Ok(place)) = (old_rules.get(at), u32::try_from(at)) {
                let preference = old_first.saturating_add(place);
                self.kernel.delete_rule(rule, preference).await?;
            }
        }
        let kept: HashSet<_> = self.routes.iter().map(Route::place).collect();
        for route in old_routes {
            if !kept.contains(&route.place()) {
                self.kernel.delete_route(&route, tun_index).await?;
            }
        }
        if std::mem::take(&mut self.succeeds) {
            self.remove_leftovers().await?;
        }
        self.altered = false;
        self.unfinished = false;
        if self.held.is_none() {
            let held = self.host().await?.1;
            let whole = self.made().contains(&held);
            self.exact |= whole;
            // A mismatch means that another process removed rules or routes during the update. The
            // resulting netlink event triggers a check that reinstalls them.
            self.altered = self.exact && !whole;
            self.held = (!self.altered).then_some(held);
        }
        Ok(())
    }

    /// Limits the TUN device's GSO size so that each read fits in one GSO batch after encryption. A
    /// larger read would need a second, short batch that costs as much as a full one. A failure
    /// only reduces throughput.
    pub async fn fit_trains(&self, tun_index: u32) {
        self.limit_reads(tun_index, LARGEST_READ).await;
    }

    async fn limit_reads(&self, tun_index: u32, bytes: u32) {
        if let Err(error) = self.kernel.set_largest_segmentation(tun_index, bytes).await {
            tracing::debug!(%error, "cannot set the TUN device's maximum GSO size");
        }
    }

    /// Removes all of the member's rules and routes and restores the `rp_filter` settings.
    pub async fn remove(&mut self) -> Result<(), NetworkError> {
        self.leave().await;
        self.kernel.remove_ours(self.names.table).await
    }

    /// Restores the `rp_filter` settings but keeps the routing rules, which reject protected
    /// traffic once the TUN device is gone.
    pub async fn leave(&mut self) {
        for (device, before) in self.relaxed.drain(..) {
            // A failure is harmless if the device has been deleted.
            if let Err(error) = self.kernel.set_reverse_path_check(device, before).await {
                tracing::debug!(device, %error, "cannot restore the reverse-path filter");
            }
        }
    }

    /// Removes the TUN device left by a dead process. Does nothing if the device is missing or is
    /// not a TUN device.
    pub async fn remove_device(&self) -> Result<(), NetworkError> {
        self.kernel.delete_tun(&self.names.tun).await
    }

    /// Reads the host's network state and counts our installed rules and routes.
    async fn host(&self) -> Result<(Host, usize), NetworkError> {
        let (mut host, routes) = self.kernel.host(&self.names.interfaces).await?;
        let (rules, has_later_rules) = self.kernel.count_rules(self.preference).await?;
        host.has_later_rules = has_later_rules;
        if self.kernel.joins_networks(&self.names.tun).await? {
            host.forwards = vec![Family::V4, Family::V6];
            host.forwards.retain(|family| sysctl::forwards(*family));
        }
        Ok((host, rules + routes))
    }

    /// Returns the two valid counts of installed rules and routes: the total, and the IPv4-only
    /// count for kernels without IPv6.
    fn made(&self) -> [usize; 2] {
        let rules = self.rules.iter().filter(|rule| rule.family == Family::V4);
        let routes = self.routes.iter();
        let routes = routes.filter(|route| route.destination.addr().is_ipv4());
        [
            self.rules.len() + self.routes.len(),
            rules.count() + routes.count(),
        ]
    }

    /// Removes our rules and routes that are not in the active plan, such as those left by a failed
    /// update.
    async fn remove_leftovers(&self) -> Result<(), NetworkError> {
        let count = u32::try_from(self.rules.len()).unwrap_or(u32::MAX);
        let preferences = self.first_preference..self.first_preference.saturating_add(count);
        self.kernel.remove_others(&preferences, &self.routes).await
    }

    /// Installs `desired` in the unused preference range. Returns the replaced rules and their
    /// first preference.
    ///
    /// Rules are added in order. If the new rules have priority, those added so far are always a
    /// prefix of the new list, followed by the complete old list.
    async fn add_rules(&mut self, wanted: Vec<Rule>) -> Result<(Vec<Rule>, u32), NetworkError> {
        let first = if self.first_preference == self.preference {
            self.preference.saturating_add(BANK)
        } else {
            self.preference
        };
        for at in known_sources::order(&wanted) {
            if let (Some(rule), Ok(place)) = (wanted.get(at), u32::try_from(at)) {
                let preference = first.saturating_add(place);
                self.kernel.add_rule(rule, preference).await?;
            }
        }
        let old = std::mem::replace(&mut self.rules, wanted);
        let old_first = std::mem::replace(&mut self.first_preference, first);
        Ok((old, old_first))
    }

    /// Switches strict `rp_filter` to loose on the protected interfaces and the TUN device. Strict
    /// mode would drop ESP packets, whose source is routed through the TUN device, and flows that
    /// are encrypted in only one direction.
    async fn relax_reverse_path_checks(&mut self) -> Result<(), NetworkError> {
        for device in self.names.interfaces.iter().chain([&self.names.tun]) {
            if let Some(before) = sysctl::strict_reverse_path_check(device) {
                let index = self.kernel.index_of(device).await?;
                self.kernel
                    .set_reverse_path_check(index, sysctl::LOOSE)
                    .await?;
                self.relaxed.retain(|(known, _)| *known != index);
                self.relaxed.push((index, before));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod kernel_tests;
