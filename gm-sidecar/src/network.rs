//! Routes that lead the group's traffic into the TUN device, and what else the kernel must be told
//! so that it works: reverse-path checks, multicast memberships.
//!
//! Policy becomes routing rules (`routing_plan`); this module makes the kernel hold exactly those, and removes exactly
//! those. It never decides whether a packet may go unencrypted: that is the [`crate::guard`]'s business, and holds whatever
//! happens here.

mod destination_tables;
mod error;
mod events;
mod interface_address;
mod interfaces;
mod kernel;
mod known_sources;
mod link_attributes;
mod multicast;
mod routing_plan;
mod stacked;
mod succession;
mod sysctl;
mod tunnels;
mod ways;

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
pub use multicast::MulticastMirror;
pub use stacked::Stacked;
pub use succession::Position;
pub use tunnels::{check_interfaces, other_tunnels};

/// Whether the host forwards packets for others.
pub fn forwards() -> bool {
    [Family::V4, Family::V6].into_iter().any(sysctl::forwards)
}

/// How many rules fit into one of the two banks of preferences.
const BANK: u32 = 2000;
/// The kernel counts devices from one.
const NO_DEVICE: u32 = 0;
/// Octets the kernel hands over at once at most. Cut into packets and sealed they fit the 65,507 octets of a burst for
/// every link MTU from 800 octets on.
const LARGEST_READ: u32 = 61_000;
/// The limit with a rule between members. Sockets then size their packets for the protected interface, and the kernel would
/// segment in software all that exceed the TUN device's limit.
const LARGEST_DIVERTED_READ: u32 = 65_536;

/// What decides about routes and rules.
#[derive(PartialEq)]
struct Basis {
    plan: TrafficPlan,
    host: Host,
    /// Without IPv6 on the device there is none in the pod; the firewall rules hold for it all the same.
    lacks_ipv6: bool,
}

/// Removes the routing rules and routes that an earlier process of this member left behind. Needs a tokio runtime.
pub async fn remove_left_behind(config: &NetworkConfig) -> Result<(), NetworkError> {
    Kernel::open()?.remove_ours(config.routing_table).await
}

/// The routers beside this host: the next hops of its routes. Needs a tokio runtime.
pub async fn next_hops() -> Result<Vec<IpAddr>, NetworkError> {
    Kernel::open()?.next_hops().await
}

/// The kernel's routing as far as it is ours.
pub struct Network {
    kernel: Kernel,
    names: Names,
    preference: u32,
    /// What routes and rules were made from when all were in force.
    basis: Option<Basis>,
    /// The plan in force, and its turn at the tables for lists of networks.
    plan: RoutingPlan,
    turn: Turn,
    /// Rules in force, in order, and the preference of the first one.
    rules: Vec<Rule>,
    first_preference: u32,
    routes: Vec<Route>,
    /// Whether a change has begun and not ended.
    unfinished: bool,
    /// How many rules and routes of ours the kernel had after we changed them last.
    held: Option<usize>,
    /// Whether the kernel was seen to have exactly as many as were made.
    exact: bool,
    /// Whether others changed them since: all are to be set again.
    altered: bool,
    /// Whether what an earlier process of this member left behind may still be there.
    inherited: bool,
    /// Whether the routes of the process before carry packets until ours stand beside them.
    succeeds: bool,
    /// Devices whose reverse-path check was relaxed, and what it was before.
    relaxed: Vec<(u32, i32)>,
}

impl Network {
    /// Opens the routing socket. What an earlier process of this member left behind stays until there is something new: it
    /// closes what must not go unencrypted. Needs a tokio runtime.
    /// Errors: [`NetworkError`]; a missing interface is found here.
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

    /// Makes the kernel route as `plan` says, through the TUN device with index `tun_index`.
    ///
    /// New rules stand beside the old ones before those go, so every packet is routed by the old
    /// list or the new one. Where nothing changed, this only looks whether all is still there.
    /// Errors: [`NetworkError`]. Unencrypted traffic is impossible even then: the firewall rules do not depend on
    /// routes.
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
            // As systemd-networkd does when it starts: it removes the rules that it did not make.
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

