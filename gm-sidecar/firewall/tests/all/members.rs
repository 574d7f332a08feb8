//! The rules of typical members.

use crds::announcements::{AnnouncementSettings, AnnouncementStep};
use crds::feed::MigrationStep::Bidirectional;
use crds::plaintext::{OutgoingPlaintext, PlaintextLimit};
use crds::policy::MEMBERS;
use crds::services::ServiceProtocol;
use gm_core::ip::Family;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use gm_feed::ServiceFrontend;
use gm_firewall::layout::Mark;
use gm_firewall::{Firewall, Rules};
use ipnet::IpNet;

pub(crate) const PROTECT: FlowAction = FlowAction::Protect { outbound: true, inbound: true };

pub(crate) fn network(text: &str) -> IpNet {
    text.parse().expect("a network")
}

pub(crate) fn between(source: &str, destination: &str) -> Selector {
    let [source, destination] = [source, destination].map(network).map(AddressRange::from_network);
    Selector::from_address_ranges(source, destination)
}

pub(crate) fn to_port(port: u16, selector: Selector) -> Selector {
    Selector { protocol: Some(6), destination_ports: port..=port, ..selector }
}

pub(crate) fn group_entry(treatment: FlowAction, selector: Selector) -> KernelPolicyEntry {
    KernelPolicyEntry { origin: RuleOrigin::Group(7), treatment, selector }
}

/// Returns a member with a feed, a Service, a gateway among its peers, and a local `bypass`.
fn member(name: &str, bypass: Selector) -> Rules {
    let local = KernelPolicyEntry {
        origin: RuleOrigin::Local,
        treatment: FlowAction::Plaintext,
        selector: bypass,
    };
    let mut entries = vec![local];
    for range in MEMBERS.map(AddressRange::from_network) {
        entries.push(group_entry(PROTECT, Selector::from_address_ranges(range, range)));
    }
    let firewall = Firewall::new(name, &["eth0".to_owned()], "getvpn0", Mark::own(None), 848);
    let mut rules = Rules::new(firewall, TrafficPlan { entries, ..TrafficPlan::default() });
    rules.firewall.operator = Some(([10, 96, 0, 9], 9443).into());
    rules.firewall.uplinks.subnets = vec![network("10.1.0.9/24"), network("fd01::9/64")];
    rules.pod.addresses = rules.firewall.uplinks.subnets.iter().map(IpNet::addr).collect();
    rules.pod.hosts.networks.insert(network("10.8.0.0/24"), Bidirectional);
    let service = ServiceFrontend {
        family: Family::V4,
        address: Some([10, 96, 0, 7].into()),
        protocol: ServiceProtocol::Tcp,
        port: 80,
    };
    rules.pod.services.reserve(service, &[]);
    rules.pod.services.networks.insert(network("10.96.0.0/12"));
    rules
}

pub(crate) fn pod() -> Rules {
    let probes = to_port(8080, between("10.1.0.1/32", "0.0.0.0/0")).reversed();
    let mut rules = member("pod", probes.clone());
    rules.plan.entries.push(group_entry(PROTECT, between("0.0.0.0/0", "239.1.0.0/16")));
    rules.firewall.is_pod = true;
    rules.firewall.redirect = Some("eth0".to_owned());
    rules.firewall.restrict_mark_to_ports = Some([848].into());
    rules.pod.kubelet_probes = vec![probes];
    rules.pod.announcements = Some(AnnouncementSettings::new(AnnouncementStep::Enforced));
    let policies = r#"{"egress": [], "ingress": [
        {"networks": ["10.1.0.2/32", "fd01::2/128"], "ports": [{"protocol": "TCP", "ports": "80"}, {"protocol": "SCTP"}]},
        {"networks": ["10.2.0.0/16"], "except": ["10.2.3.0/24", "10.2.5.0/24"]},
        {"networks": ["10.3.0.0/16"], "exceptMembers": true},
        {"peerList": "000102030405060708090a0b0c0d0e0f", "ports": [{"protocol": "TCP", "ports": "81"}]},
        {"ports": [{"protocol": "UDP", "ports": "5000-5010"}]}
    ]}"#;
    rules.pod.network_policies =
        Some(std::sync::Arc::new(serde_json::from_str(policies).expect("policies")));
    rules
}

/// Returns a limit with one exception, in a cluster whose pods have public addresses.
pub(crate) fn plaintext_limit(enforced: OutgoingPlaintext) -> Option<PlaintextLimit> {
    let limit = serde_json::json!({
        "enforced": enforced, "desired": enforced,
        "publicNetworks": ["0.0.0.0/0"], "internalNetworks": ["10.0.0.0/8", "203.0.113.0/24"],
        "exceptions": [{ "protocol": "UDP", "destination": "10.5.0.1/32", "destinationPorts": ["53"] }],
    });
    Some(serde_json::from_value(limit).expect("a limit"))
}

pub(crate) fn host(name: &str) -> Rules {
    let mut rules = member(name, to_port(443, between("0.0.0.0/0", "10.9.0.0/16")));
    rules.pod.hosts.own.addresses = vec![network("10.1.0.9/32")];
    rules.pod.hosts.own.pod_networks = vec![network("10.244.0.0/16")];
    rules.has_fast_path = true;
    rules
}

/// Returns a gateway that masquerades, and also has rules with networks.
pub(crate) fn gateway() -> Rules {
    let mut rules = host("gateway");
    let receive_only = FlowAction::Protect { outbound: false, inbound: false };
    rules.plan.entries.extend([
        group_entry(FlowAction::Plaintext, between("10.7.0.0/16", "10.7.9.0/24")),
        group_entry(PROTECT, between("10.7.0.0/16", "10.7.0.0/16")),
        group_entry(PROTECT, to_port(443, between("10.7.0.0/16", "10.2.0.0/16"))),
        group_entry(receive_only, between("fd00:1::/32", "fd00:1::/32")),
    ]);
    rules.pod.hosts.own.addresses.push(network("10.7.0.0/24"));
    rules.firewall.rekey_groups = vec![([239, 1, 2, 3], 848).into()];
    rules.firewall.host_has_nat = true;
    rules.host_has_snat = true;
    rules.is_forwarding = true;
    let uplinks = &mut rules.firewall.uplinks;
    uplinks.lan_addresses = vec![[10, 7, 0, 1].into()];
    uplinks.tun_masquerade_source = Some([10, 7, 0, 1].into());
    uplinks.masquerade_sources = [(network("0.0.0.0/0"), [10, 1, 0, 9].into())].into();
    rules
}
