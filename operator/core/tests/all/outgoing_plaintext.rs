//! When a limit on outgoing plaintext takes effect, and what the pods get with it.

use crds::enrolment::{MemberReport, NodeLimitation};
use crds::feed::{FeedState, JoinRequest, Request, Response, TrafficReport};
use crds::plaintext::PlaintextLimit;
use crds::v1alpha1::{GetVpnGroup, GroupMember, OutgoingPlaintext};
use operator_core::cluster::Object;
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::cluster::member::{MemberInputs, plan_member};
use operator_core::feed::Subscriber;
use operator_core::migration::plaintext::CONDITION_PLAINTEXT_FORBIDDEN;
use operator_core::objects::conditions::find_condition;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::ledgers::Ledgers;
use serde_json::{Value, json};

use crate::index::{Cluster, configure, group_member, node, parse, pod};
use crate::problems::plan_group;

const EPOCH: &str = "1970-01-01T00:00:00Z";

/// The group, the GroupMember and the report of its only pod, which encrypts.
pub(crate) fn objects() -> Value {
    let mut member = group_member(|_| ());
    member["spec"]["placement"] = json!("Node");
    member["spec"]["outgoingPlaintext"] = json!("Deny");
    member["status"] = json!({ "migration": { "step": "Bidirectional", "sinceTime": EPOCH } });
    let spec = json!({ "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": {}, "migration": {} });
    json!({
        "group": { "metadata": { "namespace": "shop", "name": "wan" }, "spec": spec },
        "member": member,
        "report": { "pod": "3", "observedSeconds": 999, "plaintext": { "rehearsed": "Deny" } },
    })
}

pub(crate) fn apply(objects: &Value) -> Cluster {
    let mut cluster = Cluster::new();
    let rules = json!([{ "name": "all", "action": "Permit", "between": "Members" }]);
    cluster.apply(Object::Association(parse(json!({
        "metadata": { "namespace": "shop", "name": "all" },
        "spec": { "groupRef": { "name": "wan" }, "order": 1, "rules": rules },
    }))));
    cluster.apply(Object::Group(parse(objects["group"].clone())));
    cluster.apply(Object::Member(parse(objects["member"].clone())));
    cluster
}

fn subscribe(cluster: &Cluster) -> (Feeds, Vec<Output>) {
    let mut feeds = Feeds::new(cluster.now);
    let now = cluster.now.instant;
    let agent = Subscriber::Agent { node: "node-1".to_owned() };
    feeds.subscribe(1, "shop/wan".to_owned(), agent, false, now);
    let join = JoinRequest { pod: "3".to_owned(), confirmed: true, ..JoinRequest::default() };
    feeds.handle_request(1, Request::Join(join), now);
    let outputs = feeds.poll(&cluster.index, cluster.now);
    feeds.handle_request(1, Request::Ack, now);
    (feeds, outputs)
}

pub(crate) fn read_snapshot(cluster: &Cluster) -> FeedState {
    let (_, outputs) = subscribe(cluster);
    let snapshot = outputs.iter().find_map(|output| match output {
        Output::Send(_, line) => serde_json::from_slice(line).ok(),
        _ => None,
    });
    let Some(Response::Snapshot(state)) = snapshot else { panic!("{snapshot:?}") };
    state
}

