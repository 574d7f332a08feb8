//! Tests the requests for a configuration that members send on the feed.

use crds::enrolment::GroupReport;
use crds::enrolment::MemberReport;
use crds::feed::{ConfigurationWatch, Response};
use crds::node_member::PodName;
use operator_core::cluster::ReportSource;
use runtime::json_lines;

use super::threat_model::{set_up_cluster, start_state};
use crate::enrolment::caller::StreamOwner;
use crate::enrolment::configuration_watches::ConfigurationWatches;
use crate::enrolment::member_config::record_report;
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
    let group = GroupReport { group_id: 1, registered: true, ..GroupReport::default() };
    watches.start(Box::new(ConfigurationWatch {
        pod: pod.parse().expect("a pod"),
        addresses: vec![[10, 0, 0, 9].into()],
        report: MemberReport { groups: vec![group], ..MemberReport::default() },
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
    let key: PodName = pod.parse().expect("a pod");
    let report = || state.context.cache.index.read(|view| view.report(&key.uid).cloned());
    assert_eq!(request(&state, "node-2", &pod).await.1, Err("NotItsNode".to_owned()));
    assert_eq!(report(), None);
    assert_eq!(request(&state, "node-1", &pod).await.1, Ok(()));
    assert!(report().is_some());
}

#[tokio::test]
async fn a_member_that_exits_has_failed_unless_another_reports() {
    let (server, pod) = set_up_cluster();
    let (state, _tasks) = start_state(&server).await;
    let index = &state.context.cache.index;
    let key: PodName = pod.parse().expect("a pod");
    let current_failure = || index.read(|view| view.current_failure(&key.uid).cloned());
    let (mut watches, _) = request(&state, "node-1", &pod).await;
    let (working, reads) = index.track(|view| view.report(&key.uid).cloned().expect("a report"));
    let before = runtime::clock::now();
    assert_eq!(current_failure(), None);

    watches.handle_leave(&key.uid);
    tokio::time::pause();
    index.changed(reads).await;
    let failure = current_failure().expect("a failure");
    assert_eq!(failure.groups[0].reason, "MemberExited");

    record_report(&state.context, &key, &working, ReportSource::Feed);
    index.update(|index| index.record_exit(&key, before, runtime::clock::now()));
    assert_eq!(current_failure(), None);
    record_report(&state.context, &key, &failure, ReportSource::LongPoll);
    assert_eq!(current_failure(), None, "a long poll is not current");
}
