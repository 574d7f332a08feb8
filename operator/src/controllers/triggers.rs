//! Enqueues objects for the watch events that the index does not cover. See [`WorkQueues`] for the
//! others.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ResourceQuota;
use kube::ResourceExt;
use operator_core::objects::labels;
use tokio::sync::broadcast::Receiver;
use tokio::task::JoinSet;

use super::queue::{WorkQueue, WorkQueues};
use crate::cache::cluster_cache::ClusterCache;
use crate::context::Context;
use crate::k8s::kube_requests::StaticResource;
use crate::k8s::watch_store::{self, WatchEvent, WatchStore};

/// Spawns the watch event listeners on `tasks`.
pub(super) fn start(context: &Context, queues: &Arc<WorkQueues>, tasks: &mut JoinSet<()>) {
    let cache = &context.cache;
    let mut listeners = WatchListenerSpawner { stores: cache, queues, tasks };
    listeners.watch_user_managed_objects(&cache.groups, &queues.groups);
    listeners.watch_user_managed_objects(&cache.associations, &queues.associations);
    listeners.watch_user_managed_objects(&cache.members, &queues.members);
    // Ignore a quota's status, which changes with every pod.
    let mut changed =
        watch_store::build_change_filter(|quota: &ResourceQuota| format!("{:?}", quota.spec));
    listeners.spawn_listener(cache.quotas.subscribe(), move |queues, cache, event| {
        if changed(&event) {
            enqueue_members_in_namespace(queues, cache, event);
        }
    });
    listeners.spawn_listener(cache.limit_ranges.subscribe(), enqueue_members_in_namespace);
    listeners.watch_owned_objects(&cache.stateful_sets);
    listeners.watch_owned_objects(&cache.owned.services);
    listeners.watch_owned_objects(&cache.owned.config_maps);
    listeners.watch_owned_objects(&cache.owned.service_accounts);
    listeners.watch_owned_objects(&cache.owned.disruption_budgets);
    listeners.watch_owned_objects(&cache.owned.network_policies);
    let queues = Arc::clone(queues);
    let index = cache.index.clone();
    tasks.spawn(async move {
        tokio::join!(queues.follow_index(&index), queues.push_batches(&index));
    });
}

fn enqueue_members_in_namespace<K: StaticResource>(
    queues: &WorkQueues,
    cache: &ClusterCache,
    event: WatchEvent<K>,
) {
    let namespace = event.object().namespace().unwrap_or_default();
    queues.members.push_all(cache.members.in_namespace(&namespace));
}

/// Hashes the fields that users and finalizers change, ignoring the status.
fn spec_hash<K: StaticResource>(object: &K) -> u64 {
    let meta = object.meta();
    let user_fields = (meta.generation, &meta.annotations, &meta.finalizers);
    watch_store::hash((&meta.uid, user_fields, meta.deletion_timestamp.is_some()))
}

struct WatchListenerSpawner<'a> {
    stores: &'a ClusterCache,
    queues: &'a Arc<WorkQueues>,
    tasks: &'a mut JoinSet<()>,
}

impl WatchListenerSpawner<'_> {
    /// Enqueues an object when it is created or changed. Ignores status updates, which the operator
    /// writes itself.
    fn watch_user_managed_objects<K: StaticResource>(
        &mut self,
        objects: &WatchStore<K>,
        queue: &Arc<WorkQueue<K>>,
    ) {
        let mut changed = watch_store::build_change_filter(spec_hash::<K>);
        let queue = Arc::clone(queue);
        self.spawn_listener(objects.subscribe(), move |_, _, event| {
            if changed(&event) {
                queue.push_all([Arc::clone(event.object())]);
            }
        });
    }

    /// Watches objects that the operator created. When an object changes, enqueues the group that
    /// owns it.
    fn watch_owned_objects<K: StaticResource>(&mut self, objects: &WatchStore<K>) {
        self.spawn_listener(objects.subscribe(), |queues, _, event| {
            let meta = event.object().meta();
            let group = labels::get(meta, labels::GROUP_LABEL);
            if let (Some(namespace), Some(group)) = (&meta.namespace, group) {
                queues.groups.push(namespace, group);
            }
        });
    }

    /// Spawns a task that calls `handler` for each event. If the receiver lags, the task enqueues
    /// all objects.
    fn spawn_listener<T: Clone + Send + 'static>(
        &mut self,
        receiver: Receiver<T>,
        mut handler: impl FnMut(&WorkQueues, &ClusterCache, T) + Send + 'static,
    ) {
        let cache = self.stores.clone();
        let queues = self.queues.clone();
        let on_event = move |received| match received {
            Some(received) => handler(&queues, &cache, received),
            None => queues.enqueue_all(&cache),
        };
        self.tasks.spawn(watch_store::for_each_event(receiver, on_event));
    }
}
