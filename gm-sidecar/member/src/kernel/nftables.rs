//! A member's nftables tables as one value, and the pure functions that render them.
//!
//! [`Rules`] change rarely, and a change needs `nft`. `Elements` change with every pod, and only
//! their differences are written. `crate::kernel::netfilter::layout` shows the order of the chains.

pub(crate) mod announcements;
pub(crate) mod chained_dnat;
mod devices;
pub(crate) mod drops;
pub(crate) mod firewall;
pub(crate) mod flow_sets;
mod hosts;
pub(crate) mod masqueraded_connections;
mod match_expressions;
mod network_policies;
mod peers;
pub(crate) mod redirect;
pub(crate) mod roster;
mod services;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::announcements::AnnouncementSettings;
use crds::feed::MigrationStep;
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::feed::{DnatEntry, Peer, ServiceFrontend, SharedMap};
use gm_core::member::TrafficPlan;
use gm_core::spd::Selector;

use crate::kernel::netfilter::conntrack_table::SocketPair;
use crate::kernel::netfilter::layout::{Hook, TableId};
use crate::kernel::netfilter::set_elements::SetElementBatch;
pub(crate) use devices::{EspFlow, FAST_PATH_MAX_PACKET_LEN};
pub(crate) use firewall::Firewall;
pub(crate) use match_expressions::family_keywords;
pub(crate) use services::ServiceRules;

/// The desired contents of all tables. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ruleset {
    pub(crate) rules: Arc<Rules>,
    pub(crate) elements: Elements,
}

/// Everything that chains and routes are generated from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    pub(crate) firewall: Firewall,
    pub(crate) plan: TrafficPlan,
    pub(crate) pod: PodRules,
    pub(crate) network_policies: Option<NetworkPolicies>,
    /// Whether another program has source NAT rules.
    pub(crate) host_has_snat: bool,
    /// Whether this is a pod in which another program has destination NAT rules.
    pub(crate) has_dnat: bool,
    pub(crate) is_forwarding: bool,
    pub(crate) has_fast_path: bool,
}

/// The part of the rules that follows from the feed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodRules {
    pub(crate) step: MigrationStep,
    /// The addresses by which other members know this one.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) denies_outsiders: bool,
    pub(crate) announcements: Option<AnnouncementSettings>,
    /// The local bypass entries that are meant only for the kubelet.
    pub(crate) kubelet_probes: Vec<Selector>,
    /// Whether the previous process left a roster. It is kept until the policy is known.
    pub(crate) inherited_roster: bool,
    pub(crate) has_resets: bool,
    pub(crate) services: ServiceRules,
    pub(crate) hosts: hosts::HostRules,
    /// The pod's UID, if a node agent runs its member.
    pub(crate) uid_on_node: Option<String>,
}

/// The contents of the sets and maps that the member fills.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Elements {
    pub(crate) peers: SharedMap<IpAddr, Peer>,
    /// Connections that are reset because they would continue unencrypted, as they leave the pod.
    pub(crate) resets: Arc<BTreeSet<SocketPair>>,
    pub(crate) frontends: SharedMap<ServiceFrontend, DnatEntry>,
    pub(crate) nodes: Arc<BTreeSet<IpAddr>>,
    /// Cluster IPs that are left to the node.
    pub(crate) passed: Arc<BTreeSet<IpAddr>>,
    pub(crate) esp_flows: Arc<BTreeSet<EspFlow>>,
}

impl From<Rules> for Ruleset {
    fn from(rules: Rules) -> Self {
        Self { rules: Arc::new(rules), elements: Elements::default() }
    }
}

impl Ruleset {
    /// Returns the changes that turn the `old` elements of a table into the desired ones.
    pub(crate) fn diff_elements(&self, table: TableId, old: &Elements) -> SetElementBatch {
        let (mut batch, new) = (SetElementBatch::default(), &self.elements);
        match table {
            TableId::Firewall => {
                if self.rules.has(TableId::Roster) {
                    peers::diff_elements(&mut batch, old, new);
                } else if self.rules.pod.has_resets {
                    peers::diff_resets(&mut batch, old, new);
                }
                firewall::service_guard::diff_elements(&mut batch, &self.rules, old, new);
            }
            TableId::Roster => roster::diff_elements(&mut batch, old, new),
            TableId::Services => services::diff_elements(&mut batch, &self.rules, old, new),
            TableId::FastPath => devices::diff_elements(&mut batch, old, new),
            _ => {}
        }
        batch
    }
}

impl Rules {
    pub(crate) fn new(firewall: Firewall, plan: TrafficPlan) -> Self {
        Self {
            firewall,
            plan,
            pod: PodRules::default(),
            network_policies: None,
            host_has_snat: false,
            has_dnat: false,
            is_forwarding: false,
            has_fast_path: false,
        }
    }

