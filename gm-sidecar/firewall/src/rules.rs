//! Everything that a member's tables follow from, and the functions that build them.
//!
//! [`Rules`] change rarely, and a change needs `nft`. [`Elements`] change with every pod, and only
//! their differences are written. [`crate::layout`] shows the order of the chains.

pub mod announcements;
mod chained_dnat;
mod devices;
pub mod drops;
pub mod firewall;
pub mod flow_addresses;
pub mod flow_sets;
mod hosts;
pub mod masqueraded_connections;
mod matches;
mod network_policies;
pub mod open_connections;
mod peers;
mod plaintext_limit;
pub mod redirect;
mod roster;
mod services;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::announcements::AnnouncementSettings;
use crds::feed::{MigrationStep, SubscriptionSettings};
use crds::member_config::network_policies::NetworkPolicies;
use crds::plaintext::PlaintextLimit;
use gm_core::ip::flow::SocketPair;
use gm_core::member::TrafficPlan;
use gm_core::spd::Selector;
use gm_feed::{DesiredState, DnatEntry, ListedPeers, Peer, ServiceFrontend, SharedMap};

use crate::layout::TableId;
use crate::nft::Statement::Accept;
use crate::nft::fields::{CT_STATE, IIFNAME, NEW, is_family, is_loopback};
use crate::nft::{
    Expr, FAMILIES, Hook, Meta, Rule, SetElementBatch, Side, Table, Value, family_keywords, raw,
};
use crate::rule;
pub use devices::{EspFlow, FAST_PATH_MAX_PACKET_LEN};
pub use firewall::Firewall;
pub use hosts::HostRules;
pub use matches::ESP_PORT;
pub use services::ServiceRules;

/// The desired contents of all tables. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ruleset {
    pub rules: Arc<Rules>,
    pub elements: Elements,
}

/// Everything that chains and routes are generated from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    pub firewall: Firewall,
    pub plan: TrafficPlan,
    pub pod: PodRules,
    /// Whether another program has source NAT rules.
    pub host_has_snat: bool,
    /// Whether this is a pod in which another program has destination NAT rules.
    pub has_dnat: bool,
    pub is_forwarding: bool,
    pub has_fast_path: bool,
}

/// The part of the rules that follows from the feed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRules {
    pub step: MigrationStep,
    /// The addresses by which other members know this one.
    pub addresses: Vec<IpAddr>,
    pub denies_outsiders: bool,
    pub plaintext_limit: Option<PlaintextLimit>,
    pub announcements: Option<AnnouncementSettings>,
    /// The local bypass entries that are meant only for the kubelet.
    pub kubelet_probes: Vec<Selector>,
    /// Whether the previous process left a roster. It is kept until the policy is known.
    pub inherited_roster: bool,
    pub has_resets: bool,
    pub network_policies: Option<Arc<NetworkPolicies>>,
    pub services: ServiceRules,
    pub hosts: HostRules,
    /// The pod's UID, if a node agent runs its member.
    pub uid_on_node: Option<String>,
}

/// The contents of the sets and maps that the member fills.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Elements {
    pub peers: SharedMap<IpAddr, Peer>,
    /// Connections that are reset because they would continue unencrypted, as they leave the pod.
    pub resets: Arc<BTreeSet<SocketPair>>,
    pub frontends: SharedMap<ServiceFrontend, DnatEntry>,
    pub nodes: Arc<BTreeSet<IpAddr>>,
    /// Cluster IPs that are left to the node.
    pub passed: Arc<BTreeSet<IpAddr>>,
    /// The addresses of the cluster that would otherwise count as public.
    pub internal: Arc<BTreeSet<IpAddr>>,
    pub listed_peers: ListedPeers,
    pub esp_flows: Arc<BTreeSet<EspFlow>>,
}

impl PodRules {
    pub fn set_settings(&mut self, settings: &SubscriptionSettings) {
        self.addresses.clone_from(&settings.addresses);
        self.denies_outsiders = settings.denies_outsiders;
        self.plaintext_limit.clone_from(&settings.plaintext_limit);
        self.announcements.clone_from(&settings.announcements);
        self.hosts.own = settings.host.clone().unwrap_or_default();
    }

