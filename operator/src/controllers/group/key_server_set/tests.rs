//! Tests for observing key servers and resizing their volumes.

use std::cell::Cell;

use axum::{Json, Router};
use http::{StatusCode, Uri};
use operator_core::key_server::inputs::KeyServerDefaults;
use operator_core::key_server::observed_state::ObservedStatefulSet;

use super::*;
use crate::test_support::fixtures::group;

/// Returns a client for a fake API server that has one key server PVC of the given size.
fn client_with_claim(size: &'static str) -> Client {
    let handler = move |uri: Uri| async move {
        if !uri.path().ends_with("/state-wan-ks-0") {
            let not_found = json!({ "status": "Failure", "code": 404, "reason": "NotFound" });
            return (StatusCode::NOT_FOUND, Json(not_found));
        }
        let storage = json!({ "storage": size });
        let claim = json!({
            "metadata": { "labels": operator_core::objects::labels::for_key_server_pods("wan") },
            "spec": { "resources": { "requests": storage } },
            "status": { "capacity": storage },
        });
        (StatusCode::OK, Json(claim))
    };
    let router: Router = Router::new().fallback(handler);
    Client::new(router, "default")
}

#[tokio::test]
async fn expands_adopted_claims_then_stops_checking_them() {
    let spec = json!({ "groupID": 1, "keyServers": { "storage": { "size": "2Gi" } } });
    let group = group("wan", &spec);
    let defaults = KeyServerDefaults::default();
    let inputs = KeyServerInputs::new(&group, &[], &defaults).expect("key servers");
    let mut state = KeyServerSetState::default();
    let mut group_state = CachedGroupState::default();
    let grow = VolumeExpansionStep::Expand(vec!["state-wan-ks-0".to_owned()]);
    for (set, claim, expected) in [
        ("first", "1Gi", &grow),
        ("first", "2Gi", &VolumeExpansionStep::Done),
        // The small PVC goes unnoticed, because this StatefulSet was already checked.
        ("first", "1Gi", &VolumeExpansionStep::Done),
        ("second", "1Gi", &grow),
    ] {
        state.set.observed.set = Some(ObservedStatefulSet {
            uid: set.to_owned(),
            storage_size: Some("2Gi".to_owned()),
            ..ObservedStatefulSet::default()
        });
        let step =
            plan_volume_expansion(&client_with_claim(claim), &inputs, &mut state, &mut group_state)
                .await;
        assert_eq!(step.expect("a storage step"), *expected, "{set}, {claim}");
    }
}

/// Returns whether a primary was seen, and after how many queries.
async fn observe_election(available: &str, elected_at_query: u32) -> (bool, u32) {
    let mut group = group("wan", &json!({ "groupID": 1 }));
    let condition = json!({
        "type": CONDITION_KEY_SERVERS_AVAILABLE, "status": available, "reason": "", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    let condition = serde_json::from_value(condition).expect("a condition");
    group.status.get_or_insert_default().conditions.push(condition);
    let queries = Cell::new(0);
    let observe = || async {
        queries.set(queries.get() + 1);
        let role = if queries.get() >= elected_at_query { "Primary" } else { "NoQuorum" };
        let status = json!({
            "name": "wan-ks-0", "version": "", "role": role, "term": 1, "appliedIndex": 1,
            "peers": [], "groups": [], "uptimeSeconds": 1,
        });
        let servers = [(0, serde_json::from_value(status).expect("a status"))].into();
        ObservedKeyServers { servers, ..ObservedKeyServers::default() }
    };
    let observed = observe_past_election(&group, observe).await;
    (observed.primary().is_some(), queries.get())
}

#[tokio::test(start_paused = true)]
async fn an_election_is_not_reported_as_a_lost_quorum() {
    assert_eq!(observe_election("True", 1).await, (true, 1));
    assert_eq!(observe_election("True", 4).await, (true, 4));
    assert!(!observe_election("True", 100).await.0);
    // Once the loss is reported, no reconcile waits for it again.
    assert_eq!(observe_election("False", 4).await, (false, 1));
}
