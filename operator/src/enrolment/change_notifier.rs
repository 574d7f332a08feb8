//! Wakes a member's long-poll request when a Kubernetes object that affects the member's
//! configuration changes.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use futures::future::select_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use operator_core::migration::published_progress;
use operator_core::objects::labels;
use operator_core::pods::network_policies::has_ip_block;
use operator_core::pods::node_context::{node_source_addresses, pod_location_for_node};
use operator_core::pods::services::{DnatCandidateService, SERVICE_NAME_LABEL};
use operator_core::resources::group_member::pods::{is_finished, pod_ip_addresses};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use operator_core::resources::opt_out::locked_namespaces;
use operator_core::resources::pod_selection::is_gateway;
use runtime::lock;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

use crate::cache::cluster_cache::ClusterCache;
use crate::cache::sharing;
use crate::k8s::kube_requests::StaticResource;
use crate::k8s::watch_store::{self, WatchEvent, WatchStore};

/// Delay that merges a burst of changes, such as endpoint updates during a rollout, into one
/// wake-up.
pub(super) const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(100);
/// Namespace and name of the API server's Service.
pub(super) const API_SERVER_SERVICE: (&str, &str) = ("default", "kubernetes");

/// A set of objects whose changes a request can subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum ChangeScope {
    /// All objects in a namespace.
    Namespace(String),
    /// The slow-changing objects in a namespace: everything except member pods and EndpointSlices.
    Settings(String),
    /// One pod, by its UID.
    Pod(String),
    /// Any pod that has or acquires this IP address.
    Address(IpAddr),
    /// The member pods on a node.
    Node(String),
}

/// A notifier that wakes long-poll requests when a subscribed object changes. Clones share the same
/// state.
#[derive(Clone, Default)]
pub struct ChangeNotifier {
    state: Arc<Mutex<NotifierState>>,
}

#[derive(Default)]
struct NotifierState {
    /// Total number of changes in all scopes, used as a sequence number.
    sequence: u64,
    scopes: HashMap<ChangeScope, ScopeState>,
    /// Channel that forwards every change to the task that streams pod and Service updates to
    /// members.
    feed_sender: Option<broadcast::Sender<Option<String>>>,
}

struct ScopeState {
    /// Sequence number of the latest change in this `ChangeScope`.
    last_change: watch::Sender<u64>,
    /// Cached list of the Services whose IPs members may have to translate (DNAT). The number is
    /// the value of `last_change` when the list was built.
    services: Option<(u64, Arc<[DnatCandidateService]>)>,
}

/// A subscription that wakes one long-poll request when objects change.
pub(super) struct ChangeSubscription {
    changes: ChangeNotifier,
    receivers: HashMap<ChangeScope, watch::Receiver<u64>>,
}

impl Drop for ChangeSubscription {
    fn drop(&mut self) {
        let mut state = self.changes.lock_state();
        for (scope, receiver) in self.receivers.drain() {
            drop(receiver);
            if state
                .scopes
                .get(&scope)
                .is_some_and(|it| it.last_change.is_closed())
            {
                state.scopes.remove(&scope);
            }
        }
    }
}

impl ChangeSubscription {
    /// Subscribes to a scope. Call this before reading the scope's objects, so that no change is
    /// missed.
    pub(super) fn subscribe(&mut self, scope: ChangeScope) {
        self.receivers.entry(scope).or_insert_with_key(|scope| {
            let mut state = self.changes.lock_state();
            let count = state.sequence;
            let scope_state = state
                .scopes
                .entry(scope.clone())
                .or_insert_with(|| ScopeState {
                    last_change: watch::Sender::new(count),
                    services: None,
                });
            scope_state.last_change.subscribe()
        });
    }

    /// Waits for a change in any subscribed scope, then waits `DEBOUNCE_INTERVAL` to absorb related
    /// changes.
    pub(super) async fn changed(&mut self) {
        let changes = self
            .receivers
            .values_mut()
            .map(|last| Box::pin(last.changed()));
        if select_all(changes).await.0.is_err() {
            // Wait forever. The sender is dropped only when the process is shutting down.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(DEBOUNCE_INTERVAL).await;
        self.receivers
            .values_mut()
            .for_each(watch::Receiver::mark_unchanged);
    }
}

impl ChangeNotifier {
    fn lock_state(&self) -> MutexGuard<'_, NotifierState> {
        lock(&self.state)
    }

