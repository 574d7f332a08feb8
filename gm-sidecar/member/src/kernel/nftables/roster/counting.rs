//! Counts a member's flows, and finds why a plaintext flow is not encrypted. Optionally rejects
//! inbound flows from non-members.
//!
//! These rules run after the firewall, so they count only accepted packets.

use std::fmt::Write as _;

use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::Treatment::{
    self, Encrypted, Exception, Migrating, NoRule, Outsider, Unclassified,
};
use crds::pod::{HELLO_PORT, PROBE_PORT};
use gm_core::member::flow::ANY_PORT;
use gm_core::member::traffic_plan::{FlowAction, RuleOrigin};
use gm_core::spd::Selector;

use crate::kernel::netfilter::layout::{Hook, NOT_KUBELET, NOT_KUBELET_FLOW};
use crate::kernel::nftables::drops::Reason;
use crate::kernel::nftables::firewall::OPERATOR_SOURCE_PORTS;
use crate::kernel::nftables::flow_sets::{FlowSet, peer_address_keyword};
use crate::kernel::nftables::match_expressions::{
    FAMILIES, ND_AND_MLD_TYPES, family_keywords, format_selector_match, format_transport_match,
};
use crate::kernel::nftables::{Rules, peers};

fn chain_name(direction: FlowDirection, treatment: Treatment) -> String {
    FlowSet { treatment, direction }.name()
}

pub(super) fn render_sets() -> String {
    let peers = FAMILIES.map(|(_, version)| format!("set peers_{version} {{ type {version}_addr; size 512; flags dynamic,timeout; timeout 3600s; gc-interval 60s; }}\n"));
    peers.into_iter().chain(FlowSet::all().map(FlowSet::render_declarations)).collect()
}

fn opposite(direction: FlowDirection) -> FlowDirection {
    if direction == Inbound { Outbound } else { Inbound }
}

/// Renders the chains that count the requests and the responses of each set.
fn render_counting_chains(rules: &Rules) -> String {
    let mut text = String::new();
    for set @ FlowSet { treatment, direction } in FlowSet::all() {
        let is_rejected =
            rules.pod.denies_outsiders && (direction, treatment) == (Inbound, Outsider);
        let name = set.name();
        let verdict = &match is_rejected {
            true => Reason::Outsider.reject(),
            false => "accept".to_owned(),
        };
        if treatment != Unclassified {
            let _ = writeln!(text, "chain {name} {{\n{}}}", set.render_rules(direction, verdict));
        }
        if matches!(treatment, Unclassified | Encrypted) {
            let _ = writeln!(
                text,
                "chain {name}_reply {{\n{}}}",
                set.render_rules(opposite(direction), verdict)
            );
        }
    }
    text
}

pub(super) fn render_chains(rules: &Rules) -> String {
    let mut text = render_counting_chains(rules);
    let (firewall, hosts) = (&rules.firewall, &rules.pod.hosts);
    let own_mark = firewall.mark;
    let control: String = (firewall.ike_ports.iter().copied())
        .chain(firewall.rekey_groups.iter().map(|it| it.port()))
        .flat_map(|port| [", ".to_owned(), port.to_string()])
        .collect();
    let (first, last) = (OPERATOR_SOURCE_PORTS.start, OPERATOR_SOURCE_PORTS.end - 1);
    let from_operator = firewall.operator.map(|it| {
        format!("\ntcp sport {} tcp dport {first}-{last} ct direction reply accept", it.port())
    });
    // Match the most frequent traffic first, because each evaluated rule adds per-packet cost.
    for (direction, hook, frequent, local) in [
        (
            Inbound,
            Hook::RECORD_PLAINTEXT_IN,
            format!("udp dport {{ 4500{control} }} accept{}", from_operator.unwrap_or_default()),
            "iif",
        ),
        (Outbound, Hook::RECORD_PLAINTEXT_OUT, format!("{own_mark} accept"), "oif"),
    ] {
        let name = format!("{direction:?}").to_lowercase();
        let [encrypted_reply, reply] =
            [Encrypted, Unclassified].map(|it| chain_name(opposite(direction), it) + "_reply");
        // Probes, and packets that conntrack does not know, belong to no conversation.
        let _ = writeln!(
            text,
            "chain device_{name} {{\nudp dport {HELLO_PORT} accept\ntcp dport {PROBE_PORT} tcp sport {PROBE_PORT} accept\nct state related,invalid,untracked accept\n\
             ct direction reply goto {encrypted_reply}\ngoto {}\n}}",
            chain_name(direction, Encrypted)
        );
        let observe = format!(
            "{}\n{frequent}\n{}\n{}\
             ct direction reply meta l4proto != esp ct state established goto {reply}\nct direction reply accept\n\
             meta l4proto tcp ct state new,established goto classify_{name}\n\
             meta l4proto {{ esp, igmp }} accept\nicmpv6 type {{ {ND_AND_MLD_TYPES} }} accept\n\
             ct state related accept\ntcp flags & (syn | ack) != syn accept\ngoto classify_{name}\n",
            firewall.if_tunneled(direction, &format!("goto device_{name}")),
            rules.skip_unprotected(local),
            hosts.skip_outsiders(if direction == Inbound { "daddr" } else { "saddr" }),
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

/// Renders the nftables rules that determine why a flow is unencrypted. The
/// rules see only packets from the side that opened the connection.
fn render_classification_rules(rules: &Rules, direction: FlowDirection) -> String {
    let (mut exceptions, mut outsiders, mut members) =
        (String::new(), String::new(), String::new());
    let mut others = String::new();
    if direction == Inbound {
        let _ = writeln!(
            exceptions,
            "tcp flags & syn != 0 tcp urgptr {NOT_KUBELET:#x} ct mark set ct mark | {NOT_KUBELET_FLOW:#x}"
        );
    }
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
            if direction == Inbound && rules.pod.kubelet_probes.contains(&entry.selector) {
                let _ = write!(exceptions, "ct mark & {NOT_KUBELET_FLOW:#x} == 0 ");
            }
            let _ = writeln!(exceptions, "{} goto {chain}", format_selector_match(&selector));
        } else if selector.is_multicast() {
            let _ = writeln!(others, "{} goto {chain}", format_selector_match(&selector));
        }
    }
    // Nothing shows that such a packet is from the member whose address it has.
    let unauthenticated = match direction {
        Inbound if rules.pod.denies_outsiders => Outsider,
        _ => NoRule,
    };
    for (ip, version) in FAMILIES {
        let other = peers::match_other_destinations(rules, ip);
        let _ = writeln!(others, "{other} goto {}", chain_name(direction, unauthenticated));
        let sets =
            [format!("@members_{version}")].into_iter().chain(rules.pod.hosts.network_set(ip, ..));
        for set in sets {
            let _ = write!(outsiders, "{ip} {} != {set} ", peer_address_keyword(direction));
        }
        let _ = writeln!(outsiders, "goto {}", chain_name(direction, Outsider));
    }
    let by_address = match direction {
        Inbound => outsiders + &others,
        Outbound => others + &outsiders,
    };
    format!("{exceptions}{by_address}{members}goto {}\n", chain_name(direction, NoRule))
}

/// Returns whether a bypass selector matches on the source port but not the destination port.
///
/// Such a selector is meant to exempt a server's replies from encryption. It must not be applied to
/// a client's packets, because a client can pick any source port.
fn restricts_only_source_port(selector: &Selector) -> bool {
    selector.source_ports != ANY_PORT && selector.destination_ports == ANY_PORT
}
