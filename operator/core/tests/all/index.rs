//! Tests the index: what it holds, and which decisions a change makes the operator repeat.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::enrolment::WatchResponse;
use crds::feed::FORMER_MEMBER_TIMEOUT;
use crds::node_member::{ANNOTATION, PodName, WAIT_CONTAINER};
use crds::v1alpha1::{GroupMemberStatus, MigrationStep};
use operator_core::cluster::configuration::{Caller, build_for_pod};
use operator_core::cluster::groups::default_ip_blocks;
use operator_core::cluster::member::{MemberInputs, plan_member};
use operator_core::cluster::node_agents::{
    compare_members, confirm_joining, count_nodes_without_agent, has_left,
};
use operator_core::cluster::{
    Index, Now, Object, ObjectKind, Options, Reads, Selection, View, Waiters,
};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::edges::Owner;
use operator_core::traffic::ledgers::Ledgers;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::outgoing_plaintext;

pub(crate) type Change = fn(&mut Value);

pub(crate) fn parse<T: DeserializeOwned>(object: Value) -> T {
    serde_json::from_value(object).expect("a valid object")
}

/// Returns a member pod on `node-1` with the address 10.1.0.`host`, after `change`.
pub(crate) fn pod(host: u8, change: Change) -> Value {
    let member = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;
    let mut pod = json!({
        "metadata": {
            "namespace": "shop", "name": format!("web-{host}"), "uid": host.to_string(),
            "labels": { "app": "web" }, "annotations": { ANNOTATION: member },
        },
        "spec": { "nodeName": "node-1", "containers": [] },
        "status": { "phase": "Running", "podIP": format!("10.1.0.{host}") },
    });
    change(&mut pod);
    pod
}

pub(crate) fn node(change: Change) -> Object {
    let mut node = json!({
        "metadata": { "name": "node-1" },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": "192.0.2.1" }],
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    });
    change(&mut node);
    Object::Node(parse(node))
}

pub(crate) fn group_member(change: Change) -> Value {
    let mut member = json!({
        "metadata": { "namespace": "shop", "name": "web" },
        "spec": { "groupRef": { "name": "wan" }, "podSelector": { "matchLabels": { "app": "web" } } },
    });
    change(&mut member);
    member
}

pub(crate) struct Cluster {
    pub(crate) index: Index,
    pub(crate) now: Now,
}

impl Cluster {
    /// Creates a group, its key server, and the member pod `web-3`.
    pub(crate) fn new() -> Self {
        Self::with_options(Options::default())
    }

    pub(crate) fn with_options(options: Options) -> Self {
        let now = Now { instant: Instant::now(), since_epoch: Duration::ZERO };
        let mut cluster = Self { index: Index::new(options), now };
        for kind in ObjectKind::ALL {
            cluster.index.finish_list(kind, None, &BTreeSet::new(), now.instant);
        }
        let spec =
            json!({ "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": {} });
        let group = json!({ "metadata": { "namespace": "shop", "name": "wan" }, "spec": spec });
        cluster.apply(Object::Group(parse(group)));
        cluster.apply(Object::Namespace(parse(json!({ "name": "shop" }))));
        cluster.apply(Object::Member(parse(group_member(|_| ()))));
        cluster.apply(node(|_| ()));
        cluster.apply(Object::Pod(parse(pod(3, |_| ()))));
        cluster.apply(Object::Pod(parse(pod(9, to_key_server))));
        cluster
    }

    pub(crate) fn apply(&mut self, object: Object) {
        self.index.apply(object, self.now.instant);
    }

    pub(crate) fn advance(&mut self, seconds: u64) {
        self.now.instant += Duration::from_secs(seconds);
        self.now.since_epoch += Duration::from_secs(seconds);
    }

    pub(crate) fn report(&mut self, pod: &PodName, report: crds::enrolment::MemberReport) {
        let source = operator_core::cluster::ReportSource::Feed;
        self.index.record_report(pod, report, source, self.now.instant);
    }

    pub(crate) fn view(&self) -> View<'_> {
        self.index.view(self.now)
    }

    pub(crate) fn track(&self, decide: impl FnOnce(&View<'_>)) -> Reads {
        let view = self.view();
        decide(&view);
        view.into_reads()
    }
}

pub(crate) fn to_key_server(pod: &mut Value) {
    let labels = operator_core::objects::labels::for_key_server_pods("wan");
    pod["metadata"] = json!({ "namespace": "shop", "name": "wan-ks-0", "labels": labels });
    pod["metadata"]["labels"]["getvpn.dev/role"] = json!("key-server");
}

