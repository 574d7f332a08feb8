//! Tests that key server rollout steps preserve the quorum and stored state.

use std::collections::BTreeMap;

use crds::admin::status::ServerStatus;
use operator_core::key_server::observed::{Observed, SetView};
use operator_core::key_server::rollout::{Goal, Plan, Step, Waiting, plan};
use serde_json::{Value, json};

/// Returns a rollout goal of one key server.
fn goal() -> Goal {
    Goal {
        replicas: 1,
        template_hash: "now".to_owned(),
        formed: true,
        kept: 0,
        leaderless: false,
    }
}

fn set(replicas: usize) -> Option<SetView> {
    Some(SetView {
        replicas,
        template_hash: Some("now".to_owned()),
        settled: true,
        ..SetView::default()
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
fn of_two_key_servers_the_one_that_votes_hands_its_vote_on_before_it_leaves() {
    for (reachable, step) in [
        (true, Step::HandOver(1)),
        (false, Step::Wait(Waiting::Successor(1))),
    ] {
        let observed = Observed {
            set: set(2),
            servers: BTreeMap::from([(1, second_of_two(reachable))]),
            ..Observed::default()
        };
        let expected = Plan { replicas: 2, step };
        assert_eq!(plan("voice", &goal(), &observed), expected);
    }
}

#[test]
fn key_servers_that_left_volumes_all_begin_before_there_are_fewer() {
    let replicas = |goal: &Goal, set: Option<SetView>| {
        let observed = Observed {
            set,
            ..Observed::default()
        };
        plan("voice", goal, &observed).replicas
    };
    // The group was recreated, so only the retained volumes show that it had three key servers.
    let again = Goal {
        formed: false,
        kept: 3,
        ..goal()
    };
    assert_eq!(replicas(&again, None), 3);
    assert_eq!(
        replicas(&again, set(3)),
        3,
        "scale-down waits for a primary"
    );
    let new = Goal { kept: 0, ..again };
    assert_eq!(replicas(&new, None), 1);
    assert_eq!(replicas(&new, set(3)), 1);
}
