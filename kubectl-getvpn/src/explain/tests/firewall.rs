//! Checks on generated policies that `explain` says what a member's firewall rules do.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use crds::feed::MigrationStep::Bidirectional;
use fastrand::Rng;
use gm_core::ip::flow::SocketPair;
use gm_core::ip::protocol::{ICMP, TCP, UDP};
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use gm_feed::Peer;
use gm_firewall::layout::Mark;
use gm_firewall::nft::fields::SYN;
use gm_firewall::trace::{Fate, Origin, Tracer, packets};
use gm_firewall::{Firewall, Reason, Rules, Ruleset};
use operator_core::member_status::policy_coverage::bypass_flow_to_deny_rules;
use serde_json::{Value, json};

use crate::explain::*;

const NETWORKS: [&str; 4] = ["10.0.0.0/8", "10.1.0.0/16", "10.2.0.0/16", "10.2.1.0/24"];
const DESTINATIONS: [[u8; 4]; 4] = [[10, 1, 0, 2], [10, 2, 0, 2], [10, 2, 1, 2], [192, 0, 2, 2]];
const OWN: [u8; 4] = [10, 1, 0, 9];
const BETWEEN_MEMBERS: &str = "both addresses belong to pods of the group";

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

fn generate_flow(rng: &mut Rng, name: String) -> Value {
    let mut flow = json!({ "name": name, "source": pick(rng, &NETWORKS), "destination": pick(rng, &NETWORKS) });
    if rng.bool() {
        flow["protocol"] = json!(pick(rng, &["TCP", "UDP"]));
        for side in ["sourcePorts", "destinationPorts"] {
            if rng.bool() {
                flow[side] = json!(pick(rng, &[&["53"][..], &["50-79", "443"]]));
            }
        }
    }
    flow
}

