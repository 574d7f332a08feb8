//! Routes protected traffic into the TUN device. Also manages reverse-path filtering and multicast
//! memberships.
//!
//! The `routing_plan` module computes routing rules from the policy. This module installs and
//! removes those rules. Blocking plaintext is the job of the firewall and does not depend on
//! routing.

mod destination_tables;
mod egress_map;
pub mod error;
mod events;
mod handover;
mod host_routes;
mod inbound_redirect;
mod interface_address;
mod interfaces;
pub mod kernel;
mod known_sources;
mod link_attributes;
mod multicast;
mod routing_plan;
mod source_addresses;
mod stacked_interfaces;
mod sysctl;
mod tun_addresses;
mod tunnels;

use std::collections::HashSet;
use std::net::IpAddr;

use gm_core::ip::Family;
use gm_core::member::traffic_plan::TrafficPlan;
use gm_core::sad::GsoLimit;
use gm_firewall::Firewall;

use crds::member_config::NetworkConfig;
use destination_tables::TableParity;
use kernel::RtnetlinkClient;
use routing_plan::{
    HostNetwork, MAIN_TABLE_ID, Route, RouteKind, RoutingParams, RoutingPlan, RoutingRule,
};

pub use error::NetworkError;
pub use events::NetworkEvents;
pub use handover::RoutingIdsInUse;
pub use multicast::MulticastMirror;
pub use stacked_interfaces::StackedDevices;
pub use tunnels::{check_interfaces, list_other_tunnels};

/// Maximum number of `ip rule` entries. An update installs the new rules before it removes the old
/// ones, so the member reserves two preference ranges of this size.
const MAX_ROUTING_RULES: u32 = 2000;
/// Interface index that means no device. Kernel indices start at 1.
const NO_DEVICE_INDEX: u32 = 0;
/// Maximum GSO size of the TUN device, in bytes, if the policy selects traffic between member pods.
///
/// For that traffic, applications build packets up to the GSO limit of the pod's own interface. A
/// lower limit on the TUN device would force software segmentation.
const MEMBER_TO_MEMBER_GSO_MAX_SIZE: u32 = 65_536;

/// Inputs from which the routes and rules are computed.
#[derive(PartialEq)]
struct RoutingInputs {
    plan: TrafficPlan,
    host: HostNetwork,
    /// Whether IPv6 is disabled in the pod, according to the TUN device's sysctl. The firewall
    /// filters IPv6 regardless.
    ipv6_disabled: bool,
}

/// Removes the routing rules and routes that an earlier process of this member left behind. Needs a
/// tokio runtime.
pub async fn remove_stale_routing(config: &NetworkConfig) -> Result<(), NetworkError> {
    RtnetlinkClient::open()?.remove_member_routing(config.routing_table).await
}

/// Removes the TUN device left by a dead process. Does nothing if the device is missing or is not a
/// TUN device.
pub async fn remove_stale_tun_device(name: &str) -> Result<(), NetworkError> {
    RtnetlinkClient::open()?.delete_tun(name).await
}

/// Returns the next-hop addresses of this host's routes. Requires a tokio runtime.
pub async fn list_next_hops() -> Result<Vec<IpAddr>, NetworkError> {
    RtnetlinkClient::open()?.next_hops().await
}

/// Returns the name of a routing daemon if the routes to all `addresses` come from one. Requires a
/// tokio runtime.
pub(crate) async fn find_routing_daemon(addresses: &[IpAddr], mark: u32) -> Option<&'static str> {
    let kernel = RtnetlinkClient::open().ok()?;
    let mut daemon = None;
    for address in addresses {
        daemon = Some(kernel.routing_daemon_for(*address, mark).await?);
    }
    daemon
}

