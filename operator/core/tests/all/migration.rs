//! Tests migration steps against a real feed with simulated members.

mod dead_members;
mod tenants;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{
    DroppedFlow, FeedState, Flow, JoinRequest, MigrationProblem, Request, Response, TrafficReport,
};
use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly, InboundOptional, Strict};
use crds::v1alpha1::{
    ExposureReason, FlowDirection, GetVpnGroup, GroupMember, MemberDirection, MigrationStatus,
    OpenConnections, Outsiders,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::feed::{ClusterState, MembershipTopic, NamespaceState, Subscriber};
use operator_core::migration::{MigrationPlanner, build_migration_conditions, is_released, pods};
use operator_core::objects::conditions::time_from_millis;
use operator_core::objects::labels::RETRY_REQUESTED_AT_ANNOTATION;
use operator_core::resources::opt_out::locked_namespaces;
use operator_core::workload::{Identity, Kind, Workload};
use serde_json::json;

use crate::support::{group, load, member};

use crate::support::admitted;

const NAMES: [&str; 2] = ["web", "db"];
const WEB: usize = 0;
const DB: usize = 1;

fn address(index: usize) -> IpAddr {
    format!("10.1.0.{index}").parse().expect("an address")
}

/// Two namespaces, each with a GroupMember, a pod and a node of the same name. Unless a test says
/// otherwise, the members cannot hold back single namespaces, like those of earlier releases.
struct Simulation {
    group: GetVpnGroup,
    members: [GroupMember; 2],
    pods: [Pod; 2],
    /// Each member's report. `None` simulates a member that has stopped following the feed.
    reports: [Option<TrafficReport>; 2],
    unready_nodes: BTreeSet<String>,
    not_joined: Vec<String>,
    terminating: Vec<String>,
    is_recorded: bool,
    stale_endpoints: BTreeSet<IpAddr>,
    network_policies: Vec<NetworkPolicy>,
    plugin_policies: Option<&'static str>,
    /// The feed as members have it.
    feed: FeedState,
    topic: Option<MembershipTopic>,
    started: Instant,
    seconds: u64,
}

impl Simulation {
    fn new(migration: &str) -> Self {
        let text = group("all", 1, &format!("  migration: {{ holdSeconds: 10, {migration} }}\n"))
            + &member("pods", "all", "");
        let mut manifests = load(&text);
        let members = NAMES.map(|name| {
            let mut member = manifests.members[0].clone();
            member.metadata.namespace = Some(name.to_owned());
            member
        });
        let pods = [WEB, DB].map(|index| {
            let pod = json!({ "metadata": { "name": NAMES[index], "uid": NAMES[index] }, "spec": { "nodeName": NAMES[index], "containers": [] }, "status": { "podIP": address(index) } });
            serde_json::from_value(pod).expect("a pod")
        });
        let reports = NAMES.map(|name| {
            Some(TrafficReport {
                pod: name.to_owned(),
                probe_rounds: 9,
                observed_seconds: 99,
                ..TrafficReport::default()
            })
        });
        Self {
            group: manifests.groups.remove(0),
            members,
            pods,
            reports,
            unready_nodes: BTreeSet::new(),
            not_joined: Vec::new(),
            terminating: Vec::new(),
            is_recorded: false,
            stale_endpoints: BTreeSet::new(),
            network_policies: Vec::new(),
            plugin_policies: None,
            feed: FeedState::default(),
            topic: None,
            started: Instant::now(),
            seconds: 0,
        }
    }

    fn time(&self) -> Time {
        time_from_millis(self.seconds * 1000).expect("a time")
    }

    fn status(&self, index: usize) -> &MigrationStatus {
        self.members[index].migration().expect("a status")
    }

    fn message(&self, index: usize) -> String {
        build_migration_conditions(self.status(index)).remove(0).message
    }

    fn report(&mut self, index: usize) -> &mut TrafficReport {
        self.reports[index].as_mut().expect("a report")
    }

    /// Advances the simulation by `seconds` and returns each GroupMember's migration step.
    fn run(&mut self, seconds: u64) -> [MigrationStep; 2] {
        for _ in 0..seconds {
            self.seconds += 1;
            let now = self.started + Duration::from_secs(self.seconds);
            for index in [WEB, DB] {
                let status = self.reconcile(index, now);
                self.members[index].status.get_or_insert_default().migration = Some(status);
            }
            self.run_feed(now);
        }
        [WEB, DB].map(|index| self.status(index).step)
    }

    fn reconcile(&self, index: usize, now: Instant) -> MigrationStatus {
        let group = &self.group;
        let member = &self.members[index];
        let spec = group.spec.migration.as_ref().expect("a migration");
        let planner = MigrationPlanner {
            spec,
            object: &member.metadata,
            goal: pods::target_step(group, member),
            now: &self.time(),
        };
        let Some(status) = member.migration() else {
            return planner.initial_status(true);
        };
        let inputs = pods::MemberMigrationInputs {
            controller: planner,
            status,
            group,
            members: &self.members.each_ref(),
            pods: &[&self.workload(index)],
            not_joined: &self.not_joined,
            terminating: &self.terminating,
            is_recorded: self.is_recorded,
            stale_endpoints: &self.stale_endpoints,
            roster: &self.topic.as_ref().map(|it| it.pod_states(now)).unwrap_or_default(),
            is_linked_member: &|_| false,
            unready_nodes: &self.unready_nodes,
            network_policies: &Vec::from_iter(&self.network_policies),
            plugin_policies: self.plugin_policies,
            is_rehearsal: member.spec.rehearsal == crds::v1alpha1::Rehearsal::Enabled,
            active_outsiders: member.spec.active_outsiders,
        };
        if is_released(member) {
            return inputs.follow_release();
        }
        inputs.advance()
    }

    fn workload(&self, index: usize) -> Workload {
        let mut workload = Workload::from_pod(self.pods[index].clone());
        workload.identity.kind = Kind::OnNode;
        workload.pod = Some(self.pods[index].clone().into());
        workload
    }

    fn run_feed(&mut self, now: Instant) {
        let namespaces = [WEB, DB].map(|index| {
            let [uid, namespace, name, node, key] = [NAMES[index]; 5].map(str::to_owned);
            let identity = Identity {
                uid,
                namespace,
                name,
                node: Some(node),
                addresses: vec![address(index)],
                ..Identity::default()
            };
            let pod = admitted(identity, "all", self.status(index).step);
            (
                key,
                NamespaceState {
                    pods: vec![pod],
                    is_released: is_released(&self.members[index]),
                    held_back: self
                        .status(index)
                        .held_back
                        .iter()
                        .map(|it| ("all".to_owned(), it.clone()))
                        .collect(),
                    ..NamespaceState::default()
                },
            )
        });
        let topic = self.topic.get_or_insert_with(|| {
            let mut topic = MembershipTopic::new("all".to_owned(), now, now);
            for (id, name) in (0..).zip(NAMES) {
                topic.subscribe(id, Subscriber::Agent { node: name.to_owned() });
                topic.handle_request(
                    id,
                    Request::Join(JoinRequest { pod: name.to_owned(), ..JoinRequest::default() }),
                    now,
                );
            }
            topic
        });
        topic.set_locked_namespaces(locked_namespaces(&self.group));
        topic.publish(
            &ClusterState { namespaces: namespaces.into(), ..ClusterState::default() },
            &[].into(),
            now,
        );
        for (_, message) in topic.poll(now).into_iter().filter(|(id, _)| *id == 0) {
            match serde_json::from_slice(&message).expect("a response") {
                Response::Snapshot(state) => self.feed = state,
                Response::Update(update) => self.feed.apply(&update),
                _ => {}
            }
        }
        for (id, report) in (0..).zip(&self.reports) {
            for request in report.iter().flat_map(|it| [Request::Report(it.clone()), Request::Ack])
            {
                topic.handle_request(id, request, now);
            }
        }
    }

    fn set_blocked(&mut self, is_blocked: bool) {
        self.report(WEB).problems =
            Vec::from_iter(is_blocked.then(|| (address(DB), MigrationProblem::Unanswered(20))));
    }
}

#[test]
fn waves_follow_each_other_and_a_new_leader_continues() {
    let mut sim = Simulation::new("waves: [{ namespaces: [db] }]");
    assert_eq!(sim.run(12), [InboundOnly, InboundOptional]);
    assert_eq!(sim.message(WEB), "InboundOnly: wave 1 is not complete");
    sim.topic = None;
    assert_eq!(sim.run(10), [InboundOptional, Bidirectional]);
    assert_eq!(sim.run(10), [Bidirectional; 2]);
    assert_eq!(sim.message(WEB), "members are at Bidirectional");
}

#[test]
fn blocked_pair_stalls_or_rolls_back_only_unfinished_migration() {
    let mut sim = Simulation::new("");
    sim.set_blocked(true);
    assert_eq!(sim.run(30), [InboundOnly, Bidirectional]);
    assert!(
        sim.message(WEB).ends_with("do not pass: `web` with `10.1.0.1`"),
        "{}",
        sim.message(WEB)
    );
    for (is_blocked, step) in [(false, InboundOptional), (true, InboundOnly), (false, InboundOnly)]
    {
        sim.set_blocked(is_blocked);
        assert_eq!(sim.run(8), [step, Bidirectional]);
    }
    sim.members[WEB].metadata.annotations =
        Some([(RETRY_REQUESTED_AT_ANNOTATION.to_owned(), "now".to_owned())].into());
    assert_eq!(sim.run(30), [Bidirectional; 2]);
    sim.set_blocked(true);
    assert_eq!(sim.run(30), [Bidirectional; 2]);
    // A rollback never goes below a step that the user selected explicitly.
    for direction in [MemberDirection::InboundOptional, MemberDirection::Inherit] {
        sim.members[WEB].spec.direction = direction;
        assert_eq!(sim.run(30)[WEB], InboundOptional);
    }
}

#[test]
fn on_failure_hold_pauses_migration_while_pod_is_unready() {
    let mut sim = Simulation::new("onFailure: Hold");
    sim.run(8);
    let ready = json!({ "type": "Ready", "status": "False", "lastTransitionTime": sim.time() });
    let status = serde_json::from_value(json!({ "podIP": address(WEB), "conditions": [ready] }))
        .expect("a status");
    let healthy = sim.pods[WEB].status.replace(status);
    assert_eq!(sim.run(30), [InboundOptional, Bidirectional]);
    assert_eq!(sim.message(WEB), "holding at InboundOptional: pods are no longer ready: `web`");
    sim.pods[WEB].status = healthy;
    assert_eq!(sim.run(9)[WEB], InboundOptional);
    assert_eq!(sim.run(9)[WEB], Bidirectional);
}

#[test]
fn a_flow_that_a_member_keeps_dropping_holds_the_migration_and_is_named() {
    for (reason, packets, is_held) in [
        ("untranslated_service", 9, true),
        ("untranslated_service", 1, false),
        ("no_endpoints", 9, false),
    ] {
        let mut sim = Simulation::new("");
        let mut flow = DroppedFlow::new(reason, FlowDirection::Outbound, packets);
        (flow.peer, flow.protocol, flow.port) = (Some([10, 96, 0, 7].into()), 6, 80);
        sim.report(WEB).drops.push(flow);
        assert_eq!(sim.run(60)[WEB] == InboundOnly, is_held, "{reason}");
        assert_eq!(sim.message(WEB).contains("`web` to 10.96.0.7 TCP 80"), is_held);
    }
}

#[test]
fn unadopted_connection_blocks_both_peers_unless_reset_is_allowed() {
    let mut sim = Simulation::new("");
    let problem =
        MigrationProblem::NotAdopted { port: 40_000, service: ([10, 96, 0, 7], 5432).into() };
    sim.report(WEB).problems.push((address(DB), problem));
    assert_eq!(sim.run(30), [InboundOnly; 2]);
    assert!(sim.message(DB).ends_with("`10.1.0.0` port 40000 to 10.96.0.7:5432"));
    sim.group.spec.migration.get_or_insert_default().open_connections = OpenConnections::Reset;
    assert_eq!(sim.run(30), [Bidirectional; 2]);
}

#[test]
fn returns_to_plaintext_only_after_a_slow_member_acknowledges() {
    let mut sim = Simulation::new("");
    sim.run(30);
    let report = sim.reports[DB].take();
    sim.members[WEB].spec.direction = MemberDirection::InboundOnly;
    assert_eq!(sim.run(25)[WEB], InboundOptional);
    assert_eq!(
        pods::direction_for_pod_config(&sim.group, &sim.members[WEB]),
        MemberDirection::Inherit
    );
    sim.reports[DB] = report;
    assert_eq!(sim.run(3), [InboundOnly, Bidirectional]);
}

#[test]
fn denies_outsiders_only_after_quiet_period_without_overflow() {
    let mut sim = Simulation::new("");
    sim.members[DB].spec.outsiders = Outsiders::Deny;
    let flow = Flow {
        reason: ExposureReason::Outsider,
        direction: FlowDirection::Inbound,
        peer: address(9),
        protocol: 6,
        port: 5432,
    };
    for (idle, overflow, step) in
        [(9, None, Bidirectional), (10, Some(9), Bidirectional), (10, Some(10), Strict)]
    {
        (sim.report(DB).flows, sim.report(DB).seconds_since_overflow) =
            (vec![(flow, idle)], overflow);
        assert_eq!(sim.run(30)[DB], step);
        assert_eq!(pods::denies_non_members(&sim.group, &sim.members[DB]), step == Strict);
    }
}

#[test]
fn an_outsider_that_keeps_connecting_delays_deny_only_until_the_user_says_cut() {
    let mut sim = Simulation::new("");
    sim.members[DB].spec.outsiders = Outsiders::Deny;
    let flow = Flow::new(ExposureReason::Outsider, FlowDirection::Inbound, address(9), 6, 5432);
    sim.report(DB).flows = vec![(flow, 0)];
    assert_eq!(sim.run(60)[DB], Bidirectional);
    assert!(sim.message(DB).contains("`activeOutsiders: Cut`"));
    sim.members[DB].spec.active_outsiders = crds::v1alpha1::BlockedFlows::Cut;
    assert_eq!(sim.run(30)[DB], Strict);
}

#[test]
fn an_agent_cannot_report_for_the_pod_of_another_node() {
    let mut sim = Simulation::new("");
    sim.report(WEB).pod = "db".to_owned();
    sim.report(WEB).probe_rounds = 0;
    assert_eq!(sim.run(30), [InboundOnly, Bidirectional]);
}

#[test]
fn the_last_step_is_not_complete_while_a_pod_may_send_plaintext() {
    let mut sim = Simulation::new("");
    sim.terminating = vec!["old".to_owned()];
    assert_eq!(sim.run(30)[WEB], Bidirectional);
    assert!(sim.message(WEB).ends_with("still terminating: `old`"));

    sim.not_joined = std::mem::take(&mut sim.terminating);
    sim.run(3);
    assert!(sim.message(WEB).contains("no member yet"));

    sim.not_joined.clear();
    sim.stale_endpoints.insert(address(9));
    sim.run(3);
    assert!(sim.message(WEB).contains("Services still list"));

    sim.stale_endpoints.clear();
    sim.run(1);
    assert_eq!(sim.status(WEB).from, None);
}

#[test]
fn turning_encryption_off_ends_when_the_group_has_dropped_its_record() {
    let mut sim = Simulation::new("");
    sim.is_recorded = true;
    sim.run(30);
    sim.members[WEB].spec.direction = MemberDirection::InboundOnly;
    assert_eq!(sim.run(10)[WEB], InboundOnly);
    assert!(sim.message(WEB).ends_with("the group's status"));
    sim.is_recorded = false;
    sim.run(1);
    assert_eq!(sim.status(WEB).from, None);
}