/// Returns `None` for a policy that the operator would refuse, because no Permit rule can match.
fn generate_manifests(rng: &mut Rng) -> Option<ValidatedManifests> {
    let mut rules = Vec::new();
    for index in 0..rng.usize(1..5) {
        let mut rule = generate_flow(rng, format!("rule-{index}"));
        rule["action"] = json!(if index > 0 && rng.bool() { "Deny" } else { "Permit" });
        rule["mirror"] = json!(pick(rng, &["Auto", "Disabled"]));
        if rule["action"] == "Permit" && rng.u8(..4) == 0 {
            rule.as_object_mut()
                .expect("a rule")
                .retain(|key, _| key != "source" && key != "destination");
            rule["between"] = json!("Members");
        }
        rules.push(rule);
    }
    rng.shuffle(&mut rules);
    let group = json!({ "name": "wan" });
    let bypass: Vec<_> = (0..rng.u8(..2)).map(|_| generate_flow(rng, "local".to_owned())).collect();
    let group_direction = pick(rng, &["Bidirectional", "Bidirectional", "ReceiveOnly"]);
    let direction =
        pick(rng, &["Inherit", "Inherit", "InboundOnly", "InboundOptional", "Bidirectional"]);
    let documents = [
        ("GetVpnGroup", json!({ "groupID": 1, "keyServers": {}, "direction": group_direction })),
        ("SecurityAssociation", json!({ "groupRef": group, "order": 1, "rules": rules })),
        ("GroupMember", json!({ "groupRef": group, "direction": direction, "bypass": bypass })),
    ]
    .map(|(kind, spec)| {
        json!({ "apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "metadata": group, "spec": spec }).to_string()
    });
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("wan.yaml");
    std::fs::write(&file, documents.join("\n---\n")).expect("written");
    let loaded = ValidatedManifests::load(&[file]);
    loaded.inspect_err(|error| assert!(error.to_string().contains("never matches"), "{error}")).ok()
}

/// Returns one entry for each pair of port ranges, as key servers send them.
fn to_entries(rule: &Rule, origin: RuleOrigin, treatment: FlowAction) -> Vec<KernelPolicyEntry> {
    let ranges =
        |ports: &[(u16, u16)]| if ports.is_empty() { vec![(0, u16::MAX)] } else { ports.to_vec() };
    let mut entries = Vec::new();
    for (first_source, last_source) in ranges(&rule.source_ports) {
        for (first, last) in ranges(&rule.destination_ports) {
            let selector = Selector {
                source: AddressRange::from_network(rule.source),
                destination: AddressRange::from_network(rule.destination),
                protocol: rule.protocol,
                source_ports: first_source..=last_source,
                destination_ports: first..=last,
            };
            entries.push(KernelPolicyEntry { origin, treatment, selector });
        }
    }
    entries
}

fn build_ruleset(resources: &ValidatedManifests) -> Ruleset {
    let policy = resources.build_policy("wan").expect("a policy");
    let member = &resources.members[0].spec;
    let outbound = match member.direction {
        MemberDirection::Inherit => policy.direction == Direction::Both,
        direction => direction != MemberDirection::InboundOnly,
    };
    let mut plan = TrafficPlan::default();
    for rule in member.bypass.iter().flat_map(bypass_flow_to_deny_rules) {
        if rule.name == "local" {
            plan.entries.extend(to_entries(&rule, RuleOrigin::Local, FlowAction::Plaintext));
        }
    }
    for (_, rule) in rules_in_order(&policy) {
        let treatment = match rule.action {
            Action::Permit => FlowAction::Protect { outbound, inbound: false },
            Action::Deny => FlowAction::Plaintext,
        };
        plan.entries.extend(to_entries(rule, RuleOrigin::Group(1), treatment));
    }
    let firewall = Firewall::new("m", &["eth0".to_owned()], "getvpn0", Mark::own(None), 848);
    Rules::new(firewall, plan).into()
}

/// Returns the fate that a reader takes from `explanation`.
fn read(explanation: &str, is_between_members: bool) -> Fate {
    let mut cases = explanation.split("; otherwise ");
    let case =
        cases.find(|case| is_between_members || !case.contains(BETWEEN_MEMBERS)).expect("a case");
    if case.contains("drops the packet") {
        Fate::Dropped(Reason::ClearOutbound)
    } else if case.contains("unencrypted") {
        Fate::Plaintext
    } else {
        assert!(case.contains("encrypts it"), "{explanation}");
        Fate::Encrypted
    }
}

#[test]
fn explain_agrees_with_the_firewall() {
    let mut fates = BTreeMap::<String, u32>::new();
    for seed in 0..120 {
        let mut rng = Rng::with_seed(seed);
        let Some(resources) = generate_manifests(&mut rng) else { continue };
        let mut ruleset = build_ruleset(&resources);
        let member = IpAddr::from(pick(&mut rng, &DESTINATIONS));
        ruleset.elements.peers.set(member, Some(Peer::Member(Bidirectional)));
        let mut tracer = Tracer::default();
        tracer.install(&ruleset);
        for destination in DESTINATIONS.repeat(4).into_iter().map(IpAddr::from) {
            let source = IpAddr::from(OWN);
            let ports = (pick(&mut rng, &[53, 443, 40_000]), pick(&mut rng, &[53, 443, 40_000]));
            let sockets = SocketPair {
                source: (source, ports.0).into(),
                destination: (destination, ports.1).into(),
            };
            let (protocol, ports, packet) = match rng.u8(..5) {
                0 => (ICMP, None, packets::echo_request(source, destination)),
                1 | 2 => (TCP, Some(ports), packets::tcp(sockets, &[SYN], 1000)),
                _ => (UDP, Some(ports), packets::udp(sockets, b"data")),
            };
            let fate =
                tracer.trace(&packet, Origin::Socket(0), Instant::now()).expect("known rules");
            let query = PacketQuery { source, destination, protocol: Some(protocol), ports };
            let said = &explain(&resources, &query).expect("an explanation")[0].result;
            assert_eq!(read(said, destination == member), fate, "seed {seed}, {query:?}: {said}");
            *fates.entry(format!("{fate:?}")).or_default() += 1;
        }
    }
    assert!(fates.len() == 3 && fates.values().all(|count| *count > 20), "{fates:?}");
}