#[test]
fn the_limit_follows_its_rehearsal_and_the_condition_follows_the_pods() {
    let flow = json!({ "reason": "Migrating", "direction": "Outbound", "peer": "10.1.0.7", "protocol": 6, "port": 80 });
    let blocked = json!({ "plaintext": { "blocked": [flow] } });
    let enforcing = json!({ "plaintext": { "enforced": "Deny" } });
    let in_effect = json!({ "outgoingPlaintext": "Deny" });
    let old = json!({ "plaintext": null });
    let spec = |spec: Value| json!({ "spec": spec });
    #[rustfmt::skip]
    let rows = [
        (json!({}), "Deny", "Rehearsing", "confirmation of: `web-3`"),
        (json!({ "report": null }), "Allow", "Rehearsing", "flows of: `web-3`"),
        (json!({ "report": { "observedSeconds": 200 } }), "Allow", "Rehearsing", "watching"),
        (json!({ "report": blocked }), "Allow", "PlaintextInUse", "`10.1.0.7` TCP 80 (does not encrypt yet)"),
        (json!({ "report": { "plaintext": { "isIncomplete": true } } }), "Allow", "PlaintextInUse", "too many"),
        (json!({ "report": blocked, "member": spec(json!({ "activePlaintext": "Cut" })) }), "Deny", "Rehearsing", ""),
        (json!({ "report": old, "member": spec(json!({ "activePlaintext": "Cut" })) }), "Allow", "MemberTooOld", "`web-3`"),
        (json!({ "member": spec(json!({ "rehearsal": "Enabled" })) }), "Allow", "RehearsalPassed", ""),
        (json!({ "member": { "status": { "migration": { "step": "InboundOnly", "from": "InboundOnly" } } } }), "Allow", "Rehearsing", "encrypt"),
        (json!({ "report": enforcing, "member": { "status": in_effect } }), "Deny", "Enforced", ""),
        (json!({ "report": old, "member": { "status": in_effect } }), "Deny", "MemberTooOld", ""),
        (json!({ "report": enforcing, "member": { "status": in_effect }, "isVolatile": true }), "Deny", "VolatileCniDirectory", "`web-3`"),
        // A weaker limit needs no rehearsal, and the group's minimum counts like the member's own.
        (json!({ "report": enforcing, "member": { "spec": { "outgoingPlaintext": "AllowPublic" }, "status": in_effect } }), "AllowPublic", "Enforced", ""),
        (json!({ "member": spec(json!({ "outgoingPlaintext": null })), "group": spec(json!({ "minimum": in_effect })) }), "Deny", "Rehearsing", ""),
        (json!({ "member": { "spec": { "direction": "InboundOnly" }, "status": in_effect } }), "Allow", "NotEncrypting", ""),
    ];
    for (patch, limit, reason, text) in rows {
        let mut objects = objects();
        json_patch::merge(&mut objects, &patch);
        let mut cluster = apply(&objects);
        if objects["isVolatile"] == true {
            let node_limitations = vec![NodeLimitation::VolatileCniDirectory];
            let name = cluster.view().pod("shop", "web-3").expect("a pod").pod_name();
            cluster.report(&name, MemberReport { node_limitations, ..MemberReport::default() });
        }
        let (mut feeds, _) = subscribe(&cluster);
        if let Some(report) = parse::<Option<TrafficReport>>(objects["report"].clone()) {
            feeds.handle_request(1, Request::Report(report), cluster.now.instant);
        }
        let member: GroupMember = parse(objects["member"].clone());
        let topic = feeds.topic(GroupKey::from_member(&member));
        let inputs = MemberInputs { topic, ..MemberInputs::new(&member) };
        let status = plan_member(&cluster.view(), &inputs, &mut Ledgers::default()).status;
        let condition = find_condition(&status.conditions, CONDITION_PLAINTEXT_FORBIDDEN);
        let condition = condition.unwrap_or_else(|| panic!("{patch}: {status:?}"));
        let found = (json!(status.outgoing_plaintext), condition.reason.as_str());
        assert_eq!(found, (json!(limit), reason), "{patch}: {}", condition.message);
        assert_eq!(condition.status == "True", reason == "Enforced", "{patch}");
        assert!(condition.message.contains(text), "{patch}: {}", condition.message);
    }
}

fn configure_limit(cluster: &Cluster) -> PlaintextLimit {
    configure(&cluster.view()).feed.and_then(|feed| feed.plaintext_limit).expect("a limit")
}

#[test]
fn the_pods_of_a_new_group_member_have_the_limit_at_once() {
    let mut objects = objects();
    assert_eq!(configure_limit(&apply(&objects)).enforced, OutgoingPlaintext::Allow);
    objects["member"]["status"] = Value::Null;
    assert_eq!(configure_limit(&apply(&objects)).enforced, OutgoingPlaintext::Deny);
}

