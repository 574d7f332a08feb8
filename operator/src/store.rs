//! Objects of the cluster, kept up to date by watches.
//!
//! One watch for each kind and each scope: a namespace that is looked after, or all of them.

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
        self.select(|object| object.meta().namespace.as_deref() == Some(namespace))
    }

    /// All objects, by namespace and name.
    pub fn all(&self) -> Vec<Arc<K>> {
        self.select(|_| true)
    }

    /// A number that rises with each change of an object in a namespace but for its status. Ask for it before the objects: then
    /// these are at least as new.
    pub fn changes(&self, namespace: &str) -> u64 {
        let changes = lock(&self.changes);
        changes.lists + changes.within.get(namespace).copied().unwrap_or_default()
    }

    fn select(&self, wanted: impl Fn(&K) -> bool) -> Vec<Arc<K>> {
        let found = self.stores().flat_map(Store::state);
        let mut found: Vec<Arc<K>> = found.filter(|object| wanted(object)).collect();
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
    collect(scopes, tasks, |scope| {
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
    collect(&[None], tasks, |_| {
        watch_objects(Api::all(client.clone()), config.clone())
    })
}

fn collect<K: Kind, S>(
    scopes: &[Option<String>],
    tasks: &mut JoinSet<()>,
    stream: impl Fn(Option<&str>) -> S,
) -> Objects<K>
where
    S: Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
{
    let (touched, _) = broadcast::channel(4096);
    let (answers, listed) = watch::channel(Listed::new());
    let changes = Arc::default();
    let mut stores = BTreeMap::new();
    for scope in scopes {
        let (reader, writer) = store::<K>();
        stores.insert(scope.clone(), reader);
        tasks.spawn(follow(
            stream(scope.as_deref()).default_backoff(),
            writer,
            touched.clone(),
            Arc::clone(&changes),
            scope.clone(),
            answers.clone(),
        ));
    }
    Objects {
        scopes: Arc::new(stores),
        touched,
        changes,
        listed,
    }
}

/// Applies every event of a watch to its store, then tells the listeners.
async fn follow<K: Kind>(
    stream: impl Stream<Item = watcher::Result<Event<K>>>,
    mut writer: Writer<K>,
    touched: broadcast::Sender<Touch<K>>,
    changes: Arc<Mutex<Changes>>,
    scope: Option<String>,
    listed: watch::Sender<Listed>,
) {
    let mut stream = std::pin::pin!(stream);
    let reader = writer.as_reader();
    let mut before: Vec<Arc<K>> = Vec::new();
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
        if matches!(event, Event::Init) {
            before = reader.state();
        }
        let known = match &event {
            Event::Apply(object) => reader.get(&ObjectRef::from_obj(object)),
            _ => None,
        };
        writer.apply_watcher_event(&event);
        lock(&changes).count(&event, known.as_deref());
        // Nobody listens while this replica does not lead.
        match event {
            Event::Apply(object) => drop(touched.send(Touch::Seen(Arc::new(object)))),
            Event::Delete(object) => drop(touched.send(Touch::Gone(Arc::new(object)))),
            Event::InitDone => {
                listed.send_if_modified(|scopes| scopes.insert(scope.clone(), true) != Some(true));
                for object in before.drain(..) {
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

#[cfg(test)]
mod tests {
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
        let objects: Objects<ConfigMap> = collect(&[None], &mut tasks, |_| {
            let begun = begun.lock().expect("one thread").take().expect("one scope");
            let list = stream::once(async move {
                let _ = begun.await;
                Ok(Event::Init)
            });
            list.chain(stream::iter([Ok(Event::InitDone)]))
                .chain(stream::pending())
                .boxed()
        });
        let waiters: Vec<_> = (0..3)
            .map(|_| {
                let objects = objects.clone();
                tokio::spawn(async move { objects.ready().await })
            })
            .collect();
        tokio::task::yield_now().await;
        begin.send(()).expect("it waits");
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
        let objects: Objects<ConfigMap> = collect(&scopes, &mut tasks, |scope| {
            let end = if scope == Some("here") {
                Ok(Event::InitDone)
            } else {
                let status = Status::failure("no Role", "Forbidden").with_code(403);
                let refusal = kube::Error::Api(status.boxed());
                Err(watcher::Error::InitialListFailed(refusal))
            };
            stream::iter([Ok(Event::Init), end]).chain(stream::pending())
        });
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
}
