//! Connects to the cluster, starts all components of the operator, and shuts them down in order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::header::{HeaderValue, USER_AGENT};
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use operator_core::cluster::node_agents::count_nodes_without_agent;
use runtime::api_timeout::TimeoutLayer;
use runtime::health::Health;
use runtime::https::{self, DEFAULT_IDLE_TIMEOUT, EndpointLimits};
use runtime::shutdown::Shutdown;
use tokio::net::TcpListener;
use tokio::task::{JoinError, JoinSet};

use crate::cli::{Arguments, Command, FeatureToggle};
use crate::context::Context;
use crate::controllers;
use crate::feed::FeedHandle;
use crate::install_check;
use crate::k8s::crd_discovery;
use crate::lease::KubernetesLease;
use crate::metrics::Metrics;
use crate::pki::serving_certificates::{self, ServingTls};
use crate::{enrolment, uninstall_check, webhook};

/// Connection limits of the webhook.
///
/// The API server closes idle connections after 90 s (client-go, `SetTransportDefaults`). The
/// webhook's idle timeout must be longer. If the webhook closed first, an admission request could
/// fail, and the API server would not retry it.
const WEBHOOK_CONNECTION_LIMITS: EndpointLimits = EndpointLimits {
    name: "webhook",
    max_connections: 256,
    idle_timeout: Duration::from_secs(120),
    max_connection_age: Duration::from_secs(300),
};
/// Connection limits of the enrolment endpoint, where members long-poll for configuration changes.
const ENROLMENT_CONNECTION_LIMITS: EndpointLimits = EndpointLimits {
    name: "enrolment",
    max_connections: 4096,
    idle_timeout: DEFAULT_IDLE_TIMEOUT,
    max_connection_age: Duration::from_secs(330),
};

/// How long shutdown waits for in-flight reconciles to finish.
const RECONCILE_GRACE_PERIOD: Duration = Duration::from_secs(4);
/// Timeout for giving up leadership at shutdown. It covers `RECONCILE_GRACE_PERIOD` plus up to 5 s
/// to release the Lease.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the operator until it receives a shutdown signal. Fails if startup fails or a background
/// task exits.
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    if let Some(command) = arguments.command {
        let client = create_client(&arguments).await?;
        return match command {
            Command::Check => install_check::run(&client, &arguments).await,
            Command::CheckUninstall => uninstall_check::run(&client, &arguments).await,
        };
    }
    let (trigger, shutdown) =
        Shutdown::with_signal_handlers().context("cannot install signal handlers")?;
    let health = Health::new();
    health.block_readiness("watches", "waiting for the initial list of all watched resources");
    let client = create_client(&arguments).await?;
    tracing::info!(
        version = runtime::version::number(),
        namespace = arguments.namespace,
        watches = ?arguments.watch_namespaces,
        "operator starts"
    );
    let listener = bind("--metrics-listen", arguments.metrics_listen).await?;
    // Collect the background watch tasks. They should never return, so the process exits if one
    // does.
    let mut tasks = JoinSet::new();
    let mut servers = JoinSet::new();
    let (metrics, registry) = Metrics::new(|_| {});
    let context = Context::start(client, arguments, health.clone(), metrics, &mut tasks);
    tasks.spawn(update_gauges(context.clone()));
    servers.spawn(runtime::observability::serve(
        listener,
        health.clone(),
        registry,
        shutdown.clone(),
    ));
    let cache = context.cache.clone();
    spawn_readiness_task(&mut tasks, &health, "watches", async move {
        cache.wait_until_synced().await;
    });
    health.block_readiness(
        "definitions",
        "waiting for the API server's admission plugins to discover the GroupMember CRD (up to 30 s)",
    );
    let client = context.client.clone();
    let namespace = context.arguments.namespace.clone();
    spawn_readiness_task(&mut tasks, &health, "definitions", async move {
        crd_discovery::wait_until_discovered(&client, &namespace).await;
    });
    health.block_readiness(
        "endpoints",
        "the webhook and the enrolment endpoint are not listening yet",
    );
    let serving = tokio::select! {
        serving = serving_certificates::start(&context.client, &context.arguments, &mut tasks) => serving,
        () = async { shutdown.clone().wait().await } => return Ok(()),
    };
    // Members also reach replicas that are not ready, so none may answer from an incomplete cache.
    tokio::select! {
        () = context.cache.wait_until_synced() => {}
        Some(result) = tasks.join_next() => return Err(unexpected_exit_error("a watch", result)),
        () = async { shutdown.clone().wait().await } => return Ok(()),
    }
    let feeds = start_endpoints(&context, &serving, &shutdown, &mut servers).await?;
    health.unblock_readiness("endpoints");
    let mut leader_task =
        tokio::spawn(run_leader_election(context.clone(), serving, feeds, shutdown.clone()));
    let mut shutdown_signal = shutdown.clone();
    let result = tokio::select! {
        // Check for shutdown first, so that tasks that exit because of it are not reported as
        // failures.
        biased;
        () = shutdown_signal.wait() => Ok(()),
        result = &mut leader_task => result.unwrap_or_else(|error| Err(error.into())),
        Some(result) = tasks.join_next() => Err(unexpected_exit_error("a watch", result)),
        Some(result) = servers.join_next() => Err(unexpected_exit_error("an endpoint", result)),
    };
    trigger.request_shutdown();
    if !leader_task.is_finished()
        && tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut leader_task).await.is_err()
    {
        tracing::warn!(
            "the leader election task did not stop before the shutdown timeout; another replica will take over when the lease expires"
        );
        leader_task.abort();
    }
    tasks.shutdown().await;
    tracing::info!("operator stopped");
    result
}

