//! Shares the index among the operator's tasks, and wakes those whose inputs have changed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use operator_core::cluster::{Index, Now, Object, ObjectKind, Options, Reads, View, Waiters};
use operator_core::objects::decode::Decoded;
use runtime::{clock, lock};
use tokio::sync::{oneshot, watch};

/// Delay that merges a burst of changes, such as those of a rollout, into one decision.
pub(crate) const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn now() -> Now {
    Now { instant: clock::now(), since_epoch: clock::since_epoch() }
}

/// Clones share the index. No function that is passed to it may call it again.
#[derive(Clone)]
pub struct SharedIndex(Arc<Inner>);

struct Inner {
    index: RwLock<Index>,
    waiters: Mutex<Waiters<oneshot::Sender<()>>>,
    revision: watch::Sender<u64>,
}

impl SharedIndex {
    pub(crate) fn new(options: Options) -> Self {
        Self(Arc::new(Inner {
            index: RwLock::new(Index::new(options)),
            waiters: Mutex::default(),
            revision: watch::Sender::new(0),
        }))
    }

    pub(crate) fn lock(&self) -> RwLockReadGuard<'_, Index> {
        self.0.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn read<T>(&self, decide: impl FnOnce(&View<'_>) -> T) -> T {
        decide(&self.lock().view(now()))
    }

    /// Like [`Self::read`], and also returns what the result depends on.
    pub(crate) fn track<T>(&self, decide: impl FnOnce(&View<'_>) -> T) -> (T, Reads) {
        let index = self.lock();
        let view = index.view(now());
        (decide(&view), view.into_reads())
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Index)) {
        let mut index = self.0.index.write().unwrap_or_else(PoisonError::into_inner);
        let before = index.revision();
        let changes = index.track_changes(change);
        if index.revision() != before {
            // Dropping a sender wakes its waiter.
            drop(lock(&self.0.waiters).take_changed(&changes));
            self.0.revision.send_replace(index.revision());
        }
    }

    /// Returns a receiver that sees every change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.revision.subscribe()
    }

    /// Waits until anything in `reads` has changed, and then for related changes.
    pub(crate) async fn changed(&self, reads: Reads) {
        struct Registration<'a>(&'a Inner, u64);

        impl Drop for Registration<'_> {
            fn drop(&mut self) {
                lock(&self.0.waiters).remove(self.1);
            }
        }

        let (sender, woken) = oneshot::channel();
        let id = {
            // `update` takes the locks in the same order.
            let index = self.lock();
            lock(&self.0.waiters).insert(&index, &reads, sender)
        };
        drop(reads);
        let _registration = id.map(|id| Registration(&self.0, id));
        let _ = woken.await;
        tokio::time::sleep(DEBOUNCE_INTERVAL).await;
    }

    /// Calls `reconcile` for each namespace, and again when what it has read changes, or after the
    /// delay that it returns. Never returns.
    pub(crate) async fn for_each_changed_namespace<F>(&self, reconcile: impl Fn(String) -> F)
    where
        F: Future<Output = (Reads, Option<Duration>)>,
    {
        let mut changes = self.subscribe();
        let mut done = BTreeMap::<String, (Reads, Option<Instant>)>::new();
        loop {
            changes.mark_unchanged();
            let names = self
                .read(|view| view.namespace_names().map(str::to_owned).collect::<BTreeSet<_>>());
            {
                let index = self.lock();
                done.retain(|name, (reads, retry_at)| {
                    names.contains(name)
                        && !index.has_changed(reads)
                        && retry_at.is_none_or(|at| clock::now() < at)
                });
            }
            for name in names {
                if let Entry::Vacant(entry) = done.entry(name) {
                    let (reads, delay) = reconcile(entry.key().clone()).await;
                    entry.insert((reads, delay.map(|delay| clock::now() + delay)));
                }
            }
            tokio::time::sleep(DEBOUNCE_INTERVAL).await;
            match done.values().filter_map(|(_, retry_at)| *retry_at).min() {
                Some(at) => _ = tokio::time::timeout_at(at.into(), changes.changed()).await,
                None => _ = changes.changed().await,
            }
        }
    }

    /// Returns a function that applies the events of a watch of `scope`. If an object cannot be
    /// decoded, its version in the index stays valid.
    pub(super) fn follow<K: Resource + Clone>(
        &self,
        kind: ObjectKind,
        scope: Option<&str>,
        wrap: fn(Box<K>) -> Object,
    ) -> impl FnMut(&Event<Decoded<K>>) + Send + use<K> {
        let shared = self.clone();
        let scope = scope.map(str::to_owned);
        let mut listed = BTreeSet::new();
        move |event| {
            let key =
                |object: &Decoded<K>| (object.namespace().unwrap_or_default(), object.name_any());
            match event {
                Event::Init => listed.clear(),
                Event::InitApply(object) => _ = listed.insert(key(object)),
                Event::InitDone => {
                    let listed = std::mem::take(&mut listed);
                    shared.update(|index| {
                        index.finish_list(kind, scope.as_deref(), &listed, clock::now())
                    });
                }
                Event::Apply(_) => {}
                Event::Delete(object) => {
                    let (namespace, name) = key(object);
                    shared.update(|index| index.delete(kind, &namespace, &name, clock::now()));
                }
            }
            if let Event::Apply(Decoded(Ok(object))) | Event::InitApply(Decoded(Ok(object))) = event
            {
                let object = wrap(Box::new(object.clone()));
                shared.update(|index| index.apply(object, clock::now()));
            }
        }
    }
}

/// Collects what one reconciliation reads.
pub(crate) struct Reader {
    index: SharedIndex,
    reads: Mutex<Reads>,
}

impl Reader {
    pub(crate) fn new(index: &SharedIndex) -> Self {
        Self { index: index.clone(), reads: Mutex::default() }
    }

    pub(crate) fn read<T>(&self, decide: impl FnOnce(&View<'_>) -> T) -> T {
        let (result, reads) = self.index.track(decide);
        lock(&self.reads).extend(&reads);
        result
    }

    pub(crate) fn take_reads(&self) -> Reads {
        std::mem::take(&mut lock(&self.reads))
    }
}
