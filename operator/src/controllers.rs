//! Controllers for GetVpnGroup, SecurityAssociation and GroupMember, which run on the leader
//! replica. Each kind has one cluster-wide controller, or one controller per watched namespace.

mod association;
mod group;
mod label_policy;
mod member;
mod network_policies;
mod protection;
mod queue;
mod shared_state;
mod triggers;

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use kube::runtime::controller::{Action, Config, applier};
use kube::runtime::reflector::{ObjectRef, Store};
use operator_core::cluster::group::POLL_INTERVAL;
use runtime::shutdown::Shutdown;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::backoff::with_jitter;
use crate::cache::shared_index::{DEBOUNCE_INTERVAL, Reader};
use crate::catch_up::CaughtUp;
use crate::cli::FeatureToggle;
use crate::context::Context;
use crate::error::Error;
use crate::k8s::kube_requests::StaticResource;
use crate::k8s::watch_store;
use crate::metrics::{ReconcileOutcomeLabels, ResourceKindLabel};
use crate::node_agents;
use crate::pki::ca_bundle;
use crate::pki::certificate_requests;
use crate::pki::serving_certificates::ServingTls;
use queue::{QueueReceiver, WorkQueue, WorkQueues};
use shared_state::ControllerState;

const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// The tasks that run while this replica is the leader.
pub struct LeaderTasks {
    controllers: JoinSet<()>,
    triggers: JoinSet<()>,
}

impl LeaderTasks {
    /// Runs `task` for as long as this replica is the leader.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.triggers.spawn(task);
    }

    /// Waits up to `grace_period` for running reconciles, then aborts all tasks. The caller must
    /// first trigger the `Shutdown` signal given to [`start_controllers`].
    ///
    /// The timeout is needed because a controller without the RBAC `list` permission never exits.
    pub async fn shut_down_gracefully(mut self, grace_period: Duration) {
        let drained = async { while self.controllers.join_next().await.is_some() {} };
        if timeout(grace_period, drained).await.is_err() {
            tracing::warn!(
                "reconciles did not finish before the shutdown timeout; the next leader will resume them"
            );
        }
        self.abort().await;
    }

    /// Aborts all tasks immediately, because another replica may already be the leader.
    pub async fn abort(mut self) {
        self.controllers.shutdown().await;
        self.triggers.shutdown().await;
    }
}

/// Starts all controllers. On `shutdown`, they finish their running reconciles and exit.
pub fn start_controllers(
    context: &Context,
    serving: &ServingTls,
    shutdown: &Shutdown,
    caught_up: CaughtUp,
) -> LeaderTasks {
    // A status from a lagging cache would undo what the last leader wrote. The timeout keeps a
    // namespace that cannot be listed from stopping all others.
    let caught_up = timeout(MAX_CATCH_UP_TIME, caught_up).map(drop).shared();
    let mut tasks = JoinSet::new();
    let mut triggers = JoinSet::new();
    let queues = Arc::new(WorkQueues::default());
    let mut state = ControllerState::new(context.clone(), queues.clone());
    state.admission = context.arguments.key_server_restrictions(serving.is_restricted);
    let state = Arc::new(state);
    triggers::start(context, &queues, &mut triggers);
    triggers.spawn(ca_bundle::run_ca_bundle_publisher(
        context.clone(),
        serving.clone(),
        state.applier.clone(),
    ));
    triggers.spawn(crate::links::poll_sites(context.clone(), serving.clone()));
    triggers.spawn(protection::protect_namespaces(context.clone()));
    triggers.spawn(label_policy::reconcile_strict_copy(context.clone()));
    triggers.spawn(network_policies::reconcile_companions(context.clone(), state.applier.clone()));
    if context.arguments.node_agents == FeatureToggle::Enabled {
        triggers.spawn(node_agents::label_nodes(context.clone()));
        triggers.spawn(node_agents::update_pods(context.clone()));
    }
    let members = queues.clone();
    triggers.spawn(certificate_requests::run_signer(context.clone(), move |namespace, name| {
        members.members.push(namespace, name)
    }));
    let cache = &context.cache;
    for store in cache.groups.stores() {
        let queue = Arc::clone(&queues.groups);
        let state = state.clone();
        let controller = run_controller(
            "GetVpnGroup",
            store.clone(),
            (queue.subscribe(), queue),
            state,
            shutdown.clone(),
            group::reconcile,
        );
        tasks.spawn(caught_up.clone().then(|()| controller));
    }
    for store in cache.associations.stores() {
        let queue = Arc::clone(&queues.associations);
        let state = state.clone();
        let controller = run_controller(
            "SecurityAssociation",
            store.clone(),
            (queue.subscribe(), queue),
            state,
            shutdown.clone(),
            association::reconcile,
        );
        tasks.spawn(caught_up.clone().then(|()| controller));
    }
    for store in cache.members.stores() {
        let queue = Arc::clone(&queues.members);
        let state = state.clone();
        let controller = run_controller(
            "GroupMember",
            store.clone(),
            (queue.subscribe(), queue),
            state,
            shutdown.clone(),
            member::reconcile,
        );
        tasks.spawn(caught_up.clone().then(|()| controller));
    }
    queues.enqueue_all(cache);
    LeaderTasks { controllers: tasks, triggers }
}

