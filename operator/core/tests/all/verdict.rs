//! From the counts of members to the verdict. The cluster's simulation generates more situations.

use std::time::Duration;

use crds::enrolment::{GroupReport, MemberReport};
use crds::feed::FlowDirection::{self, Inbound, Outbound};
use crds::feed::Treatment::{self, Encrypted, Exception, Migrating, NoRule, Outsider};
use crds::feed::{CountedFlow, TrafficCounts};
use crds::node_member::PodName;
use crds::v1alpha1::GroupMember;
use operator_core::cluster::Object;
use operator_core::cluster::counts::{Counted, record};
use operator_core::cluster::member::{MemberInputs, plan_member};
use operator_core::feed::Subscriber;
use operator_core::traffic::ledgers::Ledgers;
use operator_core::traffic::verdict::Answer::{No, Unknown, Yes};
use operator_core::traffic::verdict::{Judgement, Reason, judge};
use serde_json::{Value, json};

use crate::index::{Change, Cluster, group_member, node, parse, pod};

struct Leader {
    cluster: Cluster,
    ledgers: Ledgers,
    member: GroupMember,
}

fn flow(treatment: Treatment, direction: FlowDirection, peer: &str, protocol: u8) -> CountedFlow {
    CountedFlow { peer: peer.parse().ok(), ..CountedFlow::new(treatment, direction, protocol, 53) }
}

fn to_outsider(pod: &mut Value) {
    pod["metadata"]["annotations"] = json!({});
}

