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

/// A policy that treats all traffic between pods alike, unless they are in `networks`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Uniform {
    pub(super) networks: Vec<IpNet>,
    /// Whether the plugin lets a network match the pods in it. Cilium does not.
    pub(super) matches_pods: bool,
    /// Whether it allows everything else. The network then ignores NetworkPolicies, but members
    /// would enforce them.
    pub(super) allows_rest: bool,
}

/// Returns `None` if encryption may change a decision of the policy.
pub(super) fn find_uniform(dialect: Option<Dialect>, policy: &Value) -> Option<Uniform> {
    let dialect = dialect?;
    let mut uniform = Uniform { matches_pods: dialect != Dialect::Cilium, ..Uniform::default() };
    for spec in specs(policy) {
        for direction in ["ingress", "egress"] {
            let mut allows_rest = false;
            for key in DIRECTIONS.into_iter().filter(|key| key.starts_with(direction)) {
                for rule in array_items(&spec[key]) {
                    if key == direction && allows_everything(dialect, rule) {
                        allows_rest = true;
                    } else {
                        uniform.networks.extend(find_networks(dialect, direction, rule)?);
                    }
                }
            }
            if isolates(dialect, spec, direction) && !allows_rest {
                return None;
            }
            uniform.allows_rest |= allows_rest;
        }
    }
    // A policy without rules is in a form that getvpn does not know.
    (uniform.allows_rest || !uniform.networks.is_empty()).then_some(uniform)
}

/// Returns whether the plugin drops what no rule of the direction allows.
fn isolates(dialect: Dialect, spec: &Value, direction: &str) -> bool {
    let has_rules = |key: &str| !spec[key].is_null();
    match dialect {
        Dialect::Cilium => {
            (has_rules(direction) || has_rules(&format!("{direction}Deny")))
                && spec["enableDefaultDeny"][direction] != false
        }
        Dialect::Calico if array_items(&spec["types"]).next().is_some() => {
            let mut types = array_items(&spec["types"]).filter_map(Value::as_str);
            types.any(|name| name.eq_ignore_ascii_case(direction))
        }
        Dialect::Calico => {
            let has_any = |key: &str| array_items(&spec[key]).next().is_some();
            has_any(direction) || (direction == "ingress" && !has_any("egress"))
        }
        // An ApplicationNetworkPolicy isolates like a NetworkPolicy.
        Dialect::Admin | Dialect::Eks => spec["subject"].is_null(),
        Dialect::Antrea => false,
    }
}

fn allows_everything(dialect: Dialect, rule: &Value) -> bool {
    const REMARKS: [&str; 5] = ["action", "name", "metadata", "enableLogging", "logLabel"];
    let mut conditions = rule.as_object().into_iter().flatten().filter(|(key, value)| {
        !REMARKS.contains(&key.as_str())
            && value.as_object().is_none_or(|fields| !fields.is_empty())
    });
    match dialect {
        Dialect::Cilium => {
            let is_all = |(key, entities): (&String, &Value)| {
                key.ends_with("Entities") && array_items(entities).any(|entity| entity == "all")
            };
            conditions.next().is_some_and(is_all) && conditions.next().is_none()
        }
        Dialect::Calico | Dialect::Antrea => {
            (rule["action"] == "Allow" || rule["action"] == "Pass") && conditions.next().is_none()
        }
        // Their rules must name peers.
        Dialect::Admin | Dialect::Eks => false,
    }
}

/// Returns the networks to which a rule's peers are limited, or `None` if they are not.
fn find_networks(dialect: Dialect, direction: &str, rule: &Value) -> Option<Vec<IpNet>> {
    let [end, peers] =
        if direction == "egress" { ["destination", "to"] } else { ["source", "from"] };
    let mut networks = Vec::new();
    match dialect {
        Dialect::Cilium => return find_cilium_networks(rule),
        Dialect::Calico if rule["action"] == "Log" => return Some(Vec::new()),
        Dialect::Calico => networks.extend(array_items(&rule[end]["nets"])),
        Dialect::Antrea => {
            networks.extend(array_items(&rule[peers]).map(|peer| &peer["ipBlock"]["cidr"]))
        }
        Dialect::Admin | Dialect::Eks => {
            for peer in array_items(&rule[peers]) {
                networks.extend(peer["networks"].as_array()?);
            }
        }
    }
    let networks: Option<Vec<_>> = networks.into_iter().map(parse_network).collect();
    networks.filter(|networks| !networks.is_empty())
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
