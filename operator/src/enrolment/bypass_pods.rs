//! Watches the pods that `bypassPods` exempts from encryption.
//!
//! The operator's main pod watch covers only pods that belong to a group. This module therefore
//! starts one extra watch per namespace and label selector.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher;
use kube::{Client, ResourceExt};
use operator_core::pods::bypass_pods::{Labels, PodQuery, build_pod_queries};
use operator_core::resources::group_member::pods::{is_finished, pod_ip_addresses};
use runtime::lock;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use super::change_notifier::{ChangeNotifier, DEBOUNCE_INTERVAL, pod_change_filter};
use crate::cache::sharing;
use crate::context::Context;
use crate::k8s::watch_store::{self, WatchStore};

/// The pod watches for all `bypassPods` selectors. Clones share the same watches.
#[derive(Clone, Default)]
pub struct BypassPodWatches(Arc<Mutex<HashMap<PodQuery, SelectorWatch>>>);

struct SelectorWatch {
    pods: WatchStore<Pod>,
    /// Namespaces whose GroupMembers use this selector.
    subscribers: Arc<Mutex<BTreeSet<String>>>,
    /// The watch tasks, which are aborted when this value is dropped.
    _tasks: JoinSet<()>,
}

impl BypassPodWatches {
    /// Spawns a task on `tasks` that maintains a watch for each `bypassPods` selector.
    pub fn start(context: &Context, changes: &ChangeNotifier, tasks: &mut JoinSet<()>) -> Self {
        let bypass_pods = Self::default();
        tasks.spawn(run_watch_sync_loop(
            context.clone(),
            changes.clone(),
            bypass_pods.clone(),
        ));
        bypass_pods
    }

    /// Returns the IP addresses of the pods that a GroupMember exempts from encryption. There is
    /// one list per `bypassPods` entry, in order. Returns `None` until all pod watches have synced.
    ///
    /// For a host-network pod, the list includes the node's addresses, as returned by
    /// `node_addresses`.
    pub(super) fn resolve_pod_addresses(
        &self,
        context: &Context,
        member: &GroupMember,
        node_addresses: &dyn Fn(&str) -> Vec<IpAddr>,
    ) -> Option<Vec<Vec<IpAddr>>> {
        let namespaces = list_watched_namespaces(context)?;
        let watches = lock(&self.0);
        let member_namespace = member.namespace().unwrap_or_default();
        let flows = member.spec.bypass_pods.iter();
        let per_flow = flows.map(|flow| {
            let mut peer_ips = Vec::new();
            for query in
                build_pod_queries(flow, &member_namespace, iter_namespace_labels(&namespaces))
            {
                let pods = &watches.get(&query)?.pods;
                if !pods.has_synced() {
                    return None;
                }
                for pod in pods.all().iter().filter(|pod| !is_finished(pod)) {
                    peer_ips.extend(pod_ip_addresses(pod));
                    let on_host = pod.spec.iter().filter(|it| it.host_network == Some(true));
                    peer_ips.extend(
                        on_host
                            .filter_map(|it| it.node_name.as_deref())
                            .flat_map(node_addresses),
                    );
                }
            }
            Some(peer_ips)
        });
        per_flow.collect()
    }

    /// Starts and stops watches so that there is exactly one for each query in `desired`.
    fn reconcile_pod_watches(
        &self,
        desired: BTreeMap<PodQuery, BTreeSet<String>>,
        client: &Client,
        changes: &ChangeNotifier,
    ) {
        let mut watches = lock(&self.0);
        watches.retain(|query, _| desired.contains_key(query));
        for (query, namespaces) in desired {
            match watches.get(&query) {
                Some(watch) => *lock(&watch.subscribers) = namespaces,
                None => {
                    let watch = SelectorWatch::start(&query, namespaces, client, changes);
                    watches.insert(query, watch);
                }
            }
        }
    }
}

impl SelectorWatch {
    fn start(
        query: &PodQuery,
        subscribers: BTreeSet<String>,
        client: &Client,
        changes: &ChangeNotifier,
    ) -> Self {
        let mut tasks = JoinSet::new();
        let config = watcher::Config::default().labels(&query.selector);
        let scope = [Some(query.namespace.clone())];
        let pods: WatchStore<Pod> = watch_store::watch(client, &scope, &config, &mut tasks);
        let subscribers = Arc::new(Mutex::new(subscribers));
        tasks.spawn(notify_on_pod_changes(
            pods.clone(),
            Arc::clone(&subscribers),
            changes.clone(),
        ));
        Self {
            pods,
            subscribers,
            _tasks: tasks,
        }
    }
}

/// Notifies the members in the `subscribers` namespaces that their configuration may have changed.
/// Does so after the pod watch has synced, and then whenever a pod changes.
async fn notify_on_pod_changes(
    pods: WatchStore<Pod>,
    subscribers: Arc<Mutex<BTreeSet<String>>>,
    changes: ChangeNotifier,
) {
    let (mut events, mut changed) = (pods.subscribe(), pod_change_filter());
    pods.wait_until_synced().await;
    loop {
        for namespace in lock(&subscribers).iter() {
            changes.notify_settings_changed(Some(namespace));
        }
        watch_store::wait_for_change(&mut events, &mut changed).await;
    }
}

