//! Tests the enrolment endpoint against each row of the threat model's table of callers that may
//! obtain a member certificate.

use axum::http::Request;
use clap::Parser as _;
use crds::node_member::{ANNOTATION, FOR_POD, POD_ADDRESSES, SERVICE_ACCOUNT};
use k8s_openapi::ByteString;
use kube::Client;
use kube::client::Body;
use rcgen::{CertificateParams, KeyPair};
use runtime::health::Health;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::cli::Arguments;
use crate::enrolment::*;
use crate::metrics::Metrics;
use crate::test_support::fake_api_server::FakeApiServer;
use crate::test_support::threat_model;

const THREAT_MODEL_SECTION: &str = "## Access to member certificates";
pub(super) const CORE_API_PATH: &str = "/api/v1/namespaces/wan";
pub(super) const GETVPN_API_PATH: &str = "/apis/getvpn.dev/v1alpha1/namespaces/wan";

/// Builds an unsigned service account token for the pod `name`.
pub(super) fn token(name: &str, audience: &str) -> String {
    let claims = json!({ "aud": [audience], "exp": 9_999_999_999_u64, "sub": name });
    let claims = json!(ByteString(claims.to_string().into_bytes()));
    let claims = claims.as_str().expect("text").trim_end_matches('=');
    let claims = claims.replace('+', "-").replace('/', "_");
    format!("e30.{claims}.AAAA")
}

/// Sets up an API server with the group `news`, a key server, GroupMembers, pods and their
/// TokenReview responses. Also returns the name of a pod whose member runs in the node agent.
pub(super) fn set_up_cluster() -> (FakeApiServer, String) {
    let server = FakeApiServer::default();
    let put = |path: String, object: Value| drop(server.put(&path, object));
    let resource = |kind: &str, name: &str, spec: Value| {
        json!({
            "apiVersion": "getvpn.dev/v1alpha1", "kind": kind,
            "metadata": { "name": name, "namespace": "wan" }, "spec": spec,
        })
    };
    let spec = json!({ "groupID": 1, "keyServers": { "replicas": 1 } });
    let group = resource("GetVpnGroup", "news", spec);
    put(format!("{GETVPN_API_PATH}/getvpngroups/news"), group);
    let web = json!({ "groupRef": { "name": "news" }, "podSelector": { "matchLabels": { "app": "web" } } });
    let web = resource("GroupMember", "web", web);
    put(format!("{GETVPN_API_PATH}/groupmembers/web"), web);
    let mut edge = resource("GroupMember", "edge", json!({ "groupRef": { "name": "news" } }));
    edge["status"] = json!({ "conditions": [{
        "type": "Gateway", "status": "True", "reason": "Certified", "message": "",
        "lastTransitionTime": "2030-01-01T00:00:00Z",
    }] });
    put(format!("{GETVPN_API_PATH}/groupmembers/edge"), edge);
    let pod = |name: &str, labels: Value, phase: &str| {
        let privileged = json!({ "capabilities": { "add": ["NET_ADMIN"] } });
        let sidecar = json!({ "name": pod::CONTAINER, "securityContext": (name != "bare").then_some(privileged) });
        let annotations = (name == "own-token").then(|| json!({ ANNOTATION: "{}" }));
        let object = json!({
            "metadata": { "name": name, "namespace": "wan", "labels": labels, "annotations": annotations },
            "spec": { "initContainers": [sidecar], "containers": [] },
            "status": { "phase": phase, "podIP": "10.0.0.7", "podIPs": [{ "ip": "10.0.0.7" }] },
        });
        let created = server.put(&format!("{CORE_API_PATH}/pods/{name}"), object);
        created["metadata"]["uid"].clone()
    };
    let key_server = json!(operator_core::objects::labels::for_key_server_pods("news"));
    pod("news-ks-0", key_server, "Running");
    let member = |app: &str| json!({ "app": app, "getvpn.dev/role": "member" });
    for (name, app, phase) in [
        ("web-0", "web", "Running"),
        ("other", "other", "Running"),
        ("edge", "web", "Running"),
        ("ended", "web", "Succeeded"),
        ("again", "web", "Running"),
        ("bare", "web", "Running"),
        ("own-token", "web", "Running"),
    ] {
        let mut uid = pod(name, member(app), phase);
        if name == "again" {
            uid = json!("that of an earlier pod");
        }
        let token = token(name, pod::TOKEN_AUDIENCE);
        let review = json!({ "status": {
            "authenticated": true,
            "audiences": [pod::TOKEN_AUDIENCE],
            "user": {
                "username": "system:serviceaccount:wan:default",
                "extra": {
                    "authentication.kubernetes.io/pod-name": [name],
                    "authentication.kubernetes.io/pod-uid": [uid],
                },
            },
        } });
        put(format!("/apis/authentication.k8s.io/v1/tokenreviews/{token}"), review);
    }
    let node_pod = json!({
        "metadata": {
            "name": "placed", "namespace": "wan", "labels": member("web"),
            "annotations": { ANNOTATION: "{}" },
        },
        "spec": { "nodeName": "node-1", "containers": [] },
        // The member starts before the pod's containers, so only the node knows the pod's address.
        "status": { "phase": "Pending" },
    });
    let node_pod = server.put(&format!("{CORE_API_PATH}/pods/placed"), node_pod);
    for (name, node) in [("agent", "node-1"), ("stranger", "node-2")] {
        let account = format!("system:serviceaccount:getvpn-system:{SERVICE_ACCOUNT}");
        let extra = json!({ "authentication.kubernetes.io/node-name": [node] });
        let review = json!({ "status": {
            "authenticated": true,
            "audiences": [pod::TOKEN_AUDIENCE],
            "user": { "username": account, "extra": extra },
        } });
        let token = token(name, pod::TOKEN_AUDIENCE);
        put(format!("/apis/authentication.k8s.io/v1/tokenreviews/{token}"), review);
    }
    let uid = node_pod["metadata"]["uid"].as_str().expect("the pod has a UID");
    (server, format!("wan/placed/{uid}"))
}

