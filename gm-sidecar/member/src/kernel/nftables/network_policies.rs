//! Enforces NetworkPolicies on encrypted traffic, with a separate nftables table that filters the
//! inner packets on the TUN device.
//!
//! The rules apply only to the first packet of a connection, so policy changes do not affect
//! established connections.

use std::fmt::Write as _;

use crds::feed::FlowDirection::{Inbound, Outbound};
use crds::member_config::network_policies::{Allowed, AllowedPorts, NetworkPolicies};
use crds::pod::{HELLO_PORT, PROBE_PORT};
use crds::services::ServiceProtocol;
use ipnet::IpNet;

use super::Firewall;
use super::drops::Reason;
use super::flow_sets::peer_address_keyword;
use crate::kernel::netfilter::layout::{Hook, Mark};

pub(super) fn render(firewall: &Firewall, policies: &NetworkPolicies) -> String {
    let mut text = String::new();
    for (reason, hook, direction, allowed) in [
        // A service mesh uses DNAT to redirect all ports to its proxy. Filter before DNAT, so that
        // the rules see the original destination port.
        (Reason::NetworkPolicyIngress, Hook::NETWORK_POLICIES_IN, Inbound, &policies.ingress),
        // Use postrouting, because in the output hook a packet to a Service still has its pre-DNAT
        // output interface.
        (Reason::NetworkPolicyEgress, Hook::NETWORK_POLICIES_OUT, Outbound, &policies.egress),
    ] {
        let chain = reason.label();
        let _ = writeln!(text, "\tcounter {chain} {{ }}");
        // Every packet would pass the chain twice, before and after encryption.
        let Some(allowed) = allowed else { continue };
        let unencrypted = firewall.not_tunneled(direction);
        let address = peer_address_keyword(direction);
        let _ = write!(
            text,
            "\tchain {chain} {{\n\t\t{hook}\n\
             \t\t{unencrypted} accept\n\t\tct state established,related accept\n"
        );
        // Always accept the control packets that members send each other on `HELLO_PORT`. They
        // never reach an application.
        let _ = writeln!(text, "\t\tudp dport {HELLO_PORT} {} accept", Mark::MEMBER);
        // Accept TCP connectivity probes. This is safe, because the firewall never lets a
        // connection from `PROBE_PORT` to `PROBE_PORT` be established.
        let _ = writeln!(
            text,
            "\t\ttcp sport {PROBE_PORT} tcp dport {PROBE_PORT} ct state untracked accept"
        );
        for allowed in allowed {
            for peers in render_peer_expressions(allowed, address) {
                if allowed.ports.is_empty() {
                    let _ = writeln!(text, "\t\t{peers}accept");
                }
                for ports in &allowed.ports {
                    let _ = writeln!(text, "\t\t{peers}{} accept", render_port_expression(ports));
                }
            }
        }
        let _ = writeln!(text, "\t\t{}\n\t}}", reason.drop());
    }
    text
}

/// Renders nftables expressions that match the allowed peers, one per IP family. Returns one empty
/// expression if all peers are allowed.
fn render_peer_expressions(allowed: &Allowed, address: &str) -> Vec<String> {
    if allowed.networks.is_empty() {
        return vec![String::new()];
    }
    let format_networks = |networks: &[IpNet], v4: bool| {
        let networks = networks.iter().filter(|network| network.addr().is_ipv4() == v4);
        let networks: Vec<String> = networks.map(ToString::to_string).collect();
        (!networks.is_empty()).then(|| networks.join(", "))
    };
    [("ip", true), ("ip6", false)]
        .into_iter()
        .filter_map(|(family, v4)| {
            let mut text =
                format!("{family} {address} {{ {} }} ", format_networks(&allowed.networks, v4)?);
            if let Some(except) = format_networks(&allowed.except, v4) {
                let _ = write!(text, "{family} {address} != {{ {except} }} ");
            }
            Some(text)
        })
        .collect()
}

fn render_port_expression(ports: &AllowedPorts) -> String {
    let protocol = match ports.protocol {
        ServiceProtocol::Tcp => "tcp",
        ServiceProtocol::Udp => "udp",
        ServiceProtocol::Sctp => "sctp",
    };
    match &ports.ports {
        Some(ports) => {
            format!("{protocol} dport {}", super::match_expressions::format_ports(&ports.0))
        }
        None => format!("meta l4proto {protocol}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kernel::netfilter::layout::TableName;
    use crate::kernel::netfilter::nft::replace_table;
    use crate::test_support::rules::firewall;
    use crate::test_support::test_netns::in_new_netns;

    fn policies() -> NetworkPolicies {
        let policies = json!({
            "ingress": [
                { "networks": ["10.0.0.7/32", "10.0.1.0/24", "fd00::7/128"], "ports": [
                    { "protocol": "TCP", "ports": "80" }, { "protocol": "SCTP" },
                ] },
                { "networks": ["10.2.0.0/16"], "except": ["10.2.3.0/24", "10.2.5.0/24"] },
                { "ports": [{ "protocol": "UDP", "ports": "5000-5010" }] },
            ],
        });
        serde_json::from_value(policies).expect("policies")
    }

    #[test]
    fn drops_unlisted_traffic_only_in_restricted_directions() {
        let text = render(&firewall(), &policies());
        for line in [
            "\t\tip saddr { 10.0.0.7/32, 10.0.1.0/24 } tcp dport 80 accept\n",
            "\t\tip6 saddr { fd00::7/128 } meta l4proto sctp accept\n",
            "\t\tip saddr { 10.2.0.0/16 } ip saddr != { 10.2.3.0/24, 10.2.5.0/24 } accept\n",
            "\t\tudp dport 5000-5010 accept\n\t\tgoto drop_network_policy_ingress\n",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
        assert_eq!(text.matches("goto drop").count(), 1, "{text}");
        assert_eq!(text.matches("hook").count(), 1, "{text}");
    }

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_accepts_the_rules() {
        in_new_netns(|| {
            let body =
                crate::kernel::nftables::drops::add_chains(&render(&firewall(), &policies()));
            replace_table(&TableName::inet("t"), &body).expect("accepted");
        });
    }
}