fn build_configuration(view: &View<'_>) {
    render_configuration(view);
}

pub(crate) fn render_configuration(view: &View<'_>) -> String {
    configure(view).configuration.to_string()
}

/// Returns the configuration of the pod `web-3`.
pub(crate) fn configure(view: &View<'_>) -> WatchResponse {
    let caller = Caller {
        pod: view.pod("shop", "web-3").expect("a pod").clone(),
        is_via_agent: true,
        next_hops: Vec::new(),
        enforces_network_policies: true,
        follows_feed: true,
        supports_pair_keys: true,
        supports_links: true,
        supports_peer_lists: true,
    };
    build_for_pod(view, &caller, &[]).expect("a configuration").response
}

fn build_status(view: &View<'_>) {
    plan_status(view);
}

fn plan_status(view: &View<'_>) -> GroupMemberStatus {
    let member = parse(group_member(|_| ()));
    let inputs = MemberInputs::new(&member);
    plan_member(view, &inputs, &mut Ledgers::default()).status
}

#[test]
fn a_change_repeats_only_the_decisions_that_depend_on_it() {
    let pod = |host, change| Object::Pod(parse(pod(host, change)));
    let member = |change| Object::Member(parse(group_member(change)));
    let service = |name| {
        Object::Service(parse(json!({ "metadata": { "namespace": "default", "name": name } })))
    };
    // Each change, and whether it affects the configuration and the GroupMember's status.
    for (case, (change, expected)) in [
        (pod(3, |_| ()), [false, false]),
        (pod(3, |pod| pod["metadata"]["labels"]["tier"] = json!("front")), [true, true]),
        (pod(4, |_| ()), [false, true]),
        (pod(4, |pod| pod["metadata"]["labels"]["app"] = json!("db")), [false, false]),
        (pod(4, |pod| pod["metadata"]["annotations"] = Value::Null), [false, true]),
        (pod(4, |pod| pod["status"]["podIP"] = json!("192.0.2.1")), [true, true]),
        (pod(8, to_key_server), [true, false]),
        (pod(9, |pod| {
            to_key_server(pod);
            pod["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
        }), [false, false]),
        (node(|node| node["status"]["conditions"][0]["lastHeartbeatTime"] = json!("2030-01-01T00:00:00Z")), [false, false]),
        (node(|node| node["status"]["addresses"][0]["address"] = json!("192.0.2.2")), [true, true]),
        (node(|node| node["metadata"]["name"] = json!("node-2")), [false, false]),
        (member(|member| member["status"] = json!({ "observedGeneration": 1 })), [false, false]),
        (member(|member| member["status"] = json!({ "migration": { "step": "InboundOnly", "sinceTime": "2030-01-01T00:00:00Z" } })), [true, true]),
        (member(|member| member["metadata"]["namespace"] = json!("other")), [false, false]),
        (service("kubernetes"), [true, false]),
        (service("other"), [false, false]),
    ]
    .into_iter()
    .enumerate()
    {
        let mut cluster = Cluster::new();
        let reads = [cluster.track(build_configuration), cluster.track(build_status)];
        cluster.apply(change);
        assert_eq!(reads.map(|reads| cluster.index.has_changed(&reads)), expected, "case {case}");
    }
}

#[test]
fn a_list_removes_what_it_lacks_and_the_address_stays_vacant_for_a_while() {
    let mut cluster = Cluster::new();
    let address = [10, 1, 0, 3].into();
    let listed = [("shop".to_owned(), "wan-ks-0".to_owned())].into();
    let now = cluster.now.instant;
    cluster.index.finish_list(ObjectKind::Pod, Some("other"), &listed, now);
    assert_eq!(cluster.view().pods(Selection::Address(address)).len(), 1);
    cluster.index.finish_list(ObjectKind::Pod, None, &listed, now);
    assert_eq!(cluster.view().pods(Selection::Node("node-1")).len(), 1);
    assert_eq!(cluster.view().vacant_addresses()[0].address, address);
    let owner = cluster.view().find_owner(address);
    assert!(matches!(owner, Some(Owner::Workload(pod)) if pod.name == "web-3"));

    cluster.now.instant += FORMER_MEMBER_TIMEOUT;
    assert!(cluster.view().vacant_addresses().is_empty());
    assert_eq!(cluster.view().find_owner(address), None);
}

#[test]
fn an_address_that_another_pod_holds_is_not_vacant() {
    for is_taken_first in [false, true] {
        let mut cluster = Cluster::new();
        let other = Object::Pod(parse(pod(4, |pod| pod["status"]["podIP"] = json!("10.1.0.3"))));
        let finished =
            Object::Pod(parse(pod(3, |pod| pod["status"]["phase"] = json!("Succeeded"))));
        let mut changes = [finished, other];
        changes.rotate_left(is_taken_first.into());
        changes.into_iter().for_each(|change| cluster.apply(change));
        assert!(cluster.view().vacant_addresses().is_empty());
    }
}

#[test]
fn only_running_pods_without_host_network_join() {
    let waits_for_plugin: Change = |pod| {
        pod["status"]["podIP"] = Value::Null;
        pod["spec"]["initContainers"] = json!([{ "name": WAIT_CONTAINER }]);
    };
    let changes: [(Change, bool); 6] = [
        (|_| (), true),
        (|pod| pod["spec"]["hostNetwork"] = json!(true), false),
        // Its containers may run before the kubelet reports its address.
        (|pod| pod["status"]["podIP"] = Value::Null, true),
        (waits_for_plugin, false),
        (|pod| pod["status"]["phase"] = json!("Succeeded"), false),
        (|pod| pod["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z"), false),
    ];
    for (change, joins) in changes {
        let mut cluster = Cluster::new();
        cluster.apply(Object::Pod(parse(pod(3, change))));
        let (joining, _) = compare_members(&cluster.view(), "node-1", &[]);
        let names: Vec<_> = joining.iter().map(PodName::to_string).collect();
        assert_eq!(names, Vec::from_iter(joins.then_some("shop/web-3/3")));
    }
}

#[test]
fn a_pod_leaves_only_if_it_is_the_same_and_has_lost_its_annotation() {
    let cluster = Cluster::new();
    let left = |node, uid: &str, change| {
        let name: PodName = format!("shop/web-3/{uid}").parse().expect("a name");
        has_left(&cluster.view(), node, &name, &parse(pod(3, change)))
    };
    let plain: Change = |pod| pod["metadata"]["annotations"] = Value::Null;
    assert!(left("node-1", "3", plain));
    assert!(!left("node-1", "3", |_| ()));
    assert!(!left("node-2", "3", plain));
    assert!(!left("node-1", "2", plain));
}

#[test]
fn a_pod_joins_only_if_it_is_the_same_and_still_has_its_annotation() {
    let joined = |uid: &str, change| {
        let name: PodName = format!("shop/web-3/{uid}").parse().expect("a name");
        confirm_joining(&name, parse(pod(3, change)), &[]).is_some()
    };
    assert!(joined("3", |_| ()));
    assert!(!joined("2", |_| ()));
    assert!(!joined("3", |pod| pod["metadata"]["annotations"] = Value::Null));
}

#[test]
fn a_pod_joins_unencrypted_only_if_its_group_member_is_at_the_first_step() {
    let name: PodName = "shop/web-3/3".parse().expect("a name");
    let is_inbound_only = |step: Option<&str>| {
        let members = Vec::from_iter(step.map(|step| {
            let mut member = group_member(|_| ());
            member["status"] =
                json!({ "migration": { "step": step, "sinceTime": "1970-01-01T00:00:00Z" } });
            Arc::new(parse(member))
        }));
        confirm_joining(&name, parse(pod(3, |_| ())), &members).expect("it joins").is_inbound_only
    };
    assert_eq!(
        [Some("InboundOnly"), Some("Bidirectional"), None].map(is_inbound_only),
        [true, false, false]
    );
}

#[test]
fn counts_each_node_whose_member_pods_have_no_agent() {
    let mut cluster = Cluster::new();
    let changes: [Change; 4] = [
        |_| (),
        |pod| pod["spec"]["nodeName"] = Value::Null,
        |pod| {
            (pod["spec"]["nodeName"], pod["status"]["phase"]) = (json!("finished"), json!("Failed"))
        },
        |pod| {
            (pod["spec"]["nodeName"], pod["metadata"]["annotations"]) =
                (json!("plain"), Value::Null)
        },
    ];
    for (host, change) in (4..).zip(changes) {
        cluster.apply(Object::Pod(parse(pod(host, change))));
    }
    assert_eq!(count_nodes_without_agent(&cluster.view()), 1);
    cluster.apply(Object::Pod(parse(pod(20, |pod| {
        pod["metadata"] = json!({ "name": "agent", "labels": { "getvpn.dev/role": "node-agent" } });
        pod["status"]["containerStatuses"] = json!([{ "state": { "running": {} } }]);
    }))));
    assert_eq!(count_nodes_without_agent(&cluster.view()), 0);
}

#[test]
fn a_new_group_member_starts_with_plaintext_only_for_a_pod_without_a_member() {
    let first_step = |change: Change| {
        let mut cluster = Cluster::new();
        let metadata = json!({ "namespace": "shop", "name": "wan" });
        let spec = json!({ "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": {}, "migration": {} });
        cluster.apply(Object::Group(parse(
            json!({ "metadata": metadata, "spec": spec, "status": { "admissions": [] } }),
        )));
        let rules = json!([{ "name": "pods", "action": "Permit", "between": "Members" }]);
        let spec = json!({ "groupRef": { "name": "wan" }, "order": 1, "rules": rules });
        cluster.apply(Object::Association(parse(json!({ "metadata": metadata, "spec": spec }))));
        let mut pending = pod(3, change);
        pending["status"] = json!({ "phase": "Pending" });
        cluster.apply(Object::Pod(parse(pending)));
        let status = plan_status(&cluster.view()).migration.expect("a migration");
        (status.step, status.from.is_some())
    };
    assert_eq!(
        first_step(|pod| pod["metadata"]["annotations"] = json!({})),
        (MigrationStep::InboundOnly, true)
    );
    let unscheduled_without_sidecar: Change = |pod| {
        pod["metadata"]["annotations"] = json!({});
        pod["spec"]["nodeName"] = Value::Null;
    };
    assert_eq!(first_step(unscheduled_without_sidecar), (MigrationStep::InboundOnly, true));
    assert_eq!(first_step(|_| ()), (MigrationStep::Bidirectional, true));
}

#[test]
fn a_pod_without_an_address_is_skipped_only_if_an_agent_can_give_it_a_member() {
    let plan = |is_labelled: bool, is_agent_ready: &str| {
        let mut objects = outgoing_plaintext::objects();
        objects["member"]["status"] = Value::Null;
        let mut cluster = outgoing_plaintext::apply(&objects);
        let mut starting = pod(3, |_| ());
        starting["metadata"]["creationTimestamp"] = json!("1970-01-01T00:00:00Z");
        let no_sandbox = json!({ "type": "PodReadyToStartContainers", "status": "False" });
        starting["status"] = json!({ "phase": "Pending", "conditions": [no_sandbox] });
        if !is_labelled {
            starting["metadata"]["annotations"] = Value::Null;
        }
        cluster.apply(Object::Pod(parse(starting)));
        let mut agent = pod(20, |_| ());
        agent["metadata"] =
            json!({ "name": "agent", "labels": { "getvpn.dev/role": "node-agent" } });
        agent["status"]["conditions"] = json!([{ "type": "Ready", "status": is_agent_ready }]);
        cluster.apply(Object::Pod(parse(agent)));
        cluster.advance(60);
        let member = parse(objects["member"].clone());
        plan_member(&cluster.view(), &MemberInputs::new(&member), &mut Ledgers::default()).status
    };
    for is_labelled in [false, true] {
        let is_held = |is_agent_ready| {
            plan(is_labelled, is_agent_ready).migration.expect("a migration").from.is_some()
        };
        assert_eq!(["False", "True"].map(is_held), [true, false], "{is_labelled}");
    }
    let is_awaited =
        |is_agent_ready| json!(plan(false, is_agent_ready)).to_string().contains("not joined yet");
    assert_eq!(["False", "True"].map(is_awaited), [true, false]);
}

#[test]
fn without_the_groups_record_only_a_running_member_skips_the_migration() {
    let first_step = |phase: &str| {
        let mut cluster = Cluster::new();
        let metadata = json!({ "namespace": "shop", "name": "wan" });
        let spec = json!({ "groupID": 7, "authentication": { "mode": "Certificate" }, "keyServers": {}, "migration": {} });
        cluster.apply(Object::Group(parse(json!({ "metadata": metadata, "spec": spec }))));
        let rules = json!([{ "name": "pods", "action": "Permit", "between": "Members" }]);
        let spec = json!({ "groupRef": { "name": "wan" }, "order": 1, "rules": rules });
        cluster.apply(Object::Association(parse(json!({ "metadata": metadata, "spec": spec }))));
        let mut member = pod(3, |_| ());
        member["status"]["phase"] = json!(phase);
        cluster.apply(Object::Pod(parse(member)));
        cluster.apply(Object::Pod(parse(pod(4, |pod| pod["metadata"]["annotations"] = json!({})))));
        plan_status(&cluster.view()).migration.expect("a migration").step
    };
    assert_eq!(first_step("Pending"), MigrationStep::InboundOnly);
    assert_eq!(first_step("Running"), MigrationStep::Bidirectional);
}

#[test]
fn what_an_ip_block_matches_is_detected_once_and_an_upgrade_keeps_it() {
    let tetragon = "tracingpolicies.cilium.io";
    let cilium = "ciliumendpoints.cilium.io";
    let of_older_operator = json!({ "observedGeneration": 1 });
    let recorded = json!({ "observedGeneration": 1, "ipBlocks": "AllAddresses" });
    for (resource, status, expected) in [
        (tetragon, Value::Null, "AllAddresses"),
        (cilium, Value::Null, "ExceptPods"),
        (tetragon, of_older_operator.clone(), "ExceptPods"),
        ("others.example.com", of_older_operator, "AllAddresses"),
        (cilium, recorded, "AllAddresses"),
    ] {
        let mut cluster = Cluster::new();
        cluster.index.set_plugin_policies(crate::plugin_policies::scan(resource, None));
        let metadata = json!({ "namespace": "shop", "name": "wan" });
        let group = json!({ "metadata": metadata, "spec": { "groupID": 7 }, "status": status });
        cluster.apply(Object::Group(parse(group)));
        let view = cluster.view();
        let group = view.group(GroupKey::parse("shop/wan").expect("a key"));
        let found = default_ip_blocks(&view, group.expect("a group"));
        assert_eq!(json!(found), expected, "{resource} {status}");
    }
}

#[test]
fn an_exception_for_a_node_includes_the_address_in_its_cilium_node() {
    let mut cluster = Cluster::new();
    let address = json!({ "type": "CiliumInternalIP", "ip": "10.1.0.243" });
    let node = json!({ "metadata": { "name": "node-1" }, "spec": { "addresses": [address] } });
    let found = crate::plugin_policies::scan("ciliumnodes.cilium.io", Some(&[node]));
    cluster.apply(Object::Member(parse(group_member(|member| {
        let ingress = json!({ "matchLabels": { "app": "ingress" } });
        member["spec"]["bypassPods"] = json!([{ "name": "ingress", "podSelector": ingress }]);
    }))));
    cluster.apply(Object::Pod(parse(pod(4, |pod| {
        pod["metadata"]["labels"]["app"] = json!("ingress");
        pod["metadata"]["annotations"] = Value::Null;
        pod["spec"]["hostNetwork"] = json!(true);
    }))));
    let is_exempt =
        |cluster: &Cluster| render_configuration(&cluster.view()).contains("10.1.0.243");
    assert!(!is_exempt(&cluster));
    cluster.index.set_plugin_policies(found);
    assert!(is_exempt(&cluster));
}

#[test]
fn a_change_takes_only_the_waiters_that_have_read_it() {
    let mut cluster = Cluster::new();
    let mut waiters = Waiters::default();
    let own = cluster.track(|view| _ = view.pod("shop", "web-3"));
    let other = cluster.track(|view| _ = view.pod("shop", "web-4"));
    let both = cluster.track(|view| _ = ["web-3", "web-4"].map(|name| view.pod("shop", name)));
    for (name, reads) in [("own", &own), ("other", &other), ("both", &both)] {
        waiters.insert(&cluster.index, reads, name).expect("nothing has changed");
    }
    let cancelled = waiters.insert(&cluster.index, &own, "cancelled").expect("an ID");
    assert_eq!(waiters.remove(cancelled), Some("cancelled"));

    let now = cluster.now.instant;
    let deleted =
        cluster.index.track_changes(|index| index.delete(ObjectKind::Pod, "shop", "web-3", now));
    assert_eq!(waiters.take_changed(&deleted), ["own", "both"]);
    assert_eq!(waiters.insert(&cluster.index, &own, "late"), None);
    let added = Object::Pod(parse(pod(4, |_| ())));
    let added = cluster.index.track_changes(|index| index.apply(added, now));
    assert_eq!(waiters.take_changed(&added), ["other"]);
}