/// Manager of the member's routes and routing rules.
pub struct RoutingManager {
    kernel: RtnetlinkClient,
    params: RoutingParams,
    /// The protected interfaces, without the devices that inherit their protection.
    configured_interfaces: Vec<String>,
    preference: u32,
    /// Inputs of the last successful update. `None` if no update has completed or the last one
    /// failed.
    applied_inputs: Option<RoutingInputs>,
    /// The current rules and routes, before similar rules are merged into routing tables.
    plan: RoutingPlan,
    table_parity: TableParity,
    /// Installed routing rules, in order, with preferences starting at `first_preference`.
    rules: Vec<RoutingRule>,
    first_preference: u32,
    routes: Vec<Route>,
    /// Whether an update was started but not completed.
    update_incomplete: bool,
    /// Number of our rules and routes that the kernel reported after the last update.
    installed_count: Option<usize>,
    /// Whether the kernel's count of our rules and routes has matched the expected count at least
    /// once.
    ///
    /// If so, a mismatch after an update means that another process removed rules or routes. Before
    /// the first match, such a mismatch is ignored.
    count_verified: bool,
    /// Whether all rules and routes must be reinstalled, for example because another process
    /// changed them.
    needs_reinstall: bool,
    /// Whether a previous member process may have left rules or routes behind.
    may_have_stale_routing: bool,
    /// Whether this process is replacing another member process. If so, the old routes stay until
    /// the new routes are installed.
    taking_over: bool,
    /// Interface index and original value of each `rp_filter` setting that was relaxed.
    saved_rp_filters: Vec<(u32, i32)>,
    /// Whether the member runs in a pod whose NAT rules may redirect connections, for example to a
    /// service mesh proxy.
    pub(crate) pod_has_nat: bool,
    /// The interface from which protected packets are diverted to the TUN device.
    pub(crate) redirect: Option<String>,
    /// Whether decrypted packets arrive on that interface. `None` until that is decided.
    redirects_inbound: Option<bool>,
}

impl RoutingManager {
    /// Opens the rtnetlink socket. Requires a tokio runtime.
    ///
    /// Keeps any routes of a previous process until the first routing update. Those routes prevent
    /// plaintext leaks.
    ///
    /// # Errors
    ///
    /// Returns a [`NetworkError`], for example if an interface does not exist.
    pub async fn open(config: &NetworkConfig, firewall: &Firewall) -> Result<Self, NetworkError> {
        let interfaces = &firewall.interfaces;
        let kernel = RtnetlinkClient::open()?;
        kernel.interface_indices(interfaces).await?;
        Ok(Self {
            kernel,
            params: RoutingParams {
                mark: firewall.mark,
                table: config.routing_table,
                tun: firewall.device.clone(),
                interfaces: interfaces.to_vec(),
            },
            configured_interfaces: interfaces.clone(),
            preference: config.rule_preference,
            applied_inputs: None,
            plan: RoutingPlan::default(),
            table_parity: TableParity::default(),
            rules: Vec::new(),
            first_preference: config.rule_preference,
            routes: Vec::new(),
            update_incomplete: false,
            installed_count: None,
            count_verified: false,
            needs_reinstall: false,
            may_have_stale_routing: true,
            taking_over: false,
            saved_rp_filters: Vec::new(),
            pod_has_nat: false,
            redirect: None,
            redirects_inbound: (!firewall.is_pod).then_some(false),
        })
    }

