//! Objects of the cluster, kept up to date by watches.
//!
//! One watch for each kind and each scope: a namespace that is looked after, or all of them.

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

use crate::api::{Kind, Namespaced};
use index::{Index, Keys};

pub use index::Key;

/// What happened to an object.
#[derive(Clone, Debug)]
pub enum Touch<K> {
    /// It is there: new, changed, or seen again after an interruption.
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

/// Waits until something has happened that `matters`, or may have.
pub(crate) async fn news<K: Clone>(
    touched: &mut broadcast::Receiver<Touch<K>>,
    mut matters: impl FnMut(&Touch<K>) -> bool,
) {
    loop {
        match touched.recv().await {
            Ok(touch) if !matters(&touch) => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return,
            // The process ends.
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Calls `act` with everything that is received, and with `None` where it fell behind. Ends with the senders.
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

/// Tells which touches change what `mark` finds in their objects.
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
            // The listener may have started after the object was last seen.
            Touch::Gone(_) => {
                known.remove(&name);
                true
            }
        }
    }
}

/// A short stand-in for a value, good within this process.
pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// How often objects changed, by namespace, and how often whole scopes were listed again. What only their status says does not
/// count.
#[derive(Default)]
struct Changes {
    within: HashMap<String, u64>,
    lists: u64,
}

/// Scopes that answered, and whether their objects were listed: in a namespace that goes, the operator's Role may be gone.
type Listed = BTreeMap<Option<String>, bool>;

/// Objects of one kind in all the scopes that are looked after. Clones share them.
#[derive(Clone)]
pub struct Objects<K: Kind> {
    scopes: Arc<BTreeMap<Option<String>, Store<K>>>,
    touched: broadcast::Sender<Touch<K>>,
    changes: Arc<Mutex<Changes>>,
    index: Arc<Mutex<Index<K>>>,
    /// The stores' own way to wait wakes one of several who do.
    listed: watch::Receiver<Listed>,
}

impl<K: Kind> Objects<K> {
    /// The object of that name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        let key = ObjectRef::new(name).within(namespace);
        self.scopes.values().find_map(|store| store.get(&key))
    }

    /// The object of that name, of a kind that is in no namespace.
    pub fn get_global(&self, name: &str) -> Option<Arc<K>> {
        let key = ObjectRef::new(name);
        self.scopes.values().find_map(|store| store.get(&key))
    }

    /// All objects in a namespace, by name.
    pub fn within(&self, namespace: &str) -> Vec<Arc<K>> {
        self.find(&Key::Namespace(namespace.to_owned()))
    }

    /// Returns the objects with a key, by namespace and name.
    pub fn find(&self, key: &Key) -> Vec<Arc<K>> {
        lock(&self.index).get(key)
    }

    /// Returns the number of objects.
    pub fn count(&self) -> usize {
        self.stores().map(Store::len).sum()
    }

    /// A number that rises with each change of an object in a namespace but for its status. Ask for it before the objects: then
    /// these are at least as new.
    pub fn changes(&self, namespace: &str) -> u64 {
        let changes = lock(&self.changes);
        changes.lists + changes.within.get(namespace).copied().unwrap_or_default()
    }

    /// All objects, by namespace and name.
    pub fn all(&self) -> Vec<Arc<K>> {
        let mut found: Vec<Arc<K>> = self.stores().flat_map(Store::state).collect();
        found.sort_by(|one, other| {
            let (one, other) = (one.meta(), other.meta());
            (&one.namespace, &one.name).cmp(&(&other.namespace, &other.name))
        });
        found
    }

    /// What happens from now on. A listener that falls far behind is told so and should look at everything again.
    pub fn touched(&self) -> broadcast::Receiver<Touch<K>> {
        self.touched.subscribe()
    }

    /// Waits until every scope was listed once. A namespace whose objects may not be listed is not waited for.
    pub async fn ready(&self) {
        let wanted = self.scopes.len();
        let mut listed = self.listed.clone();
        if listed.wait_for(|all| all.len() >= wanted).await.is_err() {
            // The watches ended, and the process ends with them.
            std::future::pending::<()>().await;
        }
    }

    /// Whether every scope was listed once, or may not be.
    pub fn answered(&self) -> bool {
        self.listed.borrow().len() >= self.scopes.len()
    }

    /// Whether the objects of a namespace were listed. If not, nothing follows from there being none.
    pub fn knows(&self, namespace: &str) -> bool {
        let listed = self.listed.borrow();
        let mut whole = listed.iter().filter(|(_, whole)| **whole);
        whole.any(|(scope, _)| scope.as_ref().is_none_or(|scope| scope == namespace))
    }

    /// Returns the namespaces that have their own watch. There are none if one watch covers all.
    pub fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.scopes.keys().filter_map(Option::as_deref)
    }

    /// The store of each scope.
    pub fn stores(&self) -> impl Iterator<Item = &Store<K>> {
        self.scopes.values()
    }
}

/// Starts watches in `scopes`; `None` is all namespaces.
pub fn watch<K: Namespaced>(
    client: &Client,
    scopes: &[Option<String>],
    config: &watcher::Config,
    tasks: &mut JoinSet<()>,
) -> Objects<K> {
    watch_indexed(client, scopes, config, |_| Vec::new(), tasks)
}

/// Like [`watch()`], with further keys for [`Objects::find`].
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

/// Starts one watch of a kind that is in no namespace.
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

/// Applies every event of a watch to its store, then tells the listeners.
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
            // Nobody reads it, and it is often the largest part.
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
            // A reader that has seen the change in the store must also find it in the index.
            let mut index = lock(&index);
            writer.apply_watcher_event(&event);
            index.replace(&before, &affected());
        }
        lock(&changes).count(&event, before.first().map(AsRef::as_ref));
        // Nobody listens while this replica does not lead.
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
    /// Counts an event, before which the object was as `known`.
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

/// Whether nothing of an object changed but its status, which is no part of its generation.
fn is_same<K: Resource<DynamicType = ()>>(one: &K, other: &K) -> bool {
    let (one, other) = (one.meta(), other.meta());
    one.generation.is_some()
        && one.generation == other.generation
        && one.uid == other.uid
        && one.labels == other.labels
        && one.annotations == other.annotations
        && one.deletion_timestamp == other.deletion_timestamp
}

/// Whether the API server refuses the list as such: it may not be read, or nothing can have the labels that are asked for.
fn is_refused(error: &watcher::Error) -> bool {
    matches!(error, watcher::Error::InitialListFailed(kube::Error::Api(status)) if [400, 403].contains(&status.code))
}