async fn run_watch_sync_loop(
    context: Context,
    changes: ChangeNotifier,
    bypass_pods: BypassPodWatches,
) {
    let cache = &context.cache;
    let mut members = cache.members.subscribe();
    let mut namespace_events = cache.namespaces.as_ref().map(WatchStore::subscribe);
    cache.members.wait_until_synced().await;
    if let Some(namespaces) = &cache.namespaces {
        namespaces.wait_until_synced().await;
    }
    loop {
        bypass_pods.reconcile_pod_watches(
            collect_bypass_pod_queries(&context),
            &context.client,
            &changes,
        );
        let namespace_events = async {
            match &mut namespace_events {
                Some(namespace_events) => wait_for_event(namespace_events).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = wait_for_event(&mut members) => {}
            () = namespace_events => {}
        }
        tokio::time::sleep(DEBOUNCE_INTERVAL).await;
    }
}

/// Waits for an event, then drains the channel. Also returns if the receiver has lagged.
async fn wait_for_event<T: Clone>(receiver: &mut Receiver<T>) {
    if matches!(receiver.recv().await, Err(RecvError::Closed)) {
        // Wait forever. The channel closes only when the process is shutting down.
        std::future::pending::<()>().await;
    }
    while receiver.try_recv().is_ok() {}
}

/// Collects the pod selectors from all `bypassPods` entries. Maps each selector to the namespaces
/// that use it.
fn collect_bypass_pod_queries(context: &Context) -> BTreeMap<PodQuery, BTreeSet<String>> {
    let mut desired: BTreeMap<PodQuery, BTreeSet<String>> = BTreeMap::new();
    let members = context.cache.members.all();
    let with_bypass = members
        .iter()
        .filter(|member| !member.spec.bypass_pods.is_empty());
    let mut cached_namespaces = None;
    for member in with_bypass {
        let namespaces = cached_namespaces
            .get_or_insert_with(|| list_watched_namespaces(context).unwrap_or_default());
        let member_namespace = member.namespace().unwrap_or_default();
        for flow in &member.spec.bypass_pods {
            for query in
                build_pod_queries(flow, &member_namespace, iter_namespace_labels(namespaces))
            {
                desired
                    .entry(query)
                    .or_default()
                    .insert(member_namespace.clone());
            }
        }
    }
    desired
}

/// Returns the name and labels of each watched namespace, or `None` until the cache has synced.
///
/// If `watchNamespaces` is set, the operator knows only the names.
fn list_watched_namespaces(context: &Context) -> Option<Vec<(String, Labels)>> {
    let Some(namespaces) = &context.cache.namespaces else {
        let names = context.arguments.watch_namespaces.iter();
        let labels = |name| sharing::namespace_labels(&context.cache, name);
        return Some(names.map(|name| (name.clone(), labels(name))).collect());
    };
    let all = namespaces.all().into_iter();
    let named = all.map(|namespace| (namespace.name_any(), namespace.labels().clone()));
    namespaces.has_synced().then(|| named.collect())
}

fn iter_namespace_labels(namespaces: &[(String, Labels)]) -> impl Iterator<Item = (&str, &Labels)> {
    let all = namespaces.iter();
    all.map(|(name, labels)| (name.as_str(), labels))
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router};
    use clap::Parser;
    use http::Uri;
    use runtime::health::Health;
    use serde_json::{Value, json};
    use tokio::sync::Semaphore;

    use super::super::change_notifier::ChangeScope;
    use super::*;
    use crate::cli::Arguments;
    use crate::metrics::Metrics;

    const MEMBER: &str = r#"{
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"groupRef": {"name": "wan"}, "bypassPods": [
            {"name": "in", "podSelector": {"matchLabels": {"app": "ingress"}}}
        ]}
    }"#;

    /// Simulates an API server with one GroupMember and the pod that it selects. The pod list
    /// blocks until `list_gate` has a permit.
    async fn handle_request(uri: Uri, list_gate: Arc<Semaphore>) -> Json<Value> {
        let query = uri.query().unwrap_or_default();
        if query.contains("watch=true") {
            std::future::pending::<()>().await;
        }
        let items = if uri.path().ends_with("/groupmembers") {
            json!([serde_json::from_str::<Value>(MEMBER).expect("JSON")])
        } else if query.contains("ingress") {
            let _permit = list_gate.acquire().await;
            json!([{
                "metadata": {"name": "ingress", "namespace": "shop"},
                "status": {"podIP": "10.0.0.9"},
            }])
        } else {
            json!([])
        };
        Json(json!({
            "apiVersion": "v1",
            "kind": "List",
            "metadata": {"resourceVersion": "1"},
            "items": items,
        }))
    }

    #[tokio::test]
    async fn peer_addresses_are_unknown_until_pods_are_listed() {
        let list_gate = Arc::new(Semaphore::new(0));
        let server_gate = Arc::clone(&list_gate);
        let router: Router = Router::new().fallback(move |uri| handle_request(uri, server_gate));
        let client = Client::new(router, "default");
        let line = "operator --webhook disabled --watch-namespace shop";
        let arguments = Arguments::parse_from(line.split(' '));
        let (metrics, _) = Metrics::new(|_| {});
        let mut tasks = JoinSet::new();
        let context = Context::start(client, arguments, Health::new(), metrics, &mut tasks);
        let changes = ChangeNotifier::default();
        let bypass_pods = BypassPodWatches::start(&context, &changes, &mut tasks);
        context.cache.members.wait_until_synced().await;
        let member = context.cache.members.get("shop", "web").expect("listed");
        assert_eq!(
            bypass_pods.resolve_pod_addresses(&context, &member, &|_| Vec::new()),
            None
        );
        let mut receiver = changes.new_subscription();
        receiver.subscribe(ChangeScope::Settings("shop".to_owned()));
        list_gate.add_permits(1);
        receiver.changed().await;
        let address = "10.0.0.9".parse().expect("an address");
        assert_eq!(
            bypass_pods.resolve_pod_addresses(&context, &member, &|_| Vec::new()),
            Some(vec![vec![address]])
        );
    }
}
