//! Tests which pods the feed lists, from the Kubernetes objects to the published state.

mod former_members;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::feed::{FeedState, JoinRequest, Request, Response};
use crds::v1alpha1::{GetVpnGroup, GroupMember, MigrationStep};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::feed::{
    AdmittedWorkload, ClusterState, MembershipTopic, NamespaceState, Subscriber, VacantAddress,
};
use operator_core::objects::conditions::time_from_millis;
use operator_core::pods::admissions::{
    NamespaceAdmissions, has_encrypted, list_records, recorded_admissions,
};
use operator_core::pods::injection::{ResourceIndex, build_label_repair_patch};
use operator_core::workload::Workload;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const AGENT_STREAM: u64 = 1;

fn parse<T: DeserializeOwned>(object: &Value) -> T {
    serde_json::from_value(object.clone()).expect("a valid object")
}

/// Returns the last byte of each address.
fn hosts(addresses: &BTreeSet<IpAddr>) -> Vec<u8> {
    let last = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.to_bits().to_le_bytes()[0],
        IpAddr::V6(_) => unreachable!("all pods have IPv4 addresses"),
    };
    addresses.iter().map(last).collect()
}

fn group_member(name: &str, group: &str) -> Value {
    json!({
        "metadata": { "namespace": "shop", "name": name },
        "spec": {
            "groupRef": { "namespace": "platform", "name": group },
            "podSelector": { "matchLabels": { "app": name } },
        },
    })
}

/// The namespace `shop`, and an operator that publishes the feed of the group `platform/wan`.
struct Fixture {
    groups: [GetVpnGroup; 2],
    is_allowed: bool,
    is_released: bool,
    encrypting_groups: Vec<String>,
    members: Vec<Value>,
    pods: Vec<Value>,
    vacant: Vec<VacantAddress>,
    start: Instant,
    seconds: u64,
    elected_at: u64,
    topic: MembershipTopic,
    state: FeedState,
}

impl Fixture {
    fn new() -> Self {
        let group = |(name, id)| {
            let metadata = json!({ "namespace": "platform", "name": name });
            parse(&json!({ "metadata": metadata, "spec": { "groupID": id } }))
        };
        let start = Instant::now();
        let mut fixture = Self {
            groups: [("wan", 1), ("lan", 2)].map(group),
            is_allowed: true,
            is_released: false,
            encrypting_groups: Vec::new(),
            members: vec![group_member("web", "wan"), group_member("db", "lan")],
            pods: Vec::new(),
            vacant: Vec::new(),
            start,
            seconds: 0,
            elected_at: 0,
            topic: MembershipTopic::new(String::new(), start, start),
            state: FeedState::default(),
        };
        fixture.change_leader();
        fixture.seconds = 10_000;
        fixture
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_secs(self.seconds)
    }

    fn time(&self) -> Time {
        time_from_millis(self.seconds * 1_000).expect("a time")
    }

    fn change_leader(&mut self) {
        self.elected_at = self.seconds;
        self.topic = MembershipTopic::new("platform/wan".to_owned(), self.now(), self.now());
        let node = "a".to_owned();
        self.topic.subscribe(AGENT_STREAM, Subscriber::Agent { node });
    }

    fn add_outsider(&mut self, host: u8) -> &mut Value {
        self.seconds += 1;
        self.pods.push(json!({
            "metadata": { "namespace": "shop", "uid": self.seconds.to_string(), "creationTimestamp": self.time() },
            "spec": { "nodeName": "a", "containers": [] },
            "status": { "phase": "Running", "podIP": format!("10.0.0.{host}") },
        }));
        self.pods.last_mut().expect("just added")
    }

    /// Adds a member pod and returns its UID. It has a sidecar if `host` is even.
    fn add_member(&mut self, host: u8, member: &str) -> String {
        let pod = self.add_outsider(host);
        let label = format!("member.getvpn.dev/{member}");
        pod["metadata"]["labels"] =
            json!({ "app": member, "getvpn.dev/role": "member", label: "" });
        let record = json!({ "members": [member] }).to_string();
        pod["metadata"]["annotations"] = json!({ "getvpn.dev/injected": record });
        if host.is_multiple_of(2) {
            let context = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
            pod["spec"]["initContainers"] =
                json!([{ "name": "getvpn", "securityContext": context }]);
        } else {
            pod["metadata"]["annotations"]["getvpn.dev/node-member"] = json!("{}");
        }
        self.seconds.to_string()
    }

