//! An in-memory store for the objects of one kind, kept up to date by watches.
//!
//! There is one watch per scope. A scope is either one watched namespace or the whole cluster.

mod index;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::{Arc, Mutex};

use futures::{Stream, StreamExt};
use k8s_openapi::ClusterResourceScope;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store, store};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, watcher as watch_objects};
use kube::{Api, Client, Resource};
use runtime::lock;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

use crate::kube_requests::{Kind, Namespaced};
use index::{Index, Keys};

pub use index::Key;

/// A change to an object in a store.
#[derive(Clone, Debug)]
pub enum Touch<K> {
    /// The object was added, modified, or listed again after a watch restart.
    Seen(Arc<K>),
    Gone(Arc<K>),
}

impl<K> Touch<K> {
    pub fn object(&self) -> &Arc<K> {
        match self {
            Self::Seen(object) | Self::Gone(object) => object,
        }
    }
}

/// Waits for an event that satisfies `is_relevant`. Also returns if the receiver lagged, since such
/// an event may have been missed.
pub(crate) async fn news<K: Clone>(
    touched: &mut broadcast::Receiver<Touch<K>>,
    mut matters: impl FnMut(&Touch<K>) -> bool,
) {
    loop {
        match touched.recv().await {
            Ok(touch) if !matters(&touch) => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return,
            // The channel closes only when the process is shutting down.
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Calls `handler` with each received value, or with `None` if the receiver lagged. Returns when
/// the channel closes.
pub(crate) async fn listen<T: Clone>(
    mut receiver: broadcast::Receiver<T>,
    mut act: impl FnMut(Option<T>),
) {
    loop {
        match receiver.recv().await {
            Err(broadcast::error::RecvError::Closed) => return,
            received => act(received.ok()),
        }
    }
}

/// Returns a stateful filter that passes an event if the object was deleted or its `fingerprint`
/// changed.
pub(crate) fn changed_in<K: Kind, M: PartialEq + Clone + Send>(
    mark: fn(&K) -> M,
) -> impl FnMut(&Touch<K>) -> bool + Send {
    let mut known = HashMap::new();
    move |touch| {
        let meta = touch.object().meta();
        let name = (meta.namespace.clone(), meta.name.clone());
        match touch {
            Touch::Seen(object) => {
                let mark = mark(object);
                known.insert(name, mark.clone()) != Some(mark)
            }
            // Pass deletions of unknown objects too, because the filter may have been created after
            // the object's last event.
            Touch::Gone(_) => {
                known.remove(&name);
                true
            }
        }
    }
}

/// Hashes a value. The result is comparable only within this process.
pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Counts of object changes per namespace, and of full relists. Status-only updates are not
/// counted.
#[derive(Default)]
struct Changes {
    within: HashMap<String, u64>,
    lists: u64,
}

/// The scopes whose initial list has finished, and whether it succeeded. It can fail in a
/// terminating namespace, where the operator's Role may already be deleted.
type Listed = BTreeMap<Option<String>, bool>;

/// The cached objects of one kind across all watched scopes. Clones share the cache.
#[derive(Clone)]
pub struct Objects<K: Kind> {
    scopes: Arc<BTreeMap<Option<String>, Store<K>>>,
    touched: broadcast::Sender<Touch<K>>,
    changes: Arc<Mutex<Changes>>,
    index: Arc<Mutex<Index<K>>>,
    /// Initial list state of each scope. Used instead of `Store::wait_until_ready`, which wakes
    /// only one of several waiters.
    listed: watch::Receiver<Listed>,
}

impl<K: Kind> Objects<K> {
    /// Returns the object with the given namespace and name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        let key = ObjectRef::new(name).within(namespace);
        self.scopes.values().find_map(|store| store.get(&key))
    }

    /// Returns the cluster-scoped object with the given name.
    pub fn get_global(&self, name: &str) -> Option<Arc<K>> {
        let key = ObjectRef::new(name);
        self.scopes.values().find_map(|store| store.get(&key))
    }

    /// Returns all objects in a namespace, sorted by name.
    pub fn within(&self, namespace: &str) -> Vec<Arc<K>> {
        self.find(&Key::Namespace(namespace.to_owned()))
    }

    /// Returns the objects with the index key `key`, sorted by namespace and name.
    pub fn find(&self, key: &Key) -> Vec<Arc<K>> {
        lock(&self.index).get(key)
    }

    /// Returns the number of objects.
    pub fn count(&self) -> usize {
        self.stores().map(Store::len).sum()
    }

    /// Returns a counter that increases whenever an object in `namespace` changes, ignoring status
    /// updates. Read it before the objects, so that they are at least as new as the counter.
    pub fn changes(&self, namespace: &str) -> u64 {
        let changes = lock(&self.changes);
        changes.lists + changes.within.get(namespace).copied().unwrap_or_default()
    }

    /// Returns all objects, sorted by namespace and name.
    pub fn all(&self) -> Vec<Arc<K>> {
        let mut found: Vec<Arc<K>> = self.stores().flat_map(Store::state).collect();
        found.sort_by(|one, other| {
            let (one, other) = (one.meta(), other.meta());
            (&one.namespace, &one.name).cmp(&(&other.namespace, &other.name))
        });
        found
    }

    /// Subscribes to future events. A receiver that gets a `Lagged` error should rescan all
    /// objects.
    pub fn touched(&self) -> broadcast::Receiver<Touch<K>> {
        self.touched.subscribe()
    }

    /// Waits for the initial list of every scope, except namespaces that the operator is not
    /// allowed to list.
    pub async fn ready(&self) {
        let wanted = self.scopes.len();
        let mut listed = self.listed.clone();
        if listed.wait_for(|all| all.len() >= wanted).await.is_err() {
            // The watch tasks have exited, so the process is shutting down.
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether the initial list of every scope has completed or was rejected.
    pub fn answered(&self) -> bool {
        self.listed.borrow().len() >= self.scopes.len()
    }

    /// Returns whether `namespace` was listed successfully. If not, an object that is missing from
    /// the store may still exist.
    pub fn knows(&self, namespace: &str) -> bool {
        let listed = self.listed.borrow();
        let mut whole = listed.iter().filter(|(_, whole)| **whole);
        whole.any(|(scope, _)| scope.as_ref().is_none_or(|scope| scope == namespace))
    }

    /// Returns the namespaces that have their own watch. The result is empty if the watch is
    /// cluster-wide.
    pub fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.scopes.keys().filter_map(Option::as_deref)
    }

    /// Returns the reflector store of each scope.
    pub fn stores(&self) -> impl Iterator<Item = &Store<K>> {
        self.scopes.values()
    }
}

/// Starts a watch for each of `scopes`, where `None` means all namespaces.
pub fn watch<K: Namespaced>(
    client: &Client,
    scopes: &[Option<String>],
    config: &watcher::Config,
    tasks: &mut JoinSet<()>,
) -> Objects<K> {
    watch_indexed(client, scopes, config, |_| Vec::new(), tasks)
}

/// Like [`watch()`], with additional index keys for [`WatchStore::by_index`].
pub(crate) fn watch_indexed<K: Namespaced>(
    client: &Client,
    scopes: &[Option<String>],
    config: &watcher::Config,
    keys: Keys<K>,
    tasks: &mut JoinSet<()>,
) -> Objects<K> {
    collect(scopes, keys, tasks, |scope| {
        let api = match scope {
            Some(namespace) => Api::namespaced(client.clone(), namespace),
            None => Api::all(client.clone()),
        };
        watch_objects(api, config.clone())
    })
}

/// Starts a watch of a cluster-scoped kind.
pub fn watch_global<K: Kind<Scope = ClusterResourceScope>>(
    client: &Client,
    config: &watcher::Config,
    tasks: &mut JoinSet<()>,
) -> Objects<K> {
    collect(
        &[None],
        |_| Vec::new(),
        tasks,
        |_| watch_objects(Api::all(client.clone()), config.clone()),
    )
}

fn collect<K: Kind, S>(
    scopes: &[Option<String>],
    keys: Keys<K>,
    tasks: &mut JoinSet<()>,
    stream: impl Fn(Option<&str>) -> S,
) -> Objects<K>
where
    S: Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
{
    let (touched, _) = broadcast::channel(4096);
    let (answers, listed) = watch::channel(Listed::new());
    let changes = Arc::default();
    let index = Arc::new(Mutex::new(Index::new(keys)));
    let mut stores = BTreeMap::new();
    for scope in scopes {
        let (reader, writer) = store::<K>();
        stores.insert(scope.clone(), reader);
        tasks.spawn(follow(
            stream(scope.as_deref()).default_backoff(),
            writer,
            touched.clone(),
            Arc::clone(&changes),
            Arc::clone(&index),
            scope.clone(),
            answers.clone(),
        ));
    }
    Objects {
        scopes: Arc::new(stores),
        touched,
        changes,
        index,
        listed,
    }
}

/// Applies each watch event to the store and its index, then notifies subscribers.
async fn follow<K: Kind>(
    stream: impl Stream<Item = watcher::Result<Event<K>>>,
    mut writer: Writer<K>,
    touched: broadcast::Sender<Touch<K>>,
    changes: Arc<Mutex<Changes>>,
    index: Arc<Mutex<Index<K>>>,
    scope: Option<String>,
    listed: watch::Sender<Listed>,
) {
    let mut stream = std::pin::pin!(stream);
    let reader = writer.as_reader();
    while let Some(event) = stream.next().await {
        let mut event = match event {
            Ok(event) => event,
            Err(error) => {
                tracing::warn!(
                    kind = %K::kind(&()),
                    namespace = scope,
                    %error,
                    "a watch was interrupted; retrying"
                );
                if scope.is_some() && is_refused(&error) {
                    listed.send_if_modified(|scopes| {
                        let first = !scopes.contains_key(&scope);
                        scopes.entry(scope.clone()).or_insert(false);
                        first
                    });
                }
                continue;
            }
        };
        if let Event::Apply(object) | Event::InitApply(object) = &mut event {
            // Drop `managedFields` to save memory. It is unused and often the largest part of an
            // object.
            object.meta_mut().managed_fields = None;
        }
        let affected = || match &event {
            Event::Apply(object) | Event::Delete(object) => {
                Vec::from_iter(reader.get(&ObjectRef::from_obj(object)))
            }
            Event::InitDone => reader.state(),
            Event::Init | Event::InitApply(_) => Vec::new(),
        };
        let before = affected();
        {
            // Hold the index lock during the update, so that a reader who sees the change in the
            // store also finds it in the index.
            let mut index = lock(&index);
            writer.apply_watcher_event(&event);
            index.replace(&before, &affected());
        }
        lock(&changes).count(&event, before.first().map(AsRef::as_ref));
        // Ignore send errors, because a replica that is not the leader may have no subscribers.
        match event {
            Event::Apply(object) => drop(touched.send(Touch::Seen(Arc::new(object)))),
            Event::Delete(object) => drop(touched.send(Touch::Gone(Arc::new(object)))),
            Event::InitDone => {
                listed.send_if_modified(|scopes| scopes.insert(scope.clone(), true) != Some(true));
                for object in before {
                    if reader.get(&ObjectRef::from_obj(&*object)).is_none() {
                        drop(touched.send(Touch::Gone(object)));
                    }
                }
                for object in reader.state() {
                    drop(touched.send(Touch::Seen(object)));
                }
            }
            Event::Init | Event::InitApply(_) => {}
        }
    }
}

impl Changes {
    /// Counts an event, unless it changed only the status. `previous` is the object before the
    /// event.
    fn count<K: Resource<DynamicType = ()>>(&mut self, event: &Event<K>, known: Option<&K>) {
        let object = match event {
            Event::Apply(object) if known.is_some_and(|known| is_same(known, object)) => return,
            Event::Apply(object) | Event::Delete(object) => object,
            Event::InitDone => return self.lists += 1,
            Event::Init | Event::InitApply(_) => return,
        };
        let namespace = object.meta().namespace.clone().unwrap_or_default();
        *self.within.entry(namespace).or_default() += 1;
    }
}

/// Returns whether two versions of an object differ only in their status, which does not affect the
/// generation.
fn is_same<K: Resource<DynamicType = ()>>(one: &K, other: &K) -> bool {
    let (one, other) = (one.meta(), other.meta());
    one.generation.is_some()
        && one.generation == other.generation
        && one.uid == other.uid
        && one.labels == other.labels
        && one.annotations == other.annotations
        && one.deletion_timestamp == other.deletion_timestamp
}

/// Returns whether the API server rejected the initial list as forbidden (403) or because of an
/// invalid label selector (400).
fn is_refused(error: &watcher::Error) -> bool {
    matches!(error, watcher::Error::InitialListFailed(kube::Error::Api(status)) if [400, 403].contains(&status.code))
}
