//! The problems that no condition states: dead paths, a crowded node and a lost namespace.

use std::net::IpAddr;

use crds::feed::{DroppedFlow, FlowDirection, JoinRequest, PathReport, Request, TrafficReport};
use crds::v1alpha1::{GetVpnGroup, GetVpnGroupStatus, GroupMember, Problem, Severity};
use operator_core::cluster::Object;
use operator_core::cluster::feeds::Feeds;
use operator_core::cluster::group::sync::SyncOutcome;
use operator_core::cluster::group::{GroupMemory, GroupPlanner, KeyServerSet};
use operator_core::cluster::member::{MemberInputs, plan_member};
use operator_core::feed::Subscriber;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::ledgers::Ledgers;
use serde_json::{Value, json};

use crate::index::{Cluster, group_member, node, parse, pod, to_key_server};

const CLIENT: [u8; 4] = [10, 1, 0, 3];
const SERVER: [u8; 4] = [10, 1, 0, 4];

fn group(status: Value) -> GetVpnGroup {
    let spec = json!({
        "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": { "replicas": 3 },
        "allowedNamespaces": { "from": "All" },
    });
    let metadata = json!({ "namespace": "shop", "name": "wan" });
    parse(json!({ "metadata": metadata, "spec": spec, "status": status }))
}

/// Returns the problems of the client `shop/web-3`, whose server is `bank/web-4` on another node.
fn list_client_problems(client: PathReport, server: Option<PathReport>) -> Vec<Problem> {
    let mut cluster = Cluster::new();
    cluster.apply(Object::Group(Box::new(group(Value::Null))));
    let rules = json!([{ "name": "all", "action": "Permit", "between": "Members" }]);
    cluster.apply(Object::Association(parse(json!({
        "metadata": { "namespace": "shop", "name": "all" },
        "spec": { "groupRef": { "name": "wan" }, "order": 1, "rules": rules },
    }))));
    cluster.apply(Object::Namespace(parse(json!({ "name": "bank" }))));
    cluster.apply(node(|node| node["metadata"]["name"] = json!("node-2")));
    cluster.apply(Object::Member(parse(group_member(|member| {
        member["metadata"]["namespace"] = json!("bank");
        member["spec"]["groupRef"]["namespace"] = json!("shop");
    }))));
    cluster.apply(Object::Pod(parse(pod(4, |pod| {
        pod["metadata"]["namespace"] = json!("bank");
        pod["spec"]["nodeName"] = json!("node-2");
    }))));
    let mut feeds = Feeds::new(cluster.now);
    let now = cluster.now.instant;
    for (id, node) in [(3, "node-1"), (4, "node-2")] {
        let agent = Subscriber::Agent { node: node.to_owned() };
        feeds.subscribe(id, "shop/wan".to_owned(), agent, false, now);
        let join = JoinRequest { pod: id.to_string(), confirmed: true, ..JoinRequest::default() };
        feeds.handle_request(id, Request::Join(join), now);
    }
    // After a change of the leader, reports arrive before it has published their pods.
    for (id, paths) in [(3, Some(client)), (4, server)] {
        let paths = paths.map(Box::new);
        let report = TrafficReport { pod: id.to_string(), paths, ..TrafficReport::default() };
        feeds.handle_request(id, Request::Report(report), now);
    }
    feeds.poll(&cluster.index, cluster.now);
    let member: GroupMember = parse(group_member(|_| ()));
    let topic = feeds.topic(GroupKey::from_member(&member));
    let inputs = MemberInputs { topic, ..MemberInputs::new(&member) };
    let status = plan_member(&cluster.view(), &inputs, &mut Ledgers::default()).status;
    let mut problems = status.health.expect("a list").problems;
    let reasons = ["ProbesLost", "PeerUnavailable", "DroppedByServer"];
    problems.retain(|problem| reasons.contains(&&*problem.reason));
    problems
}

fn responding_for(seconds: u32) -> PathReport {
    let mut report = PathReport::default();
    report.responding_seconds = Some(seconds);
    report
}

fn with_lost_probes(peer: [u8; 4]) -> PathReport {
    let mut report = responding_for(100);
    report.unanswered = vec![(IpAddr::from(peer), 20)];
    report
}