    /// Publishes the feed and writes the group's status.
    fn reconcile(&mut self) -> &FeedState {
        let members: Vec<GroupMember> = self.members.iter().map(parse).collect();
        let pods: Vec<Pod> = self.pods.iter().map(parse).collect();
        let allowed = if self.is_allowed { &self.groups[..] } else { &[] };
        let rule = json!({ "name": "pods", "action": "Permit", "between": "Members" });
        let associations: [crds::v1alpha1::SecurityAssociation; 1] = [parse(&json!({
            "metadata": { "namespace": "platform", "name": "pods" },
            "spec": { "groupRef": { "name": "wan" }, "order": 1, "rules": [rule] },
        }))];
        let catalog = ResourceIndex::new(allowed, &associations, &members);
        let records: Vec<_> = self
            .groups
            .iter()
            .flat_map(|group| {
                let own = list_records(group, recorded_admissions(group), "shop", members.iter());
                own.into_iter().map(move |entry| (group, entry))
            })
            .collect();
        let admissions = NamespaceAdmissions::new(
            "shop",
            &catalog,
            records.iter().map(|(group, entry)| (*group, entry)),
        );
        let workloads = pods.iter().map(|pod| Arc::new(Workload::from_pod(pod.clone())));
        let namespace = NamespaceState {
            pods: workloads
                .clone()
                .filter_map(|pod| AdmittedWorkload::from_pod(&pod, &admissions))
                .collect(),
            is_released: self.is_released,
            encrypting_groups: self.encrypting_groups.clone(),
            ..NamespaceState::default()
        };
        let cluster = ClusterState {
            namespaces: [("shop".to_owned(), namespace)].into(),
            outsiders: workloads
                .filter(|pod| !pod.is_member_pod() && pod.holds_addresses())
                .collect(),
            vacant_addresses: self.vacant.clone(),
            ready_nodes: ["a".to_owned()].into(),
            elected_at: self.elected_at.cast_signed(),
            ..ClusterState::default()
        };
        let entries = admissions.build_status(&self.groups[0], &pods, &self.time());
        self.groups[0].status = parse(&json!({ "observedGeneration": 1, "admissions": entries }));
        self.topic.publish(&cluster, &[].into(), self.now());
        for (_, line) in self.topic.poll(self.now()) {
            match serde_json::from_slice(&line).expect("a message") {
                Response::Snapshot(state) => self.state = state,
                Response::Update(update) => self.state.apply(&update),
                Response::Admitted { .. } | Response::Configured { .. } => {}
            }
        }
        &self.state
    }

    /// Checks the roster of this leader and of the next one.
    #[track_caller]
    fn assert_roster(&mut self, expected: &[u8]) {
        assert_eq!(hosts(&self.reconcile().members), expected);
        self.change_leader();
        assert_eq!(hosts(&self.reconcile().members), expected, "new leader");
    }

    fn send(&mut self, request: Request) {
        self.topic.handle_request(AGENT_STREAM, request, self.now());
    }
}

#[test]
fn labels_do_not_add_a_pod() {
    let mut fixture = Fixture::new();
    fixture.add_member(1, "web");
    let labels = fixture.pods[0]["metadata"]["labels"].clone();
    fixture.add_outsider(2)["metadata"]["labels"] = labels;
    fixture.assert_roster(&[1]);
}

#[test]
fn pod_with_replaced_labels_stays_and_still_confirms_updates() {
    let mut fixture = Fixture::new();
    let uid = fixture.add_member(1, "web");
    fixture.add_member(2, "web");
    fixture.send(Request::Join(JoinRequest { pod: uid.clone(), ..JoinRequest::default() }));
    fixture.reconcile();
    for pod in &mut fixture.pods {
        assert_eq!(build_label_repair_patch(&parse(pod)), None);
        pod["metadata"]["labels"] = json!({ "role": "primary" });
        let patch = build_label_repair_patch(&parse(pod)).expect("a patch");
        let labels = json!({ "getvpn.dev/role": "member", "member.getvpn.dev/web": "" });
        assert_eq!(patch["metadata"]["labels"], labels);
    }
    fixture.reconcile();
    fixture.send(Request::Ack);
    let states = fixture.topic.pod_states(fixture.now());
    assert!(states.iter().any(|it| it.uid == uid && it.applied == 1));
    fixture.assert_roster(&[1, 2]);
}

#[test]
fn pod_that_returns_before_its_member_has_stopped_still_confirms_updates() {
    let mut fixture = Fixture::new();
    let uid = fixture.add_member(1, "web");
    fixture.send(Request::Join(JoinRequest { pod: uid, ..JoinRequest::default() }));
    fixture.reconcile();
    let annotations = fixture.pods[0]["metadata"]["annotations"].take();
    assert!(fixture.reconcile().members.is_empty());
    fixture.pods[0]["metadata"]["annotations"] = annotations;
    fixture.reconcile();
    (0..3).for_each(|_| fixture.send(Request::Ack));
    let states = fixture.topic.pod_states(fixture.now());
    assert!(states[0].applied >= states[0].step_since && states[0].applied > 0);
}

