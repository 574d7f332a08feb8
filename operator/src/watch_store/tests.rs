use futures::stream;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::core::Status;
use tokio::sync::oneshot;

use super::*;

#[tokio::test]
async fn everybody_who_waits_for_the_first_list_is_woken() {
    let mut tasks = JoinSet::new();
    let (begin, begun) = oneshot::channel::<()>();
    let begun = std::sync::Mutex::new(Some(begun));
    let objects: Objects<ConfigMap> = collect(
        &[None],
        |_| Vec::new(),
        &mut tasks,
        |_| {
            let begun = begun.lock().expect("one thread").take().expect("one scope");
            let list = stream::once(async move {
                let _ = begun.await;
                Ok(Event::Init)
            });
            list.chain(stream::iter([Ok(Event::InitDone)]))
                .chain(stream::pending())
                .boxed()
        },
    );
    let waiters: Vec<_> = (0..3)
        .map(|_| {
            let objects = objects.clone();
            tokio::spawn(async move { objects.ready().await })
        })
        .collect();
    tokio::task::yield_now().await;
    begin.send(()).expect("the watch stream is waiting");
    for waiter in waiters {
        tokio::time::timeout(std::time::Duration::from_secs(60), waiter)
            .await
            .expect("woken")
            .expect("no panic");
    }
}

#[tokio::test]
async fn a_namespace_that_may_not_be_listed_is_neither_waited_for_nor_taken_for_empty() {
    let mut tasks = JoinSet::new();
    let scopes = ["gone", "here"].map(|name| Some(name.to_owned()));
    let objects: Objects<ConfigMap> = collect(
        &scopes,
        |_| Vec::new(),
        &mut tasks,
        |scope| {
            let end = if scope == Some("here") {
                Ok(Event::InitDone)
            } else {
                let status = Status::failure("no Role", "Forbidden").with_code(403);
                let refusal = kube::Error::Api(status.boxed());
                Err(watcher::Error::InitialListFailed(refusal))
            };
            stream::iter([Ok(Event::Init), end]).chain(stream::pending())
        },
    );
    tokio::time::timeout(std::time::Duration::from_secs(60), objects.ready())
        .await
        .expect("ready");
    assert!(objects.knows("here"));
    assert!(!objects.knows("gone"));
}

#[test]
fn what_only_a_status_says_is_no_change() {
    let object = |generation, app: &str| {
        let object = serde_json::json!({ "metadata": {
                "name": "web", "namespace": "wan", "generation": generation, "labels": { "app": app },
            } });
        serde_json::from_value::<ConfigMap>(object).expect("an object")
    };
    let mut changes = Changes::default();
    let first = object(1, "web");
    let mut count = |event, known: Option<&ConfigMap>| {
        changes.count(&event, known);
        changes.lists + changes.within.get("wan").copied().unwrap_or_default()
    };
    assert_eq!(count(Event::Apply(first.clone()), None), 1);
    assert_eq!(count(Event::Apply(first.clone()), Some(&first)), 1);
    assert_eq!(count(Event::Apply(object(2, "web")), Some(&first)), 2);
    assert_eq!(count(Event::Apply(object(1, "shop")), Some(&first)), 3);
    assert_eq!(count(Event::Delete(first.clone()), None), 4);
    assert_eq!(count(Event::InitDone, None), 5);
}

#[tokio::test]
async fn the_index_follows_changes_deletions_and_new_lists() {
    let object = |name: &str, node: &str| -> ConfigMap {
        let metadata = serde_json::json!({ "name": name, "namespace": "wan", "uid": node });
        serde_json::from_value(serde_json::json!({ "metadata": metadata })).expect("an object")
    };
    let events = [
        Event::Apply(object("unlisted", "1")),
        Event::Init,
        Event::InitApply(object("moved", "1")),
        Event::InitApply(object("deleted", "1")),
        Event::InitApply(object("kept", "1")),
        Event::InitDone,
        Event::Apply(object("moved", "2")),
        Event::Delete(object("deleted", "2")),
    ];
    let mut tasks = JoinSet::new();
    let keys = |it: &ConfigMap| Vec::from_iter(it.metadata.uid.clone().map(Key::Node));
    let objects = collect(&[None], keys, &mut tasks, |_| {
        stream::iter(events.clone().map(Ok))
    });
    tasks.join_all().await;
    let names = |key| {
        Vec::from_iter(
            objects
                .find(&key)
                .iter()
                .filter_map(|it| it.metadata.name.clone()),
        )
    };
    assert_eq!(names(Key::Namespace("wan".into())), ["kept", "moved"]);
    assert_eq!(names(Key::Node("1".into())), ["kept"]);
    assert_eq!(names(Key::Node("2".into())), ["moved"]);
}