    /// Applies what the member has made of its feed, to these rules and to their `elements`.
    pub fn follow(&mut self, desired: &DesiredState, elements: &mut Elements) {
        for (target, _, entry) in elements.frontends.diff(&desired.frontends) {
            if let Some(entry) = entry {
                self.services.reserve(*target, &entry.slots);
            }
        }
        self.step = desired.step;
        self.has_resets = !desired.resets.is_empty();
        self.services.networks.clone_from(&desired.service_networks);
        self.hosts.networks.clone_from(&desired.host_networks);
        self.hosts.is_stale = desired.is_stale_host;
        self.network_policies.clone_from(&desired.network_policies);
        elements.listed_peers = desired.listed_peers.clone();
        elements.peers = desired.peers.clone();
        elements.resets = Arc::clone(&desired.resets);
        elements.frontends = desired.frontends.clone();
        elements.nodes = Arc::clone(&desired.nodes);
        elements.passed = Arc::clone(&desired.passed);
        elements.internal = Arc::clone(&desired.internal);
    }
}

impl From<Rules> for Ruleset {
    fn from(rules: Rules) -> Self {
        Self { rules: Arc::new(rules), elements: Elements::default() }
    }
}

impl Ruleset {
    /// Returns the changes that turn the `old` elements of a table into the desired ones.
    pub fn diff_elements(&self, table: TableId, old: &Elements) -> SetElementBatch {
        let mut batch = SetElementBatch::default();
        let new = &self.elements;
        match table {
            TableId::Firewall => {
                if self.rules.has(TableId::Roster) {
                    peers::diff_elements(&mut batch, old, new);
                } else if self.rules.pod.has_resets {
                    peers::diff_resets(&mut batch, old, new);
                }
                firewall::service_guard::diff_elements(&mut batch, &self.rules, old, new);
                plaintext_limit::diff_elements(&mut batch, &self.rules, old, new);
            }
            TableId::Roster => roster::diff_elements(&mut batch, old, new),
            TableId::Services => services::diff_elements(&mut batch, &self.rules, old, new),
            TableId::NetworkPolicies => {
                network_policies::diff_elements(&mut batch, &self.rules, old, new)
            }
            TableId::FastPath => devices::diff_elements(&mut batch, old, new),
            _ => {}
        }
        batch
    }
}

impl Rules {
    pub fn new(firewall: Firewall, plan: TrafficPlan) -> Self {
        Self {
            firewall,
            plan,
            pod: PodRules::default(),
            host_has_snat: false,
            has_dnat: false,
            is_forwarding: false,
            has_fast_path: false,
        }
    }

    /// Returns whether the pod sends all of its own traffic as plaintext. No rule may drop any of
    /// it then, because the member might never update that rule.
    pub fn encrypts_nothing(&self) -> bool {
        let plan = self.enforced_plan();
        let mut rules = plan.outbound_rules();
        self.pod.step == MigrationStep::InboundOnly
            && !self.plan.closed
            && rules.all(|(encrypts, selector)| !encrypts || selector.is_between_members())
    }

