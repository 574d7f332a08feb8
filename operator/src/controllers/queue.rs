//! Objects that somebody should look at.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use futures::Stream;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use runtime::lock;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::api::Kind;
use crate::stores::Stores;

/// The receiving end of a queue.
pub(super) type Receive<K> = Pin<Box<dyn Stream<Item = ObjectRef<K>> + Send>>;

/// References to objects of one kind. Every receiver gets every reference; repeats are joined by whoever works on them,
/// so a queue grows no longer than the number of objects that are touched at once.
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
    /// Asks for work on an object.
    pub(super) fn push(&self, namespace: &str, name: &str) {
        let reference = ObjectRef::new(name).within(namespace);
        let mut senders = lock(&self.senders);
        senders.retain(|sender| sender.send(reference.clone()).is_ok());
    }

    /// Asks for work on these objects.
    pub(super) fn push_all(&self, objects: impl IntoIterator<Item = Arc<K>>) {
        for object in objects {
            self.push(&object.namespace().unwrap_or_default(), &object.name_any());
        }
    }

    /// A new receiving end.
    pub(super) fn receive(&self) -> Receive<K> {
        let (sender, receiver) = unbounded_channel();
        lock(&self.senders).push(sender);
        Box::pin(futures::stream::unfold(
            receiver,
            |mut receiver| async move { receiver.recv().await.map(|reference| (reference, receiver)) },
        ))
    }
}

/// How long the changes of a group's pods are gathered. Its members are counted again once, however many come and go.
const GATHERED: Duration = Duration::from_millis(500);

/// Groups whose members may have changed, by namespace and name.
#[derive(Default)]
pub(super) struct Census {
    groups: Mutex<BTreeSet<(String, String)>>,
    called: Notify,
}

impl Census {
    /// Asks for the members of a group to be counted.
    pub(super) fn call(&self, namespace: &str, group: &str) {
        lock(&self.groups).insert((namespace.to_owned(), group.to_owned()));
        self.called.notify_one();
    }

    /// The groups to count, as soon as there are some and what belongs to their changes has followed.
    async fn next(&self) -> BTreeSet<(String, String)> {
        self.called.notified().await;
        tokio::time::sleep(GATHERED).await;
        std::mem::take(&mut *lock(&self.groups))
    }
}

/// The queues of the three kinds.
#[derive(Default)]
pub(super) struct Queues {
    pub(super) census: Census,
    pub(super) groups: Queue<GetVpnGroup>,
    pub(super) associations: Queue<SecurityAssociation>,
    pub(super) members: Queue<GroupMember>,
}

impl Queues {
    /// Passes groups on to their queue whose members are to be counted, for ever.
    pub(super) async fn count_members(&self) {
        loop {
            for (namespace, group) in self.census.next().await {
                self.groups.push(&namespace, &group);
            }
        }
    }

    /// Asks for work on every object.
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
        tokio::spawn(async move { counting.count_members().await });
        for group in ["voice", "voice", "data", "voice"] {
            queues.census.call("site", group);
        }
        let mut counted = Vec::new();
        while let Ok(Some(group)) = tokio::time::timeout(GATHERED * 4, groups.next()).await {
            counted.push(group.name);
        }
        assert_eq!(counted, ["data", "voice"]);
    }
}