/// Maps a caller in the threat model to the token it presents and the pod name it requests a
/// certificate for.
fn credentials_for(caller: &str) -> (Option<String>, &'static str) {
    let with_own_token = |name: &'static str| (Some(token(name, pod::TOKEN_AUDIENCE)), name);
    match caller {
        "the agent of a node for a pod there that has no sidecar" => {
            (with_own_token("agent").0, "placed")
        }
        "an agent, for a pod of another node" => (with_own_token("stranger").0, "placed"),
        "a pod that poses as a node agent" => (with_own_token("web-0").0, "placed"),
        "a pod that a GroupMember selects" => with_own_token("web-0"),
        "a selected pod, in the name of another pod" => (with_own_token("web-0").0, "web-1"),
        "a pod that no GroupMember selects" => with_own_token("other"),
        "a pod with the name of a gateway" => with_own_token("edge"),
        "a selected pod without a working sidecar" => with_own_token("bare"),
        "a pod whose member runs on its node, with its own token" => with_own_token("own-token"),
        "a pod that has terminated" => with_own_token("ended"),
        "a pod that was recreated since its token" => with_own_token("again"),
        "a pod with a token for the API server" => {
            let audience = "https://kubernetes.default.svc";
            (Some(token("web-0", audience)), "web-0")
        }
        "somebody with a token that the API server does not know" => with_own_token("made-up"),
        "somebody without a token" => (None, "web-0"),
        other => panic!("no test case for threat model row `{other}`"),
    }
}

/// Starts the enrolment endpoint, which runs until the returned tasks are dropped.
pub(super) async fn start_endpoint(server: &FakeApiServer) -> (Client, JoinSet<()>) {
    let (state, tasks) = start_state(server).await;
    (Client::new(router(state), "wan"), tasks)
}