/// Runs the reconcile loop for the objects in one reflector `Store` until shutdown.
async fn run_controller<K: StaticResource, F>(
    kind: &'static str,
    store: Store<K>,
    (receiver, work_queue): (QueueReceiver<K>, Arc<WorkQueue<K>>),
    state: Arc<ControllerState>,
    mut shutdown: Shutdown,
    reconcile: fn(Arc<K>, Arc<ControllerState>, Arc<Reader>) -> F,
) where
    F: Future<Output = Result<Action, Error>> + Send + 'static,
{
    // Skip objects from other namespaces. Each watched namespace has its own controller and store.
    let known = store.clone();
    let queue = receiver
        .take_until(async move { shutdown.wait().await })
        .filter(move |reference| std::future::ready(known.get(reference).is_some()))
        .map(Ok::<_, std::convert::Infallible>);
    let config = Config::default()
        .debounce(DEBOUNCE_INTERVAL)
        .concurrency(state.context.arguments.max_concurrent_reconciles);
    let reconciler = move |object: Arc<K>, state: Arc<ControllerState>| {
        let work_queue = Arc::clone(&work_queue);
        Box::pin(async move {
            let started = runtime::clock::now();
            let meta = object.meta();
            let namespace = meta.namespace.clone().unwrap_or_default();
            // Skip the reconcile until the namespace's watch cache has synced, because missing
            // objects would look deleted. Do not skip a terminating object, whose finalizer must
            // run.
            let known = state.context.cache.is_namespace_synced(&namespace);
            let result = if known || meta.deletion_timestamp.is_some() {
                let index = &state.context.cache.index;
                let reader = Arc::new(Reader::new(index));
                let result = reconcile(object.clone(), state.clone(), reader.clone()).await;
                work_queue.follow(ObjectRef::from_obj(&*object), reader.take_reads());
                state.queues.wake();
                result
            } else {
                Err(Error::Forbidden(namespace.clone()))
            };
            let metrics = &state.context.metrics;
            metrics
                .reconcile_seconds
                .get_or_create(&ResourceKindLabel { kind })
                .observe(runtime::clock::now().duration_since(started).as_secs_f64());
            let outcome = match &result {
                Ok(_) => {
                    state.backoff.reset(&backoff_key(kind, &*object));
                    "Success"
                }
                Err(error) => error.metric_label(),
            };
            metrics.reconciles.get_or_create(&ReconcileOutcomeLabels { kind, outcome }).inc();
            runtime::traces::record_span("reconcile", started, |span| {
                span.set_attribute("getvpn.kind", kind);
                span.set_attribute("k8s.namespace.name", namespace);
                span.set_attribute("getvpn.name", meta.name.clone().unwrap_or_default());
                span.set_attribute("getvpn.outcome", outcome);
                if let Err(error) = &result {
                    span.set_error(runtime::format_error_chain(error));
                }
            });
            result
        })
    };
    let on_error = move |object: Arc<K>, error: &Error, state: Arc<ControllerState>| {
        let delay =
            requeue_delay(error, state.backoff.record_failure(&backoff_key(kind, &*object)));
        let meta = object.meta();
        tracing::warn!(
            kind,
            namespace = meta.namespace,
            name = meta.name,
            error = runtime::format_error_chain(error),
            again_in_seconds = delay.as_secs_f64(),
            "reconciling an object failed"
        );
        Action::requeue(delay)
    };
    applier(reconciler, on_error, state, store, queue, config)
        // Discard the results: `on_error` has already logged failures, and deleted objects need no
        // action.
        .for_each(|_| async {})
        .await;
}

/// Returns the requeue delay after a failed reconcile.
///
/// A `Stalled` error needs manual intervention. The group's key servers keep running meanwhile, so
/// the group's status still needs regular updates. For this error, the delay is capped at the
/// normal polling interval.
fn requeue_delay(error: &Error, backoff: Duration) -> Duration {
    match error {
        Error::Stalled(_) => backoff.min(with_jitter(POLL_INTERVAL)),
        _ => backoff,
    }
}

/// Returns the key for an object's retry backoff: a hash of its kind, namespace and name.
fn backoff_key(kind: &str, object: &impl StaticResource) -> u64 {
    watch_store::hash((kind, &object.meta().namespace, &object.meta().name))
}

#[cfg(test)]
mod tests {
    mod scaling;

    use super::*;

    #[test]
    fn stalled_group_is_requeued_at_normal_interval() {
        let long = Duration::from_secs(120);
        let stalled = Error::Stalled("a volume cannot grow".to_owned());
        assert!(requeue_delay(&stalled, long) <= POLL_INTERVAL * 11 / 10);
        assert_eq!(requeue_delay(&stalled, Duration::ZERO), Duration::ZERO);
        let retried = Error::Transient("a key server does not answer".to_owned());
        assert_eq!(requeue_delay(&retried, long), long);
    }

    #[tokio::test(start_paused = true)]
    async fn finish_aborts_hung_tasks() {
        let mut controllers = JoinSet::new();
        controllers.spawn(std::future::pending::<()>());
        let leader_tasks = LeaderTasks { controllers, triggers: JoinSet::new() };
        timeout(
            Duration::from_secs(30),
            leader_tasks.shut_down_gracefully(Duration::from_secs(10)),
        )
        .await
        .expect("finish returns");
    }
}
