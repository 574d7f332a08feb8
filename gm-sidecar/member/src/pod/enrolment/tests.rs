//! Tests how the member handles configurations from the operator.

use std::path::Path;

use axum::Router;
use axum::http::StatusCode;
use gikev2::exchange::authentication::Credentials;
use serde_json::json;

use super::*;
use crate::config::FailureMode;
use crate::pod::OperatorTrust;
use crate::test_support::mock_operator;

fn report(last_failure: Option<&str>) -> Report {
    Report {
        groups: vec![control::report::GroupReport {
            registered: true,
            last_failure: last_failure.map(str::to_owned),
            ..control::report::GroupReport::default()
        }],
        ..Report::default()
    }
}

fn origin(name: &str) -> GroupOrigin {
    GroupOrigin { group_id: 7, origin: name.to_owned() }
}

#[test]
fn renews_rejected_certificate_only_after_minimum_age() {
    let rejected = report(Some("AuthenticationFailed"));
    assert!(should_renew_early(&rejected, MIN_AGE_FOR_EARLY_RENEWAL));
    assert!(!should_renew_early(&rejected, MIN_AGE_FOR_EARLY_RENEWAL / 2));
    assert!(!should_renew_early(&report(Some("NoAnswer")), MIN_AGE_FOR_EARLY_RENEWAL));
    assert!(!should_renew_early(&report(None), MIN_AGE_FOR_EARLY_RENEWAL));
}

/// Creates an `Enrolment` that keeps all its files in `home`.
fn enrolment(home: &Path) -> Enrolment {
    let pod_env = PodEnvironment {
        was_running: false,
        joins_inbound_only: false,
        is_resuming: false,
        is_host: false,
        name: "web-0".to_owned(),
        namespace: "wan".to_owned(),
        interfaces: vec!["eth0".to_owned()],
        failure_mode: FailureMode::FailClosed,
        operator_trust: OperatorTrust::default(),
        enrolment_dir: home.to_owned(),
        state_dir: home.to_owned(),
        on_node: None,
    };
    let operator = OperatorClient::new(home, 0, OperatorTrust::default());
    Enrolment::new(pod_env, operator, Feed::default(), LatestReport::default()).expect("a key")
}

/// Returns a watch response whose configuration uses a pre-shared key in `home`.
fn watch_response(home: &Path) -> WatchResponse {
    WatchResponse {
        feed: None,
        revision: "1".to_owned(),
        configuration: json!({
            "name": "pod",
            "interfaces": ["eth0"],
            "identity": { "type": "FQDN", "value": "web-0.wan.member.getvpn" },
            "groups": [{
                "groupID": 7,
                "keyServers": ["10.244.0.10:848"],
                "keyServerIdentities": [{ "type": "FQDN", "value": "wan-ks.wan.keyserver.getvpn" }],
                "authentication": { "preSharedKeyFile": home.join("key") },
            }],
        }),
        origins: vec![origin("first")],
    }
}

/// Replaces the pre-shared key file by renaming, as the kubelet does.
fn replace_key(home: &Path, byte: &str) {
    std::fs::write(home.join("new"), byte.repeat(32)).expect("written");
    std::fs::rename(home.join("new"), home.join("key")).expect("replaced");
}

#[test]
fn reloads_replaced_pre_shared_key_without_config_change() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let home = directory.path();
    let mut enrolment = enrolment(home);
    let response = watch_response(home);
    replace_key(home, "0b");
    assert!(!enrolment.lacks_certificate(&response));
    let mut with_new_group = response.clone();
    let group = json!({ "authentication": { "certificate": { "chainFile": "data/chain.pem" } } });
    with_new_group.configuration["groups"] = json!([response.configuration["groups"][0], group]);
    assert!(enrolment.lacks_certificate(&with_new_group));
    let first = enrolment.apply_response(&response).expect("valid");
    assert!(first.recreated_groups.is_empty(), "a group seen for the first time is not recreated");
    let mut again = response.clone();
    for (origins, recreated) in [
        (vec![], vec![]),
        (vec![origin("first")], vec![]),
        (vec![origin("second")], vec![7]),
        (vec![origin("second")], vec![]),
    ] {
        again.origins = origins;
        let update = enrolment.apply_response(&again).expect("valid");
        assert_eq!(update.recreated_groups, recreated, "{:?}", again.origins);
    }
    assert!(enrolment.reload_credentials().is_none(), "nothing changed");
    replace_key(home, "0c");
    let update = enrolment.reload_credentials().expect("another key");
    let Credentials::PreSharedKey(key) = &update.settings[0].credentials else {
        panic!("expected a pre-shared key");
    };
    assert_eq!(key.as_bytes(), [12_u8; 32]);
}

#[test]
fn config_cannot_weaken_protection_set_at_pod_creation() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let home = directory.path();
    let mut enrolment = enrolment(home);
    let mut response = watch_response(home);
    replace_key(home, "0b");
    response.configuration["failureMode"] = json!("FailOpen");
    response.configuration["interfaces"] = json!(["net1"]);
    let config = enrolment.apply_response(&response).expect("valid").config;
    assert_eq!(config.failure_mode, FailureMode::FailClosed);
    assert_eq!(config.interfaces, ["net1", "eth0"]);
    // A pod created with `FailOpen` may switch between both failure modes.
    enrolment.pod_env.failure_mode = FailureMode::FailOpen;
    let config = enrolment.apply_response(&response).expect("valid").config;
    assert_eq!(config.failure_mode, FailureMode::FailOpen);
}

#[tokio::test]
async fn rate_limits_requests_after_immediate_empty_response() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (sender, mut requests) = mpsc::unbounded_channel();
    let router = Router::new().fallback(async move || {
        let sent = sender.send(runtime::clock::now());
        sent.map_or(StatusCode::GONE, |()| StatusCode::NO_CONTENT)
    });
    mock_operator::start(directory.path(), router).await;
    let mut enrolment = enrolment(directory.path());
    enrolment.renew_at = Some(runtime::clock::now() + Duration::from_secs(3600));
    enrolment.latest.set(Report { ready: true, ..Report::default() });
    let (updates, _feed) = mpsc::channel(1);
    let started = runtime::clock::now();
    let follower = tokio::spawn(enrolment.watch_config(None, updates));
    requests.recv().await.expect("first request");
    let second = requests.recv().await.expect("second request");
    follower.abort();
    // A busy host can only lengthen this time. A paused clock would time out the TLS handshake.
    assert!(second.duration_since(started) >= MIN_REQUEST_INTERVAL);
}
