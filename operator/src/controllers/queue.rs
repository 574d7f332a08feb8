//! Work queues of objects to reconcile.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use futures::Stream;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use operator_core::sharing::GroupKey;
use runtime::lock;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::cluster_cache::Stores;
use crate::kube_requests::Kind;

/// The receiving end of a queue.
pub(super) type Receive<K> = Pin<Box<dyn Stream<Item = ObjectRef<K>> + Send>>;

/// A work queue of references to objects of one kind.
///
/// Every receiver gets every reference. The controller deduplicates them, so the backlog is bounded
/// by the number of objects that change at the same time.
pub(super) struct Queue<K: Kind> {
    senders: Mutex<Vec<UnboundedSender<ObjectRef<K>>>>,
}

impl<K: Kind> Default for Queue<K> {
    fn default() -> Self {
        Self {
            senders: Mutex::default(),
        }
    }
}

impl<K: Kind> Queue<K> {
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
    pub(super) fn receive(&self) -> Receive<K> {
        let (sender, receiver) = unbounded_channel();
        lock(&self.senders).push(sender);
        Box::pin(futures::stream::unfold(
            receiver,
            |mut receiver| async move { receiver.recv().await.map(|reference| (reference, receiver)) },
        ))
    }
}

/// Minimum time for which pod changes are batched. A group's members are recounted once per batch.
const GATHERED: Duration = Duration::from_millis(500);

/// Batching time per watched pod. A recount visits every pod, so large clusters batch for longer:
/// 20 seconds with 5,000 pods.
const GATHERED_PER_POD: Duration = Duration::from_millis(4);

/// The namespaces and names of objects.
type Names = BTreeSet<(String, String)>;

/// The GroupMembers whose pods have changed, and their groups.
#[derive(Default)]
pub(super) struct Census {
    pending: Mutex<(Names, Names)>,
    called: Notify,
}

impl Census {
    /// Schedules a recount of the pods of `member` and of its group.
    pub(super) fn call(&self, member: &GroupMember) {
        let (members, groups) = &mut *lock(&self.pending);
        let group = GroupKey::of_member(member);
        members.insert((member.namespace().unwrap_or_default(), member.name_any()));
        groups.insert((group.namespace.to_owned(), group.name.to_owned()));
        self.called.notify_one();
    }
}

/// The work queues of the three controllers.
#[derive(Default)]
pub(super) struct Queues {
    pub(super) census: Census,
    pub(super) groups: Queue<GetVpnGroup>,
    pub(super) associations: Queue<SecurityAssociation>,
    pub(super) members: Queue<GroupMember>,
}

impl Queues {
    /// Enqueues the pending recounts in batches. Never returns. `pod_count` returns the total
    /// number of watched pods.
    pub(super) async fn count_members(&self, pods: impl Fn() -> usize) {
        loop {
            self.census.called.notified().await;
            let pods = u32::try_from(pods()).unwrap_or(u32::MAX);
            tokio::time::sleep(GATHERED.max(GATHERED_PER_POD * pods)).await;
            let (members, groups) = std::mem::take(&mut *lock(&self.census.pending));
            for (namespace, member) in members {
                self.members.push(&namespace, &member);
            }
            for (namespace, group) in groups {
                self.groups.push(&namespace, &group);
            }
        }
    }

    /// Enqueues every GetVpnGroup, SecurityAssociation and GroupMember.
    pub(super) fn everything(&self, stores: &Stores) {
        self.groups.push_all(stores.groups.all());
        self.associations.push_all(stores.associations.all());
        self.members.push_all(stores.members.all());
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_group_is_counted_once_for_all_its_pods_that_change_together() {
        let queues = std::sync::Arc::new(Queues::default());
        let mut groups = queues.groups.receive();
        let counting = queues.clone();
        tokio::spawn(async move { counting.count_members(|| 4).await });
        for group in ["voice", "voice", "data", "voice"] {
            let spec = serde_json::json!({ "groupRef": { "name": group } });
            let spec = serde_json::from_value(spec).expect("a spec");
            queues.census.call(&GroupMember::new("all", spec));
        }
        let mut counted = Vec::new();
        while let Ok(Some(group)) = tokio::time::timeout(GATHERED * 4, groups.next()).await {
            counted.push(group.name);
        }
        assert_eq!(counted, ["data", "voice"]);
    }
}
