//! Wakes long-poll requests when an object that their configuration depends on changes.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use futures::future::select_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use operator_core::group_member::pods::{addresses, has_ended};
use operator_core::labels;
use operator_core::node_context::{node_sources, place};
use operator_core::selection::is_gateway;
use operator_core::services::{Candidate, SERVICE_NAME};
use operator_core::sharing::GroupKey;
use runtime::lock;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

use crate::cluster_cache::Stores;
use crate::kube_requests::Kind;
use crate::sharing;
use crate::watch_store::{self, Objects, Touch};

/// Delay that merges a burst of changes, such as endpoint updates during a rollout, into one
/// wake-up.
pub(super) const TOGETHER: Duration = Duration::from_millis(100);
/// Namespace and name of the API server's Service.
pub(super) const API_SERVER: (&str, &str) = ("default", "kubernetes");

/// A set of objects whose changes a request can subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Scope {
    /// Everything in a namespace.
    Namespace(String),
    /// Everything in a namespace except member pods and endpoints, which change all the time.
    Settings(String),
    /// One pod, by its UID.
    Pod(String),
    /// Any pod that has or acquires this IP address.
    Address(IpAddr),
}

/// Notifies waiting requests of changes in their scopes. Clones share the same state.
#[derive(Clone, Default)]
pub struct Changes {
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// Total number of changes in all scopes, used as a sequence number.
    count: u64,
    scopes: HashMap<Scope, Watched>,
    /// Channel that forwards every change to the feed.
    all: Option<broadcast::Sender<Option<String>>>,
}

struct Watched {
    /// Sequence number of the last change in this scope.
    last: watch::Sender<u64>,
    /// Cached Services that the scope's members may have to translate, with the sequence number at
    /// which they were computed.
    services: Option<(u64, Arc<[Candidate]>)>,
}

/// The scopes that one request depends on.
pub(super) struct Listeners {
    changes: Changes,
    receivers: HashMap<Scope, watch::Receiver<u64>>,
}

impl Drop for Listeners {
    fn drop(&mut self) {
        let mut known = self.changes.known();
        for (scope, receiver) in self.receivers.drain() {
            drop(receiver);
            if known
                .scopes
                .get(&scope)
                .is_some_and(|it| it.last.is_closed())
            {
                known.scopes.remove(&scope);
            }
        }
    }
}

impl Listeners {
    /// Subscribes to a scope. Call this before reading the scope's objects, so that no change is
    /// missed.
    pub(super) fn add(&mut self, scope: Scope) {
        self.receivers.entry(scope).or_insert_with_key(|scope| {
            let mut known = self.changes.known();
            let count = known.count;
            let watched = known
                .scopes
                .entry(scope.clone())
                .or_insert_with(|| Watched {
                    last: watch::Sender::new(count),
                    services: None,
                });
            watched.last.subscribe()
        });
    }

    /// Waits for a change in any subscribed scope, then waits `DEBOUNCE_INTERVAL` to absorb related
    /// changes.
    pub(super) async fn next(&mut self) {
        let changes = self
            .receivers
            .values_mut()
            .map(|last| Box::pin(last.changed()));
        if select_all(changes).await.0.is_err() {
            // The sender is dropped only when the process is shutting down.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(TOGETHER).await;
        self.receivers
            .values_mut()
            .for_each(watch::Receiver::mark_unchanged);
    }
}

impl Changes {
    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    /// Subscribes to all changes. Each item is the affected namespace, or `None` if all namespaces
    /// are affected.
    pub(super) fn subscribe(&self) -> broadcast::Receiver<Option<String>> {
        let mut known = self.known();
        let all = known
            .all
            .get_or_insert_with(|| broadcast::Sender::new(4096));
        all.subscribe()
    }

    pub(super) fn listeners(&self) -> Listeners {
        Listeners {
            changes: self.clone(),
            receivers: HashMap::new(),
        }
    }