    /// Installs the rules and routes that send protected traffic into the TUN device.
    ///
    /// Adds the new rules before removing the old rules, so routing has no gap. If nothing changed,
    /// only verifies that the rules and routes still exist.
    ///
    /// # Errors
    ///
    /// Returns a [`NetworkError`]. A failure cannot leak plaintext, because the firewall does not
    /// depend on routes.
    pub async fn install_routing(
        &mut self,
        plan: &TrafficPlan,
        tun_index: u32,
    ) -> Result<(), NetworkError> {
        let (mut host, installed_count) = self.read_host_network(tun_index).await?;
        let is_between_members = plan.member_to_member_group_ids().next().is_some();
        if is_between_members || host.has_full_tunnel {
            host.main_routes = self.kernel.main_routes().await?;
        }
        if is_between_members {
            let previous = self.applied_inputs.as_ref();
            if previous.is_none_or(|it| it.host.main_routes.is_empty()) {
                self.set_gso_max_size(tun_index, MEMBER_TO_MEMBER_GSO_MAX_SIZE).await;
            }
        }
        if self.installed_count.is_some_and(|known| known != installed_count) {
            // Reinstall the rules and routes, because another process removed some. For example,
            // systemd-networkd removes third-party rules at startup.
            tracing::warn!("this member's routing rules or routes were removed; restoring them");
            self.needs_reinstall = true;
            self.installed_count = None;
        }
        if !self.kernel.bring_up(tun_index).await? {
            return Err(NetworkError::DeviceGone(self.params.tun.clone()));
        }
        self.relax_rp_filters().await?;
        self.assign_tun_addresses(tun_index, &host).await?;
        host.redirect.clone_from(&self.redirect);
        let inputs = RoutingInputs {
            plan: plan.clone(),
            host,
            ipv6_disabled: sysctl::is_ipv6_disabled(&self.params.tun),
        };
        if self.installed_count.is_some() && self.applied_inputs.as_ref() == Some(&inputs) {
            return Ok(());
        }
        self.applied_inputs = None;
        self.reconcile(&inputs, tun_index).await?;
        self.applied_inputs = Some(inputs);
        Ok(())
    }

    /// Blocks protected traffic (fail-close) using only routes. This is the fallback if the
    /// firewall cannot be installed. Needs no TUN device.
    pub async fn block_with_routes(&mut self, plan: &TrafficPlan) -> Result<(), NetworkError> {
        // Removing the rules of an earlier start first would let packets pass at each attempt.
        self.take_over_stale_routing().await?;
        let (host, _) = self.read_host_network(NO_DEVICE_INDEX).await?;
        let inputs = RoutingInputs { plan: plan.clone(), host, ipv6_disabled: false };
        self.reconcile(&inputs, NO_DEVICE_INDEX).await
    }

    /// Reconciles the kernel's rules and routes with `inputs`.
    async fn reconcile(
        &mut self,
        inputs: &RoutingInputs,
        tun_index: u32,
    ) -> Result<(), NetworkError> {
        let plan = RoutingPlan::build(&inputs.plan, &self.params, &inputs.host);
        let parity =
            if plan == self.plan { self.table_parity } else { self.table_parity.opposite() };
        let compact = |plan: RoutingPlan| {
            let mut plan = plan.merge_rules_into_tables(
                self.params.table,
                parity,
                inputs.host.has_later_rules,
            );
            source_addresses::set_preferred_sources(
                &mut plan.routes,
                &inputs.host.sources,
                &inputs.plan,
            );
            plan.with_fallback_prohibit_routes()
        };
        let mut desired = compact(plan.clone());
        if desired.rules.len() > MAX_ROUTING_RULES as usize {
            // The plan needs too many `ip rule` entries. Omit the entries that match on the source
            // address. As a result, the member drops packets whose source is outside the policy.
            // This is better than installing no routes at all.
            desired = compact(RoutingPlan { by_source: Vec::new(), ..plan.clone() });
        }
        if inputs.ipv6_disabled {
            desired.routes.retain(|route| route.destination.addr().is_ipv4());
        }
        if tun_index == NO_DEVICE_INDEX {
            let needs_device =
                |kind| matches!(kind, RouteKind::Tunnel | RouteKind::TunnelMulticast);
            desired.routes.retain(|route| !needs_device(route.kind));
        }
        if desired.rules.len() > MAX_ROUTING_RULES as usize {
            return Err(NetworkError::TooManyRules(desired.rules.len()));
        }
        if desired.rules != self.rules || desired.routes != self.routes {
            self.installed_count = None;
        }
        if self.may_have_stale_routing {
            self.kernel.remove_member_routing(self.params.table).await?;
            self.may_have_stale_routing = false;
        }
        if std::mem::replace(&mut self.update_incomplete, true) {
            self.remove_obsolete_rules_and_routes().await?;
            self.needs_reinstall = true;
        }
        let known: HashSet<&Route> = self.routes.iter().collect();
        // Skip a route that the kernel rejects, so that it does not hold up the others.
        let mut rejected = None;
        for route in std::mem::take(&mut desired.routes) {
            if (self.needs_reinstall || !known.contains(&route))
                && let Err(error) = self.kernel.add_route(&route, tun_index).await
            {
                rejected.get_or_insert(error);
            } else {
                desired.routes.push(route);
            }
        }
        let (old_rules, old_first) = if self.needs_reinstall || desired.rules != self.rules {
            self.add_rules(desired.rules).await?
        } else {
            (Vec::new(), 0)
        };
        // Store the new routes first, so that they are recorded even if the cleanup below fails.
        let old_routes = std::mem::replace(&mut self.routes, desired.routes);
        (self.plan, self.table_parity) = (plan, parity);
        // Delete the old rules from last to first, because the kernel may evaluate them before the
        // new rules. Once a rule is deleted, its packets must fall through to the new rules. In any
        // other order, those packets could match a later old rule instead.
        for index in known_sources::order_rules_for_installation(&old_rules).into_iter().rev() {
            if let (Some(rule), Ok(offset)) = (old_rules.get(index), u32::try_from(index)) {
                let preference = old_first.saturating_add(offset);
                self.kernel
                    .delete_rule(&self.replace_main_lookup_with_goto(rule, preference), preference)
                    .await?;
            }
        }
        let kept: HashSet<_> = self.routes.iter().map(Route::unique_key).collect();
        for route in old_routes {
            if !kept.contains(&route.unique_key()) {
                self.kernel.delete_route(&route, tun_index).await?;
            }
        }
        if std::mem::take(&mut self.taking_over) {
            self.remove_obsolete_rules_and_routes().await?;
        }
        self.needs_reinstall = false;
        self.update_incomplete = false;
        if self.installed_count.is_none() {
            let installed_count = self.read_host_network(tun_index).await?.1;
            let complete = self.expected_rule_and_route_counts().contains(&installed_count);
            self.count_verified |= complete;
            // If rules or routes are already missing, another process has just removed them. The
            // removal causes a netlink event, which triggers another update. Make that update
            // reinstall all rules and routes.
            self.needs_reinstall = self.count_verified && !complete;
            self.installed_count = (!self.needs_reinstall).then_some(installed_count);
        }
        rejected.map_or(Ok(()), Err)
    }

