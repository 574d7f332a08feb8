use futures::stream;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::core::Status;
use tokio::sync::oneshot;

use super::*;

#[tokio::test]
async fn initial_list_wakes_all_waiters() {
    let mut tasks = JoinSet::new();
    let (start_sender, start_receiver) = oneshot::channel::<()>();
    let start_receiver = std::sync::Mutex::new(Some(start_receiver));
    let objects: WatchStore<ConfigMap> = spawn_reflectors(
        &[None],
        |_| Vec::new(),
        &mut tasks,
        |_, _| {
            let start_receiver = start_receiver
                .lock()
                .expect("one thread")
                .take()
                .expect("one scope");
            let list = stream::once(async move {
                let _ = start_receiver.await;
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
            tokio::spawn(async move { objects.wait_until_synced().await })
        })
        .collect();
    tokio::task::yield_now().await;
    start_sender.send(()).expect("the watch stream is waiting");
    for waiter in waiters {
        tokio::time::timeout(std::time::Duration::from_secs(60), waiter)
            .await
            .expect("woken")
            .expect("no panic");
    }
}

#[tokio::test]
async fn forbidden_namespace_is_unsynced_and_does_not_block_readiness() {
    let mut tasks = JoinSet::new();
    let scopes = ["gone", "here"].map(|name| Some(name.to_owned()));
    let objects: WatchStore<ConfigMap> = spawn_reflectors(
        &scopes,
        |_| Vec::new(),
        &mut tasks,
        |scope, _| {
            let end = if scope == Some("here") {
                Ok(Event::InitDone)
            } else {
                let status = Status::failure("no Role", "Forbidden").with_code(403);
                let forbidden = kube::Error::Api(status.boxed());
                Err(watcher::Error::InitialListFailed(forbidden))
            };
            stream::iter([Ok(Event::Init), end]).chain(stream::pending())
        },
    );
    tokio::time::timeout(
        std::time::Duration::from_secs(60),
        objects.wait_until_synced(),
    )
    .await
    .expect("ready");
    assert!(objects.is_namespace_synced("here"));
    assert!(!objects.is_namespace_synced("gone"));
}

#[test]
fn status_update_is_not_counted_as_change() {
    let object = |generation, app: &str| {
        let object = serde_json::json!({ "metadata": {
                "name": "web", "namespace": "wan", "generation": generation, "labels": { "app": app },
            } });
        serde_json::from_value::<ConfigMap>(object).expect("an object")
    };
    let mut changes = ChangeCounters::default();
    let first = object(1, "web");
    let mut count = |event, previous: Option<&ConfigMap>| {
        changes.record_watch_event(&event, previous);
        changes.relists + changes.by_namespace.get("wan").copied().unwrap_or_default()
    };
    assert_eq!(count(Event::Apply(first.clone()), None), 1);
    assert_eq!(count(Event::Apply(first.clone()), Some(&first)), 1);
    assert_eq!(count(Event::Apply(object(2, "web")), Some(&first)), 2);
    assert_eq!(count(Event::Apply(object(1, "shop")), Some(&first)), 3);
    assert_eq!(count(Event::Delete(first.clone()), None), 4);
    assert_eq!(count(Event::InitDone, None), 5);
}

#[tokio::test]
async fn index_tracks_updates_deletions_and_relists() {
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
    let keys = |it: &ConfigMap| Vec::from_iter(it.metadata.uid.clone().map(IndexKey::Node));
    let objects = spawn_reflectors(&[None], keys, &mut tasks, |_, _| {
        stream::iter(events.clone().map(Ok))
    });
    tasks.join_all().await;
    let names = |key| {
        Vec::from_iter(
            objects
                .list_by_index(&key)
                .iter()
                .filter_map(|it| it.metadata.name.clone()),
        )
    };
    assert_eq!(names(IndexKey::Namespace("wan".into())), ["kept", "moved"]);
    assert_eq!(names(IndexKey::Node("1".into())), ["kept"]);
    assert_eq!(names(IndexKey::Node("2".into())), ["moved"]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_soon_after_a_long_outage() {
    let (mut tasks, start) = (JoinSet::new(), tokio::time::Instant::now());
    let outage = Duration::from_secs(301);
    let objects: WatchStore<ConfigMap> = spawn_reflectors(
        &[None],
        |_| Vec::new(),
        &mut tasks,
        |_, _| {
            let errors = stream::repeat_with(|| Err(watcher::Error::NoResourceVersion));
            let errors = errors.take_while(move |_| std::future::ready(start.elapsed() < outage));
            errors
                .chain(stream::iter([Ok(Event::Init), Ok(Event::InitDone)]))
                .chain(stream::pending())
                .boxed()
        },
    );
    objects.wait_until_synced().await;
    assert!(start.elapsed() <= outage + RETRY_INTERVAL);
}