    /// Closes by routes alone what `plan` closes, where there can be no firewall rules. No device is needed.
    pub async fn refuse(&mut self, plan: &TrafficPlan) -> Result<(), NetworkError> {
        let (host, _) = self.host().await?;
        let basis = Basis {
            plan: plan.clone(),
            host,
            lacks_ipv6: false,
        };
        self.change(&basis, NO_DEVICE).await
    }

    /// Changes what is not as `basis` wants it.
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
            // Rather drop what comes from sources that no rule names than have no routes at all.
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
        // From here on the new plan is in force, whatever becomes of the old one.
        let old_routes = std::mem::replace(&mut self.routes, wanted.routes);
        (self.plan, self.turn) = (plan, turn);
        // From the end: while the old rules come first, they are a beginning of their list and the new ones are whole.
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
            // Somebody took some away meanwhile. The kernel told of it, and the look that follows sets them again.
            self.altered = self.exact && !whole;
            self.held = (!self.altered).then_some(held);
        }
        Ok(())
    }

    /// Lets the kernel hand over only as much of a flow at once as fits one burst after sealing. With more, every read
    /// makes a full burst and a short one, which costs as much. A kernel that refuses only makes the data path slower.
    pub async fn fit_trains(&self, tun_index: u32) {
        self.limit_reads(tun_index, LARGEST_READ).await;
    }

    async fn limit_reads(&self, tun_index: u32, bytes: u32) {
        if let Err(error) = self.kernel.set_largest_segmentation(tun_index, bytes).await {
            tracing::debug!(%error, "cannot set the size of reads from the TUN device");
        }
    }

    /// Removes every rule and route of ours and undoes the relaxed reverse-path checks.
    pub async fn remove(&mut self) -> Result<(), NetworkError> {
        self.leave().await;
        self.kernel.remove_ours(self.names.table).await
    }

    /// Undoes the relaxed reverse-path checks, and leaves the rules behind: without the device they refuse what would have been
    /// encrypted.
    pub async fn leave(&mut self) {
        for (device, before) in self.relaxed.drain(..) {
            // A device that has gone took its switches with it.
            if let Err(error) = self.kernel.set_reverse_path_check(device, before).await {
                tracing::debug!(device, %error, "cannot restore the reverse-path filter");
            }
        }
    }

    /// Removes the device `tun` left by a dead process, if it is there and is a TUN device.
    pub async fn remove_device(&self) -> Result<(), NetworkError> {
        self.kernel.delete_tun(&self.names.tun).await
    }

    /// What the kernel tells about the host, and how many rules and routes of ours it has.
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

    /// How many rules and routes there should be: all of them, or those of IPv4 where the kernel has nothing else.
    fn made(&self) -> [usize; 2] {
        let rules = self.rules.iter().filter(|rule| rule.family == Family::V4);
        let routes = self.routes.iter();
        let routes = routes.filter(|route| route.destination.addr().is_ipv4());
        [
            self.rules.len() + self.routes.len(),
            rules.count() + routes.count(),
        ]
    }

    /// Removes what a change that failed has made.
    async fn remove_leftovers(&self) -> Result<(), NetworkError> {
        let count = u32::try_from(self.rules.len()).unwrap_or(u32::MAX);
        let preferences = self.first_preference..self.first_preference.saturating_add(count);
        self.kernel.remove_others(&preferences, &self.routes).await
    }

    /// Adds these rules in the bank that is free, and says which ones they replace, with the preference of the first.
    ///
    /// The banks change places. Adding in order means that, if the new rules come first, they are a beginning of their list
    /// while the old ones are whole.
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

    /// Encrypted packets arrive where routing says that their source is behind the TUN device, and with a direction
    /// of its own a flow arrives at one device and leaves by another: a strict reverse-path check would drop them.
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