    /// Limits the TUN device's GSO size, so that each packet needs only one UDP GSO send after
    /// encryption.
    ///
    /// A larger packet would need a second send, which costs as much as the first. A failure to set
    /// the limit only reduces throughput.
    pub async fn limit_gso_size(&self, tun_index: u32, uplink: GsoLimit) {
        self.set_gso_max_size(tun_index, uplink.max_plaintext_len()).await;
    }

    async fn set_gso_max_size(&self, tun_index: u32, bytes: u32) {
        if let Err(error) = self.kernel.set_gso_max_size(tun_index, bytes).await {
            tracing::debug!(%error, "cannot set the TUN device's maximum GSO size");
        }
    }

    /// Restores the original `rp_filter` settings but keeps the routing rules. After the TUN device
    /// is removed, those rules reject protected traffic.
    pub async fn restore_rp_filters(&mut self) {
        for (device, previous) in self.saved_rp_filters.drain(..) {
            // Only log a failure, because the device may have been deleted.
            if let Err(error) = self.kernel.set_rp_filter(device, previous).await {
                tracing::debug!(device, %error, "cannot restore the reverse-path filter");
            }
        }
    }

    /// Reads the host's network state and counts our installed rules and routes.
    async fn read_host_network(
        &self,
        tun_index: u32,
    ) -> Result<(HostNetwork, usize), NetworkError> {
        let preferences = self.preference..self.last_rule_preference();
        let (mut host, count) =
            self.kernel.read_host_network(&self.params.interfaces, preferences, tun_index).await?;
        if self.kernel.is_multihomed(&self.params.tun).await? {
            host.forwarding_families = vec![Family::V4, Family::V6];
            host.forwarding_families.retain(|family| sysctl::is_forwarding_enabled(*family));
        }
        Ok((host, count))
    }

