//! Tests what a change of pods costs under NetworkPolicies, and who learns of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::feed::{FeedState, Response};
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::cluster::{Object, ObjectKind};
use operator_core::feed::Subscriber;
use serde_json::{Value, json};

use crate::index::{Cluster, group_member, parse, pod, render_configuration};

/// The streams of the agents of `node-1` and `node-2`.
const NODES: [u64; 2] = [1, 2];

struct Fixture {
    cluster: Cluster,
    feeds: Feeds,
    states: BTreeMap<u64, FeedState>,
    is_over_budget: bool,
}

impl Fixture {
    /// `web-3` on `node-1` accepts connections under `rules`.
    fn new(rules: Value) -> Self {
        let mut cluster = Cluster::new();
        cluster.apply(Object::Member(parse(group_member(|member| {
            member["spec"]["networkPolicies"] = json!("Enforce");
        }))));
        let mut feeds = Feeds::new(cluster.now);
        for id in NODES {
            let agent = Subscriber::Agent { node: format!("node-{id}") };
            feeds.subscribe(id, "shop/wan".to_owned(), agent, false, cluster.now.instant);
        }
        let mut this = Self { cluster, feeds, states: BTreeMap::new(), is_over_budget: false };
        this.set_rules(rules);
        this.publish();
        this
    }

    fn set_rules(&mut self, rules: Value) {
        let without_tier = json!([{ "key": "tier", "operator": "DoesNotExist" }]);
        self.cluster.apply(Object::NetworkPolicy(parse(json!({
            "metadata": { "namespace": "shop", "name": "web" },
            "spec": { "podSelector": { "matchExpressions": without_tier }, "ingress": rules },
        }))));
    }

    /// Adds a pod on `node-2` that the policy does not isolate.
    fn set_client(&mut self, host: u8, tier: &str) {
        let mut client = pod(host, |pod| pod["spec"]["nodeName"] = json!("node-2"));
        client["metadata"]["labels"]["tier"] = json!(tier);
        self.cluster.apply(Object::Pod(parse(client)));
    }

    /// Returns the length of the messages about lists.
    fn publish(&mut self) -> usize {
        self.cluster.advance(1);
        let mut bytes = 0;
        for output in self.feeds.poll(&self.cluster.index, self.cluster.now) {
            self.is_over_budget |= matches!(output, Output::TooManyPeers(_));
            let Output::Send(id, line) = output else { continue };
            match serde_json::from_slice(&line).expect("a response") {
                Response::Snapshot(state) => _ = self.states.insert(id, state),
                Response::Update(update) => {
                    bytes += if update.changes_peer_lists() { line.len() } else { 0 };
                    self.states.get_mut(&id).expect("a snapshot").apply(&update);
                }
                _ => {}
            }
        }
        bytes
    }

    fn listed(&self, node: u64) -> BTreeSet<IpAddr> {
        self.states[&node].peer_lists.values().flatten().map(|peer| peer.address).collect()
    }
}

fn from_tier(tier: &str) -> Value {
    json!([{ "from": [{ "namespaceSelector": {}, "podSelector": { "matchLabels": { "tier": tier } } }] }])
}

fn addresses(hosts: impl IntoIterator<Item = u8>) -> BTreeSet<IpAddr> {
    hosts.into_iter().map(|host| IpAddr::from([10, 1, 0, host])).collect()
}

#[test]
fn a_replaced_peer_is_one_small_update_for_the_nodes_that_need_it() {
    let mut fixture = Fixture::new(from_tier("front"));
    (10..200).for_each(|host| fixture.set_client(host, "front"));
    fixture.set_client(201, "back");
    fixture.publish();
    assert_eq!(fixture.listed(1), addresses(10..200));
    let reads = fixture.cluster.track(|view| _ = render_configuration(view));

    fixture.set_client(200, "front");
    let now = fixture.cluster.now.instant;
    fixture.cluster.index.delete(ObjectKind::Pod, "shop", "web-10", now);
    assert!(fixture.publish() < 300);
    assert_eq!(fixture.listed(1), addresses(11..=200));
    assert!(!fixture.cluster.index.has_changed(&reads));
    assert_eq!(fixture.states[&2].peer_lists, BTreeMap::new());
}

