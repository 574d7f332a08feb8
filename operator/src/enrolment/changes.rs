//! Tells those who wait that configurations may have changed, each of what concerns its own namespace.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crds::v1alpha1::GroupMember;
use futures::future::select_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use operator_core::group_member::pods::has_ended;
use operator_core::labels;
use operator_core::node_context::{place, probe_sources};
use operator_core::services::{Candidate, SERVICE_NAME};
use operator_core::sharing::GroupKey;
use runtime::lock;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;

use crate::api::Kind;
use crate::sharing;
use crate::store::{self, Objects, Touch};
use crate::stores::Stores;

/// Many objects change together, such as the endpoints of a rollout.
pub(super) const TOGETHER: Duration = Duration::from_millis(100);
/// Where the Service of the API server is, and how it is called.
pub(super) const API_SERVER: (&str, &str) = ("default", "kubernetes");

/// What happened in the namespaces in which somebody waits. Clones share it.
#[derive(Clone, Default)]
pub struct Changes {
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// Changes until now, anywhere.
    count: u64,
    namespaces: HashMap<String, Namespace>,
    /// Passes every change on to the feed.
    all: Option<broadcast::Sender<Option<String>>>,
}

struct Namespace {
    /// The change that was the last one here.
    last: watch::Sender<u64>,
    /// The Services that its members may have to translate, as they were after a change.
    services: Option<(u64, Arc<[Candidate]>)>,
}

/// Listens to some namespaces.
#[derive(Default)]
pub(super) struct Listeners(HashMap<String, watch::Receiver<u64>>);

impl Listeners {
    /// Marks all changes as seen, and also listens to the namespaces that `wanted` returns.
    pub(super) fn follow(&mut self, changes: &Changes, wanted: impl Fn() -> BTreeSet<String>) {
        for last in self.0.values_mut() {
            last.mark_unchanged();
        }
        // A change before the subscription may have added another namespace.
        loop {
            let before = self.0.len();
            for namespace in wanted() {
                let entry = self.0.entry(namespace);
                entry.or_insert_with_key(|namespace| changes.within(namespace));
            }
            if self.0.len() == before {
                return;
            }
        }
    }

    /// Waits for a change that was not seen, and then for those that belong to it.
    pub(super) async fn next(&mut self) {
        let changes = self.0.values_mut().map(|last| Box::pin(last.changed()));
        if select_all(changes).await.0.is_err() {
            // The process ends.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(TOGETHER).await;
    }
}

impl Changes {
    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    /// Returns the namespace of every change from now on, or `None` for a change that concerns all.
    pub(super) fn subscribe(&self) -> broadcast::Receiver<Option<String>> {
        let mut known = self.known();
        let all = known
            .all
            .get_or_insert_with(|| broadcast::Sender::new(4096));
        all.subscribe()
    }

    /// Listens to a namespace from now on.
    fn within(&self, namespace: &str) -> watch::Receiver<u64> {
        let mut known = self.known();
        let count = known.count;
        let here = known
            .namespaces
            .entry(namespace.to_owned())
            .or_insert_with(|| Namespace {
                last: watch::channel(count).0,
                services: None,
            });
        here.last.subscribe()
    }

