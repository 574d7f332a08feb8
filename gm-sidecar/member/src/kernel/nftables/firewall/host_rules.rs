//! Rules that only gateways and VMs need: DHCP, fragmented ESP, and firewalld's reverse path
//! filter.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gm_core::ip::Family;
use gm_core::ip::protocol::UDP;
use gm_core::member::traffic_plan::{FlowAction, TrafficPlan};
use ipnet::IpNet;

use super::rule_order::{Direction, access_list_in_match_order};
use crate::kernel::netfilter::layout::{Hook, Mark};
use crate::kernel::nftables::match_expressions::{format_selector_match, has_ports, without_ports};

/// The addresses of the protected interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct UplinkAddresses {
    /// The addresses of the protected interfaces, with their prefix lengths.
    pub subnets: Vec<IpNet>,
    /// The host's routable addresses on its other interfaces.
    pub lan_addresses: Vec<IpAddr>,
    /// The IPv4 source address that masquerading would choose for each destination network if the
    /// member were not running.
    pub masquerade_sources: BTreeMap<IpNet, IpAddr>,
    /// The address that masquerading chooses on the TUN device: the host's first IPv4 address.
    pub tun_masquerade_source: Option<IpAddr>,
}

/// Returns nftables rules that accept on-link DHCP requests. The host needs an address before it
/// can register.
pub(super) fn build_dhcp_request_rules(uplinks: &UplinkAddresses) -> Vec<String> {
    let subnets = uplinks.subnets.iter().filter(|it| it.addr().is_ipv4() && it.prefix_len() < 32);
    let renewals = subnets.map(|it| {
        format!("udp sport 68 udp dport 67 ip saddr {} ip daddr {} accept", it.addr(), it.trunc())
    });
    let discovery = [
        "ip daddr 255.255.255.255 udp sport 68 udp dport 67 accept",
        "ip6 daddr ff02::1:2 udp sport 546 udp dport 547 accept",
    ];
    renewals.chain(discovery.map(str::to_owned)).collect()
}

/// Firewall rules that accept responses to this host's DHCP client.
pub(super) const DHCP_RESPONSE_RULES: [&str; 2] = [
    "meta nfproto ipv4 udp sport 67 udp dport 68 accept",
    "ip6 daddr fe80::/10 udp dport 546 accept",
];

/// Returns the prerouting chains, as `(name, rules)` pairs. `protected` matches the protected
/// interfaces.
pub(super) fn build_chains(
    plan: &TrafficPlan,
    protected: &str,
    mark: Mark,
) -> [(&'static str, Vec<String>); 3] {
    // firewalld's IPv6 reverse path filter (priority 10) looks up the route back to a packet's
    // sender. For inbound ESP, policy routing does not select the ingress interface, so the filter
    // would drop the packet. The member's fwmark bypasses policy routing. Set the mark before the
    // filter and clear it afterwards.
    let before = vec![
        Hook::BEFORE_RP_FILTER.to_string(),
        format!("ip frag-off & 0x3fff != 0 ip protocol udp iifname {protected} jump esp_fragment"),
        format!("meta nfproto ipv6 {} iifname {protected} {}", mark.cleared(), mark.set()),
    ];
    let after = vec![
        Hook::AFTER_RP_FILTER.to_string(),
        format!("{mark} meta nfproto ipv6 iifname {protected} {}", mark.cleared().set()),
    ];
    [
        ("esp_fragment", build_fragment_rules(plan, mark)),
        ("before_reverse_path_filter", before),
        ("after_reverse_path_filter", after),
    ]
}

/// Returns rules that mark fragments of UDP-encapsulated ESP, so that a gateway intercepts and
/// reassembles them.
///
/// Only the first fragment has the UDP port that identifies ESP. A later fragment is assumed to be
/// ESP if the firewall would otherwise drop it.
fn build_fragment_rules(plan: &TrafficPlan, mark: Mark) -> Vec<String> {
    let mut rules = vec!["ip frag-off & 0x1fff == 0 udp dport != 4500 return".to_owned()];
    for (selector, entry) in access_list_in_match_order(plan, Direction::Inbound) {
        if selector.family() != Family::V4 || selector.protocol.is_some_and(|it| it != UDP) {
            continue;
        }
        let conditions = format_selector_match(&without_ports(&selector));
        if let FlowAction::Protect { inbound: true, .. } = entry.treatment {
            rules.push(format!("{conditions} {} return", mark.fragment().set()));
        } else if !has_ports(&selector) {
            rules.push(format!("{conditions} return"));
        }
    }
    rules
}