#[test]
fn an_address_is_public_only_if_no_pod_can_get_it() {
    for (pod_cidrs, declared, pod_address, expected) in [
        (json!([]), json!([]), "10.1.0.4", [false, false]),
        (json!([]), json!(["10.1.0.0/16"]), "10.1.0.4", [true, false]),
        (json!(["10.1.0.0/24"]), json!([]), "10.1.0.4", [true, false]),
        (json!(["10.1.0.0/24", "2001:db8::/64"]), json!([]), "10.1.0.4", [true, false]),
        (
            json!(["10.1.0.0/24", "2001:db8::/64"]),
            json!(["2001:db8::/48"]),
            "10.1.0.4",
            [true, true],
        ),
        // The network plugin ignores the node's CIDR.
        (json!(["10.1.0.0/24"]), json!([]), "203.0.113.4", [false, false]),
    ] {
        let mut objects = objects();
        objects["group"]["spec"]["clusterNetworks"] = declared.clone();
        let mut cluster = apply(&objects);
        let Object::Node(mut node) = node(|_| ()) else { unreachable!() };
        node.spec = Some(parse(json!({ "podCIDRs": pod_cidrs })));
        cluster.apply(Object::Node(node));
        let mut other = pod(4, |_| ());
        other["status"]["podIP"] = json!(pod_address);
        cluster.apply(Object::Pod(parse(other)));
        let mut group: GetVpnGroup = parse(objects["group"].clone());
        group.status = Some(plan_group(&mut cluster, &group));
        cluster.apply(Object::Group(Box::new(group)));
        let limit = configure_limit(&cluster);
        let is_public = |address: &str| limit.may_be_public(address.parse().expect("an address"));
        assert_eq!(["8.8.8.8", "2606:4700::1"].map(is_public), expected, "{pod_cidrs} {declared}");
        let internal = ["10.9.0.1", "169.254.169.254", "100.64.0.1", "2001:db8::9", "fd00::9"];
        assert_eq!(internal.map(is_public), [false; 5], "{pod_cidrs} {declared}");
    }
}

#[test]
fn the_feed_lists_the_clusters_addresses_that_look_public() {
    let mut cluster = apply(&objects());
    let ingress = json!([{ "ip": "198.51.100.1", "ipMode": "Proxy" }, { "ip": "10.2.0.1" }]);
    cluster.apply(Object::Service(parse(json!({
        "metadata": { "namespace": "other", "name": "web" },
        "spec": { "clusterIP": "10.96.0.5", "externalIPs": ["198.51.100.2"] },
        "status": { "loadBalancer": { "ingress": ingress } },
    }))));
    let state = read_snapshot(&cluster);
    assert_eq!(json!(state.internal), json!(["192.0.2.1", "198.51.100.1", "198.51.100.2"]));
}

#[test]
fn bypass_pods_covers_members_and_the_services_that_lead_only_to_its_pods() {
    let mut objects = objects();
    objects["member"]["spec"]["bypassPods"] = json!([{
        "name": "db", "podSelector": { "matchLabels": { "tier": "db" } }, "protocol": "TCP", "destinationPorts": ["5432"],
    }]);
    let mut cluster = apply(&objects);
    cluster
        .apply(Object::Pod(parse(pod(4, |pod| pod["metadata"]["labels"]["tier"] = json!("db")))));
    let ports = json!([{ "port": 1, "targetPort": 5432 }, { "port": 2, "targetPort": 22 }]);
    for (host, selector) in [(5, json!({ "tier": "db" })), (6, json!({ "app": "web" }))] {
        cluster.apply(Object::Service(parse(json!({
            "metadata": { "namespace": "shop", "name": format!("service-{host}") },
            "spec": { "clusterIP": format!("10.96.0.{host}"), "selector": selector, "ports": ports },
        }))));
    }
    let exceptions = configure_limit(&cluster).exceptions.into_iter();
    let found: Vec<_> = exceptions.map(|flow| (flow.destination, flow.destination_ports)).collect();
    assert_eq!(json!(found), json!([["10.1.0.4/32", ["5432"]], ["10.96.0.5/32", ["1"]]]));
}