    /// Returns whether the member needs `table`.
    pub fn has(&self, table: TableId) -> bool {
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
            NetworkPolicies => self.pod.network_policies.is_some(),
            Redirect => self.firewall.redirect.is_some(),
            InterfaceFrames => self.has(Redirect) || self.filters_interface_frames(),
            TunFrames => self.has(Redirect) || self.firewall.restrict_mark_to_ports.is_some(),
            FastPath => self.has_fast_path,
        }
    }

    fn filters_interface_frames(&self) -> bool {
        self.firewall.restrict_mark_to_ports.is_some() && !self.encrypts_nothing()
    }

    /// Returns whether the firewall checks packets both before and after NAT.
    ///
    /// Fail-close mode needs no NAT chains. It allows plaintext only for locally configured
    /// exceptions, and those match a packet's addresses before NAT.
    fn checks_around_nat(&self) -> bool {
        self.firewall.host_has_nat && !self.plan.closed
    }

    /// Returns whether the kernel's `table`, written for `old`, must be written again.
    pub fn changes(&self, table: TableId, old: &Self) -> bool {
        if self == old {
            return false;
        }
        let [before, after] = [&old.firewall.uplinks, &self.firewall.uplinks];
        // The firewall's sets learn the uplinks' addresses, and only a new table empties them.
        let has_outdated_sets = table == TableId::Firewall
            && self.checks_around_nat()
            && (before.subnets != after.subnets
                || before.masquerade_sources != after.masquerade_sources
                || before.tun_masquerade_source != after.tun_masquerade_source);
        has_outdated_sets || self.build(table) != old.build(table)
    }

    /// Builds the counters, sets and chains of a table.
    pub fn build(&self, id: TableId) -> Table {
        let mut table = Table::default();
        match id {
            TableId::Firewall => firewall::build(&mut table, self),
            TableId::Connections => {
                if self.has_dnat {
                    chained_dnat::add_translation(&mut table, self);
                }
                flow_addresses::add_chains(&mut table, self);
                let keep = rule![CT_STATE.has_any([NEW]), Accept];
                table.add_base_chain("keep", Hook::SERVICES_OUT, [keep]);
            }
            TableId::Roster => roster::build(&mut table, self),
            TableId::Redirect => {
                if let Some(interface) = &self.firewall.redirect {
                    redirect::build_tagging(&mut table, self, interface);
                }
            }
            TableId::Services => {
                services::build(&mut table, self);
                if self.has_dnat {
                    chained_dnat::add_pick(&mut table, self);
                }
            }
            TableId::NetworkPolicies => {
                if let Some(policies) = &self.pod.network_policies {
                    network_policies::build(&mut table, &self.firewall, policies);
                }
            }
            // Receivers drop ESP whose source address was rewritten. The kernel translates each
            // connection only once, so a no-op SNAT keeps the host's rules from applying.
            TableId::SnatExemption => {
                let keep_source = FAMILIES.map(|family| {
                    let (ip, _) = family_keywords(family);
                    let snat = raw(format!("snat {ip} to {ip} saddr"));
                    rule![is_family(family), self.firewall.mark.matches(), snat]
                });
                table.add_base_chain("kept", Hook::SNAT_EXEMPTION, keep_source);
            }
            TableId::InterfaceFrames => devices::build_interface_filter(&mut table, self),
            TableId::TunFrames => devices::build_tun_filter(&mut table, &self.firewall),
            TableId::FastPath => devices::build_fast_path(&mut table, &self.firewall),
        }
        drops::add_chains(&mut table);
        table
    }

    /// Returns the rule that skips a host's other interfaces.
    fn skip_unprotected(&self, side: Side) -> Rule {
        if self.pod.hosts.is_host() {
            let protected = Value::list(self.firewall.protected_interfaces());
            rule![Expr::Meta(Meta::InterfaceName(side)).is_not(protected), Accept]
        } else {
            rule![is_loopback(side), Accept]
        }
    }

    /// Returns the rule that skips all packets but those of containers or VMs inside the pod.
    /// Returns `None` unless this is a pod, or a host with a feed, that forwards packets.
    fn only_from_inside(&self) -> Option<Rule> {
        let firewall = &self.firewall;
        let outside = firewall.protected_interfaces().chain(["lo", &firewall.device]);
        (self.is_forwarding && (firewall.is_pod || firewall.operator.is_some()))
            .then(|| rule![IIFNAME.is(Value::list(outside)), Accept])
    }

    /// Returns the sets that the member fills in a table that is rewritten in place. Such a table
    /// keeps its counters and what it has learned from traffic. Returns `None` for the other tables.
    pub fn sets_to_flush(&self, table: TableId) -> Option<Vec<String>> {
        match table {
            TableId::Roster => Some(peers::set_names().collect()),
            TableId::NetworkPolicies => Some(network_policies::set_names(self)),
            TableId::Connections | TableId::Redirect => Some(Vec::new()),
            _ => None,
        }
    }
}
