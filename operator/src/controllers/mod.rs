//! Controllers for GetVpnGroup, SecurityAssociation and GroupMember. The leader runs one controller
//! per kind and watch scope.

mod association;
mod group;
mod member;
mod protection;
mod queue;
#[cfg(test)]
mod scaling_tests;
mod shared_state;
mod triggers;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::runtime::controller::{Action, Config, applier};
use kube::runtime::reflector::Store;
use runtime::shutdown::Shutdown;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::backoff::about;
use crate::cli::Switch;
use crate::context::Context;
use crate::error::Error;
use crate::kube_requests::Kind;
use crate::metrics::{KindLabel, OutcomeLabel};
use crate::serving::Serving;
use crate::watch_store;
use crate::{ca_bundle, certificate_requests, node_agents};
use queue::Queues;
use shared_state::Worker;

/// Window in which a burst of events for one object, such as pod updates, is merged into a single
/// reconcile.
const DEBOUNCE: Duration = Duration::from_millis(100);

/// The tasks that run while this replica is the leader.
pub struct Acting {
    controllers: JoinSet<()>,
    triggers: JoinSet<()>,
}

impl Acting {
    /// Runs `task` for as long as this replica is the leader.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.triggers.spawn(task);
    }

    /// Waits up to `grace_period` for running reconciles, then aborts all tasks. Call this after
    /// triggering the shutdown that was passed to [`start`].
    ///
    /// The limit is needed because a controller waits forever for a namespace that the operator may
    /// not list.
    pub async fn finish(mut self, patience: Duration) {
        let ended = async { while self.controllers.join_next().await.is_some() {} };
        if timeout(patience, ended).await.is_err() {
            tracing::warn!(
                "reconciles did not finish before the shutdown timeout; the next leader will resume them"
            );
        }
        self.stop().await;
    }

    /// Aborts all tasks immediately, because another replica may already be the leader.
    pub async fn stop(mut self) {
        self.controllers.shutdown().await;
        self.triggers.shutdown().await;
    }
}

/// Starts all controllers. On `shutdown`, they finish their running reconciles and exit.
pub fn start(context: &Context, serving: &Serving, shutdown: &Shutdown) -> Acting {
    let (mut tasks, mut triggers) = (JoinSet::new(), JoinSet::new());
    let queues = Arc::new(Queues::default());
    let mut worker = Worker::new(context.clone(), queues.clone());
    worker.admission = context.arguments.admission(serving.is_restricted);
    let worker = Arc::new(worker);
    triggers::start(context, &queues, &mut triggers);
    triggers.spawn(ca_bundle::keep(
        context.clone(),
        serving.clone(),
        worker.applier.clone(),
    ));
    triggers.spawn(protection::protect_namespaces(context.clone()));
    triggers.spawn(protection::keep_transport_policies(
        context.clone(),
        worker.applier.clone(),
    ));
    if context.arguments.node_agents == Switch::Enabled {
        triggers.spawn(node_agents::keep_labels(context.clone()));
        let queues = queues.clone();
        triggers.spawn(node_agents::running_pods::notice(
            context.clone(),
            move |namespace, name| queues.members.push(namespace, name),
        ));
    }
    let members = queues.clone();
    triggers.spawn(certificate_requests::answer_all(
        context.clone(),
        move |namespace, name| members.members.push(namespace, name),
    ));
    let stores = &context.stores;
    for store in stores.groups.stores() {
        let receive = queues.groups.receive();
        let worker = worker.clone();
        tasks.spawn(control(
            "GetVpnGroup",
            store.clone(),
            receive,
            worker,
            shutdown.clone(),
            group::reconcile,
        ));
    }
    for store in stores.associations.stores() {
        let receive = queues.associations.receive();
        let worker = worker.clone();
        tasks.spawn(control(
            "SecurityAssociation",
            store.clone(),
            receive,
            worker,
            shutdown.clone(),
            association::reconcile,
        ));
    }
    for store in stores.members.stores() {
        let receive = queues.members.receive();
        let worker = worker.clone();
        tasks.spawn(control(
            "GroupMember",
            store.clone(),
            receive,
            worker,
            shutdown.clone(),
            member::reconcile,
        ));
    }
    queues.everything(stores);
    Acting {
        controllers: tasks,
        triggers,
    }
}

