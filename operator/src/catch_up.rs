//! Waits for watches, which can lag for minutes without any error.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, Resource};
use operator_core::cluster::member::{SCHEDULED_PODS, has_observed, list_skipped_nodes};
use operator_core::feed::is_node_ready;
use operator_core::objects::labels::{ROLE_LABEL, ROLE_MEMBER};

use crate::cache::cluster_cache::namespaces_to_watch;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::kube_requests::by_name;
use crate::k8s::watch_store::namespaced_api;

/// Maximum time to wait until the watch of pods has caught up with a list.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the index has every scheduled pod that matches the label `selector`.
pub(crate) async fn wait_for_pods(
    context: &Context,
    namespace: Option<&str>,
    selector: &str,
) -> Result<(), Error> {
    let scope = namespace.unwrap_or("the cluster");
    let api = namespaced_api::<PartialObjectMeta<Pod>>(&context.client)(namespace);
    let listed = api
        .list(&ListParams::default().fields(SCHEDULED_PODS).labels(selector))
        .await
        .api_context(|| format!("list the pods of {scope}"))?;
    let listed: Vec<_> = listed.into_iter().map(|mut pod| std::mem::take(pod.meta_mut())).collect();
    let index = &context.cache.index;
    let caught_up = async {
        while let (false, reads) = index.track(|view| has_observed(view, &listed)) {
            index.changed(reads).await;
        }
    };
    tokio::time::timeout(TIMEOUT, caught_up).await.map_err(|_| {
        Error::Transient(format!("waiting until the operator's watch has all pods of {scope}"))
    })
}

/// Fails if a migration of `namespace` would skip the pods of a node that is ready again.
pub(crate) async fn check_skipped_nodes(context: &Context, namespace: &str) -> Result<(), Error> {
    let api = Api::<Node>::all(context.client.clone());
    for name in context.cache.index.read(|view| list_skipped_nodes(view, namespace)) {
        let listed = api.list(&by_name(&name)).await.api_context(|| format!("read node {name}"))?;
        if listed.iter().any(is_node_ready) {
            return Err(Error::Transient(format!(
                "waiting until the operator's watch shows that node {name} is ready"
            )));
        }
    }
    Ok(())
}

/// Completes once a new leader knows what its predecessor may have published. An old migration step
/// or roster in its feed would turn encryption off.
pub(crate) type CaughtUp = Shared<BoxFuture<'static, ()>>;

pub(crate) fn start(context: Context) -> CaughtUp {
    let wait = async move { wait_for_published_state(&context).await };
    wait.boxed().shared()
}

async fn wait_for_published_state(context: &Context) {
    let cache = &context.cache;
    // Listing all pods of a large cluster is slow, so do it only if the watch lacks a member.
    let pods = async {
        let members = format!("{ROLE_LABEL}={ROLE_MEMBER}");
        for scope in namespaces_to_watch(&context.arguments) {
            if let Err(error) = wait_for_pods(context, scope.as_deref(), &members).await {
                tracing::warn!(%error, "the watch of pods may lag; listing all pods again");
                return cache.pods.relist().await;
            }
        }
    };
    tokio::join!(cache.groups.relist(), cache.associations.relist(), cache.members.relist(), pods);
}
