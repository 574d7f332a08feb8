//! Maps watch events to the objects that need to be reconciled.

use std::sync::Arc;

use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota};
use kube::ResourceExt;
use operator_core::migration::published_progress;
use operator_core::objects::conditions::find_condition;
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::{
    group_members_for_pod, is_node_unready, runs_member,
};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::opt_out::CONDITION_PLAINTEXT_DROPPED;
use operator_core::resources::pod_selection::SelectorIndex;
use operator_core::traffic::ledgers::lists_plaintext_with;
use tokio::sync::broadcast::Receiver;
use tokio::task::JoinSet;

use super::queue::WorkQueues;
use crate::cache::cluster_cache::ClusterCache;
use crate::cache::sharing;
use crate::context::Context;
use crate::k8s::kube_requests::StaticResource;
use crate::k8s::watch_store::{self, IndexKey, WatchEvent, WatchStore};
use crate::node_agents::is_agent;
use crate::node_agents::running_pods::has_node_placement;

/// Spawns the watch event listeners on `tasks`.
pub(super) fn start(context: &Context, queues: &Arc<WorkQueues>, tasks: &mut JoinSet<()>) {
    let cache = &context.cache;
    let mut listeners = WatchListenerSpawner {
        stores: cache,
        queues,
        tasks,
    };
    listeners.watch_user_managed_objects(&cache.groups, |queues, cache, group| {
        let namespace = group.namespace().unwrap_or_default();
        // Enqueue all groups in the namespace, because they can share key servers and CAs, and
        // their group IDs can conflict.
        queues
            .groups
            .push_all(cache.groups.in_namespace(&namespace));
        enqueue_objects_referencing_groups(queues, cache, &namespace, |_| true);
    });
    listeners.watch_user_managed_objects(&cache.associations, |queues, cache, association| {
        let namespace = association.namespace().unwrap_or_default();
        let group = &association.spec.group_ref.name;
        queues.groups.push(&namespace, group);
        enqueue_objects_referencing_groups(queues, cache, &namespace, |other| other == group);
    });
    listeners.watch_user_managed_objects(&cache.members, |queues, _, member| {
        let namespace = member.namespace().unwrap_or_default();
        queues.members.push(&namespace, &member.name_any());
        let group = GroupKey::from_member(member);
        queues.groups.push(group.namespace, group.name);
    });
    // Enqueue the group when a GroupMember's migration progresses. The group's `Migrated` condition
    // summarizes all of its GroupMembers, and `status.admissions` depends on their steps.
    let mut changed = watch_store::build_change_filter(published_progress);
    listeners.spawn_listener(cache.members.subscribe(), move |queues, cache, event| {
        if changed(&event) && event.object().migration().is_some() {
            let group = GroupKey::from_member(event.object());
            queues.groups.push(group.namespace, group.name);
            // The end of a migration can start a new traffic period for its peers.
            let namespace = event.object().namespace().unwrap_or_default();
            let mut peers = sharing::find_members_by_group_ref(cache, |it| it == group);
            peers.retain(|it| lists_plaintext_with(it, &namespace));
            queues.members.push_all(peers);
        }
    });
    // No pod may report anything new when another namespace is locked out.
    let mut changed = watch_store::build_change_filter(|group: &GetVpnGroup| {
        let dropped = find_condition(
            &group.status.as_ref()?.conditions,
            CONDITION_PLAINTEXT_DROPPED,
        );
        Some(dropped?.message.clone())
    });
    listeners.spawn_listener(cache.groups.subscribe(), move |queues, cache, event| {
        if changed(&event) {
            let group = GroupKey::from_group(event.object());
            (queues.members).push_all(sharing::find_members_by_group_ref(cache, |it| it == group));
        }
    });
    let operator_namespace = context.arguments.namespace.clone();
    listeners.spawn_listener(cache.pods.subscribe(), move |queues, cache, event| {
        // Pods with `placement: Node` may be waiting for this agent.
        if is_agent(event.object(), &operator_namespace) {
            let all = cache.members.all().into_iter();
            queues
                .members
                .push_all(all.filter(|it| has_node_placement(it)));
        }
        enqueue_objects_affected_by_pod(queues, cache, event.object());
    });
    // The Pod objects of a dead node keep their last container statuses.
    let mut changed = watch_store::build_change_filter(is_node_unready);
    listeners.spawn_listener(cache.nodes.subscribe(), move |queues, cache, event| {
        if changed(&event) {
            let node = IndexKey::Node(event.object().name_any());
            for pod in cache.pods.list_by_index(&node) {
                if runs_member(&pod) {
                    enqueue_objects_affected_by_pod(queues, cache, &pod);
                }
            }
        }
    });
    if let Some(namespaces) = &cache.namespaces {
        // When a namespace changes, enqueue its GroupMembers and all groups with
        // `allowedNamespaces`. Namespace labels control sidecar injection and access to groups.
        listeners.spawn_listener(namespaces.subscribe(), |queues, cache, event| {
            let namespace = event.object().name_any();
            queues
                .members
                .push_all(cache.members.in_namespace(&namespace));
            let groups = cache.groups.all().into_iter();
            let shared = groups.filter(|group| group.spec.allowed_namespaces.is_some());
            queues.groups.push_all(shared);
        });
    }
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
    listeners.spawn_listener(
        context.reports.subscribe(),
        |queues, cache, (namespace, name)| {
            if let Some(object) = cache.pods.get(&namespace, &name) {
                enqueue_objects_affected_by_pod(queues, cache, &object);
            }
            if let Some(host) = cache
                .members
                .get(&namespace, &name)
                .filter(|it| it.spec.host.is_some())
            {
                queues.recounts.schedule_recount(&host);
            }
        },
    );
    let (mut scans, scan_queues) = (cache.plugin_policies.subscribe(), queues.clone());
    let members = cache.members.clone();
    tasks.spawn(async move {
        while scans.changed().await.is_ok() {
            scan_queues.members.push_all(members.all());
        }
    });
    let (recount_queues, pods) = (queues.clone(), cache.pods.clone());
    tasks.spawn(async move {
        recount_queues
            .run_member_recount_loop(|| pods.count())
            .await
    });
}

