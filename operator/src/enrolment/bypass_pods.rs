//! Watches the pods selected by `bypassPods`, which members exchange plaintext traffic with.
//!
//! The main pod watch covers only pods that belong to a group, so each namespace and label selector
//! used by a GroupMember gets its own watch.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::watcher;
use kube::{Client, ResourceExt};
use operator_core::bypass_pods::{Labels, Question, questions};
use operator_core::group_member::pods::{addresses, has_ended};
use runtime::lock;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;

use super::changes::{Changes, TOGETHER, pod_changes};
use crate::context::Context;
use crate::sharing;
use crate::watch_store::{self, Objects};

/// The pod watches for all `bypassPods` selectors. Clones share the same watches.
#[derive(Clone, Default)]
pub struct BypassPods(Arc<Mutex<HashMap<Question, Watch>>>);

struct Watch {
    pods: Objects<Pod>,
    /// Namespaces whose GroupMembers use this selector.
    askers: Arc<Mutex<BTreeSet<String>>>,
    /// The watch tasks, which are aborted when this value is dropped.
    _tasks: JoinSet<()>,
}

impl BypassPods {
    /// Spawns a task on `tasks` that maintains a watch for each `bypassPods` selector.
    pub fn follow(context: &Context, changes: &Changes, tasks: &mut JoinSet<()>) -> Self {
        let found = Self::default();
        tasks.spawn(keep(context.clone(), changes.clone(), found.clone()));
        found
    }

    /// Returns the pod addresses for each entry of a GroupMember's `bypassPods`, in order, or
    /// `None` until all watches have synced. `node_addresses` returns the additional addresses of a
    /// host-network pod's node.
    pub(super) fn ends(
        &self,
        context: &Context,
        member: &GroupMember,
        of_node: &dyn Fn(&str) -> Vec<IpAddr>,
    ) -> Option<Vec<Vec<IpAddr>>> {
        let namespaces = namespaces(context)?;
        let watches = lock(&self.0);
        let own = member.namespace().unwrap_or_default();
        let flows = member.spec.bypass_pods.iter();
        let ends = flows.map(|flow| {
            let mut found = Vec::new();
            for question in questions(flow, &own, borrowed(&namespaces)) {
                let pods = &watches.get(&question)?.pods;
                if !pods.answered() {
                    return None;
                }
                for pod in pods.all().iter().filter(|pod| !has_ended(pod)) {
                    found.extend(addresses(pod));
                    let on_host = pod.spec.iter().filter(|it| it.host_network == Some(true));
                    found.extend(
                        on_host
                            .filter_map(|it| it.node_name.as_deref())
                            .flat_map(of_node),
                    );
                }
            }
            Some(found)
        });
        ends.collect()
    }

    /// Starts and stops watches so that there is exactly one for each query in `desired`.
    fn ask(
        &self,
        wanted: BTreeMap<Question, BTreeSet<String>>,
        client: &Client,
        changes: &Changes,
    ) {
        let mut watches = lock(&self.0);
        watches.retain(|question, _| wanted.contains_key(question));
        for (question, namespaces) in wanted {
            match watches.get(&question) {
                Some(watch) => *lock(&watch.askers) = namespaces,
                None => {
                    let watch = Watch::start(&question, namespaces, client, changes);
                    watches.insert(question, watch);
                }
            }
        }
    }
}

impl Watch {
    fn start(
        question: &Question,
        askers: BTreeSet<String>,
        client: &Client,
        changes: &Changes,
    ) -> Self {
        let mut tasks = JoinSet::new();
        let config = watcher::Config::default().labels(&question.selector);
        let scope = [Some(question.namespace.clone())];
        let pods: Objects<Pod> = watch_store::watch(client, &scope, &config, &mut tasks);
        let askers = Arc::new(Mutex::new(askers));
        tasks.spawn(tell(pods.clone(), Arc::clone(&askers), changes.clone()));
        Self {
            pods,
            askers,
            _tasks: tasks,
        }
    }
}

/// Wakes the members in the `subscribers` namespaces after the initial pod list and after each
/// relevant pod change.
async fn tell(pods: Objects<Pod>, askers: Arc<Mutex<BTreeSet<String>>>, changes: Changes) {
    let (mut touched, mut changed) = (pods.touched(), pod_changes());
    pods.ready().await;
    loop {
        for namespace in lock(&askers).iter() {
            changes.touch(Some(namespace));
        }
        watch_store::news(&mut touched, &mut changed).await;
    }
}