    /// Subscribes to all changes. Each item is the affected namespace, or `None` if all namespaces
    /// are affected.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Option<String>> {
        let mut state = self.lock_state();
        let all = state
            .feed_sender
            .get_or_insert_with(|| broadcast::Sender::new(4096));
        all.subscribe()
    }

    pub(super) fn new_subscription(&self) -> ChangeSubscription {
        ChangeSubscription {
            changes: self.clone(),
            receivers: HashMap::new(),
        }
    }

    /// Returns the Services in `namespace` whose IPs members may have to translate (DNAT) before
    /// encrypting. Calls `find` on a cache miss.
    ///
    /// The list is cached only while a long poll is watching the namespace. Any change in the
    /// namespace invalidates the cache.
    pub(super) fn cached_services(
        &self,
        namespace: &str,
        find: impl FnOnce() -> Vec<DnatCandidateService>,
    ) -> Arc<[DnatCandidateService]> {
        let scope = ChangeScope::Namespace(namespace.to_owned());
        let before = {
            let state = self.lock_state();
            let scope_state = state.scopes.get(&scope);
            let last = scope_state.map(|scope_state| *scope_state.last_change.borrow());
            if let Some((computed_at, services)) =
                scope_state.and_then(|scope_state| scope_state.services.as_ref())
                && last == Some(*computed_at)
            {
                return services.clone();
            }
            last
        };
        let found: Arc<[DnatCandidateService]> = find().into();
        if let Some(before) = before
            && let Some(scope_state) = self.lock_state().scopes.get_mut(&scope)
        {
            scope_state.services = Some((before, found.clone()));
        }
        found
    }

    /// Wakes the long polls that depend on the settings of `namespace`, such as its getvpn
    /// resources. `None` means all namespaces.
    pub(super) fn notify_settings_changed(&self, namespace: Option<&str>) {
        self.notify(
            namespace,
            namespace.map(|it| ChangeScope::Settings(it.to_owned())),
        );
    }

    /// Wakes the long polls that subscribe to `namespace` or to any scope in `extra_scopes`. Wakes
    /// all long polls if `namespace` is `None`.
    fn notify(&self, namespace: Option<&str>, extra_scopes: impl IntoIterator<Item = ChangeScope>) {
        let mut state = self.lock_state();
        if let Some(all) = &state.feed_sender {
            // Ignore send errors. The channel has a receiver only on the leader replica.
            let _ = all.send(namespace.map(str::to_owned));
        }
        state.sequence = state.sequence.wrapping_add(1);
        let wake = |scope_state: &ScopeState| {
            scope_state
                .last_change
                .send_modify(|last| *last = state.sequence)
        };
        match namespace {
            Some(name) => {
                let scopes = extra_scopes
                    .into_iter()
                    .chain([ChangeScope::Namespace(name.to_owned())]);
                scopes.filter_map(|it| state.scopes.get(&it)).for_each(wake);
            }
            None => state.scopes.values().for_each(wake),
        }
    }
}

