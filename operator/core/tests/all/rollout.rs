//! Tests that key server rollout steps preserve the quorum and stored state.

use std::collections::BTreeMap;

use crds::admin::status::{PeerStatus, ServerRole, ServerStatus};
use operator_core::key_server::observed_state::{
    ObservedKeyServerPod, ObservedKeyServers, ObservedStatefulSet, PodState,
};
use operator_core::key_server::rollout::{
    RolloutGoal, RolloutPlan, RolloutStep, WaitReason, plan_rollout,
};
use serde_json::{Value, json};

/// Returns a rollout goal of one key server.
fn goal() -> RolloutGoal {
    RolloutGoal {
        replicas: 1,
        template_hash: "now".to_owned(),
        bootstrapped: true,
        retained_replicas: 0,
        leaderless: false,
    }
}

fn stateful_set(replicas: usize) -> Option<ObservedStatefulSet> {
    Some(ObservedStatefulSet {
        replicas,
        template_hash: Some("now".to_owned()),
        generation_observed: true,
        ..ObservedStatefulSet::default()
    })
}

/// Returns the status of the second of two key servers, which is the primary and the only voter.
fn second_of_two(reaches_the_first: bool) -> ServerStatus {
    let peer = |ordinal: usize, leads: bool, reachable: bool| -> Value {
        json!({
            "name": format!("voice-ks-{ordinal}"), "address": "voice:9443", "priority": 100,
            "voter": leads, "primary": leads, "reachable": reachable, "lag": 0,
        })
    };
    serde_json::from_value(json!({
        "name": "voice-ks-1", "version": "1", "role": "Primary", "primary": "voice-ks-1",
        "primaryAdminAddress": null, "term": 2, "appliedIndex": 1, "groups": [], "uptimeSeconds": 60,
        "peers": [peer(0, false, reaches_the_first), peer(1, true, true)],
    }))
    .expect("a status")
}

#[test]
fn sole_voter_transfers_leadership_before_removal() {
    for (reachable, step) in [
        (true, RolloutStep::TransferLeadership(1)),
        (false, RolloutStep::Wait(WaitReason::Successor(1))),
    ] {
        let observed = ObservedKeyServers {
            set: stateful_set(2),
            servers: BTreeMap::from([(1, second_of_two(reachable))]),
            ..ObservedKeyServers::default()
        };
        let expected = RolloutPlan { replicas: 2, step };
        assert_eq!(plan_rollout("voice", &goal(), &observed), expected);
    }
}

#[test]
fn starts_all_key_servers_with_retained_volumes_before_scaling_down() {
    let replicas = |goal: &RolloutGoal, set: Option<ObservedStatefulSet>| {
        let observed = ObservedKeyServers { set, ..ObservedKeyServers::default() };
        plan_rollout("voice", goal, &observed).replicas
    };
    // The group was recreated, so only the retained volumes show that it had three key servers.
    let recreated = RolloutGoal { bootstrapped: false, retained_replicas: 3, ..goal() };
    assert_eq!(replicas(&recreated, None), 3);
    assert_eq!(replicas(&recreated, stateful_set(3)), 3, "scale-down waits for a primary");
    let new = RolloutGoal { retained_replicas: 0, ..recreated };
    assert_eq!(replicas(&new, None), 1);
    assert_eq!(replicas(&new, stateful_set(3)), 1);
}

#[test]
fn waits_until_an_emptied_key_server_has_taken_over_its_vote() {
    let name = |ordinal: usize| format!("voice-ks-{ordinal}");
    let peer = |ordinal, voter, reachable| PeerStatus {
        voter,
        reachable: Some(reachable),
        ..PeerStatus::new(name(ordinal))
    };
    let pod = |ordinal: usize| ObservedKeyServerPod {
        name: name(ordinal),
        uid: name(ordinal),
        address: None,
        template_hash: Some(if ordinal == 4 { "now" } else { "old" }.to_owned()),
        state: PodState::Ready,
        deleting: false,
        problem: None,
    };
    let step = |replaced: &[PeerStatus]| {
        let others = (0..4).map(|ordinal| peer(ordinal, true, true));
        let primary = ServerStatus {
            peers: others.chain(replaced.iter().cloned()).collect(),
            ..ServerStatus::new(name(0), ServerRole::Primary)
        };
        let observed = ObservedKeyServers {
            set: stateful_set(5),
            pods: (0..5).map(|ordinal| (ordinal, pod(ordinal))).collect(),
            servers: BTreeMap::from([(0, primary)]),
        };
        plan_rollout("voice", &RolloutGoal { replicas: 5, ..goal() }, &observed).step
    };
    let learning = [peer(4, true, false), peer(4, false, true)];
    assert_eq!(step(&learning), RolloutStep::Wait(WaitReason::Join(4)));
    assert!(matches!(step(&[peer(4, true, true)]), RolloutStep::Replace { ordinal: 3, .. }));
}