async fn keep(context: Context, changes: Changes, found: BypassPods) {
    let stores = &context.stores;
    let mut members = stores.members.touched();
    let mut others = stores.namespaces.as_ref().map(Objects::touched);
    stores.members.ready().await;
    if let Some(namespaces) = &stores.namespaces {
        namespaces.ready().await;
    }
    loop {
        found.ask(wanted(&context), &context.client, &changes);
        let others = async {
            match &mut others {
                Some(others) => next(others).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = next(&mut members) => {}
            () = others => {}
        }
        tokio::time::sleep(TOGETHER).await;
    }
}

/// Waits for the next event and drains any further events. A lagged receiver counts as an event.
async fn next<T: Clone>(news: &mut Receiver<T>) {
    if matches!(news.recv().await, Err(RecvError::Closed)) {
        // The channel closes only when the process is shutting down.
        std::future::pending::<()>().await;
    }
    while news.try_recv().is_ok() {}
}

/// Returns all pod queries, each with the namespaces of the GroupMembers that need it.
fn wanted(context: &Context) -> BTreeMap<Question, BTreeSet<String>> {
    let mut wanted: BTreeMap<Question, BTreeSet<String>> = BTreeMap::new();
    let members = context.stores.members.all();
    let asking = members
        .iter()
        .filter(|member| !member.spec.bypass_pods.is_empty());
    let mut known = None;
    for member in asking {
        let namespaces = known.get_or_insert_with(|| namespaces(context).unwrap_or_default());
        let own = member.namespace().unwrap_or_default();
        for flow in &member.spec.bypass_pods {
            for question in questions(flow, &own, borrowed(namespaces)) {
                wanted.entry(question).or_default().insert(own.clone());
            }
        }
    }
    wanted
}

/// Returns the namespaces whose pods the operator may read, with their labels, or `None` before the
/// initial list. If the operator is limited to specific namespaces, only their names are known.
fn namespaces(context: &Context) -> Option<Vec<(String, Labels)>> {
    let Some(namespaces) = &context.stores.namespaces else {
        let names = context.arguments.watch_namespaces.iter();
        let labels = |name| sharing::namespace_labels(&context.stores, name);
        return Some(names.map(|name| (name.clone(), labels(name))).collect());
    };
    let all = namespaces.all().into_iter();
    let named = all.map(|namespace| (namespace.name_any(), namespace.labels().clone()));
    namespaces.answered().then(|| named.collect())
}

fn borrowed(namespaces: &[(String, Labels)]) -> impl Iterator<Item = (&str, &Labels)> {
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

    use super::super::changes::Scope;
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
    async fn answer(uri: Uri, told: Arc<Semaphore>) -> Json<Value> {
        let query = uri.query().unwrap_or_default();
        if query.contains("watch=true") {
            std::future::pending::<()>().await;
        }
        let items = if uri.path().ends_with("/groupmembers") {
            json!([serde_json::from_str::<Value>(MEMBER).expect("JSON")])
        } else if query.contains("ingress") {
            let _told = told.acquire().await;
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
    async fn nobody_is_told_that_there_are_no_pods_before_they_were_listed() {
        let told = Arc::new(Semaphore::new(0));
        let of_server = Arc::clone(&told);
        let router: Router = Router::new().fallback(move |uri| answer(uri, of_server));
        let client = Client::new(router, "default");
        let line = "operator --webhook disabled --watch-namespace shop";
        let arguments = Arguments::parse_from(line.split(' '));
        let (metrics, _) = Metrics::new(|_| {});
        let mut tasks = JoinSet::new();
        let context = Context::start(client, arguments, Health::new(), metrics, &mut tasks);
        let changes = Changes::default();
        let found = BypassPods::follow(&context, &changes, &mut tasks);
        context.stores.members.ready().await;
        let member = context.stores.members.get("shop", "web").expect("listed");
        assert_eq!(found.ends(&context, &member, &|_| Vec::new()), None);
        let mut news = changes.listeners();
        news.add(Scope::Settings("shop".to_owned()));
        told.add_permits(1);
        news.next().await;
        let address = "10.0.0.9".parse().expect("an address");
        assert_eq!(
            found.ends(&context, &member, &|_| Vec::new()),
            Some(vec![vec![address]])
        );
    }
}
