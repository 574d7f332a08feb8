//! Tests how the group controller handles and reports name conflicts.

use clap::Parser;
use crds::v1alpha1::GetVpnGroupStatus;
use operator_core::conditions::{STALLED, find};
use runtime::health::Health;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::*;
use crate::cli::Arguments;
use crate::context::Context;
use crate::controllers::queue::Queues;
use crate::fake_api_server::ApiServer;
use crate::metrics::Metrics;

const GROUP: &str = "/apis/getvpn.dev/v1alpha1/namespaces/wan/getvpngroups/news";
const CONFIG_MAP: &str = "/api/v1/namespaces/wan/configmaps/news-ks";
const SECRET: &str = "/api/v1/namespaces/wan/secrets/news-admin";
const CLAIM: &str = "/api/v1/namespaces/wan/persistentvolumeclaims/state-news-ks-0";
const ENROLMENT: &str = "/api/v1/namespaces/wan/configmaps/getvpn-enrolment";
const STATEFUL_SET: &str = "/apis/apps/v1/namespaces/wan/statefulsets/news-ks";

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

pub(in crate::controllers) async fn worker(
    server: &ApiServer,
    tasks: &mut JoinSet<()>,
) -> Arc<Worker> {
    let line = "operator --webhook disabled --watch-namespace wan";
    let arguments = Arguments::parse_from(line.split(' '));
    let (metrics, _) = Metrics::new(|_| {});
    let context = Context::start(server.client(), arguments, Health::new(), metrics, tasks);
    tokio::time::timeout(Duration::from_secs(30), context.stores.ready())
        .await
        .expect("listed");
    Arc::new(Worker::new(context, Arc::new(Queues::default())))
}

/// Reconciles the group once. Returns the message of the `Stalled` condition if there is a name
/// conflict.
async fn look(server: &ApiServer, worker: &Arc<Worker>) -> Option<String> {
    let object = server.get(GROUP).expect("the group");
    let object: GetVpnGroup = serde_json::from_value(object).expect("a group");
    let outcome = reconcile(Arc::new(object), worker.clone()).await;
    let status = server.get(GROUP).expect("the group")["status"].clone();
    let status: GetVpnGroupStatus = serde_json::from_value(status).expect("a status");
    let stalled = find(&status.conditions, STALLED);
    assert_eq!(stalled.is_some(), outcome.is_err(), "{outcome:?}");
    stalled.map(|stalled| {
        assert_eq!(stalled.reason, "NameTaken", "{}", stalled.message);
        stalled.message.clone()
    })
}

#[tokio::test]
async fn a_group_leaves_what_is_not_its_own_alone_says_so_and_goes_on_without() {
    let server = ApiServer::default();
    server.put(GROUP, group());
    let theirs: Vec<(&str, Value)> = [SECRET, CONFIG_MAP, CLAIM]
        .into_iter()
        .map(|path| {
            let name = path.rsplit('/').next();
            let object = json!({ "metadata": { "name": name }, "data": { "tls.crt": "Yg==" } });
            (path, server.put(path, object))
        })
        .collect();
    let mut tasks = JoinSet::new();
    let worker = worker(&server, &mut tasks).await;

    let message = look(&server, &worker).await.expect("names are taken");
    for words in ["Secret `news-admin`", "ConfigMap `news-ks`", "delete them"] {
        assert!(message.contains(words), "{message}");
    }
    assert!(server.get(STATEFUL_SET).is_none());
    for (path, object) in &theirs {
        assert_eq!(server.get(path).as_ref(), Some(object));
    }

    server.remove(CONFIG_MAP);
    let message = look(&server, &worker).await.expect("names are taken");
    assert!(!message.contains("ConfigMap"), "{message}");
    let claim = "PersistentVolumeClaim `state-news-ks-0`";
    assert!(message.contains(claim), "{message}");
    assert!(server.get(STATEFUL_SET).is_none());

    // Key servers can start without the admin certificate Secret.
    server.remove(CLAIM);
    let message = look(&server, &worker).await.expect("a name is taken");
    assert!(
        message.starts_with("Secret `news-admin` is there"),
        "{message}"
    );
    assert!(server.get(STATEFUL_SET).is_some());
    assert_eq!(server.get(SECRET).as_ref(), Some(&theirs[0].1));

    server.remove(SECRET);
    assert_eq!(look(&server, &worker).await, None);
    let made = server.get(SECRET).expect("made");
    assert_eq!(made["metadata"]["labels"][labels::GROUP], "news");
}

#[tokio::test]
async fn a_group_whose_pods_cannot_find_the_enrolment_endpoint_says_whose_object_is_in_the_way() {
    let server = ApiServer::default();
    server.put(GROUP, group());
    let service = json!({
        "metadata": { "name": "getvpn-enrolment" },
        "spec": { "clusterIP": "10.96.0.9", "ports": [{ "port": 10251 }] },
    });
    let theirs = server.put(ENROLMENT, json!({ "metadata": {}, "data": { "a": "b" } }));
    let mut tasks = JoinSet::new();
    let worker = worker(&server, &mut tasks).await;
    let own = &worker.context.arguments.namespace;
    server.put(
        &format!("/api/v1/namespaces/{own}/services/getvpn-enrolment"),
        service,
    );
    let tell = || ca_bundle::tell(&worker.context, &worker.applier, "an authority");
    assert_eq!(tell().await.len(), 1);
    let message = look(&server, &worker).await.expect("a name is taken");
    assert!(
        message.contains("ConfigMap `getvpn-enrolment`"),
        "{message}"
    );
    assert_eq!(server.get(ENROLMENT), Some(theirs));

    server.remove(ENROLMENT);
    assert!(tell().await.is_empty());
    assert_eq!(look(&server, &worker).await, None);
}

#[tokio::test]
async fn a_sealing_key_that_was_given_back_by_hand_is_used_and_left_as_it_is() {
    const SEALING: &str = "/api/v1/namespaces/wan/secrets/news-ks-sealing";
    let key = k8s_openapi::ByteString("0123456789abcdef".repeat(4).into_bytes());
    for (key, used) in [(json!(key), true), (json!("YQ=="), false)] {
        let server = ApiServer::default();
        server.put(GROUP, group());
        let theirs = server.put(SEALING, json!({ "metadata": {}, "data": { "key": key } }));
        let mut tasks = JoinSet::new();
        let worker = worker(&server, &mut tasks).await;
        assert_eq!(look(&server, &worker).await.is_none(), used);
        assert_eq!(server.get(STATEFUL_SET).is_some(), used);
        assert_eq!(server.get(SEALING), Some(theirs));
    }
}