/// Starts listening to every resource kind that affects member configurations. Returns the notifier
/// that announces the changes.
pub fn start_change_notifier(cache: &ClusterCache, tasks: &mut JoinSet<()>) -> ChangeNotifier {
    let changes = ChangeNotifier::default();
    let group_hash = |group: &GetVpnGroup| {
        let key_servers = group.status.as_ref().and_then(|it| it.key_servers.as_ref());
        let lost = key_servers.map(|it| it.formations_lost);
        watch_store::hash((spec_hash(group), lost, locked_namespaces(group)))
    };
    spawn_namespace_notifier(
        &cache.groups,
        cache,
        &changes,
        tasks,
        group_hash,
        list_own_and_dependent_namespaces,
    );
    spawn_namespace_notifier(
        &cache.associations,
        cache,
        &changes,
        tasks,
        spec_hash,
        list_own_and_dependent_namespaces,
    );
    let member_hash = |member: &GroupMember| {
        watch_store::hash((
            spec_hash(member),
            is_gateway(member),
            host::networks(member),
            host::is_on_roster(member),
        ))
    };
    // When a GroupMember changes, notify both its own namespace and its group's namespace. All
    // members of a group subscribe to the group's namespace.
    spawn_namespace_notifier(
        &cache.members,
        cache,
        &changes,
        tasks,
        member_hash,
        |_, member| {
            let member_namespace = member.metadata.namespace.clone();
            member_namespace
                .into_iter()
                .chain([group_namespace(member)])
                .collect()
        },
    );
    let steps = watch_store::build_change_filter(published_progress);
    spawn_watch_event_notifier(
        &cache.members,
        &changes,
        tasks,
        steps,
        settings_scope_for_object,
    );
    spawn_watch_event_notifier(
        &cache.pods,
        &changes,
        tasks,
        pod_change_filter(),
        scopes_affected_by_pod,
    );
    spawn_watch_event_notifier(
        &cache.services,
        &changes,
        tasks,
        |_| true,
        settings_scope_for_object,
    );
    spawn_watch_event_notifier(
        &cache.endpoint_slices,
        &changes,
        tasks,
        |_| true,
        |_| Vec::new(),
    );
    spawn_watch_event_notifier(
        &cache.network_policies,
        &changes,
        tasks,
        |_| true,
        settings_scope_for_object,
    );
    if let Some(namespaces) = &cache.namespaces {
        // Notify members when a Namespace changes, because NetworkPolicies and `allowedNamespaces`
        // select namespaces by label.
        spawn_namespace_notifier(
            namespaces,
            cache,
            &changes,
            tasks,
            spec_hash,
            |cache, namespace| {
                let name = namespace.metadata.name.clone().unwrap_or_default();
                let members = cache.members.in_namespace(&name);
                let group_namespaces = members.iter().map(|it| group_namespace(it));
                group_namespaces.chain([name]).collect()
            },
        );
    }
    spawn_watch_event_notifier(
        &cache.nodes,
        &changes,
        tasks,
        node_change_filter(),
        settings_scope_for_object,
    );
    tasks.spawn(notify_when_cilium_changes(cache.clone(), changes.clone()));
    changes
}

/// Whether the cluster has Cilium decides what an `ipBlock` matches.
async fn notify_when_cilium_changes(cache: ClusterCache, changes: ChangeNotifier) {
    let (mut scans, mut known) = (cache.plugin_policies.subscribe(), None);
    while scans.changed().await.is_ok() {
        let has_cilium = scans.borrow_and_update().as_ref().map(|it| it.has_cilium);
        let mut policies = cache.network_policies.all().into_iter();
        if std::mem::replace(&mut known, has_cilium) != has_cilium
            && policies.any(|it| has_ip_block(&it))
        {
            changes.notify_settings_changed(None);
        }
    }
}

/// Returns a hash for detecting changes to an object's spec or metadata. The status is ignored.
fn spec_hash<K: StaticResource>(object: &K) -> u64 {
    let meta = object.meta();
    let user_fields = (meta.generation, &meta.labels, &meta.annotations);
    watch_store::hash((&meta.uid, user_fields, meta.deletion_timestamp.is_some()))
}

fn settings_scope_for_object<K: StaticResource>(object: &K) -> Vec<ChangeScope> {
    Vec::from_iter(object.meta().namespace.clone().map(ChangeScope::Settings))
}

/// Returns the `ChangeScope`s whose subscribers must be woken when `pod` changes.
///
/// For a key server pod, this includes `ChangeScope::Settings`, because member configurations list
/// the key server addresses.
fn scopes_affected_by_pod(pod: &Pod) -> Vec<ChangeScope> {
    if labels::role(&pod.metadata) == Some(labels::ROLE_KEY_SERVER) {
        return settings_scope_for_object(pod);
    }
    // A finished pod cannot join or leave a group, so its node agent needs no update.
    let spec = pod.spec.as_ref().filter(|_| !is_finished(pod));
    let node = spec.and_then(|spec| spec.node_name.clone());
    let addresses = pod_ip_addresses(pod).into_iter().map(ChangeScope::Address);
    addresses
        .chain(pod.metadata.uid.clone().map(ChangeScope::Pod))
        .chain(node.map(ChangeScope::Node))
        .collect()
}

/// Returns a filter for Node events that can affect member configurations. It drops heartbeats,
/// which would constantly wake every member in a large cluster.
fn node_change_filter() -> impl FnMut(&WatchEvent<Node>) -> bool + Send {
    watch_store::build_change_filter(|node| {
        (
            pod_location_for_node(node),
            node_source_addresses(node, &|_| false),
        )
    })
}

