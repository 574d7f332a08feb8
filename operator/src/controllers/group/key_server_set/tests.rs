//! Tests for resizing key server volumes.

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
    let defaults = KeyServerDefaults {
        image: "keyserver".to_owned(),
        image_pull_policy: "IfNotPresent".to_owned(),
        image_pull_secrets: Vec::new(),
        platform_assigns_ids: false,
        operator_namespace: "getvpn-system".to_owned(),
        priority_class: None,
        traces: None,
    };
    let inputs = KeyServerInputs::new(&group, &[], &defaults).expect("key servers");
    let (mut state, mut group_state) = (KeyServerSetState::default(), CachedGroupState::default());
    let grow = VolumeExpansionStep::Expand(vec!["state-wan-ks-0".to_owned()]);
    for (set, claim, expected) in [
        ("first", "1Gi", &grow),
        ("first", "2Gi", &VolumeExpansionStep::Done),
        // The small PVC goes unnoticed, because this StatefulSet was already checked.
        ("first", "1Gi", &VolumeExpansionStep::Done),
        ("second", "1Gi", &grow),
    ] {
        state.observed.set = Some(ObservedStatefulSet {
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