pub(super) async fn start_state(server: &FakeApiServer) -> (EnrolmentState, JoinSet<()>) {
    let arguments = "operator --webhook disabled --watch-namespace wan";
    let arguments = Arguments::parse_from(arguments.split(' '));
    let (metrics, _) = Metrics::new(|_| {});
    let mut tasks = JoinSet::new();
    let context = Context::start(server.client(), arguments, Health::new(), metrics, &mut tasks);
    tokio::time::timeout(Duration::from_secs(30), context.cache.wait_until_synced())
        .await
        .expect("listed");
    let ca_store = &context.ca_store;
    let created = ca_store.get_or_create("wan", "news").await;
    created.expect("the group's CAs are created");
    let identity = OperatorIdentity {
        ca_bundle: String::new(),
        name: "getvpn-enrolment.getvpn-system.svc".to_owned(),
        ca_fingerprints: Vec::new(),
    };
    let state = EnrolmentState {
        context,
        identity: watch::channel(Arc::new(identity)).1,
        feeds: crate::feed::FeedHandle::default(),
        pod_events: PodEventPublisher::default(),
        review_limiter: TokenReviewLimiter::default(),
        agent_reviews: TokenReviewCache::default(),
        rejection_log_limiter: Arc::default(),
    };
    (state, tasks)
}

fn request_body(name: &str) -> Body {
    let identity = pod::identity(name, "wan");
    let key = KeyPair::generate().expect("a key");
    let parameters = CertificateParams::new(vec![identity]).expect("a name");
    let request = parameters.serialize_request(&key).expect("a request");
    let request = EnrolRequest {
        version: "0.1.0".to_owned(),
        certificate_request: request.pem().expect("PEM"),
        group_ids: Vec::new(),
    };
    Body::from(serde_json::to_vec(&request).expect("JSON"))
}

#[tokio::test(start_paused = true)]
async fn first_request_of_a_sidecar_waits_for_the_pod_ip() {
    let (server, _) = set_up_cluster();
    let path = format!("{CORE_API_PATH}/pods/web-0");
    let running = server.get(&path).expect("a pod");
    let mut pending = running.clone();
    pending["status"] = json!({ "phase": "Pending" });
    server.update(&path, pending);
    let (client, _tasks) = start_endpoint(&server).await;
    let token = token("web-0", pod::TOKEN_AUDIENCE);
    let request = Request::post(ENROL)
        .header("content-type", "application/json")
        .header("authorization", format!("Bearer {token}"))
        .body(request_body("web-0"));
    let report_ip = async {
        while !server.take_requests().iter().any(|it| it.contains(&path)) {
            tokio::task::yield_now().await;
        }
        server.update(&path, running);
    };
    let (response, ()) = tokio::join!(client.send(request.expect("a request")), report_ip);
    assert_eq!(response.expect("a response").status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn certificate_issuance_matches_threat_model() {
    let (server, node_pod) = set_up_cluster();
    let (client, _tasks) = start_endpoint(&server).await;
    let rows = threat_model::parse_table(THREAT_MODEL_SECTION);
    assert!(rows.len() >= 12, "{} rows", rows.len());
    for (caller, is_allowed) in rows {
        let [is_allowed] = is_allowed[..] else {
            panic!("{caller}: expected exactly one result column");
        };
        let (token, name) = credentials_for(&caller);
        let mut http_request = Request::post(ENROL).header("content-type", "application/json");
        if let Some(token) = token {
            http_request = http_request.header("authorization", format!("Bearer {token}"));
        }
        if name == "placed" {
            http_request =
                http_request.header(FOR_POD, &node_pod).header(POD_ADDRESSES, "10.0.0.8");
        }
        let http_request = http_request.body(request_body(name)).expect("a request");
        let response = client.send(http_request).await.expect("a response");
        let status = response.status();
        // Require a definite rejection. A 503 would not show whether the caller is authorized.
        let rejection_codes = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN];
        let body = response.into_body().collect_bytes().await.expect("a body");
        let body_text = String::from_utf8_lossy(&body);
        assert!(
            status == StatusCode::OK || rejection_codes.contains(&status),
            "{caller}: {status}: {body_text}"
        );
        assert_eq!(status == StatusCode::OK, is_allowed, "{caller}: {body_text}");
        assert_eq!(body_text.contains("BEGIN CERTIFICATE"), is_allowed, "{caller}");
    }
}
