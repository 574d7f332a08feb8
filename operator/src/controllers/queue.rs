//! Work queues of objects to reconcile.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use futures::Stream;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use operator_core::resources::group_sharing::GroupKey;
use runtime::lock;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::cache::cluster_cache::ClusterCache;
use crate::k8s::kube_requests::StaticResource;

/// The receiving end of a queue.
pub(super) type QueueReceiver<K> = Pin<Box<dyn Stream<Item = ObjectRef<K>> + Send>>;

/// A queue of objects to reconcile, all of one kind.
///
/// Each `ObjectRef` is broadcast to all receivers. The controller drops duplicates, so the backlog
/// holds at most one entry per changed object.
pub(super) struct WorkQueue<K: StaticResource> {
    senders: Mutex<Vec<UnboundedSender<ObjectRef<K>>>>,
}

impl<K: StaticResource> Default for WorkQueue<K> {
    fn default() -> Self {
        Self {
            senders: Mutex::default(),
        }
    }
}

impl<K: StaticResource> WorkQueue<K> {
    /// Enqueues an object for reconciliation.
    pub(super) fn push(&self, namespace: &str, name: &str) {
        let reference = ObjectRef::new(name).within(namespace);
        let mut senders = lock(&self.senders);
        senders.retain(|sender| sender.send(reference.clone()).is_ok());
    }

    /// Enqueues all `objects` for reconciliation.
    pub(super) fn push_all(&self, objects: impl IntoIterator<Item = Arc<K>>) {
        for object in objects {
            self.push(&object.namespace().unwrap_or_default(), &object.name_any());
        }
    }

    /// Returns a new receiver of all references pushed from now on.
    pub(super) fn subscribe(&self) -> QueueReceiver<K> {
        let (sender, receiver) = unbounded_channel();
        lock(&self.senders).push(sender);
        Box::pin(futures::stream::unfold(
            receiver,
            |mut receiver| async move { receiver.recv().await.map(|reference| (reference, receiver)) },
        ))
    }
}

/// Minimum delay before a group's member count is updated. Pod changes during the delay are
/// batched.
const MIN_RECOUNT_DELAY: Duration = Duration::from_millis(500);

/// Time that each watched pod adds to the delay before members are recounted. A recount visits
/// every pod, so larger clusters wait longer: 20 seconds with 5,000 pods.
const RECOUNT_DELAY_PER_POD: Duration = Duration::from_millis(4);

/// Maximum pause between the pod count updates of two GroupMembers.
const MAX_RECOUNT_SPACING: Duration = Duration::from_millis(150);

/// The namespaces and names of objects.
type NamespacedNames = BTreeSet<(String, String)>;

/// The GroupMembers and groups whose pod counts need updating.
#[derive(Default)]
pub(super) struct PendingPodCountUpdates {
    pending: Mutex<(NamespacedNames, NamespacedNames)>,
    notify: Notify,
}

impl PendingPodCountUpdates {
    /// Schedules a pod count update for a GroupMember and for its group.
    pub(super) fn schedule_recount(&self, member: &GroupMember) {
        let (members, groups) = &mut *lock(&self.pending);
        let group = GroupKey::from_member(member);
        members.insert((member.namespace().unwrap_or_default(), member.name_any()));
        groups.insert((group.namespace.to_owned(), group.name.to_owned()));
        self.notify.notify_one();
    }
}

/// The work queues of the three controllers.
#[derive(Default)]
pub(super) struct WorkQueues {
    pub(super) recounts: PendingPodCountUpdates,
    pub(super) groups: WorkQueue<GetVpnGroup>,
    pub(super) associations: WorkQueue<SecurityAssociation>,
    pub(super) members: WorkQueue<GroupMember>,
}

impl WorkQueues {
    /// Enqueues GroupMembers and groups with outdated pod counts, in batches. Never returns.
    ///
    /// `pod_count` returns the total number of watched pods.
    pub(super) async fn run_member_recount_loop(&self, pod_count: impl Fn() -> usize) {
        loop {
            self.recounts.notify.notified().await;
            let pod_count = u32::try_from(pod_count()).unwrap_or(u32::MAX);
            let delay = MIN_RECOUNT_DELAY.max(RECOUNT_DELAY_PER_POD * pod_count);
            tokio::time::sleep(delay).await;
            let (members, groups) = std::mem::take(&mut *lock(&self.recounts.pending));
            for (namespace, group) in groups {
                self.groups.push(&namespace, &group);
            }
            // In a large cluster, spread the status updates over time. A burst of them would slow
            // down the API server.
            let count = u32::try_from(members.len()).unwrap_or(u32::MAX);
            for (namespace, member) in members {
                self.members.push(&namespace, &member);
                if delay > MIN_RECOUNT_DELAY {
                    tokio::time::sleep(MAX_RECOUNT_SPACING.min(delay / count)).await;
                }
            }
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

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn batches_pod_changes_into_one_recount_per_group() {
        let queues = std::sync::Arc::new(WorkQueues::default());
        let mut groups = queues.groups.subscribe();
        let counting = queues.clone();
        tokio::spawn(async move { counting.run_member_recount_loop(|| 4).await });
        for group in ["voice", "voice", "data", "voice"] {
            let spec = serde_json::json!({ "groupRef": { "name": group } });
            let spec = serde_json::from_value(spec).expect("a spec");
            queues
                .recounts
                .schedule_recount(&GroupMember::new("all", spec));
        }
        let mut counted = Vec::new();
        while let Ok(Some(group)) = tokio::time::timeout(MIN_RECOUNT_DELAY * 4, groups.next()).await
        {
            counted.push(group.name);
        }
        assert_eq!(counted, ["data", "voice"]);
    }
}
