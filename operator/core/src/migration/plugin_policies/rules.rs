//! The two things that getvpn reads in a policy's rules. The plugin decides everything else.

use ipnet::IpNet;
use serde_json::Value;

use super::dialect::{Dialect, specs};
use crate::objects::list_utils::array_items;

const DIRECTIONS: [&str; 4] = ["ingress", "ingressDeny", "egress", "egressDeny"];

fn rules(policy: &Value) -> impl Iterator<Item = &Value> {
    specs(policy).flat_map(|spec| DIRECTIONS.iter().flat_map(|key| array_items(&spec[key])))
}

/// Returns whether the policy reads the payload of flows that may be between members.
pub(super) fn has_layer_7_rules(dialect: Option<Dialect>, policy: &Value) -> bool {
    let has_any = |object: &Value, keys: &[&str]| keys.iter().any(|key| !object[key].is_null());
    // Rules for DNS queries concern the DNS servers, which are no members.
    let uses_proxy = |port: &Value| {
        has_any(&port["rules"], &["http", "kafka", "l7proto"])
            || has_any(port, &["serverNames", "terminatingTLS", "listener"])
    };
    rules(policy).any(|rule| match dialect {
        Some(Dialect::Cilium) => {
            find_cilium_networks(rule).is_none() && array_items(&rule["toPorts"]).any(uses_proxy)
        }
        Some(Dialect::Calico) => has_any(rule, &["http"]),
        Some(Dialect::Antrea) => has_any(rule, &["l7Protocols"]),
        _ => false,
    })
}

/// Returns the networks that the policy is about, if it has no effect on traffic between pods.
pub(super) fn find_only_networks(dialect: Option<Dialect>, policy: &Value) -> Option<Vec<IpNet>> {
    let isolates = |spec: &Value| {
        let denies = |direction| spec["enableDefaultDeny"][direction] != false;
        DIRECTIONS.iter().any(|key| !spec[key].is_null() && denies(key.trim_end_matches("Deny")))
    };
    let find_networks = match dialect? {
        Dialect::Cilium if !specs(policy).any(isolates) => find_cilium_networks,
        Dialect::Admin | Dialect::Eks if !policy["spec"]["subject"].is_null() => {
            find_link_local_networks
        }
        _ => return None,
    };
    let networks: Option<Vec<_>> = rules(policy).map(find_networks).collect();
    Some(networks?.concat()).filter(|networks| !networks.is_empty())
}

fn parse_network(text: &Value) -> Option<IpNet> {
    text.as_str()?.parse().ok()
}

/// Returns the peers of a rule, unless they may be pods. Cilium's CIDRs and names match no pod.
fn find_cilium_networks(rule: &Value) -> Option<Vec<IpNet>> {
    let everywhere = ["0.0.0.0/0", "::/0"].map(|network| network.parse().ok());
    let is_outside = |entity: &Value| {
        ["world", "host", "remote-node", "kube-apiserver"].contains(&entity.as_str().unwrap_or(""))
    };
    let mut networks = Vec::new();
    for (key, peers) in rule.as_object()? {
        match key.trim_start_matches("from").trim_start_matches("to") {
            "Ports" | "icmps" => {}
            "CIDR" => networks.extend(array_items(peers).map(parse_network)),
            "CIDRSet" => networks.extend(array_items(peers).map(|set| parse_network(&set["cidr"]))),
            "FQDNs" => networks.extend(everywhere),
            "Entities" if array_items(peers).all(is_outside) => networks.extend(everywhere),
            _ => return None,
        }
    }
    // A rule without peers matches all.
    let networks: Option<Vec<_>> = networks.into_iter().collect();
    networks.filter(|networks| !networks.is_empty())
}

/// In these APIs, a network also matches the pods in it. No pod has a link-local address.
fn find_link_local_networks(rule: &Value) -> Option<Vec<IpNet>> {
    let is_link_local = |network: &IpNet| match network {
        IpNet::V4(network) => network.prefix_len() >= 16 && network.addr().is_link_local(),
        IpNet::V6(network) => network.prefix_len() >= 10 && network.addr().is_unicast_link_local(),
    };
    let mut networks = Vec::new();
    for peer in rule["to"].as_array()? {
        for network in peer["networks"].as_array()? {
            networks.push(parse_network(network).filter(is_link_local)?);
        }
    }
    Some(networks)
}
