//! Tests of membership change planning.

use super::*;

fn node(name: &str, priority: u8) -> KeyServerNode {
    KeyServerNode { name: name.to_owned(), priority, ..KeyServerNode::default() }
}

fn hello(id: NodeId, name: &str) -> IdentityResponse {
    IdentityResponse {
        node_id: id,
        node: node(name, 100),
        incarnation: None,
        initialised: true,
        founder: "ks-1".to_owned(),
    }
}

/// Returns a healthy cluster of `count` key servers in which `ks-N` has node ID N and the first
/// `voters` nodes vote.
fn healthy_cluster(count: u64, voters: u64) -> ClusterView {
    ClusterView {
        own_id: 1,
        voters: (1..=voters).collect(),
        nodes: (1..=count).map(|id| (id, node(&format!("ks-{id}"), 100))).collect(),
        responses: (1..=count).map(|id| hello(id, &format!("ks-{id}"))).collect(),
        caught_up: (1..=count).collect(),
        voter_replacement: Duration::from_secs(30),
        ..ClusterView::default()
    }
}

#[test]
fn healthy_cluster_needs_no_change() {
    for (count, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (8, 5)] {
        assert_eq!(
            next_membership_change(&healthy_cluster(count, voters)),
            None,
            "{count} key servers"
        );
    }
}

#[test]
fn voters_go_from_one_to_three_at_once_and_never_to_two() {
    assert_eq!(
        next_membership_change(&healthy_cluster(3, 1)),
        Some(MembershipStep::SetVoters([1, 2, 3].into()))
    );
    let mut one_behind = healthy_cluster(3, 1);
    one_behind.caught_up.remove(&3);
    assert_eq!(next_membership_change(&one_behind), None);
}

#[test]
fn a_lost_volume_is_replaced_by_name_after_its_successor_caught_up() {
    let mut view = healthy_cluster(3, 3);
    view.responses[2] = hello(33, "ks-3");
    assert_eq!(
        next_membership_change(&view),
        Some(MembershipStep::AddLearner(33, node("ks-3", 100)))
    );
    view.nodes.insert(33, node("ks-3", 100));
    assert_eq!(next_membership_change(&view), None);
    view.caught_up.insert(33);
    assert_eq!(
        next_membership_change(&view),
        Some(MembershipStep::ReplaceVoter { lost: 3, successor: 33 })
    );
}

#[test]
fn without_a_majority_nothing_is_changed() {
    let mut view = healthy_cluster(3, 3);
    view.responses = vec![hello(1, "ks-1"), hello(33, "ks-3")];
    assert_eq!(next_membership_change(&view), None);
}

#[test]
fn live_nodes_with_same_name_do_not_replace_each_other() {
    let mut view = healthy_cluster(3, 3);
    view.responses.push(hello(44, "ks-3"));
    assert_eq!(next_membership_change(&view), None);
}

#[test]
fn unreachable_voter_is_replaced_by_learner() {
    let mut view = healthy_cluster(4, 3);
    view.responses.remove(1);
    view.unreachable_for.insert(2, Duration::from_secs(29));
    assert_eq!(next_membership_change(&view), None);
    view.unreachable_for.insert(2, Duration::from_secs(30));
    assert_eq!(next_membership_change(&view), Some(MembershipStep::SetVoters([1, 3, 4].into())));
}

#[test]
fn joint_consensus_is_finished_first() {
    let mut view = healthy_cluster(4, 3);
    view.joint = true;
    assert_eq!(next_membership_change(&view), Some(MembershipStep::FinishJoint));
}

/// Applies `step` to `view` as Raft would.
fn apply_step(view: &mut ClusterView, step: MembershipStep) {
    match step {
        MembershipStep::SetVoters(voters) => view.voters = voters,
        MembershipStep::Remove(id) => drop(view.nodes.remove(&id)),
        MembershipStep::Retire(retired) => {
            for (id, node) in &mut view.nodes {
                node.retired = if *id == view.own_id { retired.clone() } else { Vec::new() };
            }
        }
        other => panic!("unexpected step during a removal: {other:?}"),
    }
}

#[test]
fn removals_keep_voter_count_odd() {
    let mut view = healthy_cluster(5, 5);
    let mut sizes = Vec::new();
    for name in ["ks-5", "ks-2", "ks-4", "ks-3"] {
        while let Some(step) = next_removal_step(&view, name).expect("no obstacle") {
            apply_step(&mut view, step);
        }
        assert_eq!(view.find_node_id(name), None);
        view.responses.retain(|hello| hello.node.name != name);
        sizes.push(view.voters.len());
    }
    assert_eq!(sizes, [3, 3, 1, 1]);
    assert_eq!(view.voters, [1].into());
    assert_eq!(view.nodes.len(), 1);
}

#[test]
fn removed_node_rejoins_only_with_empty_data_directory() {
    let mut view = healthy_cluster(4, 3);
    while let Some(step) = next_removal_step(&view, "ks-4").expect("no obstacle") {
        apply_step(&mut view, step);
    }
    assert_eq!(next_membership_change(&view), None, "a removed node must not be added again");
    view.responses[3] = hello(44, "ks-4");
    assert_eq!(
        next_membership_change(&view),
        Some(MembershipStep::AddLearner(44, node("ks-4", 100)))
    );
}

#[test]
fn retired_list_survives_leader_change() {
    let mut view = healthy_cluster(4, 3);
    let retired = vec![RemovedNode { node_id: 9, name: "ks-9".to_owned() }];
    view.nodes.get_mut(&2).expect("a member").retired = retired.clone();
    let step = next_membership_change(&view).expect("the new leader records it");
    assert_eq!(step, MembershipStep::Retire(retired.clone()));
    apply_step(&mut view, step);
    assert_eq!(next_membership_change(&view), None);
    // Updating the leader's node metadata also preserves the list.
    view.responses[0].node.priority = 50;
    match next_membership_change(&view) {
        Some(MembershipStep::UpdateNode(1, described)) => assert_eq!(described.retired, retired),
        other => panic!("{other:?}"),
    }
}

#[test]
fn removal_is_blocked_for_leader_and_without_majority() {
    let mut view = healthy_cluster(3, 3);
    assert_eq!(next_removal_step(&view, "ks-1"), Err(RemovalBlocker::IsLeader));
    assert_eq!(next_removal_step(&view, "ks-7"), Ok(None));
    view.responses.truncate(1);
    assert_eq!(next_removal_step(&view, "ks-3"), Err(RemovalBlocker::NoMajority));
}

#[test]
fn ninth_key_server_is_not_added() {
    let mut view = healthy_cluster(8, 5);
    view.responses.push(hello(9, "ks-9"));
    assert_eq!(next_membership_change(&view), None);
}
