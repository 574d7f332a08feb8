//! Tests for resizing key server volumes.

use axum::{Json, Router};
use http::{StatusCode, Uri};
use operator_core::key_server::inputs::Defaults;
use operator_core::key_server::observed::SetView;

use super::*;
use crate::fixtures::group;

/// Returns a client for a fake API server that has one key server PVC of the given size.
fn server(size: &'static str) -> Client {
    let answer = move |uri: Uri| async move {
        if !uri.path().ends_with("/state-wan-ks-0") {
            let refusal = json!({ "status": "Failure", "code": 404, "reason": "NotFound" });
            return (StatusCode::NOT_FOUND, Json(refusal));
        }
        let storage = json!({ "storage": size });
        let claim = json!({
            "metadata": { "labels": operator_core::labels::key_servers("wan") },
            "spec": { "resources": { "requests": storage } },
            "status": { "capacity": storage },
        });
        (StatusCode::OK, Json(claim))
    };
    let router: Router = Router::new().fallback(answer);
    Client::new(router, "default")
}

#[tokio::test]
async fn claims_of_an_earlier_group_grow_and_are_then_not_looked_at_again() {
    let spec = json!({ "groupID": 1, "keyServers": { "storage": { "size": "2Gi" } } });
    let group = group("wan", &spec);
    let defaults = Defaults {
        image: "keyserver".to_owned(),
        image_pull_policy: "IfNotPresent".to_owned(),
        image_pull_secrets: Vec::new(),
        operator_namespace: "getvpn-system".to_owned(),
        traces: None,
    };
    let inputs = Inputs::new(&group, &[], &defaults).expect("key servers");
    let (mut state, mut memory) = (SetState::default(), Memory::default());
    let grow = StorageStep::Grow(vec!["state-wan-ks-0".to_owned()]);
    for (set, claim, expected) in [
        ("first", "1Gi", &grow),
        ("first", "2Gi", &StorageStep::Rest),
        // The small PVC goes unnoticed, because this StatefulSet was already checked.
        ("first", "1Gi", &StorageStep::Rest),
        ("second", "1Gi", &grow),
    ] {
        state.observed.set = Some(SetView {
            uid: set.to_owned(),
            storage_size: Some("2Gi".to_owned()),
            ..SetView::default()
        });
        let step = volumes(&server(claim), &inputs, &mut state, &mut memory).await;
        assert_eq!(step.expect("a storage step"), *expected, "{set}, {claim}");
    }
}
