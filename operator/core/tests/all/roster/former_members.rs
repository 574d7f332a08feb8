//! Tests what the feed lists for an address that a member has given up.

use crds::feed::{FORMER_MEMBER_TIMEOUT, MigrationStep, Request};
use operator_core::feed::VacantAddress;
use operator_core::workload::Workload;
use serde_json::{Value, json};

use super::{Fixture, hosts, parse};

#[track_caller]
fn assert_lists(fixture: &mut Fixture, former: &[u8], reassigned: &[u8]) {
    let state = fixture.reconcile();
    assert_eq!(hosts(&state.former_members), former, "former members");
    assert_eq!(hosts(&state.reassigned), reassigned, "reassigned");
}

fn add_and_delete_member(fixture: &mut Fixture) {
    fixture.add_member(1, "web");
    fixture.reconcile();
    fixture.pods.pop();
    assert_lists(fixture, &[1], &[]);
}

#[test]
fn address_is_listed_until_the_timeout() {
    let mut fixture = Fixture::new();
    add_and_delete_member(&mut fixture);
    assert_eq!(fixture.topic.next_publish(), Some(fixture.now() + FORMER_MEMBER_TIMEOUT));
    fixture.seconds += FORMER_MEMBER_TIMEOUT.as_secs() - 1;
    assert_lists(&mut fixture, &[1], &[]);
    fixture.seconds += 1;
    assert_lists(&mut fixture, &[], &[]);
    fixture.seconds += FORMER_MEMBER_TIMEOUT.as_secs();
    fixture.reconcile();
    assert_eq!(fixture.topic.next_publish(), None);
}

#[test]
fn pod_that_changes_its_address_gives_up_the_old_one() {
    let mut fixture = Fixture::new();
    fixture.add_member(1, "web");
    fixture.reconcile();
    fixture.pods[0]["status"]["podIP"] = json!("10.0.0.3");
    assert_lists(&mut fixture, &[1], &[]);
}

#[test]
fn address_is_reassigned_only_to_a_pod_outside_the_group() {
    for (member, reassigned) in [(None, &[1][..]), (Some("db"), &[1]), (Some("web"), &[])] {
        let mut fixture = Fixture::new();
        add_and_delete_member(&mut fixture);
        fixture.add_outsider(9);
        if let Some(member) = member {
            fixture.add_member(1, member);
        } else {
            fixture.add_outsider(1);
        }
        assert_lists(&mut fixture, &[], reassigned);
    }
}

#[test]
fn pod_that_may_not_hold_the_address_is_no_new_owner() {
    let changes: [fn(&mut Value); 6] = [
        |pod| pod["metadata"]["creationTimestamp"] = json!("1970-01-01T00:00:01Z"),
        |pod| pod["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z"),
        |pod| pod["spec"]["hostNetwork"] = json!(true),
        |pod| pod["spec"]["nodeName"] = json!("lost"),
        |pod| pod["status"]["phase"] = json!("Succeeded"),
        |pod| {
            pod["status"]["conditions"] =
                json!([{ "type": "PodReadyToStartContainers", "status": "False" }])
        },
    ];
    for change in changes {
        let mut fixture = Fixture::new();
        add_and_delete_member(&mut fixture);
        change(fixture.add_outsider(1));
        assert_lists(&mut fixture, &[1], &[]);
        fixture.change_leader();
        fixture.seconds += 3;
        assert_lists(&mut fixture, &[], &[]);
    }
}

#[test]
fn new_leader_lists_recent_outsiders_while_members_may_block_them() {
    let mut fixture = Fixture::new();
    fixture.add_outsider(1);
    fixture.seconds += 3_600;
    fixture.add_outsider(2);
    fixture.change_leader();
    assert_lists(&mut fixture, &[], &[]);
    fixture.seconds += 3;
    assert_lists(&mut fixture, &[], &[2]);
    fixture.seconds += FORMER_MEMBER_TIMEOUT.as_secs();
    fixture.add_outsider(3);
    assert_lists(&mut fixture, &[], &[2, 3]);
    fixture.seconds += FORMER_MEMBER_TIMEOUT.as_secs();
    assert_lists(&mut fixture, &[], &[]);
}