impl Leader {
    /// The members `web-3` and `web-4` have reported. `web-5` has opted out.
    fn new() -> Self {
        let mut cluster = Cluster::new();
        cluster.now.since_epoch = Duration::from_secs(6_000_000);
        let rule = json!({ "name": "all", "action": "Permit", "between": "Members" });
        cluster.apply(Object::Association(parse(json!({
            "metadata": { "namespace": "shop", "name": "pods" },
            "spec": { "groupRef": { "name": "wan" }, "order": 1, "rules": [rule] },
        }))));
        let mut leader =
            Self { cluster, ledgers: Ledgers::default(), member: parse(group_member(|_| ())) };
        leader.apply(4, |_| ());
        leader.apply(5, |pod| {
            to_outsider(pod);
            pod["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
        });
        assert_eq!(leader.judge(0).answer, Unknown);
        // The first counts come in the second in which the period begins.
        for expected in [Unknown, Yes] {
            assert!(leader.send(3, "node-1", |_| ()) && leader.send(4, "node-1", |_| ()));
            assert_eq!(leader.judge(1).answer, expected);
        }
        leader
    }

    fn apply(&mut self, host: u8, change: Change) {
        self.cluster.apply(Object::Pod(parse(pod(host, change))));
    }

    fn send(&mut self, host: u8, node: &str, change: impl FnOnce(&mut TrafficCounts)) -> bool {
        let mut counted = Counted {
            group: "shop/wan".to_owned(),
            subscriber: Subscriber::Agent { node: node.to_owned() },
            counts: TrafficCounts {
                pod: host.to_string(),
                sends_last: true,
                ..TrafficCounts::default()
            },
        };
        change(&mut counted.counts);
        record(&self.cluster.view(), &mut self.ledgers, &counted).is_some()
    }

    fn count(&mut self, flow: CountedFlow) -> Judgement {
        self.send(3, "node-1", |counts| counts.flows.push((flow, 100, 0)));
        self.judge(1)
    }

    fn judge(&mut self, seconds_later: u64) -> Judgement {
        self.cluster.advance(seconds_later);
        let inputs = MemberInputs::new(&self.member);
        let plan = plan_member(&self.cluster.view(), &inputs, &mut self.ledgers);
        self.member.status = Some(plan.status);
        judge([&self.member], self.cluster.now.seconds())
    }
}

#[test]
fn only_plaintext_within_the_scope_is_a_no() {
    for (flow, expected) in [
        (flow(Encrypted, Outbound, "10.1.0.4", 6), Yes),
        (flow(Outsider, Inbound, "192.0.2.9", 6), Yes),
        (flow(Outsider, Inbound, "overflow", 0), Yes),
        (flow(Exception, Outbound, "192.0.2.9", 6), Yes),
        (flow(Migrating, Outbound, "10.1.0.5", 6), Yes),
        (flow(NoRule, Outbound, "239.1.1.1", 17), Yes),
        (flow(NoRule, Outbound, "10.1.0.255", 17), Yes),
        (flow(NoRule, Inbound, "10.1.0.4", 17), Yes),
        (flow(NoRule, Outbound, "10.1.0.4", 17), No),
        (flow(NoRule, Inbound, "10.1.0.4", 6), No),
        (flow(Exception, Inbound, "10.1.0.4", 6), No),
        (flow(Outsider, Outbound, "10.1.0.4", 6), No),
        (flow(Migrating, Outbound, "10.1.0.77", 6), No),
        (flow(Exception, Inbound, "overflow", 0), Unknown),
    ] {
        let judgement = Leader::new().count(flow.clone());
        assert_eq!(judgement.answer, expected, "{flow:?} {judgement:?}");
        let is_multicast = flow.treatment == NoRule && expected == Yes;
        let exclusions = Vec::from_iter(judgement.exclusions);
        assert_eq!(exclusions.len(), 1 + usize::from(is_multicast));
        assert!(exclusions.contains(&"pods of shop that opted out: web-5".to_owned()));
    }
}

#[test]
fn plaintext_with_a_pod_whose_group_member_is_seen_late_is_a_no() {
    for (created, expected) in [("1970-01-01T00:00:00Z", No), ("1970-03-11T10:40:10Z", Yes)] {
        let mut leader = Leader::new();
        leader.apply(6, |pod| {
            to_outsider(pod);
            pod["metadata"]["labels"] = json!({ "app": "db" });
        });
        assert_eq!(leader.count(flow(Outsider, Outbound, "10.1.0.6", 6)).answer, Yes);
        let mut late = group_member(|_| ());
        late["metadata"]["name"] = json!("db");
        late["metadata"]["creationTimestamp"] = json!(created);
        late["spec"]["podSelector"]["matchLabels"]["app"] = json!("db");
        leader.cluster.apply(Object::Member(parse(late)));
        assert_eq!(leader.judge(10).answer, expected, "created at {created}");
    }
}

#[test]
fn a_yes_does_not_cover_the_time_without_a_status() {
    let mut leader = Leader::new();
    leader.member.status = None;
    leader.judge(30);
    leader.send(3, "node-1", |_| ());
    leader.send(4, "node-1", |_| ());
    let judgement = leader.judge(0);
    let since = judgement.since_time.map(|time| time.0.as_second());
    assert_eq!(since, Some(leader.cluster.now.seconds()));
}

#[test]
fn a_yes_does_not_cover_the_time_before_a_running_pod_began_to_count() {
    let mut leader = Leader::new();
    leader.apply(6, |_| ());
    leader.judge(20);
    for host in [3, 4, 6] {
        leader.send(host, "node-1", |_| ());
    }
    let first_counts = leader.cluster.now.seconds();
    let judgement = leader.judge(1);
    assert_eq!(judgement.since_time.map(|time| time.0.as_second()), Some(first_counts));
}

#[test]
fn last_counts_from_before_a_pod_rejoined_do_not_cover_its_end() {
    let mut leader = Leader::new();
    leader.send(4, "node-1", |counts| counts.is_last = true);
    for _ in 0..4 {
        leader.send(3, "node-1", |_| ());
        leader.judge(30);
    }
    leader.apply(4, |pod| pod["metadata"]["deletionTimestamp"] = json!("1970-03-11T10:42:00Z"));
    assert_eq!(leader.judge(1).answer, Unknown);
}

#[test]
fn a_pod_without_an_address_may_run_if_its_node_is_not_ready() {
    let mut leader = Leader::new();
    leader.apply(6, |pod| {
        to_outsider(pod);
        pod["status"] = json!({ "phase": "Pending" });
    });
    assert_eq!(leader.judge(1).answer, Yes);
    leader.cluster.apply(node(|node| node["status"]["conditions"][0]["status"] = json!("Unknown")));
    assert_eq!(leader.judge(1).answer, Unknown);
}

#[test]
fn the_pods_of_a_group_member_that_has_left_are_named() {
    let leader = Leader::new();
    let mut left: GroupMember =
        parse(group_member(|member| member["metadata"]["name"] = json!("db")));
    left.status = parse(json!({ "leaving": "Left" }));
    let judgement = judge([&leader.member, &left], leader.cluster.now.seconds());
    assert!(judgement.exclusions.contains("pods of GroupMember shop/db, which has left the group"));
}

#[test]
fn a_yes_does_not_cover_the_time_in_which_a_member_failed_open() {
    let mut leader = Leader::new();
    let pod = PodName { namespace: "shop".into(), name: "web-4".into(), uid: "4".into() };
    leader.cluster.advance(20);
    // The operator sees both reports before it next decides.
    for exposed in [true, false] {
        let groups = vec![GroupReport { exposed, ..GroupReport::default() }];
        leader.cluster.report(&pod, MemberReport { groups, ..MemberReport::default() });
    }
    let registered = leader.cluster.now.seconds();
    assert_eq!(leader.judge(1).answer, Unknown);
    leader.send(3, "node-1", |_| ());
    leader.send(4, "node-1", |_| ());
    let judgement = leader.judge(1);
    assert_eq!(judgement.answer, Yes);
    assert_eq!(judgement.since_time.map(|time| time.0.as_second()), Some(registered));
}

#[test]
fn plaintext_with_a_pod_that_is_seen_late_is_a_no() {
    let mut leader = Leader::new();
    assert_eq!(leader.count(flow(Outsider, Outbound, "10.1.0.6", 6)).answer, Yes);
    leader.apply(6, |_| ());
    let judgement = leader.judge(10);
    assert!(judgement.reasons[0].message.contains("plaintext with shop/web-6"), "{judgement:?}");
}

#[test]
fn a_query_to_the_address_of_a_dns_pod_has_the_preset() {
    let mut leader = Leader::new();
    let metadata = json!({
        "namespace": "kube-system", "name": "dns", "labels": { "kubernetes.io/service-name": "dns" },
    });
    let spec = json!({ "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "ports": [{ "port": 53 }] });
    let service = json!({ "metadata": metadata, "spec": spec });
    leader.cluster.apply(Object::Service(parse(service)));
    leader.cluster.apply(Object::EndpointSlice(parse(json!({
        "metadata": metadata, "addressType": "IPv4", "ports": [{ "port": 53 }],
        "endpoints": [{ "addresses": ["10.1.9.9"] }],
    }))));
    for (peer, is_dns) in [("10.1.9.8", false), ("10.1.9.9", true)] {
        let judgement = leader.count(flow(Outsider, Outbound, peer, 17));
        assert_eq!(judgement.exclusions.contains("DNS"), is_dns);
    }
}

#[test]
fn a_pod_that_ends_without_last_counts_is_missing() {
    // A released sidecar sends none, and is missing only after 90 seconds of silence.
    for (sends_last, is_last, silence, expected) in [
        (true, true, 0, Yes),
        (true, false, 0, Unknown),
        (false, false, 80, Yes),
        (false, false, 100, Unknown),
    ] {
        let mut leader = Leader::new();
        leader.send(4, "node-1", |counts| counts.sends_last = sends_last);
        leader.apply(4, |pod| pod["status"]["phase"] = json!("Succeeded"));
        leader.judge(silence);
        if is_last {
            leader.send(4, "node-1", |counts| counts.is_last = true);
        }
        leader.send(3, "node-1", |_| ());
        let judgement = leader.judge(40);
        assert_eq!(judgement.answer, expected, "{judgement:?}");
        leader.judge(3700);
        leader.send(3, "node-1", |_| ());
        assert_eq!(leader.judge(0).answer, Yes);
    }
}

#[test]
fn silent_members_are_counted_beyond_the_list_of_their_names() {
    let mut leader = Leader::new();
    (10..30).for_each(|host| leader.apply(host, |_| ()));
    leader.judge(1);
    leader.judge(200);
    let judgement = leader.judge(200);
    let counts_all = |reason: &Reason| reason.message.starts_with("22 members did not report");
    assert!(judgement.reasons.iter().any(counts_all), "{judgement:?}");
}

#[test]
fn a_left_out_pod_is_a_no_also_after_it_and_the_leader_have_gone() {
    let mut leader = Leader::new();
    leader.apply(6, to_outsider);
    assert_eq!(leader.judge(1).answer, No);
    leader.apply(6, |pod| {
        to_outsider(pod);
        pod["status"]["phase"] = json!("Succeeded");
    });
    leader.ledgers = Ledgers::default();
    leader.ledgers.leading_since = leader.cluster.now.seconds() + 10;
    assert_eq!(leader.judge(10).answer, No);
}

#[test]
fn an_agent_speaks_only_for_the_members_on_its_node() {
    let mut leader = Leader::new();
    for (host, node, expected) in [(3, "node-1", true), (3, "node-2", false), (5, "node-1", false)]
    {
        assert_eq!(leader.send(host, node, |_| ()), expected, "{host} {node}");
    }
}