#[test]
fn lists_follow_labels_and_policies() {
    let mut fixture = Fixture::new(from_tier("front"));
    fixture.set_client(10, "front");
    fixture.set_client(11, "front");
    fixture.publish();
    fixture.set_client(10, "back");
    fixture.publish();
    assert_eq!(fixture.listed(1), addresses([11]));
    fixture.set_rules(from_tier("back"));
    fixture.publish();
    assert_eq!(fixture.listed(1), addresses([10]));

    fixture.set_rules(
        json!([{ "from": [{ "namespaceSelector": { "matchLabels": { "team": "a" } } }] }]),
    );
    fixture.publish();
    assert_eq!(fixture.listed(1), addresses([]));
    let labelled = json!({ "name": "shop", "labels": { "team": "a" } });
    fixture.cluster.apply(Object::Namespace(parse(labelled)));
    fixture.publish();
    assert_eq!(fixture.listed(1), addresses([3, 10, 11]));

    fixture.set_rules(json!([]));
    fixture.publish();
    assert_eq!(fixture.states[&1].peer_lists, BTreeMap::new());
}

#[test]
fn the_lists_of_a_namespace_stay_within_its_budget() {
    let mut rules = vec![from_tier("back")[0].clone()];
    for key in 0..1100 {
        let any = json!({ "matchExpressions": [{ "key": format!("k{key}"), "operator": "DoesNotExist" }] });
        rules.push(json!({ "from": [{ "podSelector": any }] }));
    }
    let mut fixture = Fixture::new(json!(rules));
    let count = |fixture: &Fixture| fixture.states[&1].peer_lists.values().flatten().count();
    (10..248).for_each(|host| fixture.set_client(host, "front"));
    fixture.set_client(250, "back");
    fixture.publish();
    assert!(fixture.is_over_budget);
    // The list of one peer, and as many of the others as fit.
    assert_eq!(count(&fixture), 1 + 249_999 / 240 * 240);

    let now = fixture.cluster.now.instant;
    for host in 10..240 {
        fixture.cluster.index.delete(ObjectKind::Pod, "shop", &format!("web-{host}"), now);
    }
    fixture.publish();
    assert_eq!(count(&fixture), 1 + 1100 * 10);
}

#[test]
fn other_pods_change_no_configuration_under_bypass_pods_or_replicated_multicast() {
    let mut fixture = Fixture::new(json!([]));
    let spec = json!({
        "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": {},
        "multicastDelivery": "HeadEndReplication",
    });
    let group = json!({ "metadata": { "namespace": "shop", "name": "wan" }, "spec": spec });
    fixture.cluster.apply(Object::Group(parse(group)));
    fixture.cluster.apply(Object::Member(parse(group_member(|member| {
        let selector = json!({ "matchLabels": { "tier": "metrics" } });
        member["spec"]["bypassPods"] = json!([{ "name": "metrics", "podSelector": selector }]);
    }))));
    let reads = fixture.cluster.track(|view| _ = render_configuration(view));
    fixture.set_client(10, "front");
    assert!(!fixture.cluster.index.has_changed(&reads));

    fixture.set_client(11, "metrics");
    fixture.cluster.apply(Object::Pod(parse(pod(12, |pod| {
        pod["metadata"]["labels"] = json!({ "tier": "metrics" });
        pod["metadata"]["annotations"] = Value::Null;
    }))));
    assert!(fixture.cluster.index.has_changed(&reads));
    let configuration = render_configuration(&fixture.cluster.view());
    assert!(configuration.contains("10.1.0.12/32") && !configuration.contains("10.1.0.11"));
    assert!(configuration.contains(r#""replicatesToRoster":true"#), "{configuration}");
}
