//! Records a pod's plaintext flows in nftables sets. Optionally rejects inbound flows from
//! non-members.
//!
//! These rules run after the firewall, so they record only accepted packets.
//!
//! A set can fill up, so each combination of direction and `ExposureReason` has its own set. Flows
//! from non-members then cannot fill the sets that record flows between members.

use std::fmt::Write as _;
use std::time::Duration;

use crds::feed::ExposureReason::{self, Exception, Migrating, NoRule, Outsider};
use crds::feed::FlowDirection::{self, Inbound, Outbound};
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::{FlowAction, RuleOrigin};
use gm_core::spd::Selector;

use crate::netfilter::layout::Hook;
use crate::nftables::Rules;
use crate::nftables::match_expressions::{
    FAMILIES, ND_AND_MLD_TYPES, REFUSE_CHAIN, family_keywords, format_selector_match,
    format_transport_match,
};

/// Maximum number of elements in each flow set.
const FLOW_SET_CAPACITY: usize = 512;
/// The same for flows between members, each of which a migration checks against NetworkPolicies.
const MIGRATING_FLOW_SET_CAPACITY: usize = 2048;

/// Idle timeout of a recorded flow.
pub(crate) const FLOW_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) fn flow_categories() -> impl Iterator<Item = (FlowDirection, ExposureReason)> {
    [Outsider, Migrating, NoRule, Exception]
        .into_iter()
        .flat_map(|reason| [(Inbound, reason), (Outbound, reason)])
}

/// Returns the name of the nftables chain that records one category of plaintext flows. The chain's
/// sets use this name as a prefix.
pub(crate) fn chain_name(direction: FlowDirection, reason: ExposureReason) -> String {
    format!("{direction:?}_{reason:?}").to_lowercase()
}

pub(super) fn render_sets() -> String {
    let seconds = FLOW_TIMEOUT.as_secs();
    let options =
        |size| format!("size {size}; flags dynamic,timeout; timeout {seconds}s; gc-interval 60s;");
    let small = options(FLOW_SET_CAPACITY);
    let mut text = format!("set overflow {{ type inet_proto; {small} }}\n");
    for (_, version) in FAMILIES {
        let _ = writeln!(
            text,
            "set peers_{version} {{ type {version}_addr; {small} }}"
        );
        for (direction, reason) in flow_categories() {
            let name = chain_name(direction, reason);
            let options = match reason {
                Migrating => &options(MIGRATING_FLOW_SET_CAPACITY),
                _ => &small,
            };
            let _ = writeln!(
                text,
                "set {name}_{version} {{ type {version}_addr . inet_proto . inet_service; {options} }}"
            );
        }
    }
    text
}

fn peer_address_keyword(direction: FlowDirection) -> &'static str {
    match direction {
        Inbound => "saddr",
        Outbound => "daddr",
    }
}

