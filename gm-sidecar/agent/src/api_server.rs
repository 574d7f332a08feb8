//! The node agent's client for the Kubernetes API server.

use std::fmt::Debug;

use futures::{Stream, StreamExt, TryStreamExt};
use gm_sidecar_member::messages;
use kube::client::ClientBuilder;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, Config, Resource, ResourceExt};
use operator_core::objects::decode::Decoded;
use runtime::api_timeout::TimeoutLayer;
use runtime::log_event;
use serde::de::DeserializeOwned;

pub(crate) type ApiError = Box<dyn std::error::Error + Send + Sync>;

/// Length of one watch request. A connection that died without a reset is noticed after this time.
const WATCH_TIMEOUT_SECONDS: u32 = 30;

/// Creates a client with the agent's service account. Requires a tokio runtime.
pub(crate) fn connect(timeout: TimeoutLayer) -> Result<Client, ApiError> {
    let builder = ClientBuilder::try_from(Config::incluster()?)?;
    Ok(builder.with_layer(&timeout).build())
}

/// Watches the objects that match a label `selector`. The stream fills the store, and yields after
/// each change once the first list is complete.
pub(crate) fn watch<K>(
    client: &Client,
    selector: &str,
) -> (Store<K>, impl Stream<Item = ()> + use<K>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (store, writer) = reflector::store();
    let config = watcher::Config::default().timeout(WATCH_TIMEOUT_SECONDS);
    let mut has_failed = false;
    let changes = watcher(Api::<Decoded<K>>::all(client.clone()), config.labels(selector))
        .default_backoff()
        .try_filter_map(|event| std::future::ready(Ok(skip_invalid(event))))
        .modify(|object| object.annotations_mut().clear())
        .reflect(writer)
        .filter_map(move |event| {
            if let (Err(error), false) = (&event, has_failed) {
                log_event!(&messages::NODE_API_FAILED, kind = %K::kind(&()), %error);
            }
            has_failed =
                event.is_err() || (has_failed && matches!(event, Ok(watcher::Event::Init)));
            let is_change =
                !matches!(event, Err(_) | Ok(watcher::Event::Init | watcher::Event::InitApply(_)));
            std::future::ready(is_change.then_some(()))
        });
    (store, changes)
}

fn skip_invalid<K>(event: watcher::Event<Decoded<K>>) -> Option<watcher::Event<K>> {
    use watcher::Event::{Apply, Delete, Init, InitApply, InitDone};
    let unwrap = |Decoded(object): Decoded<K>| {
        object.inspect_err(|error| log_event!(&messages::NODE_API_FAILED, %error)).ok()
    };
    match event {
        Apply(object) => unwrap(object).map(Apply),
        Delete(object) => unwrap(object).map(Delete),
        InitApply(object) => unwrap(object).map(InitApply),
        Init => Some(Init),
        InitDone => Some(InitDone),
    }
}