/// Builds the error for a background task that exited unexpectedly.
fn unexpected_exit_error(task: &str, result: Result<(), JoinError>) -> anyhow::Error {
    result.map_or_else(Into::into, |()| {
        anyhow::anyhow!("the operator is stopping: {task} task exited unexpectedly")
    })
}

/// Spawns a task that marks a readiness check as passed once the `done` future completes.
///
/// The task then waits forever, because a finished background task makes the operator exit.
fn spawn_readiness_task(
    tasks: &mut JoinSet<()>,
    health: &Health,
    name: &'static str,
    done: impl Future<Output = ()> + Send + 'static,
) {
    let health = health.clone();
    tasks.spawn(async move {
        done.await;
        health.unblock_readiness(name);
        std::future::pending::<()>().await;
    });
}

/// Binds a TCP listener to `address`. `flag` names the command-line option in errors.
async fn bind(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("{flag} {address}"))
}

/// Keeps the gauges that are derived from the cache up to date. Never returns.
async fn update_gauges(context: Context) {
    loop {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let mut members = context.cache.members.all();
        context.metrics.update_unencrypted_flow_gauge(&members);
        let now = runtime::clock::since_epoch().as_secs().cast_signed();
        let groups = context.cache.groups.all();
        context.metrics.update_problem_gauge(&groups, &members, now);
        // A time without a leader is a gap in the record.
        members.retain(|_| context.metrics.leader.get() == 1);
        context.metrics.audit.update(&members, now);
        runtime::lock(&context.traffic).prune(&context.metrics);
        let nodes = context.cache.index.read(count_nodes_without_agent);
        context.metrics.update_missing_agent_gauge(nodes);
        context.metrics.update_link_gauge(&groups);
    }
}

/// Starts the webhook and the enrolment endpoint. Both run on every replica.
///
/// Returns the handle that the leader replica needs to stream updates to members.
async fn start_endpoints(
    context: &Context,
    serving: &ServingTls,
    shutdown: &Shutdown,
    servers: &mut JoinSet<()>,
) -> anyhow::Result<Option<FeedHandle>> {
    let arguments = &context.arguments;
    let mut feed_inputs = None;
    if arguments.webhook == FeatureToggle::Enabled {
        let router = webhook::router(context.clone(), serving.identity.clone());
        let listener = bind("--webhook-listen", arguments.webhook_listen).await?;
        let tls = serving.webhook_tls.clone();
        let shutdown = shutdown.clone();
        servers.spawn(https::serve(WEBHOOK_CONNECTION_LIMITS, listener, tls, router, shutdown));
    }
    if arguments.enrolment == FeatureToggle::Enabled {
        let feeds = FeedHandle::default();
        feed_inputs = Some(feeds.clone());
        let state = enrolment::EnrolmentState {
            context: context.clone(),
            identity: serving.identity.clone(),
            feeds,
            pod_events: enrolment::PodEventPublisher::default(),
            review_limiter: enrolment::TokenReviewLimiter::default(),
            agent_reviews: enrolment::TokenReviewCache::default(),
            rejection_log_limiter: Arc::default(),
        };
        if let Some(address) = arguments.external_listen {
            servers.spawn(https::serve(
                EndpointLimits { name: "external", ..ENROLMENT_CONNECTION_LIMITS },
                bind("--external-listen", address).await?,
                serving.external_tls.clone(),
                enrolment::host_router(state.clone()),
                shutdown.clone(),
            ));
        }
        let router = enrolment::router(state);
        let listener = bind("--enrolment-listen", arguments.enrolment_listen).await?;
        let tls = serving.enrolment_tls.clone();
        let shutdown = shutdown.clone();
        servers.spawn(https::serve(ENROLMENT_CONNECTION_LIMITS, listener, tls, router, shutdown));
    }
    Ok(feed_inputs)
}

