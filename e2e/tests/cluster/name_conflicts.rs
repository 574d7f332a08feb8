//! Tests name conflicts between a group's generated objects and objects that the user owns.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, group};
use operator_core::labels;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(400);

/// A user's TLS Secret and ConfigMap whose names conflict with objects of the group `news`. The
/// base64 contents are arbitrary.
const THEIRS: &str = "apiVersion: v1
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

fn theirs(space: &Namespace<'_>) -> [Value; 2] {
    [["secret", "news-admin"], ["configmap", "news-ks"]]
        .map(|object| space.json(&object).expect("the conflicting object exists"))
}

#[test]
#[ignore = "needs a cluster"]
fn a_group_leaves_objects_of_others_alone_and_is_ready_once_its_names_are_free() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-foreign-objects").expect("a namespace");
    space.apply(THEIRS).expect("applied");
    let before = theirs(&space);

    space.apply(&group("news", 1)).expect("applied");
    Cluster::wait_for("the condition that names both", LIMIT, || {
        let object = space.json(&["getvpngroup", "news"])?;
        let conditions = object["status"]["conditions"].as_array();
        let stalled = conditions
            .into_iter()
            .flatten()
            .find(|one| one["type"] == "Stalled" && one["reason"] == "NameTaken");
        let message = stalled.and_then(|stalled| stalled["message"].as_str());
        let names = ["Secret `news-admin`", "ConfigMap `news-ks`"];
        Ok(message
            .filter(|message| names.iter().all(|name| message.contains(name)))
            .map(drop))
    })
    .expect("the group reports the name conflict");
    assert_eq!(theirs(&space), before);

    // The group's own Service is deleted with the group, which shows that garbage collection has
    // run.
    space
        .json(&["service", "news-ks"])
        .expect("the group's Service exists");
    space
        .kubectl(&["delete", "getvpngroup", "news", "--timeout=120s"])
        .expect("deleted");
    space
        .kubectl(&["wait", "--for=delete", "service/news-ks", "--timeout=120s"])
        .expect("gone");
    assert_eq!(theirs(&space), before);

    space.apply(&group("news", 1)).expect("applied");
    space
        .kubectl(&["delete", "secret/news-admin", "configmap/news-ks"])
        .expect("deleted");
    space
        .group_ready("news", LIMIT)
        .expect("the names are free");
    for object in theirs(&space) {
        assert_eq!(object["metadata"]["labels"][labels::GROUP], "news");
    }
}