fn enqueue_members_in_namespace<K: StaticResource>(
    queues: &WorkQueues,
    cache: &ClusterCache,
    event: WatchEvent<K>,
) {
    let namespace = event.object().namespace().unwrap_or_default();
    queues
        .members
        .push_all(cache.members.in_namespace(&namespace));
}

/// Enqueues the SecurityAssociations and GroupMembers of groups in `namespace`. `matches_group`
/// selects the groups by name.
fn enqueue_objects_referencing_groups(
    queues: &WorkQueues,
    cache: &ClusterCache,
    namespace: &str,
    matches_group: impl Fn(&str) -> bool,
) {
    let mut associations = cache.associations.in_namespace(namespace);
    associations.retain(|association| matches_group(&association.spec.group_ref.name));
    queues.associations.push_all(associations);
    let members = sharing::find_members_by_group_ref(cache, |key| {
        key.namespace == namespace && matches_group(key.name)
    });
    queues.members.push_all(members);
}

fn enqueue_objects_affected_by_pod(queues: &WorkQueues, cache: &ClusterCache, pod: &Pod) {
    let namespace = pod.namespace().unwrap_or_default();
    let role = labels::role(&pod.metadata);
    if role == Some(labels::ROLE_KEY_SERVER)
        && let Some(group) = pod.labels().get(labels::GROUP_LABEL)
    {
        queues.groups.push(&namespace, group);
    }
    // If injection failed for the pod, enqueue every GroupMember in its namespace. The pod's labels
    // do not show which GroupMembers select it.
    if role == Some(labels::ROLE_UNINJECTABLE) {
        queues
            .members
            .push_all(cache.members.in_namespace(&namespace));
    }
    if runs_member(pod) {
        let all = cache.members.in_namespace(&namespace);
        let all = SelectorIndex::new(all.iter().map(AsRef::as_ref));
        for member in group_members_for_pod(pod, &all) {
            queues.recounts.schedule_recount(member);
        }
    }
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
    /// Calls `handler` when a user-managed object changes or is deleted. Ignores status updates,
    /// which the operator writes itself.
    fn watch_user_managed_objects<K: StaticResource>(
        &mut self,
        objects: &WatchStore<K>,
        handler: fn(&WorkQueues, &ClusterCache, &K),
    ) {
        let mut changed = watch_store::build_change_filter(spec_hash::<K>);
        self.spawn_listener(objects.subscribe(), move |queues, cache, event| {
            if changed(&event) || matches!(event, WatchEvent::Deleted(_)) {
                handler(queues, cache, event.object());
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
        let (cache, queues) = (self.stores.clone(), self.queues.clone());
        let on_event = move |received| match received {
            Some(received) => handler(&queues, &cache, received),
            None => queues.enqueue_all(&cache),
        };
        self.tasks
            .spawn(watch_store::for_each_event(receiver, on_event));
    }
}
