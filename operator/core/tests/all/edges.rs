//! Summing traffic by workload.

use crds::feed::{CountedFlow, Treatment};
use crds::v1alpha1::{Edge, PeerKind};
use operator_core::resources::{namespace, policy};
use operator_core::traffic::edges::{Ledger, build_edge};
use operator_core::workload::{Identity, Workload};
use serde_json::json;

use crate::support::{association, group, load, member};

const START: i64 = 6_000_000;

fn pod() -> Identity {
    let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": "backup-29978959", "uid": "j", "controller": true });
    let pod = json!({ "metadata": { "name": "backup-x", "uid": "1", "ownerReferences": [owner] }, "status": { "podIPs": [{ "ip": "10.0.0.1" }] } });
    Workload::from_pod(serde_json::from_value(pod).expect("a pod")).identity
}

fn flow(treatment: Treatment, port: u16) -> CountedFlow {
    CountedFlow {
        peer: Some([10, 0, 0, 2].into()),
        protocol: 6,
        port,
        ..CountedFlow::overflow(treatment)
    }
}

fn edge(treatment: Treatment, port: u16) -> Edge {
    build_edge(&pod(), &[], None, (&flow(treatment, port), 10), None)
}

fn edges_at(ledger: &mut Ledger, start: i64, now: i64) -> Vec<Edge> {
    ledger.advance(start, now);
    ledger.sum_edges()
}

#[test]
fn period_slides_and_restarts() {
    let mut ledger = Ledger::default();
    for now in [START, START + 1800] {
        ledger.advance(START, now);
        ledger.add(edge(Treatment::Migrating, 80), now);
    }
    assert_eq!([3599, 3600].map(|it| edges_at(&mut ledger, START, START + it)[0].bytes), [20, 10]);
    assert_eq!(edges_at(&mut ledger, START + 3700, START + 3700), []);
    assert!(!ledger.add(edge(Treatment::Migrating, 80), START + 3699));
}

#[test]
fn overflow_keeps_bytes_and_verdicts_within_the_schema() {
    let mut ledger = Ledger::default();
    ledger.advance(START, START);
    let treatments =
        [Treatment::Encrypted, Treatment::Exception, Treatment::NoRule, Treatment::NetworkPolicy];
    for treatment in treatments {
        for number in 0..2000 {
            let mut edge = edge(treatment, 80);
            (edge.peer_kind, edge.peer) = (PeerKind::Workload, format!("shop/{number}"));
            ledger.add(edge, START);
        }
    }
    let edges = edges_at(&mut ledger, START, START);
    assert!(edges.len() <= 1024 && edges.iter().any(|it| it.peer_kind == PeerKind::Overflow));
    for treatment in treatments {
        assert_eq!(
            edges.iter().filter(|it| it.treatment == treatment).map(|it| it.bytes).sum::<i64>(),
            20_000
        );
    }
}

#[test]
fn the_ports_of_one_pair_hide_no_other_pair() {
    let mut ledger = Ledger::default();
    ledger.advance(START, START);
    (1..=600).for_each(|port| _ = ledger.add(edge(Treatment::Encrypted, port), START));
    let other = Edge { workload: "other".to_owned(), ..edge(Treatment::Encrypted, 80) };
    ledger.add(other.clone(), START);
    let edges = ledger.sum_edges();
    assert!(edges.len() < 20 && edges.contains(&other), "{edges:?}");
    assert_eq!(edges.iter().map(|edge| edge.bytes).sum::<i64>(), 6010);
}

#[test]
fn plaintext_names_its_exception() {
    let rules = [
        "name: ssh, action: Deny, source: 0.0.0.0/0, destination: 0.0.0.0/0, protocol: TCP, destinationPorts: ['22']",
        "name: all, action: Permit, between: Members",
    ];
    let all = load(
        &(group("wan", 1, "")
            + &association("pods", "wan", 1, &rules, "")
            + &member("m", "wan", "  bypass: [{ name: metrics, protocol: TCP }]\n")),
    );
    let report =
        namespace::validate_resources(&all.groups, &all.security_associations, &all.members);
    let policy = policy::build(report.group("wan").expect("accepted")).expect("valid");
    for (bypass, expected) in [
        (None, Some("Deny rule pods/ssh")),
        (Some("metrics"), Some("bypass metrics")),
        (Some("preset.cluster-dns-1"), Some("preset ClusterDNS")),
        (Some("invented"), None),
    ] {
        let flow =
            CountedFlow { bypass: bypass.map(str::to_owned), ..flow(Treatment::Exception, 22) };
        let edge = build_edge(&pod(), &[&all.members[0]], Some(&policy), (&flow, 1), None);
        assert_eq!((edge.workload.as_str(), edge.exception.as_deref()), ("backup", expected));
    }
}