#[test]
fn sidecar_pod_stays_without_any_metadata() {
    let mut fixture = Fixture::new();
    fixture.add_member(2, "web");
    fixture.reconcile();
    fixture.pods[0]["metadata"]["labels"].take();
    fixture.pods[0]["metadata"]["annotations"].take();
    fixture.assert_roster(&[2]);
}

#[test]
fn refused_namespace_cannot_add_a_pod() {
    let mut fixture = Fixture::new();
    fixture.is_allowed = false;
    fixture.add_member(1, "web");
    fixture.add_member(2, "web");
    fixture.assert_roster(&[]);
}

#[test]
fn withdrawn_pods_stay_but_cannot_stall_a_migration_or_bring_others() {
    let withdrawals: [fn(&mut Fixture); 2] = [|it| it.is_allowed = false, |it| it.members.clear()];
    for withdraw in withdrawals {
        let mut fixture = Fixture::new();
        fixture.add_member(1, "web");
        fixture.add_member(2, "web");
        fixture.reconcile();
        withdraw(&mut fixture);
        fixture.reconcile();
        fixture.add_member(3, "web");
        fixture.assert_roster(&[1, 2]);
        assert!(fixture.state.steps.is_empty());
        assert!(fixture.topic.pod_states(fixture.now()).is_empty());

        fixture.pods.drain(..2);
        fixture.assert_roster(&[]);
        assert_eq!(json!(fixture.groups[0].status)["admissions"], json!([]));
    }
}

#[test]
fn a_pod_that_is_withdrawn_while_it_sends_plaintext_becomes_an_outsider() {
    let mut fixture = Fixture::new();
    let migration = json!({ "step": "InboundOnly", "sinceTime": fixture.time() });
    fixture.members[0]["status"] = json!({ "migration": migration });
    fixture.add_member(1, "web");
    fixture.assert_roster(&[1]);
    fixture.is_allowed = false;
    fixture.assert_roster(&[]);
    assert!(fixture.state.steps.is_empty() && fixture.state.former_members.is_empty());
    fixture.is_allowed = true;
    fixture.assert_roster(&[1]);
}

#[test]
fn released_pods_get_plaintext_and_take_no_part_in_migrations() {
    for has_group_member in [true, false] {
        let mut fixture = Fixture::new();
        fixture.add_member(1, "web");
        fixture.add_member(2, "web");
        assert!(fixture.reconcile().steps.is_empty());
        fixture.members.retain(|_| has_group_member);
        fixture.is_released = true;
        for _leader in 0..2 {
            let steps: Vec<_> = fixture.reconcile().steps.values().copied().collect();
            assert_eq!(steps, [MigrationStep::InboundOnly; 2]);
            assert!(fixture.topic.pod_states(fixture.now()).is_empty());
            fixture.change_leader();
        }
    }
}

#[test]
fn pod_that_was_withdrawn_under_an_older_operator_stays() {
    let mut fixture = Fixture::new();
    fixture.groups[0].status = parse(&json!({ "observedGeneration": 1 }));
    fixture.is_allowed = false;
    fixture.add_member(1, "web");
    fixture.assert_roster(&[1]);
}

#[test]
fn pod_leaves_a_group_that_it_joined_later_only_through_a_migration() {
    let mut fixture = Fixture::new();
    fixture.add_member(2, "db");
    fixture.assert_roster(&[]);
    for app in ["web", "db"] {
        fixture.pods[0]["metadata"]["labels"]["app"] = json!(app);
        fixture.assert_roster(&[2]);
    }
    let migration = json!({ "step": "InboundOnly", "sinceTime": fixture.time() });
    fixture.members[0]["status"] = json!({ "migration": migration });
    assert_eq!(fixture.reconcile().steps.len(), 1);
    fixture.assert_roster(&[]);
}

#[test]
fn a_group_member_without_a_first_step_does_not_change_the_record() {
    let mut fixture = Fixture::new();
    fixture.groups[0].spec.migration = parse(&json!({}));
    fixture.reconcile();
    fixture.add_member(2, "web");
    let migration = json!({ "step": "Bidirectional", "sinceTime": fixture.time() });
    for (migration, expected) in [(Value::Null, false), (migration, true), (Value::Null, true)] {
        fixture.members[0]["status"] = json!({ "migration": migration });
        fixture.assert_roster(&[2]);
        assert_eq!(has_encrypted(&fixture.groups[0], "shop"), expected);
    }
}

#[test]
fn pods_stay_fallback_endpoints_for_a_while_after_their_node_fails() {
    let condition = json!({ "type": "Ready", "status": "Unknown", "lastTransitionTime": "1970-01-01T00:01:00Z" });
    let node = parse(&json!({ "status": { "conditions": [condition] } }));
    let left = |now| {
        operator_core::feed::remaining_node_grace(&node, std::time::Duration::from_secs(now))
            .map(|it| it.as_secs())
    };
    assert_eq!([left(60), left(78), left(91)], [Some(30), Some(12), None]);
}