#[test]
fn a_path_is_dead_only_if_the_peer_would_have_responded() {
    for (peer, server, expected) in [
        (SERVER, Some(responding_for(20)), Some("ProbesLost")),
        (SERVER, Some(responding_for(19)), Some("PeerUnavailable")),
        (SERVER, Some(PathReport::default()), Some("PeerUnavailable")),
        // A member of an earlier release.
        (SERVER, None, None),
        // A pod that has gone.
        ([10, 1, 0, 5], Some(responding_for(20)), None),
    ] {
        let problems = list_client_problems(with_lost_probes(peer), server);
        assert_eq!(problems.first().map(|problem| &*problem.reason), expected);
    }
}

#[test]
fn a_tenant_learns_only_the_address_and_node_of_its_peer() {
    let mut server = responding_for(100);
    for (peer, port) in [(CLIENT, 8080), ([10, 1, 0, 5], 5432)] {
        let mut flow = DroppedFlow::new("network_policy_ingress", FlowDirection::Inbound, 1);
        flow.peer = Some(peer.into());
        flow.protocol = 6;
        flow.port = port;
        server.refused.push(flow);
    }
    let problems = list_client_problems(with_lost_probes(SERVER), Some(server));
    let [lost, dropped] = &problems[..] else { panic!("{problems:?}") };
    assert_eq!((lost.severity, dropped.severity), (Severity::Error, Severity::Note));
    assert!(lost.message.ends_with("node `node-1` and node `node-2` (`web-3` to `10.1.0.4`)"));
    assert!(dropped.message.ends_with(": `web-3` to `10.1.0.4` TCP 8080"), "{}", dropped.message);
}

/// Returns the next status of a group in the namespace `shop`.
pub(crate) fn plan_group(cluster: &mut Cluster, group: &GetVpnGroup) -> GetVpnGroupStatus {
    cluster.apply(Object::Group(Box::new(group.clone())));
    let view = cluster.view();
    let mut memory = GroupMemory::default();
    let mut planner = GroupPlanner::new(group, view.settings("shop")).expect("a known group");
    let desired = planner.plan_policy(&view, &mut memory);
    let set = KeyServerSet::default();
    planner.plan_status(&view, None, &desired, &set, SyncOutcome::default(), &mut memory).status
}

fn find_group_problem(cluster: &mut Cluster, group: &GetVpnGroup, reason: &str) -> Option<Problem> {
    let problems = plan_group(cluster, group).health.expect("a list").problems;
    problems.into_iter().find(|problem| problem.reason == reason)
}

#[test]
fn a_quorum_on_one_node_is_a_note() {
    let mut cluster = Cluster::new();
    for (node, expected) in [("node-2", None), ("node-1", Some(Severity::Note))] {
        let mut second = pod(10, to_key_server);
        second["metadata"]["name"] = json!("wan-ks-1");
        second["spec"]["nodeName"] = json!(node);
        cluster.apply(Object::Pod(parse(second)));
        let problem = find_group_problem(&mut cluster, &group(Value::Null), "QuorumOnOneNode");
        assert_eq!(problem.map(|problem| problem.severity), expected);
    }
}

#[test]
fn a_namespace_has_lost_its_protection_unless_that_was_intended() {
    for (reason, label, has_pod, is_lost) in [
        ("NoGroupMember", None, true, true),
        ("PodsLeftOut", None, true, true),
        ("NoGroupMember", None, false, false),
        ("NoGroupMember", Some("disabled"), true, false),
        ("InboundOnly", None, true, false),
    ] {
        let mut cluster = Cluster::new();
        let labels = label.map(|value| json!({ "getvpn.dev/injection": value }));
        cluster.apply(Object::Namespace(parse(json!({ "name": "bank", "labels": labels }))));
        if has_pod {
            cluster.apply(Object::Pod(parse(pod(4, |pod| {
                pod["metadata"] = json!({ "namespace": "bank", "name": "db", "uid": "4" });
            }))));
        }
        let start = "1970-01-01T00:00:00Z";
        let interruption = json!({ "namespace": "bank", "reason": reason, "startTime": start });
        let group = group(json!({ "interruptions": [interruption] }));
        let problem = find_group_problem(&mut cluster, &group, "ProtectionLost");
        assert_eq!(problem.is_some(), is_lost, "{reason} {label:?} {has_pod}");
    }
}
