//! The roster's rules for gateways and VMs. Their networks change rarely, so the rules list them.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use crds::feed::MigrationStep;
use crds::host::{HostSettings, single_address};
use gm_core::ip::Family;
use ipnet::IpNet;

use super::matches::{ESP_PORT, network_list};
use crate::layout::Mark;
use crate::nft::Statement::{Accept, Return};
use crate::nft::fields::{
    CT_STATE, ESP, L4PROTO, LOCAL, NEW, OIFNAME, UDP_DPORT, address, daddr, is_family, saddr, set,
};
use crate::nft::{End, Expr, FAMILIES, Hook, Rule, Table, Value};
use crate::{Reason, rule};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRules {
    /// The networks behind other members and those of linked clusters, each with its step.
    pub networks: BTreeMap<IpNet, MigrationStep>,
    /// Empty in a pod.
    pub own: HostSettings,
    /// Whether this is a host whose roster may lack members.
    pub is_stale: bool,
}

impl HostRules {
    pub fn is_host(&self) -> bool {
        !self.own.addresses.is_empty()
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.own_networks().next().is_some()
    }

    pub(crate) fn own_networks(&self) -> impl Iterator<Item = &IpNet> {
        self.own.addresses.iter().filter(|it| single_address(it).is_none())
    }

    /// Returns the set of the networks behind other members that are at one of `steps`.
    pub(super) fn network_set(
        &self,
        family: Family,
        steps: impl RangeBounds<MigrationStep>,
    ) -> Option<Value> {
        let at_steps = self.networks.iter().filter(|(_, step)| steps.contains(step));
        network_list(family, at_steps.map(|(network, _)| network))
    }

    /// Returns a rule for packets whose `end` is in the [`Self::network_set`], if there is one.
    pub(super) fn network_rule(
        &self,
        family: Family,
        end: End,
        steps: impl RangeBounds<MigrationStep>,
        action: Rule,
    ) -> Option<Rule> {
        Some(rule![address(family, end).is(self.network_set(family, steps)?), action])
    }

    /// Returns rules for packets whose `end` is not in the host's GroupMember.
    fn undeclared_rules(&self, end: End, action: &Rule) -> [Rule; 2] {
        FAMILIES.map(|family| match network_list(family, &self.own.addresses) {
            Some(declared) => rule![address(family, end).is_not(declared), action.clone()],
            None => rule![is_family(family), action.clone()],
        })
    }

    /// Returns rules that skip what a gateway forwards for outsiders, whose address is at `end`.
    pub(super) fn skip_outsiders(&self, end: End) -> Vec<Rule> {
        if !self.is_gateway() {
            return Vec::new();
        }
        self.undeclared_rules(end, &rule![Expr::AddressType(end).is_not(LOCAL), Return]).into()
    }

    /// Adds the chain that drops packets to which a member would respond with plaintext.
    pub(super) fn add_source_check(&self, table: &mut Table, device: &str) {
        if !self.is_host() {
            return;
        }
        let mut rules =
            vec![rule![OIFNAME.is_not(device), Accept], rule![Mark::MEMBER.is_absent(), Accept]];
        rules.extend(self.undeclared_rules(End::Source, &rule![Reason::UndeclaredSource.drop()]));
        table.add_base_chain("check_source", Hook::FIREWALL_OUT, rules);
    }

    /// Returns the match for new flows to pods that a stale roster cannot tell from members.
    pub(super) fn match_unknown_pods(&self, family: Family) -> Option<Rule> {
        if !self.is_stale {
            return None;
        }
        let pods = network_list(family, &self.own.pod_networks)?;
        Some(rule![daddr(family).is(pods), CT_STATE.has_any([NEW])])
    }

    /// Returns rules that mark members' ESP for the networks behind this gateway, to intercept it.
    pub(super) fn mark_transit_esp(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for family in FAMILIES {
            let Some(own) = network_list(family, self.own_networks()) else {
                continue;
            };
            let networks = network_list(family, self.networks.keys().chain(&self.own.pod_networks));
            for sources in networks.into_iter().chain([set("members", family)]) {
                for esp in [UDP_DPORT.is(ESP_PORT), L4PROTO.is(ESP)] {
                    let addresses =
                        [daddr(family).is(own.clone()), saddr(family).is(sources.clone())];
                    rules.push(rule![esp, addresses, Mark::MEMBER.set(), Accept]);
                }
            }
        }
        rules
    }
}