pub(super) fn render_chains(rules: &Rules) -> String {
    let mut text = REFUSE_CHAIN.to_owned();
    for (direction, reason) in flow_categories() {
        let (name, peer) = (
            chain_name(direction, reason),
            peer_address_keyword(direction),
        );
        let is_rejected = rules.pod.denies_outsiders && (direction, reason) == (Inbound, Outsider);
        let verdict = if is_rejected { "goto refuse" } else { "accept" };
        let _ = writeln!(text, "chain {name} {{");
        // NetworkPolicies see the port before a service mesh redirects it to its proxy.
        let before_redirect = ((direction, reason) == (Inbound, Migrating))
            .then_some(("tcp", "ct original proto-dst"));
        for (ip, version) in FAMILIES {
            for (protocols, port) in before_redirect.into_iter().chain([
                ("tcp", "th dport"),
                ("{ udp, sctp }", "th dport"),
                ("!= { tcp, udp, sctp }", "th dport & 0"),
            ]) {
                let _ = writeln!(
                    text,
                    "meta l4proto {protocols} \
                     update @{name}_{version} {{ {ip} {peer} . meta l4proto . {port} }} {verdict}"
                );
            }
        }
        // Add a final rule that records an overflow. Packets reach it only if the nftables set of
        // flows is full.
        let _ = writeln!(text, "update @overflow {{ meta l4proto }}\n{verdict}\n}}");
    }
    let (firewall, hosts) = (&rules.firewall, &rules.pod.hosts);
    let (device, own_mark) = (&firewall.device, firewall.mark);
    let control: String = (firewall.ike_ports.iter().copied())
        .chain(firewall.rekey_groups.iter().map(|it| it.port()))
        .flat_map(|port| [", ".to_owned(), port.to_string()])
        .collect();
    // Match the most frequent traffic first, because each evaluated rule adds per-packet cost.
    for (direction, hook, frequent, local) in [
        (
            Inbound,
            Hook::RECORD_PLAINTEXT_IN,
            format!("udp dport {{ 4500{control} }} accept"),
            "iif",
        ),
        (
            Outbound,
            Hook::RECORD_PLAINTEXT_OUT,
            format!("{own_mark} accept"),
            "oif",
        ),
    ] {
        let name = format!("{direction:?}").to_lowercase();
        let observe = format!(
            "{local}name \"{device}\" accept\n{frequent}\nct direction reply accept\n{}\n{}\
             meta l4proto tcp ct state new,established goto classify_{name}\n\
             meta l4proto {{ esp, igmp }} accept\nicmpv6 type {{ {ND_AND_MLD_TYPES} }} accept\n\
             ct state related accept\ntcp flags & (syn | ack) != syn accept\ngoto classify_{name}\n",
            rules.skip_unprotected(local),
            hosts.skip_outsiders(if direction == Inbound {
                "daddr"
            } else {
                "saddr"
            }),
        );
        let _ = writeln!(
            text,
            "chain classify_{name} {{\n{}}}\nchain observe_{name} {{ {hook}\n{observe}}}",
            render_classification_rules(rules, direction)
        );
        if direction == Inbound && hosts.is_host() {
            let _ = writeln!(
                text,
                "chain observe_forwarded {{ {}\n{observe}}}",
                Hook::RECORD_PLAINTEXT_FORWARDED
            );
        }
    }
    text
}

/// Renders the nftables rules that determine why a flow is unencrypted (`ExposureReason`). The
/// rules see only packets from the side that opened the connection.
fn render_classification_rules(rules: &Rules, direction: FlowDirection) -> String {
    let (mut exceptions, mut outsiders, mut members) =
        (String::new(), String::new(), String::new());
    for entry in &rules.plan.entries {
        let selector = match (entry.origin, direction) {
            (RuleOrigin::Local, Inbound) => entry.selector.reversed(),
            _ => entry.selector.clone(),
        };
        let reason = match entry.treatment {
            FlowAction::Plaintext if restricts_only_source_port(&selector) => continue,
            FlowAction::Plaintext => Exception,
            FlowAction::Protect { .. } => Migrating,
        };
        let chain = chain_name(direction, reason);
        if selector.is_between_members() {
            // Member-to-member rules normally match on an fwmark. During a migration to encryption,
            // plaintext packets lack that mark, so match on protocol and ports only.
            let version = family_keywords(selector.family()).1;
            let _ = writeln!(
                members,
                "meta nfproto {version} {} goto {chain}",
                format_transport_match(&selector)
            );
        } else if reason == Exception {
            let _ = writeln!(
                exceptions,
                "{} goto {chain}",
                format_selector_match(&selector)
            );
        }
    }
    for (ip, version) in FAMILIES {
        let sets = [format!("@members_{version}")]
            .into_iter()
            .chain(rules.pod.hosts.network_set(ip, ..));
        for set in sets {
            let _ = write!(
                outsiders,
                "{ip} {} != {set} ",
                peer_address_keyword(direction)
            );
        }
        let _ = writeln!(outsiders, "goto {}", chain_name(direction, Outsider));
    }
    format!(
        "{exceptions}{outsiders}{members}goto {}\n",
        chain_name(direction, NoRule)
    )
}

/// Returns whether a bypass selector matches on the source port but not the destination port.
///
/// Such a selector is meant to exempt a server's replies from encryption. It must not be applied to
/// a client's packets, because a client can pick any source port.
fn restricts_only_source_port(selector: &Selector) -> bool {
    selector.source_ports != ANY_PORT && selector.destination_ports == ANY_PORT
}