    /// The Services that members of a namespace may have to translate. `find` looks once after each change, for all who
    /// wait there.
    pub(super) fn services(
        &self,
        namespace: &str,
        find: impl FnOnce() -> Vec<Candidate>,
    ) -> Arc<[Candidate]> {
        let before = {
            let known = self.known();
            let here = known.namespaces.get(namespace);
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
            && let Some(here) = self.known().namespaces.get_mut(namespace)
        {
            here.services = Some((before, found.clone()));
        }
        found
    }

    /// Something happened in a namespace, or something that concerns all. Where nobody waits nothing is kept.
    pub(super) fn touch(&self, namespace: Option<&str>) {
        let mut known = self.known();
        if let Some(all) = &known.all {
            // Only the leader listens.
            let _ = all.send(namespace.map(str::to_owned));
        }
        known.count = known.count.wrapping_add(1);
        let count = known.count;
        let awaited = |here: &Namespace| {
            here.last.send_replace(count);
            here.last.receiver_count() > 0
        };
        match namespace {
            Some(name) => {
                if !known.namespaces.get(name).is_some_and(awaited) {
                    known.namespaces.remove(name);
                }
            }
            None => known.namespaces.retain(|_, here| awaited(here)),
        }
    }
}

/// Listens to everything that configurations are made from, as `tasks`.
pub fn follow(stores: &Stores, tasks: &mut JoinSet<()>) -> Changes {
    let changes = Changes::default();
    listen_in(&stores.groups, stores, &changes, tasks, with_foreign);
    listen_in(&stores.associations, stores, &changes, tasks, with_foreign);
    // All members of a group listen to its namespace.
    listen_in(&stores.members, stores, &changes, tasks, |_, member| {
        let own = member.metadata.namespace.clone();
        own.into_iter().chain([group_namespace(member)]).collect()
    });
    listen(&stores.pods, &changes, tasks, pod_changes());
    listen(&stores.services, &changes, tasks, |_| true);
    listen(&stores.slices, &changes, tasks, |_| true);
    listen(&stores.network_policies, &changes, tasks, |_| true);
    if let Some(namespaces) = &stores.namespaces {
        // NetworkPolicies and `allowedNamespaces` select namespaces by their labels.
        listen_in(namespaces, stores, &changes, tasks, |stores, namespace| {
            let name = namespace.metadata.name.clone().unwrap_or_default();
            let members = stores.members.within(&name);
            let of_groups = members.iter().map(|it| group_namespace(it));
            of_groups.chain([name]).collect()
        });
    }
    listen(&stores.nodes, &changes, tasks, node_changes());
    changes
}

/// Tells whether configurations may differ because of a node. Every node reports again and again that it is there, and in a
/// large cluster every member would be woken all the time.
fn node_changes() -> impl FnMut(&Touch<Node>) -> bool + Send {
    store::changed_in(|node| (place(node), probe_sources(node, &[], &|_| false)))
}

/// The same for a pod. One that starts changes its status several times, and each time all members of the namespace would look
/// at all its pods.
pub(super) fn pod_changes() -> impl FnMut(&Touch<Pod>) -> bool + Send {
    store::changed_in(|pod: &Pod| {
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
        store::hash((written, going, node, addresses))
    })
}

/// Passes on what is `news`.
fn listen<K: Kind>(
    objects: &Objects<K>,
    changes: &Changes,
    tasks: &mut JoinSet<()>,
    mut news: impl FnMut(&Touch<K>) -> bool + Send + 'static,
) {
    let changes = changes.clone();
    tasks.spawn(store::listen(objects.touched(), move |touch| match touch {
        Some(touch) if news(&touch) => changes.touch(concerned(touch.object().meta())),
        Some(_) => {}
        None => changes.touch(None),
    }));
}

/// Passes on each change to the namespaces that `concerned` returns.
fn listen_in<K: Kind>(
    objects: &Objects<K>,
    stores: &Stores,
    changes: &Changes,
    tasks: &mut JoinSet<()>,
    concerned: fn(&Stores, &K) -> BTreeSet<String>,
) {
    let (stores, changes) = (stores.clone(), changes.clone());
    tasks.spawn(store::listen(objects.touched(), move |touch| match touch {
        Some(touch) => {
            for namespace in concerned(&stores, touch.object()) {
                changes.touch(Some(&namespace));
            }
        }
        None => changes.touch(None),
    }));
}

/// Returns the namespace of an object, and the namespaces whose GroupMembers name a group in it.
fn with_foreign<K: Kind>(stores: &Stores, object: &K) -> BTreeSet<String> {
    let own = object.meta().namespace.clone().unwrap_or_default();
    let members = sharing::members_of(stores, |group| group.namespace == own).into_iter();
    let others = members.filter_map(|member| member.metadata.namespace.clone());
    others.chain([own.clone()]).collect()
}

fn group_namespace(member: &GroupMember) -> String {
    GroupKey::of_member(member).namespace.to_owned()
}

/// The namespace whose members an object concerns; none when it concerns all, as nodes and the API server do.
fn concerned(object: &ObjectMeta) -> Option<&str> {
    let (namespace, service) = API_SERVER;
    let own = object.namespace.as_deref()?;
    let names = [object.name.as_deref(), labels::get(object, SERVICE_NAME)];
    let of_api_server = own == namespace && names.contains(&Some(service));
    (!of_api_server).then_some(own)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn object(namespace: Option<&str>, name: &str) -> ObjectMeta {
        ObjectMeta {
            namespace: namespace.map(str::to_owned),
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn only_those_are_woken_whom_a_change_concerns() {
        let changes = Changes::default();
        let (mut red, mut blue) = (changes.within("red"), changes.within("blue"));
        let mut woken = |object: &ObjectMeta| {
            changes.touch(concerned(object));
            let woken = [&red, &blue].map(|one| one.has_changed().expect("a sender"));
            red.mark_unchanged();
            blue.mark_unchanged();
            woken
        };
        assert_eq!(woken(&object(Some("red"), "web-0")), [true, false]);
        assert_eq!(woken(&object(Some("default"), "web-0")), [false, false]);
        assert_eq!(woken(&object(Some("default"), "kubernetes")), [true, true]);
        assert_eq!(woken(&object(None, "node-1")), [true, true]);
    }

    #[test]
    fn a_node_wakes_members_when_it_moved_and_not_when_it_says_that_it_is_there() {
        let mut changed = node_changes();
        let mut seen = |address: &str, heard: &str| {
            let node = serde_json::from_value(serde_json::json!({
                "metadata": { "name": "node-1", "resourceVersion": heard },
                "status": {
                    "addresses": [{ "type": "InternalIP", "address": address }],
                    "conditions": [{ "type": "Ready", "status": "True", "lastHeartbeatTime": heard }],
                },
            }));
            changed(&Touch::Seen(Arc::new(node.expect("a node"))))
        };
        assert!(seen("192.0.2.1", "2030-01-01T00:00:00Z"));
        assert!(!seen("192.0.2.1", "2030-01-01T00:05:00Z"));
        assert!(seen("192.0.2.2", "2030-01-01T00:10:00Z"));
    }

    #[test]
    fn a_pod_wakes_members_when_it_has_an_address_and_not_when_its_containers_start() {
        let mut changed = pod_changes();
        let mut seen = |address: &str, phase: &str, started: bool| {
            let pod = serde_json::from_value(serde_json::json!({
                "metadata": { "namespace": "wan", "name": "web-0", "uid": "1" },
                "status": {
                    "phase": phase,
                    "podIP": address,
                    "containerStatuses": [{
                        "name": "web", "image": "", "imageID": "", "restartCount": 0, "ready": started,
                    }],
                },
            }));
            changed(&Touch::Seen(Arc::new(pod.expect("a pod"))))
        };
        assert!(seen("10.0.0.9", "Pending", false));
        assert!(!seen("10.0.0.9", "Running", true));
        assert!(seen("10.0.0.10", "Running", true));
        assert!(seen("10.0.0.10", "Succeeded", false));
    }

    #[test]
    fn services_are_looked_for_once_after_each_change_and_kept_while_somebody_waits() {
        let (changes, looks) = (Changes::default(), Cell::new(0));
        let look = || {
            changes.services("red", || {
                looks.set(looks.get() + 1);
                Vec::new()
            });
            looks.get()
        };
        let waits = changes.within("red");
        assert_eq!([look(), look()], [1, 1]);
        changes.touch(Some("blue"));
        assert_eq!(look(), 1);
        changes.touch(Some("red"));
        assert_eq!([look(), look()], [2, 2]);
        drop(waits);
        changes.touch(Some("red"));
        assert!(changes.known().namespaces.is_empty());
        assert_eq!([look(), look()], [3, 4]);
    }
}