    /// Returns whether the pod sends all of its own traffic as plaintext. No rule may drop any of
    /// it then, because the member might never update that rule.
    pub(crate) fn encrypts_nothing(&self) -> bool {
        let plan = self.enforced_plan();
        let mut rules = plan.outbound_rules();
        self.pod.step == MigrationStep::InboundOnly
            && !self.plan.closed
            && rules.all(|(encrypts, selector)| !encrypts || selector.is_between_members())
    }

    /// Returns whether the member needs `table`.
    pub(crate) fn has(&self, table: TableId) -> bool {
        use TableId::*;
        match table {
            Firewall => true,
            Connections => self.has(Roster) || self.has(Services) || self.has(NetworkPolicies),
            Roster => {
                self.plan.member_to_member_group_ids().next().is_some()
                    || (self.plan.closed && self.pod.inherited_roster)
            }
            // NAT enables conntrack, which slows down every packet, so these two are omitted if
            // possible.
            Services => self.pod.services.has_frontends(),
            SnatExemption => self.host_has_snat,
            NetworkPolicies => self.network_policies.is_some(),
            Redirect => self.firewall.redirect.is_some(),
            InterfaceFrames => self.has(Redirect) || self.filters_interface_frames(),
            TunFrames => self.has(Redirect) || self.firewall.restrict_mark_to_ports.is_some(),
            FastPath => self.has_fast_path,
        }
    }

    fn filters_interface_frames(&self) -> bool {
        self.firewall.restrict_mark_to_ports.is_some() && !self.encrypts_nothing()
    }

    /// Returns the declarations and chains of `table`.
    pub(crate) fn render(&self, table: TableId) -> String {
        drops::add_chains(&match table {
            TableId::Firewall => firewall::render(self),
            TableId::Connections => {
                let chained = self.has_dnat.then(|| chained_dnat::render_translation(self));
                format!(
                    "{}chain keep {{ {} ct state new accept; }}\n",
                    chained.unwrap_or_default(),
                    Hook::SERVICES_OUT
                )
            }
            TableId::Roster => roster::render(self),
            TableId::Redirect => (self.firewall.redirect.iter())
                .map(|interface| redirect::render_tagging(self, interface))
                .collect(),
            TableId::Services if self.has_dnat => {
                services::render(self) + &chained_dnat::render_pick(self)
            }
            TableId::Services => services::render(self),
            TableId::NetworkPolicies => (self.network_policies.iter())
                .map(|it| network_policies::render(&self.firewall, it))
                .collect(),
            // Receivers drop ESP whose source address was rewritten. The kernel translates each
            // connection only once, so a no-op SNAT keeps the host's rules from applying.
            TableId::SnatExemption => format!(
                "chain kept {{ {}\nmeta nfproto ipv4 {own} snat ip to ip saddr\n\
                 meta nfproto ipv6 {own} snat ip6 to ip6 saddr\n}}\n",
                Hook::SNAT_EXEMPTION,
                own = self.firewall.mark,
            ),
            TableId::InterfaceFrames => devices::render_interface_filter(self),
            TableId::TunFrames => devices::render_tun_filter(&self.firewall),
            TableId::FastPath => devices::render_fast_path(&self.firewall),
        })
    }

    /// Returns the rule that skips a host's other interfaces. `side` is `iif` or `oif`.
    fn skip_unprotected(&self, side: &str) -> String {
        let protected =
            match_expressions::format_interface_set(self.firewall.protected_interfaces());
        match self.pod.hosts.is_host() {
            true => format!("{side}name != {protected} accept"),
            false => format!("{side} lo accept"),
        }
    }

    /// Returns the rule that skips all packets but those of containers or VMs inside the pod.
    /// Returns `None` unless this is a pod, or a host with a feed, that forwards packets.
    fn only_from_inside(&self) -> Option<String> {
        let firewall = &self.firewall;
        let outside = firewall.protected_interfaces().chain(["lo", &firewall.device]);
        let outside = match_expressions::format_interface_set(outside);
        (self.is_forwarding && (firewall.is_pod || firewall.operator.is_some()))
            .then(|| format!("iifname {outside} accept"))
    }
}

/// Returns the sets that the member fills in a table that is rewritten in place. Such a table keeps
/// its counters and what it has learned from traffic. Returns `None` for the other tables.
pub(crate) fn sets_to_flush(table: TableId) -> Option<Vec<String>> {
    match table {
        TableId::Roster => Some(peers::set_names().collect()),
        TableId::NetworkPolicies | TableId::Connections | TableId::Redirect => Some(Vec::new()),
        _ => None,
    }
}