#[test]
fn pod_that_opts_out_is_published_at_inbound_only_before_it_may_leave() {
    for peers_respond in [true, false] {
        let mut fixture = Fixture::new();
        let uid = fixture.add_member(1, "web");
        fixture.add_member(2, "web");
        fixture.reconcile();
        fixture.send(Request::Ack);
        let may_leave = |it: &Fixture| it.topic.has_released(&uid, it.now());
        assert!(!may_leave(&fixture));
        for pod in &mut fixture.pods {
            pod["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
        }
        let steps = [([10, 0, 0, 1].into(), MigrationStep::InboundOnly)];
        assert_eq!(fixture.reconcile().steps, steps.into(), "a sidecar stays");
        assert!(!may_leave(&fixture));
        if peers_respond {
            fixture.send(Request::Ack);
        } else {
            fixture.seconds += 2;
        }
        assert!(may_leave(&fixture));
        fixture.pods[0]["metadata"]["annotations"].take();
        fixture.pods[0]["metadata"]["labels"].take();
        assert_lists(&mut fixture, &[], &[1]);
    }
}

#[test]
fn pod_that_only_lost_its_annotation_stays_blocked() {
    let mut fixture = Fixture::new();
    fixture.add_member(1, "web");
    fixture.reconcile();
    fixture.pods[0]["metadata"]["annotations"].take();
    assert_lists(&mut fixture, &[1], &[]);
}

fn set_step(fixture: &mut Fixture, step: MigrationStep) {
    let migration = json!({ "step": step, "sinceTime": fixture.time() });
    fixture.members[0]["status"] = json!({ "migration": migration });
    fixture.reconcile();
}

fn delete_last_pod(fixture: &mut Fixture) -> Value {
    let pod = fixture.pods.pop().expect("a pod");
    let owner = Workload::from_pod(parse(&pod));
    fixture.vacant.push(VacantAddress {
        address: owner.addresses[0],
        last_owner: owner.into(),
        since: fixture.now(),
    });
    pod
}

#[test]
fn migration_blocks_the_addresses_of_its_namespaces_earlier_pods() {
    let mut fixture = Fixture::new();
    fixture.add_member(1, "web");
    fixture.add_member(2, "web");
    set_step(&mut fixture, MigrationStep::InboundOnly);
    delete_last_pod(&mut fixture);
    fixture.add_outsider(3);
    let mut rebooted = delete_last_pod(&mut fixture);
    fixture.add_outsider(4)["metadata"]["namespace"] = json!("other");
    delete_last_pod(&mut fixture);
    assert_lists(&mut fixture, &[], &[]);
    set_step(&mut fixture, MigrationStep::InboundOptional);
    set_step(&mut fixture, MigrationStep::Bidirectional);
    assert_lists(&mut fixture, &[2, 3], &[]);

    let state = json!({ "running": { "startedAt": fixture.time() } });
    rebooted["status"]["containerStatuses"] = json!([{ "state": state }]);
    fixture.pods.push(rebooted);
    assert_lists(&mut fixture, &[2], &[3]);
    fixture.seconds += FORMER_MEMBER_TIMEOUT.as_secs();
    assert_lists(&mut fixture, &[], &[3]);
}

#[test]
fn outsider_that_outlasts_a_migration_is_blocked_only_if_it_was_terminating() {
    let mut fixture = Fixture::new();
    fixture.add_member(1, "web");
    fixture.add_outsider(2);
    fixture.add_outsider(3)["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
    set_step(&mut fixture, MigrationStep::InboundOptional);
    set_step(&mut fixture, MigrationStep::Bidirectional);
    assert_lists(&mut fixture, &[], &[]);
    delete_last_pod(&mut fixture);
    delete_last_pod(&mut fixture);
    assert_lists(&mut fixture, &[3], &[]);
}

#[test]
fn earlier_pods_are_blocked_once_even_if_the_leader_sees_no_migration() {
    let mut fixture = Fixture::new();
    fixture.add_outsider(3);
    delete_last_pod(&mut fixture);
    assert_lists(&mut fixture, &[], &[]);
    fixture.encrypting_groups = vec!["platform/wan".to_owned()];
    assert_lists(&mut fixture, &[3], &[]);
    fixture.add_outsider(4);
    delete_last_pod(&mut fixture);
    assert_lists(&mut fixture, &[3], &[]);
}
