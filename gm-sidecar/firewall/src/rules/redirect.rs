//! Keeps the TUN device out of the sight of a pod's applications (ADR 27).
//!
//! A tc filter moves decrypted packets to the pod's interface. Protected packets that are routed to
//! that interface, because their socket chose it, are diverted to the TUN device as they leave.
//! Other rules know both kinds by their [`Tag`].

use std::borrow::Cow;

use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_core::member::TrafficPlan;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};

use super::Rules;
use super::matches::{is_nd_or_mld, match_selector};
use crate::layout::{Mark, Tag};
use crate::nft::Statement::{self, Accept, Return};
use crate::nft::fields::{IGMP, L4PROTO, OIFNAME, PRIORITY, SKUID, has_route, saddr, set};
use crate::nft::{
    Devices, Expr, Hook, Layer, Rule, Script, Symbol, Table, TableFamily, TableName, goto,
};
use crate::{Reason, rule};

pub(super) const ETHER_TYPE: Expr =
    Expr::Header { name: None, layer: Layer::Link, offset: 96, bits: 16 };
pub(super) const ETHER_TYPE_IPV4: Symbol = Symbol("0x0800", 0x0800);
const ETHER_TYPE_IPV6: Symbol = Symbol("0x86dd", 0x86dd);

impl Rules {
    /// Returns whether `entry` is a multicast rule that migrates together with the pod.
    pub(super) fn follows_steps(&self, entry: &KernelPolicyEntry) -> bool {
        let mut groups = self.plan.member_to_member_group_ids();
        self.firewall.redirect.is_some()
            && entry.selector.is_multicast()
            && groups.any(|id| entry.origin == RuleOrigin::Group(id))
    }

    /// Returns the plan as far as the pod's migration step lets it apply to multicast.
    pub(super) fn enforced_plan(&self) -> Cow<'_, TrafficPlan> {
        let step = self.pod.step;
        if step >= Bidirectional {
            return Cow::Borrowed(&self.plan);
        }
        let mut plan = self.plan.clone();
        for entry in &mut plan.entries {
            if self.follows_steps(entry)
                && let FlowAction::Protect { outbound, inbound } = &mut entry.treatment
            {
                (*outbound, *inbound) = (*outbound && step > InboundOnly, false);
            }
        }
        Cow::Owned(plan)
    }

    /// Returns the firewall rules that accept plaintext multicast from members that still migrate.
    pub(super) fn accept_migrating_senders(&self) -> Vec<Rule> {
        let entries = self.plan.entries.iter().filter(|entry| self.follows_steps(entry));
        let accept = |entry: &KernelPolicyEntry| {
            let family = entry.selector.family();
            let is_migrating = saddr(family).is(set("accepts_plain", family));
            rule![match_selector(&entry.selector), is_migrating, Return]
        };
        entries.map(accept).collect()
    }
}

/// Adds the firewall's chains that tag decrypted packets, and remove the tag from all others.
pub(super) fn add_arrival_chains(table: &mut Table, interface: &str) {
    let untag = [
        rule![Tag::DECRYPTED.matches(), PRIORITY.set(Symbol("none", 0))],
        rule![Mark::DECRYPTED.matches(), Mark::DECRYPTED.cleared().set()],
    ];
    table.add_chain("from_wire", untag);
    let tag = || [Tag::DECRYPTED.set(), Mark::DECRYPTED.set(), Accept];
    // A decrypted packet has no Ethernet header, and belongs to the socket of the TUN device. The
    // kernel's copy of the pod's own multicast has neither, but has a route.
    let arriving = [
        rule![ETHER_TYPE.is(ETHER_TYPE_IPV4), goto("from_wire")],
        rule![ETHER_TYPE.is(ETHER_TYPE_IPV6), goto("from_wire")],
        rule![SKUID.at_least(0_u8), tag()],
        rule![Tag::REDIRECTED.matches(), has_route(), tag()],
        rule![goto("from_wire")],
    ];
    let device = Devices::One(interface.to_owned());
    table.add_device_chain("arriving", Hook::TAG_DECRYPTED, device, arriving);
}

/// Builds the table that tags what the routes would have sent into the TUN device.
pub(super) fn build_tagging(table: &mut Table, rules: &Rules, interface: &str) {
    let mut chain = vec![
        rule![OIFNAME.is_not(interface), Accept],
        rule![rules.firewall.mark.matches(), Accept],
        rule![is_nd_or_mld(), Accept],
        rule![L4PROTO.is(IGMP), Accept],
    ];
    for (encrypts, selector) in rules.enforced_plan().outbound_rules() {
        let tag = encrypts.then(|| Tag::REDIRECTED.set());
        chain.push(rule![match_selector(selector), tag, Accept]);
    }
    table.add_base_chain("leaving", Hook::TAG_REDIRECTED, chain);
}

/// Returns the egress rule that diverts tagged packets. Their zero MAC address tells the data path
/// that they have an Ethernet header.
pub(super) fn divert_to(device: &str) -> Rule {
    rule![Tag::REDIRECTED.matches(), has_route(), Statement::Divert(device.to_owned())]
}

/// Adds the chain that keeps tagged packets off the wire if the diversion is missing.
pub(super) fn add_backstop(table: &mut Table, interface: &str) {
    let drop = rule![Mark::REDIRECTED.matches(), Reason::ClearOutbound.drop()];
    let devices = Devices::Several(vec![interface.to_owned()]);
    table.add_device_chain("not_diverted", Hook::NOT_DIVERTED, devices, [drop]);
}

/// Returns a script that needs every kernel feature of the redirect.
pub fn build_feature_check(interface: &str, device: &str) -> Script {
    let mut arrival = Table::default();
    add_arrival_chains(&mut arrival, interface);
    let mut diversion = Table::default();
    let devices = Devices::Several(vec![interface.to_owned()]);
    diversion.add_device_chain("leaving", Hook::FRAMES, devices, [divert_to(device)]);
    let mut script = Script::default();
    for (family, table) in [(TableFamily::Inet, arrival), (TableFamily::Netdev, diversion)] {
        script.create_table(&TableName { family, name: "getvpn".to_owned() }, &table);
    }
    script
}
