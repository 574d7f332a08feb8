//! Tests that key server rollout steps preserve the quorum and stored state.

use std::collections::BTreeMap;

use crds::admin::status::ServerStatus;
use operator_core::key_server::observed_state::{ObservedKeyServers, ObservedStatefulSet};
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
        let observed = ObservedKeyServers {
            set,
            ..ObservedKeyServers::default()
        };
        plan_rollout("voice", goal, &observed).replicas
    };
    // The group was recreated, so only the retained volumes show that it had three key servers.
    let recreated = RolloutGoal {
        bootstrapped: false,
        retained_replicas: 3,
        ..goal()
    };
    assert_eq!(replicas(&recreated, None), 3);
    assert_eq!(
        replicas(&recreated, stateful_set(3)),
        3,
        "scale-down waits for a primary"
    );
    let new = RolloutGoal {
        retained_replicas: 0,
        ..recreated
    };
    assert_eq!(replicas(&new, None), 1);
    assert_eq!(replicas(&new, stateful_set(3)), 1);
}
