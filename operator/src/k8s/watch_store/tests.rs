use futures::stream;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::core::Status;
use serde_json::json;
use tokio::sync::oneshot;

use super::*;
use crate::test_support::fake_api_server::FakeApiServer;

#[tokio::test]
async fn initial_list_wakes_all_waiters() {
    let mut tasks = JoinSet::new();
    let (start_sender, start_receiver) = oneshot::channel::<()>();
    let start_receiver = std::sync::Mutex::new(Some(start_receiver));
    let objects: WatchStore<ConfigMap> = spawn_reflectors(&[None], &mut tasks, |_, _, _| {
        let start_receiver = start_receiver.lock().expect("one thread").take().expect("one scope");
        let list = stream::once(async move {
            let _ = start_receiver.await;
            Ok(Event::Init)
        });
        list.chain(stream::iter([Ok(Event::InitDone)])).chain(stream::pending()).boxed()
    });
    let waiters: Vec<_> = (0..3)
        .map(|_| {
            let objects = objects.clone();
            tokio::spawn(async move { objects.sync_state.wait_until_synced().await })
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
    let objects: WatchStore<ConfigMap> = spawn_reflectors(&scopes, &mut tasks, |scope, _, _| {
        let end = if scope == Some("here") {
            Ok(Event::InitDone)
        } else {
            let status = Status::failure("no Role", "Forbidden").with_code(403);
            let forbidden = kube::Error::Api(status.boxed());
            Err(watcher::Error::InitialListFailed(forbidden))
        };
        stream::iter([Ok(Event::Init), end]).chain(stream::pending())
    });
    tokio::time::timeout(
        std::time::Duration::from_secs(60),
        objects.sync_state.wait_until_synced(),
    )
    .await
    .expect("ready");
    assert!(objects.sync_state.is_namespace_synced("here"));
    assert!(!objects.sync_state.is_namespace_synced("gone"));
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_soon_after_a_long_outage() {
    let mut tasks = JoinSet::new();
    let start = tokio::time::Instant::now();
    let outage = Duration::from_secs(301);
    let objects: WatchStore<ConfigMap> = spawn_reflectors(&[None], &mut tasks, |_, _, _| {
        let errors = stream::repeat_with(|| Err(watcher::Error::NoResourceVersion));
        let errors = errors.take_while(move |_| std::future::ready(start.elapsed() < outage));
        errors
            .chain(stream::iter([Ok(Event::Init), Ok(Event::InitDone)]))
            .chain(stream::pending())
            .boxed()
    });
    objects.sync_state.wait_until_synced().await;
    assert!(start.elapsed() <= outage + RETRY_INTERVAL);
}

#[tokio::test]
async fn relist_finds_what_the_watch_has_missed() {
    let server = FakeApiServer::default();
    let mut tasks = JoinSet::new();
    let scopes = [Some("shop".to_owned())];
    let config = watcher::Config::default();
    let objects: WatchStore<ConfigMap> = watch(&server.client(), &scopes, &config, &mut tasks);
    objects.sync_state.wait_until_synced().await;

    let metadata = json!({ "namespace": "shop", "name": "settings" });
    server.put("/api/v1/namespaces/shop/configmaps/settings", json!({ "metadata": metadata }));
    assert!(objects.get("shop", "settings").is_none());
    objects.relist().await;
    assert!(objects.get("shop", "settings").is_some());
}