/// Takes part in leader election until shutdown, and runs the controllers while this replica is the
/// leader.
async fn run_leader_election(
    context: Context,
    serving: ServingTls,
    feeds: Option<FeedHandle>,
    mut shutdown: Shutdown,
) -> anyhow::Result<()> {
    let arguments = &context.arguments;
    let mut lease = match arguments.leader_election {
        FeatureToggle::Disabled => None,
        FeatureToggle::Enabled => Some(KubernetesLease::new(
            // Create a separate Kubernetes client for the Lease. The shared client's connections
            // may be busy or half-open.
            create_client(arguments).await?,
            &arguments.namespace,
            &arguments.pod_name,
            arguments.lease_duration_seconds,
        )),
    };
    let mut leader_tasks: Option<controllers::LeaderTasks> = None;
    loop {
        let is_leading = leader_tasks.is_some();
        let changed = async {
            match &mut lease {
                Some(lease) => lease.wait_for_leadership_change().await,
                // Wait forever. Without leader election, this replica never loses leadership.
                None if is_leading => std::future::pending().await,
                None => true,
            }
        };
        let is_leader = tokio::select! {
            () = shutdown.wait() => break,
            is_leader = changed => is_leader,
        };
        context.metrics.leader.set(is_leader.into());
        match (is_leader, leader_tasks.take()) {
            (true, None) => {
                tracing::info!("this replica is the leader");
                let caught_up = crate::catch_up::start(context.clone());
                let started = leader_tasks.insert(controllers::start_controllers(
                    &context,
                    &serving,
                    &shutdown,
                    caught_up.clone(),
                ));
                if let Some(feeds) = feeds.clone() {
                    started.spawn(feeds.serve(context.clone(), caught_up));
                }
            }
            (false, Some(running)) => {
                tracing::warn!("this operator replica lost leadership; stopping its controllers");
                running.abort().await;
            }
            (_, unchanged) => leader_tasks = unchanged,
        }
    }
    if let Some(running) = leader_tasks {
        running.shut_down_gracefully(RECONCILE_GRACE_PERIOD).await;
    }
    if let Some(lease) = &mut lease {
        lease.release().await;
    }
    Ok(())
}

/// Creates a Kubernetes client from `--kubeconfig` or the environment.
async fn create_client(arguments: &Arguments) -> anyhow::Result<Client> {
    let mut config = match &arguments.kubeconfig {
        Some(path) => {
            let kubeconfig = Kubeconfig::read_from(path)
                .with_context(|| format!("--kubeconfig {}", path.display()))?;
            Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
                .await
                .with_context(|| format!("--kubeconfig {}", path.display()))?
        }
        None => Config::infer()
            .await
            .context("no cluster configuration found: pass --kubeconfig FILE, set KUBECONFIG, or run in a pod")?,
    };
    // Set the User-Agent header. Kubernetes derives the field manager name from it for plain
    // writes, such as finalizer updates.
    let name = format!("getvpn-operator/{}", runtime::version::number());
    let name = HeaderValue::try_from(name).unwrap_or(HeaderValue::from_static("getvpn-operator"));
    config.headers.push((USER_AGENT, name));
    create_client_with_timeout(config, TimeoutLayer::default())
        .context("cannot create a client for the API server")
}

/// Creates a Kubernetes client with a response timeout.
fn create_client_with_timeout(config: Config, timeout_layer: TimeoutLayer) -> kube::Result<Client> {
    let builder = ClientBuilder::try_from(config)?;
    Ok(builder.with_layer(&timeout_layer).build())
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Api;
    use kube::api::{WatchEvent, WatchParams};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    use super::*;

    #[tokio::test]
    async fn request_times_out_but_idle_watch_does_not() {
        let server = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", server.local_addr().expect("an address"));
        let config = Config::new(url.parse().expect("a URL"));
        let client = create_client_with_timeout(config, TimeoutLayer::default()).expect("a client");
        let objects: Api<ConfigMap> = Api::namespaced(client.clone(), "shop");
        let parameters = WatchParams::default();
        let accept_watch = async {
            let (stream, _) = server.accept().await.expect("a connection");
            let mut stream = BufReader::new(stream);
            let mut line = String::new();
            while line != "\r\n" {
                line.clear();
                stream.read_line(&mut line).await.expect("a request");
            }
            let head = b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n";
            stream.write_all(head).await.expect("written");
            stream
        };
        let (watch, mut stream) = tokio::join!(objects.watch(&parameters, "0"), accept_watch);
        let mut watch = std::pin::pin!(watch.expect("the watch starts"));

        // The kernel accepts this connection, but the server never reads the request.
        tokio::time::pause();
        let error = objects.get("settings").await.expect_err("the request times out");
        assert!(error.to_string().contains("did not respond within"), "{error}");

        tokio::time::resume();
        let event = br#"{"type":"ADDED","object":{"metadata":{"name":"settings"}}}"#;
        stream.write_all(event).await.expect("written");
        stream.write_all(b"\n").await.expect("written");
        let event = watch.next().await.expect("the watch is still open");
        assert!(matches!(event, Ok(WatchEvent::Added(_))), "{event:?}");
    }
}
