//! Tests how the group controller handles and reports name conflicts.

use std::time::Duration;

use clap::Parser;
use crds::v1alpha1::GetVpnGroupStatus;
use operator_core::objects::conditions::{CONDITION_STALLED, find_condition};
use runtime::health::Health;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::*;
use crate::cli::Arguments;
use crate::context::Context;
use crate::controllers::queue::WorkQueues;
use crate::metrics::Metrics;
use crate::test_support::fake_api_server::FakeApiServer;

const GROUP_PATH: &str = "/apis/getvpn.dev/v1alpha1/namespaces/wan/getvpngroups/news";
const CONFIG_MAP_PATH: &str = "/api/v1/namespaces/wan/configmaps/news-ks";
const SECRET_PATH: &str = "/api/v1/namespaces/wan/secrets/news-admin";
const CLAIM_PATH: &str = "/api/v1/namespaces/wan/persistentvolumeclaims/state-news-ks-0";
const ENROLMENT_CONFIG_MAP_PATH: &str = "/api/v1/namespaces/wan/configmaps/getvpn-enrolment";
const STATEFUL_SET_PATH: &str = "/apis/apps/v1/namespaces/wan/statefulsets/news-ks";

fn group() -> Value {
    json!({
        "apiVersion": "getvpn.dev/v1alpha1",
        "kind": "GetVpnGroup",
        "metadata": {
            "name": "news", "namespace": "wan", "generation": 1, "finalizers": [labels::FINALIZER],
        },
        "spec": { "groupID": 1, "keyServers": { "replicas": 1 } },
    })
}

pub(in crate::controllers) async fn start_controller_state(
    server: &FakeApiServer,
    tasks: &mut JoinSet<()>,
) -> Arc<ControllerState> {
    let line = "operator --webhook disabled --watch-namespace wan";
    let arguments = Arguments::parse_from(line.split(' '));
    let (metrics, _) = Metrics::new(|_| {});
    let context = Context::start(server.client(), arguments, Health::new(), metrics, tasks);
    tokio::time::timeout(Duration::from_secs(30), context.cache.wait_until_synced())
        .await
        .expect("listed");
    Arc::new(ControllerState::new(context, Arc::new(WorkQueues::default())))
}

/// Reconciles the group once. Returns the message of the `Stalled` condition if there is a name
/// conflict.
async fn reconcile_once(server: &FakeApiServer, state: &Arc<ControllerState>) -> Option<String> {
    let object = server.get(GROUP_PATH).expect("the group");
    let object: GetVpnGroup = serde_json::from_value(object).expect("a group");
    let outcome = reconcile(
        Arc::new(object),
        state.clone(),
        Arc::new(Reader::new(&state.context.cache.index)),
    )
    .await;
    let status = server.get(GROUP_PATH).expect("the group")["status"].clone();
    let status: GetVpnGroupStatus = serde_json::from_value(status).expect("a status");
    let stalled = find_condition(&status.conditions, CONDITION_STALLED);
    assert_eq!(stalled.is_some(), outcome.is_err(), "{outcome:?}");
    stalled.map(|stalled| {
        assert_eq!(stalled.reason, "NameTaken", "{}", stalled.message);
        stalled.message.clone()
    })
}