    /// Returns the Services that members in `namespace` may have to translate. While requests wait
    /// on the namespace, the result of `find` is cached until the next change.
    pub(super) fn services(
        &self,
        namespace: &str,
        find: impl FnOnce() -> Vec<Candidate>,
    ) -> Arc<[Candidate]> {
        let scope = Scope::Namespace(namespace.to_owned());
        let before = {
            let known = self.known();
            let here = known.scopes.get(&scope);
            let last = here.map(|here| *here.last.borrow());
            if let Some((at, services)) = here.and_then(|here| here.services.as_ref())
                && last == Some(*at)
            {
                return services.clone();
            }
            last
        };
        let found: Arc<[Candidate]> = find().into();
        if let Some(before) = before
            && let Some(here) = self.known().scopes.get_mut(&scope)
        {
            here.services = Some((before, found.clone()));
        }
        found
    }

    /// Signals a settings change in `namespace`, or in all namespaces if it is `None`.
    pub(super) fn touch(&self, namespace: Option<&str>) {
        self.notify(
            namespace,
            namespace.map(|it| Scope::Settings(it.to_owned())),
        );
    }

    /// Wakes the requests subscribed to the whole `namespace` or to one of `parts`. Wakes all
    /// requests if `namespace` is `None`.
    fn notify(&self, namespace: Option<&str>, parts: impl IntoIterator<Item = Scope>) {
        let mut known = self.known();
        if let Some(all) = &known.all {
            // Ignore send errors, because only the leader has a receiver.
            let _ = all.send(namespace.map(str::to_owned));
        }
        known.count = known.count.wrapping_add(1);
        let wake = |watched: &Watched| watched.last.send_modify(|last| *last = known.count);
        match namespace {
            Some(name) => {
                let scopes = parts.into_iter().chain([Scope::Namespace(name.to_owned())]);
                scopes.filter_map(|it| known.scopes.get(&it)).for_each(wake);
            }
            None => known.scopes.values().for_each(wake),
        }
    }
}

/// Spawns a listener on `tasks` for each kind that member configurations depend on, and returns the
/// notifier they signal.
pub fn follow(stores: &Stores, tasks: &mut JoinSet<()>) -> Changes {
    let changes = Changes::default();
    let formations_lost = |group: &GetVpnGroup| {
        let key_servers = group.status.as_ref().and_then(|it| it.key_servers.as_ref());
        watch_store::hash((spec(group), key_servers.map(|it| it.formations_lost)))
    };
    listen_in(
        &stores.groups,
        stores,
        &changes,
        tasks,
        formations_lost,
        with_foreign,
    );
    listen_in(
        &stores.associations,
        stores,
        &changes,
        tasks,
        spec,
        with_foreign,
    );
    let role = |member: &GroupMember| watch_store::hash((spec(member), is_gateway(member)));
    // Also notify the group's namespace, because all members of the group subscribe to it.
    listen_in(
        &stores.members,
        stores,
        &changes,
        tasks,
        role,
        |_, member| {
            let own = member.metadata.namespace.clone();
            own.into_iter().chain([group_namespace(member)]).collect()
        },
    );
    let steps =
        watch_store::changed_in(|it: &GroupMember| it.migration().map(|it| (it.step, it.from)));
    listen(&stores.members, &changes, tasks, steps, settings);
    listen(&stores.pods, &changes, tasks, pod_changes(), pod_scopes);
    listen(&stores.services, &changes, tasks, |_| true, settings);
    listen(&stores.slices, &changes, tasks, |_| true, |_| Vec::new());
    listen(
        &stores.network_policies,
        &changes,
        tasks,
        |_| true,
        settings,
    );
    if let Some(namespaces) = &stores.namespaces {
        // NetworkPolicies and `allowedNamespaces` select namespaces by their labels.
        listen_in(
            namespaces,
            stores,
            &changes,
            tasks,
            spec,
            |stores, namespace| {
                let name = namespace.metadata.name.clone().unwrap_or_default();
                let members = stores.members.within(&name);
                let of_groups = members.iter().map(|it| group_namespace(it));
                of_groups.chain([name]).collect()
            },
        );
    }
    listen(&stores.nodes, &changes, tasks, node_changes(), settings);
    changes
}

/// Returns a hash that changes with everything in an object except its status.
fn spec<K: Kind>(object: &K) -> u64 {
    let meta = object.meta();
    let written = (meta.generation, &meta.labels, &meta.annotations);
    watch_store::hash((&meta.uid, written, meta.deletion_timestamp.is_some()))
}

fn settings<K: Kind>(object: &K) -> Vec<Scope> {
    Vec::from_iter(object.meta().namespace.clone().map(Scope::Settings))
}

/// Returns the scopes affected by a change to `pod`. Key server pods count as namespace settings,
/// because member configurations contain their addresses.
fn pod_scopes(pod: &Pod) -> Vec<Scope> {
    if labels::role(&pod.metadata) == Some(labels::KEY_SERVER) {
        return settings(pod);
    }
    let addresses = addresses(pod).into_iter().map(Scope::Address);
    addresses
        .chain(pod.metadata.uid.clone().map(Scope::Pod))
        .collect()
}

/// Returns a filter for Node events that can affect member configurations. It drops heartbeats,
/// which would constantly wake every member in a large cluster.
fn node_changes() -> impl FnMut(&Touch<Node>) -> bool + Send {
    watch_store::changed_in(|node| (place(node), node_sources(node, &|_| false)))
}

/// Returns a filter for Pod events that can affect member configurations. A starting pod updates
/// its status several times, and each update would otherwise make all members in the namespace
/// rescan its pods.
pub(super) fn pod_changes() -> impl FnMut(&Touch<Pod>) -> bool + Send {
    watch_store::changed_in(|pod: &Pod| {
        let meta = &pod.metadata;
        let written = (&meta.uid, &meta.labels, &meta.annotations);
        let going = (meta.deletion_timestamp.is_some(), has_ended(pod));
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let addresses = pod.status.as_ref().map(|status| {
            let own = status.pod_ips.iter().flatten().map(|address| &address.ip);
            let of_host = status.host_ips.iter().flatten().map(|address| &address.ip);
            let all: Vec<&String> = own.chain(of_host).collect();
            (&status.pod_ip, &status.host_ip, all)
        });
        watch_store::hash((written, going, node, addresses))
    })
}

/// Spawns a task that notifies an object's `scopes` for each event that passes `is_relevant`.
fn listen<K: Kind>(
    objects: &Objects<K>,
    changes: &Changes,
    tasks: &mut JoinSet<()>,
    mut news: impl FnMut(&Touch<K>) -> bool + Send + 'static,
    scopes: fn(&K) -> Vec<Scope>,
) {
    let changes = changes.clone();
    tasks.spawn(watch_store::listen(
        objects.touched(),
        move |touch| match touch {
            Some(touch) if news(&touch) => {
                let object = touch.object();
                changes.notify(concerned(object.meta()), scopes(object));
            }
            Some(_) => {}
            None => changes.touch(None),
        },
    ));
}

/// Spawns a task that notifies the `affected_namespaces` of an object whenever its `fingerprint`
/// changes.
fn listen_in<K: Kind>(
    objects: &Objects<K>,
    stores: &Stores,
    changes: &Changes,
    tasks: &mut JoinSet<()>,
    mark: fn(&K) -> u64,
    concerned: fn(&Stores, &K) -> BTreeSet<String>,
) {
    let (stores, changes) = (stores.clone(), changes.clone());
    let mut changed = watch_store::changed_in(mark);
    tasks.spawn(watch_store::listen(
        objects.touched(),
        move |touch| match touch {
            Some(touch) if !changed(&touch) => {}
            Some(touch) => {
                for namespace in concerned(&stores, touch.object()) {
                    changes.touch(Some(&namespace));
                }
            }
            None => changes.touch(None),
        },
    ));
}

/// Returns the object's namespace and all namespaces whose GroupMembers reference a group in that
/// namespace.
fn with_foreign<K: Kind>(stores: &Stores, object: &K) -> BTreeSet<String> {
    let own = object.meta().namespace.clone().unwrap_or_default();
    let members = sharing::members_of(stores, |group| group.namespace == own).into_iter();
    let others = members.filter_map(|member| member.metadata.namespace.clone());
    others.chain([own.clone()]).collect()
}

fn group_namespace(member: &GroupMember) -> String {
    GroupKey::of_member(member).namespace.to_owned()
}

/// Returns the namespace whose members are affected by `object`. Returns `None` for Nodes and the
/// API server's Service, which affect all namespaces.
fn concerned(object: &ObjectMeta) -> Option<&str> {
    let (namespace, service) = API_SERVER;
    let own = object.namespace.as_deref()?;
    let names = [object.name.as_deref(), labels::get(object, SERVICE_NAME)];
    let of_api_server = own == namespace && names.contains(&Some(service));
    (!of_api_server).then_some(own)
}

#[cfg(test)]
mod tests;
