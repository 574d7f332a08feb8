//! The roster's rules for gateways and VMs. Their networks change rarely, so the rules list them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::RangeBounds;

use crds::feed::MigrationStep;
use crds::host::{HostSettings, single_address};
use ipnet::IpNet;

use super::drops::Reason;
use super::match_expressions::{FAMILIES, format_set};
use crate::netfilter::layout::{Hook, Mark};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostRules {
    /// The networks behind other members, each with its gateway's step.
    pub(crate) networks: BTreeMap<IpNet, MigrationStep>,
    /// Empty in a pod.
    pub(crate) own: HostSettings,
    /// Whether this is a host whose roster may lack members.
    pub(crate) is_stale: bool,
}

impl HostRules {
    pub(crate) fn is_host(&self) -> bool {
        !self.own.addresses.is_empty()
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.own_networks().next().is_some()
    }

    fn own_networks(&self) -> impl Iterator<Item = &IpNet> {
        self.own
            .addresses
            .iter()
            .filter(|it| single_address(it).is_none())
    }

    /// Returns the set of the networks behind other members that are at one of `steps`.
    pub(super) fn network_set(
        &self,
        ip: &str,
        steps: impl RangeBounds<MigrationStep>,
    ) -> Option<String> {
        format_set(
            ip,
            self.networks
                .iter()
                .filter(|(_, step)| steps.contains(step))
                .map(|it| it.0),
        )
    }

    /// Returns a rule for packets whose `field` is in the [`Self::network_set`], or an empty string.
    pub(super) fn network_rule(
        &self,
        ip: &str,
        field: &str,
        steps: impl RangeBounds<MigrationStep>,
        action: &str,
    ) -> String {
        self.network_set(ip, steps)
            .map_or_else(String::new, |set| format!("{ip} {field} {set} {action}\n"))
    }

    /// Returns rules for packets whose `field` is not in the host's GroupMember.
    fn undeclared_rules(&self, field: &str, action: &str) -> String {
        let rule = |(ip, version)| match format_set(ip, &self.own.addresses) {
            Some(set) => format!("{ip} {field} != {set} {action}\n"),
            None => format!("meta nfproto {version} {action}\n"),
        };
        FAMILIES.map(rule).concat()
    }

    /// Returns rules that skip what a gateway forwards for outsiders, whose address is in `field`.
    pub(super) fn skip_outsiders(&self, field: &str) -> String {
        match self.is_gateway() {
            true => self.undeclared_rules(field, &format!("fib {field} type != local return")),
            false => String::new(),
        }
    }

    /// Renders the chain that drops packets to which a member would respond with plaintext.
    pub(super) fn render_source_check(&self, device: &str) -> Option<String> {
        self.is_host().then(|| {
            format!(
                "chain check_source {{ {}\noifname != \"{device}\" accept\n{} accept\n{}}}\n",
                Hook::FIREWALL_OUT,
                Mark::MEMBER.is_absent(),
                self.undeclared_rules("saddr", &Reason::UndeclaredSource.drop()),
            )
        })
    }

    /// Returns the match for new flows to pods that a stale roster cannot tell from members.
    pub(super) fn match_unknown_pods(&self, ip: &str) -> Option<String> {
        let set = format_set(ip, &self.own.pod_networks).filter(|_| self.is_stale)?;
        Some(format!("{ip} daddr {set} ct state new"))
    }

    /// Returns rules that mark members' ESP for the networks behind this gateway, to intercept it.
    pub(super) fn mark_transit_esp(&self) -> String {
        let mut text = String::new();
        for (ip, version) in FAMILIES {
            let Some(own) = format_set(ip, self.own_networks()) else {
                continue;
            };
            let networks = format_set(ip, self.networks.keys().chain(&self.own.pod_networks));
            for sources in networks.into_iter().chain([format!("@members_{version}")]) {
                for esp in ["udp dport 4500", "meta l4proto esp"] {
                    let _ = writeln!(
                        text,
                        "{esp} {ip} daddr {own} {ip} saddr {sources} {} accept",
                        Mark::MEMBER.set()
                    );
                }
            }
        }
        text
    }
}
