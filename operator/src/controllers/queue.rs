//! Work queues of objects to reconcile.

use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use futures::Stream;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use operator_core::cluster::{Index, Reads, Selection};
use runtime::lock;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::cache::cluster_cache::ClusterCache;
use crate::cache::shared_index::SharedIndex;
use crate::k8s::kube_requests::StaticResource;

/// Minimum delay before objects are reconciled for changes to pods, which come in batches.
const MIN_BATCH_DELAY: Duration = Duration::from_millis(500);
/// Time that each member pod adds to that delay. A reconciliation visits every pod, so larger
/// clusters wait longer: 20 seconds with 5,000 pods.
const BATCH_DELAY_PER_POD: Duration = Duration::from_millis(4);
/// Maximum pause between the GroupMembers of a batch.
const MAX_BATCH_SPACING: Duration = Duration::from_millis(150);
/// Minimum interval between searches for objects whose inputs have changed.
const DISPATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The receiving end of a queue.
pub(super) type QueueReceiver<K> = Pin<Box<dyn Stream<Item = ObjectRef<K>> + Send>>;

/// A queue of objects to reconcile, all of one kind.
///
/// Each `ObjectRef` is broadcast to all receivers. The controller drops duplicates, so the backlog
/// holds at most one entry per changed object.
pub(super) struct WorkQueue<K: StaticResource> {
    senders: Mutex<Vec<UnboundedSender<ObjectRef<K>>>>,
    /// What each object's last reconciliation read, without and with what is volatile.
    followed: Mutex<HashMap<ObjectRef<K>, (Reads, Reads)>>,
    batch: Mutex<HashSet<ObjectRef<K>>>,
}

impl<K: StaticResource> Default for WorkQueue<K> {
    fn default() -> Self {
        Self { senders: Mutex::default(), followed: Mutex::default(), batch: Mutex::default() }
    }
}

impl<K: StaticResource> WorkQueue<K> {
    /// Enqueues an object for reconciliation.
    pub(super) fn push(&self, namespace: &str, name: &str) {
        self.push_reference(&ObjectRef::new(name).within(namespace));
    }

    fn push_reference(&self, reference: &ObjectRef<K>) {
        let mut senders = lock(&self.senders);
        senders.retain(|sender| sender.send(reference.clone()).is_ok());
    }

    /// Enqueues all `objects` for reconciliation.
    pub(super) fn push_all(&self, objects: impl IntoIterator<Item = Arc<K>>) {
        for object in objects {
            self.push(&object.namespace().unwrap_or_default(), &object.name_any());
        }
    }

    /// Enqueues the object again once anything in `reads` has changed.
    pub(super) fn follow(&self, object: ObjectRef<K>, reads: Reads) {
        lock(&self.followed).insert(object, (reads.without_volatile(), reads));
    }

    /// Returns whether the next batch has objects.
    fn dispatch(&self, index: &Index) -> bool {
        let mut batch = lock(&self.batch);
        lock(&self.followed).retain(|object, (settings, all)| {
            if index.has_changed(settings) {
                self.push_reference(object);
                return false;
            }
            if index.has_changed(all) {
                *all = Reads::default();
                batch.insert(object.clone());
            }
            true
        });
        !batch.is_empty()
    }

    async fn push_batch(&self, spread_over: Duration) {
        let batch = std::mem::take(&mut *lock(&self.batch));
        let count = u32::try_from(batch.len()).unwrap_or(u32::MAX);
        for object in batch {
            self.push_reference(&object);
            if !spread_over.is_zero() {
                tokio::time::sleep(MAX_BATCH_SPACING.min(spread_over / count)).await;
            }
        }
    }

    /// Returns a new receiver of all references pushed from now on.
    pub(super) fn subscribe(&self) -> QueueReceiver<K> {
        let (sender, receiver) = unbounded_channel();
        lock(&self.senders).push(sender);
        Box::pin(futures::stream::unfold(receiver, |mut receiver| async move {
            receiver.recv().await.map(|reference| (reference, receiver))
        }))
    }
}