#[tokio::test]
async fn reports_name_conflicts_and_leaves_third_party_objects_untouched() {
    let server = FakeApiServer::default();
    server.put(GROUP_PATH, group());
    let third_party: Vec<(&str, Value)> = [SECRET_PATH, CONFIG_MAP_PATH, CLAIM_PATH]
        .into_iter()
        .map(|path| {
            let name = path.rsplit('/').next();
            let object = json!({ "metadata": { "name": name }, "data": { "tls.crt": "Yg==" } });
            (path, server.put(path, object))
        })
        .collect();
    let mut tasks = JoinSet::new();
    let state = start_controller_state(&server, &mut tasks).await;

    let message = reconcile_once(&server, &state).await.expect("names are taken");
    for expected in ["Secret `news-admin`", "ConfigMap `news-ks`", "delete them"] {
        assert!(message.contains(expected), "{message}");
    }
    assert!(server.get(STATEFUL_SET_PATH).is_none());
    for (path, object) in &third_party {
        assert_eq!(server.get(path).as_ref(), Some(object));
    }

    server.remove(CONFIG_MAP_PATH);
    let message = reconcile_once(&server, &state).await.expect("names are taken");
    assert!(!message.contains("ConfigMap"), "{message}");
    let claim = "PersistentVolumeClaim `state-news-ks-0`";
    assert!(message.contains(claim), "{message}");
    assert!(server.get(STATEFUL_SET_PATH).is_none());

    // Key servers can start without the admin certificate Secret.
    server.remove(CLAIM_PATH);
    let message = reconcile_once(&server, &state).await.expect("a name is taken");
    assert!(message.starts_with("Secret `news-admin` is not owned"), "{message}");
    assert!(server.get(STATEFUL_SET_PATH).is_some());
    assert_eq!(server.get(SECRET_PATH).as_ref(), Some(&third_party[0].1));

    server.remove(SECRET_PATH);
    assert_eq!(reconcile_once(&server, &state).await, None);
    let created = server.get(SECRET_PATH).expect("made");
    assert_eq!(created["metadata"]["labels"][labels::GROUP_LABEL], "news");
}

#[tokio::test]
async fn reports_conflicting_enrolment_config_map() {
    let server = FakeApiServer::default();
    server.put(GROUP_PATH, group());
    let service = json!({
        "metadata": { "name": "getvpn-enrolment" },
        "spec": { "clusterIP": "10.96.0.9", "ports": [{ "port": 10251 }] },
    });
    let third_party = server.put(
        ENROLMENT_CONFIG_MAP_PATH,
        json!({ "metadata": { "name": "getvpn-enrolment" }, "data": { "a": "b" } }),
    );
    let mut tasks = JoinSet::new();
    let state = start_controller_state(&server, &mut tasks).await;
    let operator_namespace = &state.context.arguments.namespace;
    server.put(
        &format!("/api/v1/namespaces/{operator_namespace}/services/getvpn-enrolment"),
        service,
    );
    let publish = || ca_bundle::publish_ca_bundle(&state.context, &state.applier, "an authority");
    assert_eq!(publish().await.len(), 1);
    let message = reconcile_once(&server, &state).await.expect("a name is taken");
    assert!(message.contains("ConfigMap `getvpn-enrolment`"), "{message}");
    assert_eq!(server.get(ENROLMENT_CONFIG_MAP_PATH), Some(third_party));

    server.remove(ENROLMENT_CONFIG_MAP_PATH);
    assert!(publish().await.is_empty());
    assert_eq!(reconcile_once(&server, &state).await, None);
}

#[tokio::test]
async fn uses_manually_restored_sealing_key_unchanged() {
    const SEALING_SECRET_PATH: &str = "/api/v1/namespaces/wan/secrets/news-ks-sealing";
    let key = k8s_openapi::ByteString("0123456789abcdef".repeat(4).into_bytes());
    for (key, used) in [(json!(key), true), (json!("YQ=="), false)] {
        let server = FakeApiServer::default();
        server.put(GROUP_PATH, group());
        let third_party =
            server.put(SEALING_SECRET_PATH, json!({ "metadata": {}, "data": { "key": key } }));
        let mut tasks = JoinSet::new();
        let state = start_controller_state(&server, &mut tasks).await;
        assert_eq!(reconcile_once(&server, &state).await.is_none(), used);
        assert_eq!(server.get(STATEFUL_SET_PATH).is_some(), used);
        assert_eq!(server.get(SEALING_SECRET_PATH), Some(third_party));
    }
}
