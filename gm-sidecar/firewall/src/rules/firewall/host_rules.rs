//! Rules that only gateways and VMs need: DHCP, fragmented ESP, and firewalld's reverse path
//! filter.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gm_core::ip::Family::{V4, V6};
use gm_core::ip::protocol;
use gm_core::member::traffic_plan::{FlowAction, TrafficPlan};
use ipnet::IpNet;

use super::Firewall;
use super::rule_order::{Direction, access_list_in_match_order};
use crate::layout::Mark;
use crate::nft::Statement::{Accept, Return};
use crate::nft::fields::{
    IIFNAME, IP_FRAG_OFF, IP_PROTOCOL, UDP, UDP_DPORT, UDP_SPORT, daddr, is_family, saddr,
};
use crate::nft::{Hook, Rule, Statement, Table, Value, jump};
use crate::rule;
use crate::rules::matches::{
    ESP_PORT, IPV6_LINK_LOCAL, has_ports, is_ipv4_fragment, match_selector, without_ports,
};

const ALL_DHCP_SERVERS: IpAddr = IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2));

/// The addresses of the protected interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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

fn has_udp_ports(source: u16, destination: u16) -> [Statement; 2] {
    [UDP_SPORT.is(source), UDP_DPORT.is(destination)]
}

/// Returns nftables rules that accept on-link DHCP requests. The host needs an address before it
/// can register.
pub(super) fn build_dhcp_request_rules(uplinks: &UplinkAddresses) -> Vec<Rule> {
    let mut rules = Vec::new();
    for subnet in &uplinks.subnets {
        if subnet.addr().is_ipv4() && subnet.prefix_len() < 32 {
            let is_on_link = [saddr(V4).is(subnet.addr()), daddr(V4).is(subnet.trunc())];
            rules.push(rule![has_udp_ports(68, 67), is_on_link, Accept]);
        }
    }
    let broadcast = IpAddr::V4(Ipv4Addr::BROADCAST);
    rules.push(rule![daddr(V4).is(broadcast), has_udp_ports(68, 67), Accept]);
    rules.push(rule![daddr(V6).is(ALL_DHCP_SERVERS), has_udp_ports(546, 547), Accept]);
    rules
}

/// Returns the rules that accept responses to this host's DHCP client.
pub(super) fn build_dhcp_response_rules() -> [Rule; 2] {
    [
        rule![is_family(V4), has_udp_ports(67, 68), Accept],
        rule![daddr(V6).is(IPV6_LINK_LOCAL), UDP_DPORT.is(546_u16), Accept],
    ]
}

pub(super) fn add_prerouting_chains(table: &mut Table, firewall: &Firewall, plan: &TrafficPlan) {
    let mark = firewall.mark;
    let is_protected = || firewall.is_protected(IIFNAME);
    table.add_chain("esp_fragment", build_fragment_rules(plan, mark));
    // firewalld's IPv6 reverse path filter (priority 10) looks up the route back to a packet's
    // sender. For inbound ESP, policy routing does not select the ingress interface, so the filter
    // would drop the packet. The member's fwmark bypasses policy routing. Set the mark before the
    // filter and clear it afterwards.
    let before = [
        rule![is_ipv4_fragment(), IP_PROTOCOL.is(UDP), is_protected(), jump("esp_fragment")],
        rule![is_family(V6), mark.cleared().matches(), is_protected(), mark.set()],
    ];
    let after = rule![mark.matches(), is_family(V6), is_protected(), mark.cleared().set()];
    table.add_base_chain("before_reverse_path_filter", Hook::BEFORE_RP_FILTER, before);
    table.add_base_chain("after_reverse_path_filter", Hook::AFTER_RP_FILTER, [after]);
}

/// Returns rules that mark fragments of UDP-encapsulated ESP, so that a gateway intercepts and
/// reassembles them.
///
/// Only the first fragment has the UDP port that identifies ESP. A later fragment is assumed to be
/// ESP if the firewall would otherwise drop it.
fn build_fragment_rules(plan: &TrafficPlan, mark: Mark) -> Vec<Rule> {
    let is_first = IP_FRAG_OFF.and(Value::hex(0x1fff)).is(0_u8);
    let mut rules = vec![rule![is_first, UDP_DPORT.is_not(ESP_PORT), Return]];
    for (selector, entry) in access_list_in_match_order(plan, Direction::Inbound) {
        if selector.family() != V4
            || selector.protocol.is_some_and(|number| number != protocol::UDP)
        {
            continue;
        }
        let conditions = match_selector(&without_ports(&selector));
        if let FlowAction::Protect { inbound: true, .. } = entry.treatment {
            rules.push(rule![conditions, mark.fragment().set(), Return]);
        } else if !has_ports(&selector) {
            rules.push(rule![conditions, Return]);
        }
    }
    rules
}
