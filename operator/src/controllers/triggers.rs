//! Maps watch events to the objects that need to be reconciled.

use std::sync::Arc;

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::group_member::pods::concerned;
use operator_core::labels;
use operator_core::selection::Selectors;
use operator_core::sharing::GroupKey;
use tokio::sync::broadcast::Receiver;
use tokio::task::JoinSet;

use super::queue::Queues;
use crate::cluster_cache::Stores;
use crate::context::Context;
use crate::kube_requests::Kind;
use crate::node_agents::is_agent;
use crate::node_agents::running_pods::is_on_node;
use crate::sharing;
use crate::watch_store::{self, Objects, Touch};

/// Spawns the watch event listeners on `tasks`.
pub(super) fn start(context: &Context, queues: &Arc<Queues>, tasks: &mut JoinSet<()>) {
    let stores = &context.stores;
    let mut listeners = Listeners {
        stores,
        queues,
        tasks,
    };
    listeners.users(&stores.groups, |queues, stores, group| {
        let namespace = group.namespace().unwrap_or_default();
        // Enqueue all groups in the namespace, because they can share key servers and CAs, and
        // their group IDs can conflict.
        queues.groups.push_all(stores.groups.within(&namespace));
        related(queues, stores, &namespace, |_| true);
    });
    listeners.users(&stores.associations, |queues, stores, association| {
        let namespace = association.namespace().unwrap_or_default();
        let group = &association.spec.group_ref.name;
        queues.groups.push(&namespace, group);
        related(queues, stores, &namespace, |other| other == group);
    });
    listeners.users(&stores.members, |queues, _, member| {
        let namespace = member.namespace().unwrap_or_default();
        queues.members.push(&namespace, &member.name_any());
        let group = GroupKey::of_member(member);
        queues.groups.push(group.namespace, group.name);
    });
    // A group's `Migrated` condition aggregates those of its GroupMembers.
    let mut changed = watch_store::changed_in(|it: &GroupMember| it.migration().map(|it| it.from));
    listeners.listen(stores.members.touched(), move |queues, _, touch| {
        if changed(&touch) && touch.object().migration().is_some() {
            let group = GroupKey::of_member(touch.object());
            queues.groups.push(group.namespace, group.name);
        }
    });
    listeners.listen(stores.pods.touched(), |queues, stores, touch| {
        pod(queues, stores, touch.object());
    });
    if let Some(namespaces) = &stores.namespaces {
        // Namespace labels control sidecar injection and which groups allow the namespace.
        listeners.listen(namespaces.touched(), |queues, stores, touch| {
            let namespace = touch.object().name_any();
            queues.members.push_all(stores.members.within(&namespace));
            let groups = stores.groups.all().into_iter();
            let shared = groups.filter(|group| group.spec.allowed_namespaces.is_some());
            queues.groups.push_all(shared);
        });
    }
    listeners.owned(&stores.sets);
    listeners.owned(&stores.owned.services);
    listeners.owned(&stores.owned.config_maps);
    listeners.owned(&stores.owned.service_accounts);
    listeners.owned(&stores.owned.disruption_budgets);
    listeners.owned(&stores.owned.network_policies);
    listeners.listen(
        context.reports.changes(),
        |queues, stores, (namespace, name)| {
            if let Some(object) = stores.pods.get(&namespace, &name) {
                pod(queues, stores, &object);
            }
        },
    );
    let (counting, pods) = (queues.clone(), stores.pods.clone());
    tasks.spawn(async move { counting.count_members(|| pods.count()).await });
}

/// Enqueues the SecurityAssociations and GroupMembers that reference a matching group in
/// `namespace`.
fn related(queues: &Queues, stores: &Stores, namespace: &str, group: impl Fn(&str) -> bool) {
    let mut associations = stores.associations.within(namespace);
    associations.retain(|association| group(&association.spec.group_ref.name));
    queues.associations.push_all(associations);
    let members = sharing::members_of(stores, |key| key.namespace == namespace && group(key.name));
    queues.members.push_all(members);
}

fn pod(queues: &Queues, stores: &Stores, pod: &Pod) {
    let namespace = pod.namespace().unwrap_or_default();
    let role = labels::role(&pod.metadata);
    if role == Some(labels::KEY_SERVER)
        && let Some(group) = pod.labels().get(labels::GROUP)
    {
        queues.groups.push(&namespace, group);
    }
    // Pods with `placement: Node` may have been waiting for this node agent.
    if is_agent(pod) {
        let all = stores.members.all().into_iter();
        queues.members.push_all(all.filter(|it| is_on_node(it)));
    }
    // An outsider pod has no membership labels, so enqueue every GroupMember that might select it.
    if role == Some(labels::OUTSIDER) {
        queues.members.push_all(stores.members.within(&namespace));
    }
    if role == Some(labels::MEMBER) {
        let all = stores.members.within(&namespace);
        let all = Selectors::new(all.iter().map(AsRef::as_ref));
        for member in concerned(pod, &all) {
            queues.census.call(member);
        }
    }
}

/// Hashes the fields that users and finalizers change, ignoring the status.
fn mark<K: Kind>(object: &K) -> u64 {
    let meta = object.meta();
    let written = (meta.generation, &meta.annotations, &meta.finalizers);
    watch_store::hash((&meta.uid, written, meta.deletion_timestamp.is_some()))
}

struct Listeners<'a> {
    stores: &'a Stores,
    queues: &'a Arc<Queues>,
    tasks: &'a mut JoinSet<()>,
}

impl Listeners<'_> {
    /// Calls `handler` when a user resource changes or is deleted. Status updates come from the
    /// operator itself and are ignored.
    fn users<K: Kind>(&mut self, objects: &Objects<K>, act: fn(&Queues, &Stores, &K)) {
        let mut changed = watch_store::changed_in(mark::<K>);
        self.listen(objects.touched(), move |queues, stores, touch| {
            if changed(&touch) || matches!(touch, Touch::Gone(_)) {
                act(queues, stores, touch.object());
            }
        });
    }

    /// Enqueues the owning group whenever one of the operator's own objects changes.
    fn owned<K: Kind>(&mut self, objects: &Objects<K>) {
        self.listen(objects.touched(), |queues, _, touch| {
            let meta = touch.object().meta();
            let group = labels::get(meta, labels::GROUP);
            if let (Some(namespace), Some(group)) = (&meta.namespace, group) {
                queues.groups.push(namespace, group);
            }
        });
    }

    /// Spawns a task that calls `handler` for each event. If the receiver lags, the task enqueues
    /// all objects.
    fn listen<T: Clone + Send + 'static>(
        &mut self,
        receiver: Receiver<T>,
        mut act: impl FnMut(&Queues, &Stores, T) + Send + 'static,
    ) {
        let (stores, queues) = (self.stores.clone(), self.queues.clone());
        let heard = move |received| match received {
            Some(received) => act(&queues, &stores, received),
            None => queues.everything(&stores),
        };
        self.tasks.spawn(watch_store::listen(receiver, heard));
    }
}