    /// Returns the expected number of this member's rules and routes in the kernel, as
    /// `[IPv4 and IPv6, IPv4 only]`.
    fn expected_rule_and_route_counts(&self) -> [usize; 2] {
        let rules = self.rules.iter().filter(|rule| rule.family == Family::V4);
        let routes = self.routes.iter();
        let routes = routes.filter(|route| route.destination.addr().is_ipv4());
        // Add one rule per IP version for the final `nop` rule, which `goto` rules jump to.
        [self.rules.len() + self.routes.len() + 2, rules.count() + routes.count() + 1]
    }

    /// Removes our obsolete rules and routes, such as those left by a failed update.
    async fn remove_obsolete_rules_and_routes(&self) -> Result<(), NetworkError> {
        let count = u32::try_from(self.rules.len()).unwrap_or(u32::MAX);
        let preferences = self.first_preference..self.first_preference.saturating_add(count);
        self.kernel
            .remove_member_routing_except(
                &[preferences, self.last_rule_preference()..self.last_rule_preference() + 1],
                &self.routes,
            )
            .await
    }

    /// Installs new routing rules alongside the old rules. Returns the old rules and the preference
    /// at which they start.
    ///
    /// The member has two `ip rule` preference ranges. The new rules go into the unused range.
    ///
    /// Each rule can take effect as soon as it is added, so the rules are added in order. A packet
    /// then either matches the correct new rule or falls through to the old rules.
    async fn add_rules(
        &mut self,
        desired: Vec<RoutingRule>,
    ) -> Result<(Vec<RoutingRule>, u32), NetworkError> {
        let first = if self.first_preference == self.preference {
            self.preference.saturating_add(MAX_ROUTING_RULES)
        } else {
            self.preference
        };
        for family in [Family::V4, Family::V6] {
            let end =
                RoutingRule { goto_offset: Some(0), ..RoutingRule::new(family, MAIN_TABLE_ID) };
            self.kernel.add_rule(&end, self.last_rule_preference()).await?;
        }
        for index in known_sources::order_rules_for_installation(&desired) {
            if let (Some(rule), Ok(offset)) = (desired.get(index), u32::try_from(index)) {
                let preference = first.saturating_add(offset);
                self.kernel
                    .add_rule(&self.replace_main_lookup_with_goto(rule, preference), preference)
                    .await?;
            }
        }
        let old = std::mem::replace(&mut self.rules, desired);
        let old_first = std::mem::replace(&mut self.first_preference, first);
        Ok((old, old_first))
    }

    /// Returns the preference of the `nop` rule that follows all our other rules.
    pub(crate) fn last_rule_preference(&self) -> u32 {
        self.preference.saturating_add(2 * MAX_ROUTING_RULES)
    }

    /// Converts a `lookup main` rule for plaintext traffic into a `goto` past the member's rules.
    ///
    /// Unlike `lookup main`, the `goto` respects the host's own policy routing. It also keeps a
    /// packet that has no route in the main table from falling through to the TUN device.
    fn replace_main_lookup_with_goto(&self, rule: &RoutingRule, preference: u32) -> RoutingRule {
        let to_end = (rule.table == MAIN_TABLE_ID)
            .then(|| self.last_rule_preference().saturating_sub(preference));
        RoutingRule { goto_offset: rule.goto_offset.or(to_end), ..rule.clone() }
    }

    /// Changes `rp_filter` from strict to loose on the protected interfaces and the TUN device.
    ///
    /// Strict mode would drop inbound ESP packets, because the route back to the sender points to
    /// the TUN device. It would also drop flows that are encrypted in only one direction.
    async fn relax_rp_filters(&mut self) -> Result<(), NetworkError> {
        for device in self.params.interfaces.iter().chain([&self.params.tun]) {
            if let Some((previous, sysctl::RP_FILTER_STRICT)) = sysctl::rp_filter(device) {
                let index = self.kernel.interface_index(device).await?;
                self.kernel.set_rp_filter(index, sysctl::RP_FILTER_LOOSE).await?;
                self.saved_rp_filters.retain(|(known, _)| *known != index);
                self.saved_rp_filters.push((index, previous));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
