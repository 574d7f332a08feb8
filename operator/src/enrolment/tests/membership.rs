//! Tests that the enrolment endpoint takes a running pod out of a group only on purpose.

use axum::http::{Request, StatusCode};
use crds::enrolment::{ENROL, EnrolRequest};
use crds::node_member::{CHANGES, Changes, PodName, RunningPods};
use crds::pod::{self, TOKEN_AUDIENCE};
use kube::client::Body;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use super::threat_model::{CORE_API_PATH, GETVPN_API_PATH, set_up_cluster, start_endpoint, token};
use crate::test_support::fake_api_server::FakeApiServer;

async fn post(
    server: &FakeApiServer,
    caller: &str,
    path: &str,
    body: Value,
) -> (StatusCode, Value) {
    let (client, _tasks) = start_endpoint(server).await;
    let request = Request::post(path)
        .header("content-type", "application/json")
        .header("authorization", format!("Bearer {}", token(caller, TOKEN_AUDIENCE)))
        .body(Body::from(body.to_string().into_bytes()));
    let response = client.send(request.expect("a request")).await.expect("a response");
    let status = response.status();
    let body = response.into_body().collect_bytes().await.expect("a body");
    (status, serde_json::from_slice(&body).expect("JSON"))
}

/// Enrols the pod `web-0` after it has lost its labels. It was injected for `members`.
async fn enrol_without_labels(
    server: &FakeApiServer,
    members: &[&str],
    group_ids: &[u32],
) -> StatusCode {
    let path = format!("{CORE_API_PATH}/pods/web-0");
    let mut pod = server.get(&path).expect("a pod");
    pod["metadata"]["labels"].take();
    let record = json!({ "members": members }).to_string();
    pod["metadata"]["annotations"] = json!({ "getvpn.dev/injected": record });
    server.update(&path, pod);
    let parameters = CertificateParams::new(vec![pod::identity("web-0", "wan")]).expect("a name");
    let request = parameters.serialize_request(&KeyPair::generate().expect("a key"));
    let request = EnrolRequest {
        version: "0.2.0".to_owned(),
        certificate_request: request.expect("a request").pem().expect("PEM"),
        group_ids: group_ids.to_vec(),
    };
    post(server, "web-0", ENROL, json!(request)).await.0
}

#[tokio::test(start_paused = true)]
async fn pod_without_labels_keeps_its_group_member_but_cannot_use_that_of_a_gateway() {
    for (member, expected) in [("web", StatusCode::OK), ("edge", StatusCode::FORBIDDEN)] {
        let (server, _) = set_up_cluster();
        assert_eq!(enrol_without_labels(&server, &[member], &[1]).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_one_of_two_group_members_does_not_remove_the_group_from_the_pod() {
    let (server, _) = set_up_cluster();
    let group = json!({
        "metadata": { "namespace": "wan", "name": "files" },
        "spec": { "groupID": 2, "keyServers": {} },
        "status": { "admissions": [{ "namespace": "wan", "groupMember": "deleted" }] },
    });
    server.put(&format!("{GETVPN_API_PATH}/getvpngroups/files"), group);
    let status = enrol_without_labels(&server, &["deleted", "web"], &[1, 2]).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
}

#[tokio::test(start_paused = true)]
async fn agent_removes_only_the_members_of_pods_that_opted_out() {
    let (server, _) = set_up_cluster();
    let put = |name: &str, labels: Value| {
        let pod = json!({
            "metadata": { "namespace": "wan", "name": name, "labels": labels },
            "spec": { "nodeName": "node-1", "containers": [] },
        });
        let pod = server.put(&format!("{CORE_API_PATH}/pods/{name}"), pod);
        let uid = pod["metadata"]["uid"].as_str().expect("a UID");
        format!("wan/{name}/{uid}").parse::<PodName>().expect("a name")
    };
    let opt_out = || json!({ "getvpn.dev/inject": "disabled" });
    let pods = vec![
        put("opted-out", opt_out()),
        put("unprotected", json!({})),
        put("lost-annotations", json!({ "getvpn.dev/role": "member" })),
        put("force-deleted", json!({})),
        put("replaced", json!({})),
    ];
    server.remove(&format!("{CORE_API_PATH}/pods/force-deleted"));
    put("replaced", opt_out());
    let running = json!(RunningPods { pods: pods.clone(), ..RunningPods::default() });
    let (_, changes) = post(&server, "agent", CHANGES, running).await;
    let changes: Changes = serde_json::from_value(changes).expect("changes");
    assert_eq!(changes.leave, pods[..2]);
}