/// Reconciles the queued objects of one store until shutdown.
async fn control<K: Kind, F>(
    kind: &'static str,
    store: Store<K>,
    receive: queue::Receive<K>,
    worker: Arc<Worker>,
    mut shutdown: Shutdown,
    reconcile: fn(Arc<K>, Arc<Worker>) -> F,
) where
    F: Future<Output = Result<Action, Error>> + Send + 'static,
{
    // Skip objects that are not in this store. They belong to the controller of another watch
    // scope.
    let known = store.clone();
    let queue = receive
        .take_until(async move { shutdown.wait().await })
        .filter(move |reference| std::future::ready(known.get(reference).is_some()))
        .map(Ok::<_, std::convert::Infallible>);
    let config = Config::default()
        .debounce(DEBOUNCE)
        .concurrency(worker.context.arguments.max_concurrent_reconciles);
    let work = move |object: Arc<K>, worker: Arc<Worker>| {
        Box::pin(async move {
            let begun = runtime::clock::now();
            let meta = object.meta();
            let namespace = meta.namespace.clone().unwrap_or_default();
            // If the namespace cannot be listed, its objects must not be mistaken for deleted, so
            // skip the reconcile. An object that is being deleted is still finalized.
            let known = worker.context.stores.knows(&namespace);
            let result = if known || meta.deletion_timestamp.is_some() {
                reconcile(object.clone(), worker.clone()).await
            } else {
                Err(Error::Forbidden(namespace.clone()))
            };
            let metrics = &worker.context.metrics;
            metrics
                .reconcile_seconds
                .get_or_create(&KindLabel { kind })
                .observe(runtime::clock::now().duration_since(begun).as_secs_f64());
            let outcome = match &result {
                Ok(_) => {
                    worker.back_off.succeeded(&key(kind, &*object));
                    "Success"
                }
                Err(error) => error.reason(),
            };
            metrics
                .reconciles
                .get_or_create(&OutcomeLabel { kind, outcome })
                .inc();
            runtime::traces::record("reconcile", begun, |span| {
                span.set("getvpn.kind", kind);
                span.set("k8s.namespace.name", namespace);
                span.set("getvpn.name", meta.name.clone().unwrap_or_default());
                span.set("getvpn.outcome", outcome);
                if let Err(error) = &result {
                    span.fail(runtime::causes(error));
                }
            });
            result
        })
    };
    let on_error = move |object: Arc<K>, error: &Error, worker: Arc<Worker>| {
        let pause = pause(error, worker.back_off.failed(&key(kind, &*object)));
        let meta = object.meta();
        tracing::warn!(
            kind,
            namespace = meta.namespace,
            name = meta.name,
            error = runtime::causes(error),
            again_in_seconds = pause.as_secs_f64(),
            "reconciling an object failed"
        );
        Action::requeue(pause)
    };
    applier(work, on_error, worker, store, queue, config)
        // Discard the results: `on_error` has already logged failures, and deleted objects need no
        // action.
        .for_each(|_| async {})
        .await;
}

/// Returns the requeue delay after `error`. For a stalled group, `backoff` is capped at the normal
/// polling interval, because its key servers and members keep running.
fn pause(error: &Error, back_off: Duration) -> Duration {
    match error {
        Error::Stalled(_) => back_off.min(about(group::PERIOD)),
        _ => back_off,
    }
}

/// Hashes an object's kind, namespace and name into its backoff key.
fn key(kind: &str, object: &impl Kind) -> u64 {
    watch_store::hash((kind, &object.meta().namespace, &object.meta().name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_group_is_looked_at_as_often_as_others() {
        let long = Duration::from_secs(120);
        let stalled = Error::Stalled("a volume cannot grow".to_owned());
        assert!(pause(&stalled, long) <= group::PERIOD * 11 / 10);
        assert_eq!(pause(&stalled, Duration::ZERO), Duration::ZERO);
        let retried = Error::Retried("a key server does not answer".to_owned());
        assert_eq!(pause(&retried, long), long);
    }

    #[tokio::test]
    async fn work_that_never_ends_is_dropped_at_the_end() {
        let mut controllers = JoinSet::new();
        controllers.spawn(std::future::pending::<()>());
        let acting = Acting {
            controllers,
            triggers: JoinSet::new(),
        };
        timeout(Duration::from_secs(30), acting.finish(Duration::ZERO))
            .await
            .expect("finish returns");
    }
}
