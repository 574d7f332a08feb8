//! Tests how the member handles configurations from the operator.

use std::path::Path;

use axum::Router;
use axum::http::StatusCode;
use gikev2::exchange::authentication::Credentials;
use serde_json::json;

use super::*;
use crate::config::FailureMode;
use crate::control;
use crate::pod::{Trust, mock_operator};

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
    GroupOrigin {
        group_id: 7,
        origin: name.to_owned(),
    }
}

#[test]
fn a_refused_certificate_is_renewed_but_not_again_and_again() {
    let refused = report(Some("AuthenticationFailed"));
    assert!(renewal_helps(&refused, REFUSED_AGE));
    assert!(!renewal_helps(&refused, REFUSED_AGE / 2));
    assert!(!renewal_helps(&report(Some("NoAnswer")), REFUSED_AGE));
    assert!(!renewal_helps(&report(None), REFUSED_AGE));
}

/// Creates an `Enrolment` that keeps all its files in `home`.
fn enrolment(home: &Path) -> Enrolment {
    let surroundings = Surroundings {
        was_running: false,
        name: "web-0".to_owned(),
        namespace: "wan".to_owned(),
        interfaces: vec!["eth0".to_owned()],
        failure_mode: FailureMode::FailClosed,
        operator: Trust::default(),
        enrolment: home.to_owned(),
        state: home.to_owned(),
        on_node: None,
    };
    let operator = Operator::new(home, 0, Trust::default());
    Enrolment::new(
        surroundings,
        operator,
        Tables::default(),
        LatestReport::default(),
    )
    .expect("a key")
}

/// Returns a watch response whose configuration uses a pre-shared key in `home`.
fn answer(home: &Path) -> WatchAnswer {
    WatchAnswer {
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
fn mount(home: &Path, octet: &str) {
    std::fs::write(home.join("new"), octet.repeat(32)).expect("written");
    std::fs::rename(home.join("new"), home.join("key")).expect("replaced");
}

#[test]
fn a_replaced_pre_shared_key_is_taken_although_the_configuration_is_the_same() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let home = directory.path();
    let (mut enrolment, answer) = (enrolment(home), answer(home));
    mount(home, "0b");
    assert!(!enrolment.lacks_certificate(&answer));
    let mut further = answer.clone();
    let group = json!({ "authentication": { "certificate": { "chainFile": "data/chain.pem" } } });
    further.configuration["groups"] = json!([answer.configuration["groups"][0], group]);
    assert!(enrolment.lacks_certificate(&further));
    let first = enrolment.understand(&answer).expect("valid");
    assert!(
        first.made_anew.is_empty(),
        "a group seen for the first time is not recreated"
    );
    let mut again = answer.clone();
    for (origins, renewed) in [
        (vec![], vec![]),
        (vec![origin("first")], vec![]),
        (vec![origin("second")], vec![7]),
        (vec![origin("second")], vec![]),
    ] {
        again.origins = origins;
        let update = enrolment.understand(&again).expect("valid");
        assert_eq!(update.made_anew, renewed, "{:?}", again.origins);
    }
    assert!(enrolment.replaced().is_none(), "nothing changed");
    mount(home, "0c");
    let update = enrolment.replaced().expect("another key");
    let Credentials::PreSharedKey(key) = &update.settings[0].credentials else {
        panic!("expected a pre-shared key");
    };
    assert_eq!(key.as_bytes(), [12_u8; 32]);
}

#[test]
fn no_configuration_opens_what_the_pod_was_made_to_keep_closed() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let home = directory.path();
    let (mut enrolment, mut answer) = (enrolment(home), answer(home));
    mount(home, "0b");
    answer.configuration["failureMode"] = json!("FailOpen");
    answer.configuration["interfaces"] = json!(["net1"]);
    let config = enrolment.understand(&answer).expect("valid").config;
    assert_eq!(config.failure_mode, FailureMode::FailClosed);
    assert_eq!(config.interfaces, ["net1", "eth0"]);
    // A pod created with `FailOpen` may switch between both failure modes.
    enrolment.surroundings.failure_mode = FailureMode::FailOpen;
    let config = enrolment.understand(&answer).expect("valid").config;
    assert_eq!(config.failure_mode, FailureMode::FailOpen);
}

#[tokio::test]
async fn whoever_answers_at_once_that_nothing_is_new_is_not_asked_again_at_once() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (asked, mut questions) = mpsc::unbounded_channel();
    let router = Router::new().fallback(async move || {
        let heard = asked.send(runtime::clock::now());
        heard.map_or(StatusCode::GONE, |()| StatusCode::NO_CONTENT)
    });
    mock_operator::start(directory.path(), router).await;
    let mut enrolment = enrolment(directory.path());
    enrolment.renew_at = Some(runtime::clock::now() + Duration::from_secs(3600));
    let (updates, _feed) = mpsc::channel(1);
    let follower = tokio::spawn(enrolment.follow(updates));
    let first = questions.recv().await.expect("first request");
    let second = questions.recv().await.expect("second request");
    follower.abort();
    // Allow some slack, because the interval starts before the first request reaches the server.
    assert!(second.duration_since(first) >= LEAST_PERIOD / 2);
}