/// Returns a filter that keeps only the Pod events that can affect member configurations.
///
/// A starting pod updates its status several times. Without the filter, each update would trigger a
/// pod scan for every member in the namespace.
pub(super) fn pod_change_filter() -> impl FnMut(&WatchEvent<Pod>) -> bool + Send {
    watch_store::build_change_filter(|pod: &Pod| {
        let meta = &pod.metadata;
        let user_fields = (&meta.uid, &meta.labels, &meta.annotations);
        let terminating = (meta.deletion_timestamp.is_some(), is_finished(pod));
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let addresses = pod.status.as_ref().map(|status| {
            let pod_ips = status.pod_ips.iter().flatten().map(|address| &address.ip);
            let host_ips = status.host_ips.iter().flatten().map(|address| &address.ip);
            let all: Vec<&String> = pod_ips.chain(host_ips).collect();
            (&status.pod_ip, &status.host_ip, all)
        });
        watch_store::hash((user_fields, terminating, node, addresses))
    })
}

/// Spawns a task that turns watch events into change notifications.
///
/// The `is_relevant` callback filters the events. The `scopes` callback returns the `ChangeScope`s
/// that an object affects.
fn spawn_watch_event_notifier<K: StaticResource>(
    objects: &WatchStore<K>,
    changes: &ChangeNotifier,
    tasks: &mut JoinSet<()>,
    mut is_relevant: impl FnMut(&WatchEvent<K>) -> bool + Send + 'static,
    scopes: fn(&K) -> Vec<ChangeScope>,
) {
    let changes = changes.clone();
    tasks.spawn(watch_store::for_each_event(
        objects.subscribe(),
        move |event| match event {
            Some(event) if is_relevant(&event) => {
                let object = event.object();
                changes.notify(affected_namespace(object.meta()), scopes(object));
            }
            Some(_) => {}
            None => changes.notify_settings_changed(None),
        },
    ));
}

/// Spawns a task that sends a notification whenever an object changes.
///
/// `fingerprint` hashes the relevant fields. `affected_namespaces` returns the namespaces to
/// notify.
fn spawn_namespace_notifier<K: StaticResource>(
    objects: &WatchStore<K>,
    cache: &ClusterCache,
    changes: &ChangeNotifier,
    tasks: &mut JoinSet<()>,
    fingerprint: fn(&K) -> u64,
    affected_namespaces: fn(&ClusterCache, &K) -> BTreeSet<String>,
) {
    let (cache, changes) = (cache.clone(), changes.clone());
    let mut changed = watch_store::build_change_filter(fingerprint);
    tasks.spawn(watch_store::for_each_event(
        objects.subscribe(),
        move |event| match event {
            Some(event) if !changed(&event) => {}
            Some(event) => {
                for namespace in affected_namespaces(&cache, event.object()) {
                    changes.notify_settings_changed(Some(&namespace));
                }
            }
            None => changes.notify_settings_changed(None),
        },
    ));
}

/// Returns the object's namespace and all namespaces that depend on it. Namespace A depends on
/// namespace B if a GroupMember in A references a group in B.
fn list_own_and_dependent_namespaces<K: StaticResource>(
    cache: &ClusterCache,
    object: &K,
) -> BTreeSet<String> {
    let own = object.meta().namespace.clone().unwrap_or_default();
    let members =
        sharing::find_members_by_group_ref(cache, |group| group.namespace == own).into_iter();
    let others = members.filter_map(|member| member.metadata.namespace.clone());
    others.chain([own.clone()]).collect()
}

fn group_namespace(member: &GroupMember) -> String {
    GroupKey::from_member(member).namespace.to_owned()
}

/// Returns the namespace whose members are affected by `object`. Returns `None` for Nodes and the
/// API server's Service, which affect all namespaces.
fn affected_namespace(object: &ObjectMeta) -> Option<&str> {
    let (namespace, service) = API_SERVER_SERVICE;
    let own = object.namespace.as_deref()?;
    let names = [
        object.name.as_deref(),
        labels::get(object, SERVICE_NAME_LABEL),
    ];
    let is_api_server = own == namespace && names.contains(&Some(service));
    (!is_api_server).then_some(own)
}

#[cfg(test)]
mod tests;
