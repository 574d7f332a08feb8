//! Tests the requests for a configuration that members send on the feed.

use crds::enrolment::GroupReport;
use crds::feed::{ConfigurationWatch, Response};
use runtime::json_lines;

use super::threat_model::{set_up_cluster, start_state};
use crate::enrolment::caller::StreamOwner;
use crate::enrolment::configuration_watches::ConfigurationWatches;
use crate::enrolment::*;

/// Sends a first request for `pod` as the agent of `node`. Returns the stream's requests, and the
/// new configuration or the reason for the rejection.
async fn request(
    state: &EnrolmentState,
    node: &str,
    pod: &str,
) -> (ConfigurationWatches, Result<(), String>) {
    let (sender, mut outgoing) = json_lines::channel();
    let node = node.to_owned();
    let mut watches =
        ConfigurationWatches::new(state.clone(), StreamOwner::Agent { node }, &sender);
    let group = GroupReport {
        group_id: 1,
        registered: true,
        ..GroupReport::default()
    };
    watches.start(Box::new(ConfigurationWatch {
        pod: pod.parse().expect("a pod"),
        addresses: vec![[10, 0, 0, 9].into()],
        report: MemberReport {
            groups: vec![group],
            ..MemberReport::default()
        },
        ..ConfigurationWatch::default()
    }));
    let line = outgoing.recv().await.expect("a response");
    let Ok(Response::Configured { result, .. }) = serde_json::from_slice(&line) else {
        panic!("expected a configuration");
    };
    (watches, result.map(drop).map_err(|it| it.reason))
}

#[tokio::test]
async fn an_agent_is_served_only_for_the_pods_of_its_node() {
    let (server, pod) = set_up_cluster();
    let (state, _tasks) = start_state(&server).await;
    let report = || state.context.reports.get(&pod.parse().expect("a pod"));
    assert_eq!(
        request(&state, "node-2", &pod).await.1,
        Err("NotItsNode".to_owned())
    );
    assert_eq!(report(), None);
    assert_eq!(request(&state, "node-1", &pod).await.1, Ok(()));
    assert!(report().is_some());
}

#[tokio::test]
async fn a_member_that_exits_has_failed_unless_another_reports() {
    let (server, pod) = set_up_cluster();
    let (state, _tasks) = start_state(&server).await;
    let (reports, key) = (&state.context.reports, pod.parse().expect("a pod"));
    let (mut watches, _) = request(&state, "node-1", &pod).await;
    let (working, before) = (reports.get(&key).expect("a report"), runtime::clock::now());
    assert_eq!(reports.get_current_failure(&key), None);

    let mut changes = reports.subscribe();
    watches.handle_leave(&key.uid);
    tokio::time::pause();
    changes.recv().await.expect("a change");
    let failure = reports.get_current_failure(&key).expect("a failure");
    assert_eq!(failure.groups[0].reason, "MemberExited");

    reports.record_from_feed(key.clone(), working);
    reports.record_exit(key.clone(), before);
    assert_eq!(reports.get_current_failure(&key), None);

    reports.record(key.clone(), failure);
    assert_eq!(
        reports.get_current_failure(&key),
        None,
        "a long poll is not current"
    );
}
