//! Enforces NetworkPolicies on encrypted traffic, with a separate nftables table that filters the
//! inner packets on the TUN device.
//!
//! The rules apply only to the first packet of a connection, so policy changes do not affect
//! established connections. Each peer list is a set, so a replaced pod changes only elements.

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::PeerListId;
use crds::member_config::network_policies::{Allowed, AllowedPorts, NetworkPolicies};
use crds::pod::{HELLO_PORT, PROBE_PORT};
use crds::services::ServiceProtocol;
use gm_core::ip::Family;
use ipnet::IpNet;

use super::matches::peer_address;
use super::{Elements, Firewall, Rules};
use crate::layout::Mark;
use crate::nft::Statement::Accept;
use crate::nft::fields::{
    CT_STATE, ESTABLISHED, L4PROTO, RELATED, SCTP, SCTP_DPORT, TCP, TCP_DPORT, TCP_SPORT, TH_DPORT,
    UDP, UDP_DPORT, UNTRACKED, set,
};
use crate::nft::{
    ElementField, Expr, FAMILIES, Hook, Rule, Set, SetElementBatch, Statement, Table, Value,
    set_for_address, with_family,
};
use crate::{Reason, rule};

fn set_name(list: PeerListId) -> String {
    format!("peers_{list}")
}

pub(super) fn set_names(rules: &Rules) -> Vec<String> {
    let lists =
        rules.pod.network_policies.as_deref().map(NetworkPolicies::peer_lists).unwrap_or_default();
    let names = lists.into_keys().map(set_name);
    names.flat_map(|name| FAMILIES.map(|family| with_family(&name, family))).collect()
}

pub(super) fn diff_elements(
    batch: &mut SetElementBatch,
    rules: &Rules,
    old: &Elements,
    new: &Elements,
) {
    let changes = old.listed_peers.diff(&new.listed_peers);
    let Some(policies) = rules.pod.network_policies.as_deref().filter(|_| !changes.is_empty())
    else {
        return;
    };
    let lists = policies.peer_lists();
    for (&(list, address), before, after) in changes {
        let set = || set_for_address(&set_name(list), address);
        let peer = ElementField::Address(address);
        match lists.get(&list) {
            // The set goes with its rules.
            None => {}
            Some(false) => batch.add_or_remove(set(), vec![peer], after.is_some()),
            Some(true) => {
                for port @ (protocol, number) in before.into_iter().chain(after).flatten() {
                    let key = vec![
                        peer,
                        ElementField::Protocol(protocol.number()),
                        ElementField::Port(*number),
                    ];
                    batch.add_or_remove(
                        set(),
                        key,
                        after.is_some_and(|ports| ports.contains(port)),
                    );
                }
            }
        }
    }
}

pub(super) fn build(table: &mut Table, firewall: &Firewall, policies: &NetworkPolicies) {
    for (list, has_ports) in policies.peer_lists() {
        let ports: &[_] = if has_ports { &["inet_proto", "inet_service"] } else { &[] };
        table.sets.extend(FAMILIES.map(|family| Set::of_addresses(&set_name(list), family, ports)));
    }
    for (reason, hook, direction, allowed) in [
        // A service mesh uses DNAT to redirect all ports to its proxy. Filter before DNAT, so that
        // the rules see the original destination port.
        (Reason::NetworkPolicyIngress, Hook::NETWORK_POLICIES_IN, Inbound, &policies.ingress),
        // Use postrouting, because in the output hook a packet to a Service still has its pre-DNAT
        // output interface.
        (Reason::NetworkPolicyEgress, Hook::NETWORK_POLICIES_OUT, Outbound, &policies.egress),
    ] {
        table.counters.insert(reason.label().to_owned());
        // Every packet would pass the chain twice, before and after encryption.
        let Some(allowed) = allowed else { continue };
        let is_probe = [TCP_SPORT.is(PROBE_PORT), TCP_DPORT.is(PROBE_PORT)];
        let mut chain = vec![
            rule![firewall.not_tunneled(direction), Accept],
            rule![CT_STATE.has_any([ESTABLISHED, RELATED]), Accept],
            // Always accept the control packets that members send each other on `HELLO_PORT`. They
            // never reach an application.
            rule![UDP_DPORT.is(HELLO_PORT), Mark::MEMBER.matches(), Accept],
            // Accept TCP connectivity probes. This is safe, because the firewall never lets a
            // connection from `PROBE_PORT` to `PROBE_PORT` be established.
            rule![is_probe, CT_STATE.has_any([UNTRACKED]), Accept],
        ];
        for allowed in allowed {
            for peers in match_peers(allowed, direction) {
                if allowed.ports.is_empty() {
                    chain.push(rule![peers.clone(), Accept]);
                }
                for ports in &allowed.ports {
                    chain.push(rule![peers.clone(), match_ports(ports), Accept]);
                }
            }
        }
        chain.push(rule![reason.drop()]);
        table.add_base_chain(reason.label(), hook, chain);
    }
}

/// Returns the conditions that match the allowed peers, for each IP family. Returns one empty rule
/// if all peers are allowed.
fn match_peers(allowed: &Allowed, direction: FlowDirection) -> Vec<Rule> {
    if let Some(list) = allowed.peer_list {
        let is_listed = FAMILIES.map(|family| {
            let mut key = peer_address(family, direction);
            if allowed.has_named_ports {
                key = Expr::concat([key, L4PROTO, TH_DPORT]);
            }
            rule![key.is(set(&set_name(list), family))]
        });
        return is_listed.into();
    }
    if allowed.networks.is_empty() {
        return vec![Rule::default()];
    }
    let mut alternatives = Vec::new();
    for family in FAMILIES {
        let list = |networks: &[IpNet]| {
            let mut networks = networks.to_vec();
            networks.retain(|network| Family::from_address(network.addr()) == family);
            (!networks.is_empty()).then(|| Value::list(networks))
        };
        let peer = || peer_address(family, direction);
        if let Some(networks) = list(&allowed.networks) {
            let except = list(&allowed.except).map(|except| peer().is_not(except));
            let members = || set(&set_name(PeerListId::MEMBERS), family);
            let is_no_member = allowed.except_members.then(|| peer().is_not(members()));
            alternatives.push(rule![peer().is(networks), except, is_no_member]);
        }
    }
    alternatives
}

fn match_ports(ports: &AllowedPorts) -> Statement {
    let (protocol, field) = match ports.protocol {
        ServiceProtocol::Tcp => (TCP, TCP_DPORT),
        ServiceProtocol::Udp => (UDP, UDP_DPORT),
        ServiceProtocol::Sctp => (SCTP, SCTP_DPORT),
    };
    match &ports.ports {
        Some(ports) => field.is(&ports.0),
        None => L4PROTO.is(protocol),
    }
}
