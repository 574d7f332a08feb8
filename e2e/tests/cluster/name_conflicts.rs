//! Tests name conflicts between a group's generated objects and objects that the user owns.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, group_manifest};
use operator_core::objects::labels;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(400);

/// A user's TLS Secret and ConfigMap whose names conflict with objects of the group `news`. The
/// base64 contents are arbitrary.
const CONFLICTING_OBJECTS: &str = "apiVersion: v1
kind: Secret
metadata: { name: news-admin }
type: kubernetes.io/tls
data: { tls.crt: Y2VydGlmaWNhdGU=, tls.key: a2V5 }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: news-ks }
data: { a: b }
";

fn get_conflicting_objects(namespace: &Namespace<'_>) -> [Value; 2] {
    [["secret", "news-admin"], ["configmap", "news-ks"]]
        .map(|object| namespace.json(&object).expect("the conflicting object exists"))
}

#[test]
#[ignore = "needs a cluster"]
fn group_leaves_unowned_objects_alone_and_is_ready_once_names_are_free() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-foreign-objects").expect("a namespace");
    namespace.apply(CONFLICTING_OBJECTS).expect("applied");
    let before = get_conflicting_objects(&namespace);

    namespace.apply(&group_manifest("news", 1)).expect("applied");
    Cluster::wait_for("the condition that names both", TIMEOUT, || {
        let object = namespace.json(&["getvpngroup", "news"])?;
        let conditions = object["status"]["conditions"].as_array();
        let stalled = conditions
            .into_iter()
            .flatten()
            .find(|condition| condition["type"] == "Stalled" && condition["reason"] == "NameTaken");
        let message = stalled.and_then(|stalled| stalled["message"].as_str());
        let names = ["Secret `news-admin`", "ConfigMap `news-ks`"];
        Ok(message.filter(|message| names.iter().all(|name| message.contains(name))).map(drop))
    })
    .expect("the group reports the name conflict");
    assert_eq!(get_conflicting_objects(&namespace), before);

    // The group's own Service is deleted with the group, which shows that garbage collection has
    // run.
    namespace.json(&["service", "news-ks"]).expect("the group's Service exists");
    namespace.kubectl(&["delete", "getvpngroup", "news", "--timeout=120s"]).expect("deleted");
    namespace
        .kubectl(&["wait", "--for=delete", "service/news-ks", "--timeout=120s"])
        .expect("gone");
    assert_eq!(get_conflicting_objects(&namespace), before);

    namespace.apply(&group_manifest("news", 1)).expect("applied");
    namespace.kubectl(&["delete", "secret/news-admin", "configmap/news-ks"]).expect("deleted");
    namespace.wait_for_group_ready("news", TIMEOUT).expect("the names are free");
    for object in get_conflicting_objects(&namespace) {
        assert_eq!(object["metadata"]["labels"][labels::GROUP_LABEL], "news");
    }
}
