//! When the traffic period of a GroupMember starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::feed::FlowDirection::Outbound;
use crds::feed::Treatment::{self, Migrating, Outsider};
use crds::v1alpha1::{Edge, GroupMember, PeerKind};
use k8s_openapi::jiff::Timestamp;
use operator_core::traffic::ledgers::{Ledgers, Scope};
use serde_json::{Value, json};

const START: i64 = 6_000_000;

/// One GroupMember in each namespace. Times are seconds since `START`.
#[derive(Default)]
struct Namespaces {
    ledgers: Ledgers,
    members: BTreeMap<&'static str, GroupMember>,
}

fn time(seconds: i64) -> Value {
    json!(Timestamp::from_second(START + seconds).expect("a time"))
}

impl Namespaces {
    /// `shop` and `data` began together, and `shop` has finished at 10.
    fn with_slow_peer() -> Self {
        let mut this = Self::default();
        this.step("shop", "InboundOnly", 0);
        this.step("data", "InboundOnly", 0);
        this.step("shop", "Bidirectional", 10);
        this
    }

    fn step(&mut self, namespace: &'static str, step: &str, now: i64) {
        let migration = json!({ "step": step, "sinceTime": time(now) });
        self.set_migration(namespace, migration, now);
    }

    fn set_migration(&mut self, namespace: &'static str, migration: Value, now: i64) {
        let member = self.members.entry(namespace).or_insert_with(|| {
            let metadata = json!({ "uid": namespace, "creationTimestamp": time(now) });
            let member = json!({ "metadata": metadata, "spec": { "groupRef": { "name": "g" } } });
            serde_json::from_value(member).expect("a GroupMember")
        });
        member.status.get_or_insert_default().migration =
            Some(serde_json::from_value(migration).expect("a status"));
        self.ledgers.open(member, START + now);
    }

    fn count(&mut self, peer: &str, treatment: Treatment, seen: i64, now: i64) {
        let kind = if peer.contains('/') { PeerKind::Workload } else { PeerKind::Address };
        let edge = Edge::new("api", Outbound, kind, peer, 6, 80, treatment, 1);
        let ledger = self.ledgers.open(&self.members["shop"], START + now);
        ledger.add(edge, START + seen);
    }

    /// Updates the status of `shop`, and returns the start of its period and its number of edges.
    fn report(&mut self, now: i64) -> (i64, usize) {
        let shop = &self.members["shop"];
        let now = START + now;
        let find = |it: &str| Vec::from_iter(self.members.get(it).cloned().map(Arc::new));
        self.ledgers.restart_after_migrations(shop, find, now);
        let mut current = shop.clone();
        current.status.get_or_insert_default().traffic = None;
        let status = self.ledgers.build_status(&current, Scope::default(), now);
        let result = (status.since_time.0.as_second() - START, status.edges.len());
        let shop = self.members.get_mut("shop").expect("a GroupMember");
        shop.status.get_or_insert_default().traffic = Some(status);
        result
    }
}

#[test]
fn period_starts_again_when_a_slower_peer_finishes() {
    let mut all = Namespaces::with_slow_peer();
    all.count("data/db", Outsider, 40, 41);
    all.count("data/db", Migrating, 50, 51);
    all.count("10.0.0.9", Migrating, 50, 51);
    assert_eq!(all.report(55), (10, 3));
    all.step("data", "Bidirectional", 56);
    assert_eq!(all.report(57), (57, 0));
    assert_eq!(all.report(58), (57, 0));
}

#[test]
fn period_waits_for_the_slowest_peer() {
    let mut all = Namespaces::with_slow_peer();
    all.step("front", "InboundOnly", 10);
    all.count("data/db", Migrating, 20, 20);
    all.count("front/web", Migrating, 20, 20);
    all.step("data", "Bidirectional", 30);
    assert_eq!(all.report(30), (10, 2));
    all.step("front", "Bidirectional", 40);
    assert_eq!(all.report(40), (40, 0));
}

#[test]
fn only_plaintext_within_the_dating_error_counts_as_part_of_a_migration() {
    for (seen, expected) in [(25, (50, 0)), (26, (10, 1))] {
        let mut all = Namespaces::with_slow_peer();
        all.step("data", "Bidirectional", 20);
        all.count("data/db", Migrating, seen, 50);
        assert_eq!(all.report(50), expected);
    }
}

#[test]
fn a_peers_migration_erases_no_other_plaintext() {
    for other in ["ingress/nginx", "192.0.2.1"] {
        let mut all = Namespaces::with_slow_peer();
        all.count("data/db", Migrating, 20, 20);
        all.count(other, Outsider, 20, 20);
        all.step("data", "Bidirectional", 30);
        assert_eq!(all.report(30), (10, 2), "{other}");
    }
}

#[test]
fn a_later_migration_of_a_peer_stays_listed() {
    for peer in ["data", "new"] {
        let mut all = Namespaces::with_slow_peer();
        all.step("data", "Bidirectional", 20);
        all.step(peer, "InboundOnly", 100);
        all.count(&format!("{peer}/db"), Migrating, 110, 110);
        all.step(peer, "Bidirectional", 120);
        assert_eq!(all.report(120), (10, 1), "{peer}");
    }
}

#[test]
fn an_outdated_copy_of_a_peer_starts_no_migration() {
    let mut all = Namespaces::with_slow_peer();
    all.step("data", "InboundOptional", 20);
    let outdated = all.members["data"].clone();
    all.count("data/db", Migrating, 20, 20);
    all.step("data", "Bidirectional", 30);
    all.ledgers.open(&outdated, START + 31);
    assert_eq!(all.report(31), (31, 0));
}

#[test]
fn a_migration_lasts_while_a_namespace_is_held_back() {
    let mut all = Namespaces::with_slow_peer();
    let held_back = json!([{ "namespace": "shop", "step": "InboundOnly", "sinceTime": time(15) }]);
    let mut migration =
        json!({ "step": "Bidirectional", "sinceTime": time(20), "heldBack": held_back });
    all.set_migration("data", migration.clone(), 20);
    all.count("data/db", Migrating, 90, 90);
    assert_eq!(all.report(90), (10, 1));
    migration["heldBack"] = json!([]);
    all.set_migration("data", migration, 100);
    assert_eq!(all.report(100), (100, 0));
}
