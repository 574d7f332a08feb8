//! An in-memory store for the objects of one kind, kept up to date by watches.
//!
//! There is one watch per scope. A scope is either one watched namespace or the whole cluster.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use k8s_openapi::ClusterResourceScope;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store, store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client};
use operator_core::objects::decode::Decoded;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinSet;

use crate::k8s::kube_requests::{NamespacedResource, StaticResource};
use crate::messages::OBJECT_NOT_DECODED;

/// Delay before a failed watch is retried. It does not grow, because a replica can become the
/// leader seconds after the API server returns, and would publish what its caches last held.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A change to an object in a store.
#[derive(Clone, Debug)]
pub enum WatchEvent<K> {
    /// The object was added, modified, or listed again after a watch restart.
    Applied(Arc<K>),
    Deleted(Arc<K>),
}

impl<K> WatchEvent<K> {
    pub fn object(&self) -> &Arc<K> {
        match self {
            Self::Applied(object) | Self::Deleted(object) => object,
        }
    }
}

/// Waits for an event that satisfies `is_relevant`. Also returns if the receiver lagged, because a
/// relevant event may have been dropped.
pub(crate) async fn wait_for_change<K: Clone>(
    events: &mut broadcast::Receiver<WatchEvent<K>>,
    mut is_relevant: impl FnMut(&WatchEvent<K>) -> bool,
) {
    loop {
        match events.recv().await {
            Ok(event) if !is_relevant(&event) => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => break,
            // Wait forever. The channel closes only when the process is shutting down.
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
    // The caller's next pass covers the queued events too. A filter with a memory must see them.
    loop {
        match events.try_recv() {
            Ok(event) => _ = is_relevant(&event),
            Err(broadcast::error::TryRecvError::Lagged(_)) => {}
            Err(_) => return,
        }
    }
}

/// Calls `handler` with each received value until the channel closes. Passes `None` if the receiver
/// lagged.
pub(crate) async fn for_each_event<T: Clone>(
    mut receiver: broadcast::Receiver<T>,
    mut handler: impl FnMut(Option<T>),
) {
    loop {
        match receiver.recv().await {
            Err(broadcast::error::RecvError::Closed) => return,
            received => handler(received.ok()),
        }
    }
}

/// Returns a filter that accepts deletions and relevant changes. A change is relevant if
/// `fingerprint` returns a new value for the object.
pub(crate) fn build_change_filter<K: StaticResource, M: PartialEq + Clone + Send>(
    fingerprint: fn(&K) -> M,
) -> impl FnMut(&WatchEvent<K>) -> bool + Send {
    let mut previous = HashMap::new();
    move |event| {
        let meta = event.object().meta();
        let name = (meta.namespace.clone(), meta.name.clone());
        match event {
            WatchEvent::Applied(object) => {
                let fingerprint = fingerprint(object);
                previous.insert(name, fingerprint.clone()) != Some(fingerprint)
            }
            // Report every deletion as a change, even for an unknown object. The object may have
            // been created before filtering started.
            WatchEvent::Deleted(_) => {
                previous.remove(&name);
                true
            }
        }
    }
}

/// Hashes a value. The result is comparable only within this process.
pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Map from a watched namespace to whether its initial list request succeeded. There is no entry
/// while the request is pending.
///
/// The request can fail in a terminating namespace, because the operator's Role may already be
/// deleted.
type InitialListResults = BTreeMap<Option<String>, bool>;

/// Initial sync state of the watches of one kind. kube-rs's `Store::wait_until_ready` is unsuitable
/// here, because it wakes only one waiter.
#[derive(Clone)]
pub(crate) struct SyncState {
    scope_count: usize,
    results: watch::Receiver<InitialListResults>,
}

impl SyncState {
    /// Waits until every watch has completed its initial list. Does not wait for a namespace if the
    /// API server forbids listing it.
    pub(crate) async fn wait_until_synced(&self) {
        let mut sync_state = self.results.clone();
        if sync_state.wait_for(|all| all.len() >= self.scope_count).await.is_err() {
            // Wait forever. The watch tasks exit only when the process is shutting down.
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether `namespace` was listed successfully. If not, an object that is missing from
    /// the store may still exist.
    pub(crate) fn is_namespace_synced(&self, namespace: &str) -> bool {
        let sync_state = self.results.borrow();
        let mut synced = sync_state.iter().filter(|(_, synced)| **synced);
        synced.any(|(scope, _)| scope.as_ref().is_none_or(|scope| scope == namespace))
    }
}

/// A cache of all watched objects of one kind. Clones share the cache.
#[derive(Clone)]
pub struct WatchStore<K: StaticResource> {
    scopes: Arc<BTreeMap<Option<String>, Store<K>>>,
    events: broadcast::Sender<WatchEvent<K>>,
    pub(crate) sync_state: SyncState,
    relists: Arc<Relists>,
}

/// Requests to restart the watches of one kind.
#[derive(Default)]
struct Relists {
    requested: Arc<Notify>,
    /// The scopes that have not been listed since the last request.
    pending: watch::Sender<BTreeSet<Option<String>>>,
}

impl Relists {
    fn finish(&self, scope: &Option<String>) {
        self.pending.send_if_modified(|scopes| scopes.remove(scope));
    }
}

impl<K: StaticResource> WatchStore<K> {
    /// Returns whether one of the watches is for `namespace`.
    pub(crate) fn covers(&self, namespace: &str) -> bool {
        let mut scopes = self.scopes.keys();
        scopes.any(|scope| scope.as_ref().is_none_or(|scope| scope == namespace))
    }

    /// Returns the object with the given namespace and name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        let key = ObjectRef::new(name).within(namespace);
        self.scopes.values().find_map(|store| store.get(&key))
    }

    /// Returns the cluster-scoped object with the given name.
    pub fn get_cluster_scoped(&self, name: &str) -> Option<Arc<K>> {
        let key = ObjectRef::new(name);
        self.scopes.values().find_map(|store| store.get(&key))
    }

    /// Returns all objects in a namespace, sorted by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        self.list(|object| object.meta().namespace.as_deref() == Some(namespace))
    }

    /// Returns all objects, sorted by namespace and name.
    pub fn all(&self) -> Vec<Arc<K>> {
        self.list(|_| true)
    }

    /// Returns the matching objects, sorted by namespace and name.
    pub fn list(&self, matches: impl Fn(&K) -> bool) -> Vec<Arc<K>> {
        let all = self.stores().flat_map(Store::state);
        let mut found: Vec<_> = all.filter(|object| matches(object)).collect();
        found.sort_by(|left, right| {
            let left = left.meta();
            let right = right.meta();
            (&left.namespace, &left.name).cmp(&(&right.namespace, &right.name))
        });
        found
    }

    /// Restarts the watches, which may lag or hang, and waits until the store is current.
    pub(crate) async fn relist(&self) {
        let Relists { requested, pending } = &*self.relists;
        pending.send_replace(self.scopes.keys().cloned().collect());
        requested.notify_waiters();
        let _ = pending.subscribe().wait_for(BTreeSet::is_empty).await;
    }

    /// Subscribes to future events. A receiver that gets a `Lagged` error should rescan all
    /// objects.
    pub fn subscribe(&self) -> broadcast::Receiver<WatchEvent<K>> {
        self.events.subscribe()
    }

    /// Returns the underlying reflector stores, one per watch.
    pub fn stores(&self) -> impl Iterator<Item = &Store<K>> {
        self.scopes.values()
    }
}

/// Starts a watch for each of `scopes`, where `None` means all namespaces.
pub fn watch<K: NamespacedResource>(
    client: &Client,
    scopes: &[Option<String>],
    config: &watcher::Config,
    tasks: &mut JoinSet<()>,
) -> WatchStore<K> {
    watch_filtered(scopes, namespaced_api(client), config, |_| Some, tasks)
}

/// Starts a watch of a cluster-scoped kind.
pub fn watch_cluster_scoped<K: StaticResource<Scope = ClusterResourceScope>>(
    client: &Client,
    config: &watcher::Config,
    tasks: &mut JoinSet<()>,
) -> WatchStore<K> {
    watch_filtered(&[None], |_| Api::all(client.clone()), config, |_| Some, tasks)
}

/// Returns a function that gives the API for a scope.
pub(crate) fn namespaced_api<K: NamespacedResource>(
    client: &Client,
) -> impl Fn(Option<&str>) -> Api<Decoded<K>> {
    |scope| match scope {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

/// Starts watches like [`watch()`]. `build_filter` returns, for a scope, a function that sees each
/// event before the store does, and may drop it.
pub(crate) fn watch_filtered<K: StaticResource, F>(
    scopes: &[Option<String>],
    api: impl Fn(Option<&str>) -> Api<Decoded<K>>,
    config: &watcher::Config,
    build_filter: impl Fn(Option<&str>) -> F,
    tasks: &mut JoinSet<()>,
) -> WatchStore<K>
where
    F: FnMut(Event<Decoded<K>>) -> Option<Event<Decoded<K>>> + Send + 'static,
{
    spawn_reflectors(scopes, tasks, |scope, store, relist| {
        // If an object cannot be decoded, its version in the store stays valid.
        let unwrap = move |Decoded(object): Decoded<K>| {
            object.map(Some).unwrap_or_else(|error| {
                runtime::log_event!(&OBJECT_NOT_DECODED, %error);
                let mut key = ObjectRef::new(error.metadata.name.as_ref()?);
                key.namespace = error.metadata.namespace;
                store.get(&key).map(Arc::unwrap_or_clone)
            })
        };
        let mut filter = build_filter(scope);
        let api = api(scope);
        let config = config.clone();
        let watches = stream::repeat_with(move || {
            watcher::watcher(api.clone(), config.clone())
                .take_until(Arc::clone(&relist).notified_owned())
        });
        watches.flatten().try_filter_map(move |event| {
            std::future::ready(Ok(filter(event).and_then(|event| match event {
                Event::Apply(object) => unwrap(object).map(Event::Apply),
                Event::Delete(object) => unwrap(object).map(Event::Delete),
                Event::InitApply(object) => unwrap(object).map(Event::InitApply),
                Event::Init => Some(Event::Init),
                Event::InitDone => Some(Event::InitDone),
            })))
        })
    })
}

fn spawn_reflectors<K: StaticResource, S>(
    scopes: &[Option<String>],
    tasks: &mut JoinSet<()>,
    stream: impl Fn(Option<&str>, Store<K>, Arc<Notify>) -> S,
) -> WatchStore<K>
where
    S: Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
{
    let (events, _) = broadcast::channel(4096);
    let (sync_sender, sync_state) = watch::channel(InitialListResults::new());
    let relists = Arc::new(Relists::default());
    let mut stores = BTreeMap::new();
    for scope in scopes {
        let (reader, writer) = store::<K>();
        stores.insert(scope.clone(), reader.clone());
        tasks.spawn(run_reflector(
            stream(scope.as_deref(), reader, Arc::clone(&relists.requested)),
            writer,
            events.clone(),
            scope.clone(),
            sync_sender.clone(),
            Arc::clone(&relists),
        ));
    }
    WatchStore {
        scopes: Arc::new(stores),
        events,
        sync_state: SyncState { scope_count: scopes.len(), results: sync_state },
        relists,
    }
}

/// Applies each watch event to the store, then notifies subscribers.
async fn run_reflector<K: StaticResource>(
    stream: impl Stream<Item = watcher::Result<Event<K>>>,
    mut writer: Writer<K>,
    events: broadcast::Sender<WatchEvent<K>>,
    scope: Option<String>,
    sync_state: watch::Sender<InitialListResults>,
    relists: Arc<Relists>,
) {
    let mut stream = std::pin::pin!(stream);
    let reader = writer.as_reader();
    while let Some(event) = stream.next().await {
        let event = match event {
            Ok(event) => event,
            Err(error) => {
                tracing::warn!(
                    kind = %K::kind(&()),
                    namespace = scope,
                    %error,
                    "a watch was interrupted; retrying"
                );
                if scope.is_some() && is_list_rejected(&error) {
                    relists.finish(&scope);
                    sync_state.send_if_modified(|scopes| {
                        let first = !scopes.contains_key(&scope);
                        scopes.entry(scope.clone()).or_insert(false);
                        first
                    });
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        let mut before = match &event {
            Event::Apply(object) | Event::Delete(object) => {
                Vec::from_iter(reader.get(&ObjectRef::from_obj(object)))
            }
            Event::InitDone => reader.state(),
            Event::Init | Event::InitApply(_) => Vec::new(),
        };
        if matches!(event, Event::Delete(_)) && before.is_empty() {
            continue;
        }
        writer.apply_watcher_event(&event);
        // Broadcast the event and ignore send errors. A non-leader replica may have no subscribers.
        match event {
            // Share the store's copy, so that queued events take no extra memory.
            Event::Apply(object) => {
                if let Some(stored) = reader.get(&ObjectRef::from_obj(&object)) {
                    drop(events.send(WatchEvent::Applied(stored)));
                }
            }
            Event::Delete(_) => {
                if let Some(stored) = before.pop() {
                    drop(events.send(WatchEvent::Deleted(stored)));
                }
            }
            Event::InitDone => {
                relists.finish(&scope);
                sync_state
                    .send_if_modified(|scopes| scopes.insert(scope.clone(), true) != Some(true));
                for object in before {
                    if reader.get(&ObjectRef::from_obj(&*object)).is_none() {
                        drop(events.send(WatchEvent::Deleted(object)));
                    }
                }
                for object in reader.state() {
                    drop(events.send(WatchEvent::Applied(object)));
                }
            }
            Event::Init | Event::InitApply(_) => {}
        }
    }
}

/// Returns whether the API server rejected the initial list as forbidden (403) or because of an
/// invalid label selector (400).
fn is_list_rejected(error: &watcher::Error) -> bool {
    matches!(error, watcher::Error::InitialListFailed(kube::Error::Api(status)) if [400, 403].contains(&status.code))
}