/// The work queues of the three controllers.
#[derive(Default)]
pub(super) struct WorkQueues {
    pub(super) groups: Arc<WorkQueue<GetVpnGroup>>,
    pub(super) associations: Arc<WorkQueue<SecurityAssociation>>,
    pub(super) members: Arc<WorkQueue<GroupMember>>,
    followed: Notify,
    batched: Notify,
}

impl WorkQueues {
    /// Call this after [`WorkQueue::follow`], because the index may already have changed.
    pub(super) fn wake(&self) {
        self.followed.notify_one();
    }

    /// Enqueues the objects whose inputs have changed. Never returns.
    pub(super) async fn follow_index(&self, index: &SharedIndex) {
        let mut changes = index.subscribe();
        loop {
            tokio::select! {
                _ = changes.changed() => {}
                () = self.followed.notified() => {}
            }
            {
                let index = index.lock();
                if self.groups.dispatch(&index)
                    | self.associations.dispatch(&index)
                    | self.members.dispatch(&index)
                {
                    self.batched.notify_one();
                }
            }
            tokio::time::sleep(DISPATCH_INTERVAL).await;
        }
    }

    /// Never returns.
    pub(super) async fn push_batches(&self, index: &SharedIndex) {
        loop {
            self.batched.notified().await;
            let pods = index.read(|view| {
                view.identities(Selection::All).iter().filter(|pod| pod.is_member_pod()).count()
            });
            let delay =
                MIN_BATCH_DELAY.max(BATCH_DELAY_PER_POD * u32::try_from(pods).unwrap_or(u32::MAX));
            tokio::time::sleep(delay).await;
            self.groups.push_batch(Duration::ZERO).await;
            self.associations.push_batch(Duration::ZERO).await;
            // In a large cluster, a burst of status updates would slow down the API server.
            self.members
                .push_batch(if delay > MIN_BATCH_DELAY { delay } else { Duration::ZERO })
                .await;
        }
    }

    /// Enqueues every GetVpnGroup, SecurityAssociation and GroupMember.
    pub(super) fn enqueue_all(&self, cache: &ClusterCache) {
        self.groups.push_all(cache.groups.all());
        self.associations.push_all(cache.associations.all());
        self.members.push_all(cache.members.all());
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;
    use k8s_openapi::api::core::v1::Pod;
    use kube::api::ObjectMeta;
    use operator_core::cluster::{Object, Options};
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pods_are_followed_in_batches_and_settings_at_once() {
        let index = SharedIndex::new(Options::default());
        let queues = WorkQueues::default();
        let mut groups = queues.groups.subscribe();
        let apply = |object| index.update(|index| index.apply(object, runtime::clock::now()));
        let metadata = |name: &str| ObjectMeta {
            namespace: Some("wan".to_owned()),
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        };
        let changes = async {
            let (_, reads) = index.track(|view| {
                (view.pods(Selection::Namespace("wan")).len(), view.is_released("wan"))
            });
            queues.groups.follow(ObjectRef::new("voice").within("wan"), reads);
            queues.wake();
            let start = Instant::now();
            for name in ["a", "b", "c"] {
                apply(Object::Pod(Box::new(Pod { metadata: metadata(name), ..Pod::default() })));
            }
            groups.next().await;
            assert_eq!(start.elapsed(), MIN_BATCH_DELAY);
            assert!(timeout(4 * MIN_BATCH_DELAY, groups.next()).await.is_err());

            let start = Instant::now();
            apply(Object::Namespace(Box::new(metadata("wan"))));
            groups.next().await;
            assert_eq!(start.elapsed(), Duration::ZERO);
        };
        tokio::select! {
            () = queues.follow_index(&index) => {}
            () = queues.push_batches(&index) => {}
            () = changes => {}
        }
    }
}
