//! Process lifecycle: loads the configuration, starts all components and shuts them down in order.

mod check;
mod credentials;
mod readiness;
mod reload;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use runtime::exit;
use runtime::file_watcher::FileWatcher;
use runtime::health::Health;
use runtime::log_event;
use runtime::shutdown::{Shutdown, ShutdownTrigger};
use runtime::tls::TlsError;
use runtime::vm_generation::VmGenerationWatcher;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::check::check_configuration;
use self::credentials::{CertificateMetrics, CredentialSenders, CredentialWatchers, Credentials};
use crate::admin::{self, AdminBindError};
use crate::config::{Config, ConfigError, EnvironmentSettings};
use crate::ike::IkeError;
use crate::messages;
use crate::metrics::Metrics;
use crate::raft::{Consensus, ConsensusError, ConsensusSettings};
use crate::runner::{RaftHandle, Runner, RunnerApplication, RunnerHandle};
use crate::storage::{SealingKey, StorageError, Store};
use crate::udp::{Sockets, UdpError};

/// A fatal error of the key server process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{field}: {source}")]
    Tls {
        /// Name of the configuration field that holds the invalid TLS settings.
        field: &'static str,
        source: TlsError,
    },
    /// The IKE credentials could not be loaded.
    #[error(transparent)]
    Ike(#[from] IkeError),
    #[error(transparent)]
    Udp(#[from] UdpError),
    #[error(transparent)]
    Admin(#[from] AdminBindError),
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    /// The health and metrics listener could not be bound.
    #[error("metrics.listen: {0}")]
    Metrics(String),
    #[error("{0}")]
    Environment(String),
    /// Raft stopped unexpectedly.
    #[error("Raft stopped: {0}")]
    Stopped(String),
    /// The key server's event loop task exited. That task owns the key server state.
    #[error("the key server's main task exited: {0}")]
    Runner(String),
}

impl ProcessError {
    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Storage(error) => error.exit_code(),
            Self::Config(_)
            | Self::Tls { .. }
            | Self::Ike(_)
            | Self::Udp(_)
            | Self::Admin(_)
            | Self::Metrics(_)
            | Self::Environment(_)
            | Self::Consensus(ConsensusError::Listen { .. } | ConsensusError::Timing(_)) => {
                exit::USAGE
            }
            Self::Consensus(ConsensusError::Start(_)) | Self::Stopped(_) | Self::Runner(_) => {
                exit::FAILURE
            }
        }
    }
}

/// The reason for a clean shutdown of the key server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    Signal,
    /// The local Raft log conflicted with the leader's log and was discarded. The process must
    /// restart.
    Diverged,
    /// The virtual machine was restored from a memory snapshot. The process must restart.
    MachineRestored,
    /// This key server must restart as the only Raft voter, to recover from a lost quorum.
    Recovery,
}

/// Runs the key server with the configuration at `path` until it has to stop or fails.
pub async fn run(path: &Path) -> Result<StopReason, ProcessError> {
    let mut generation = VmGenerationWatcher::watch();
    let environment = EnvironmentSettings::from_env();
    let watched = FileWatcher::new(vec![path.to_owned()]);
    let config = Config::load(path, &environment)?;
    tracing::info!(name = config.name, addresses = ?config.ike.addresses, version = runtime::version::number(), "key server starts");
    let (trigger, shutdown) = Shutdown::with_signal_handlers()
        .map_err(|error| ProcessError::Environment(error.to_string()))?;
    let health = Health::new();
    health.block_readiness("group", "starting");
    let (metrics, registry) = Metrics::new();
    let sources = CredentialWatchers::new(&config);
    let credentials = Credentials::load(&config)?;
    let (renew_before, renew_before_rx) = watch::channel(config.certificate_renew_before_seconds());
    let certificate_metrics =
        CertificateMetrics { metrics: metrics.clone(), renew_before: renew_before_rx };
    sources.update_metrics(&certificate_metrics);
    let mut tasks = JoinSet::new();
    if let Some(endpoint) = config.metrics {
        let listener = tokio::net::TcpListener::bind(endpoint.listen)
            .await
            .map_err(|error| ProcessError::Metrics(format!("{}: {error}", endpoint.listen)))?;
        let health = health.clone();
        let shutdown = shutdown.clone();
        let serving = runtime::observability::serve(listener, health, registry, shutdown);
        tasks.spawn(serving);
    }
    let sealing = SealingKey::from_file(&config.sealing_key_file)?;
    let directory = config.data_directory.clone();
    let store = tokio::task::spawn_blocking(move || Store::open(&directory, sealing))
        .await
        .map_err(|error| ProcessError::Environment(error.to_string()))??;
    tracing::info!(node = format!("{:016x}", store.node_id()), incarnation = ?store.identity().incarnation, "store opened");
    let sockets =
        Sockets::bind(&config.ike.addresses, config.ike.port, config.ike.nat_traversal_port)?;
    let admin_listener = admin::bind_listener(config.admin.listen).await?;

    let (runner_handle, request_rx) = RunnerHandle::channel();
    let (raft_handle_tx, raft_handle_rx) = tokio::sync::oneshot::channel();
    let (ike, credentials_rx) = tokio::sync::mpsc::channel(1);
    let runner = Runner::new(&config, credentials.ike, sockets, metrics.clone());
    let (application, commit_rx) = RunnerApplication::channel(&runner);
    let signing_keys = runner.subscribe_signing_key_fingerprints();
    let mut runner_task =
        tokio::spawn(runner.run(commit_rx, request_rx, credentials_rx, raft_handle_rx));

    let (configured_servers_tx, configured_servers_rx) =
        watch::channel(config.configured_key_servers());
    let (peer_server, server_tls) = watch::channel(Arc::new(credentials.peer_server));
    let (peer_client, client_tls) = watch::channel(Arc::new(credentials.peer_client));
    let (admin, admin_tls) = watch::channel(Arc::new(credentials.admin));
    let credential_senders = CredentialSenders { peer_server, peer_client, admin, ike };

    let failure = store.watch_failure();
    let settings = ConsensusSettings {
        configured_servers: configured_servers_rx,
        signing_keys,
        listen: config.cooperative.listen,
        server_tls,
        client_tls,
        timing: config.timing,
        peers_rejected: metrics.peers_rejected.clone(),
        connections_renewed: metrics.connections_renewed.clone(),
    };
    let status = application.watch_status();
    let consensus = Consensus::start(settings, store, application).await?;
    // Pass the Raft handle to the event loop. Ignore the result, because the event loop outlives
    // Raft.
    let _ = raft_handle_tx.send(consensus.handle.clone());
    tasks.spawn(runtime::https::serve(
        admin::CONNECTION_LIMITS,
        admin_listener,
        admin_tls,
        admin::build_router(runner_handle.clone(), config.admin.access.clone()),
        shutdown.clone(),
    ));
    let RaftHandle { role, wait_reason: waiting, .. } = &consensus.handle;
    let role = role.clone();
    let waiting = waiting.subscribe();
    tasks.spawn(readiness::update_readiness_on_role_change(health.clone(), role, waiting, status));
    // The file watchers never finish. Keep them out of the task set that shutdown waits for.
    let mut watchers = JoinSet::new();
    watchers.spawn(reload::watch_config(
        path.to_owned(),
        environment,
        watched,
        config.clone(),
        configured_servers_tx,
        renew_before,
    ));
    watchers.spawn(credentials::watch_credential_files(
        config,
        sources,
        credential_senders,
        certificate_metrics,
    ));
    // Notify the service manager now, without waiting for a Raft leader. The other key servers
    // might not start until this one has started.
    runtime::systemd_notify::notify_ready(&health);

    let store = consensus.handle.store.clone();
    let mut diverged = consensus.handle.diverged.subscribe();
    let mut recovery = consensus.handle.recovery.subscribe();
    let outcome = tokio::select! {
        biased;
        () = generation.changed() => {
            // The VM was restored from a memory snapshot, so its state may be stale. Abort the
            // event loop before it sends anything, and skip the leadership transfer.
            runner_task.abort();
            log_event!(&messages::MACHINE_RESTORED);
            return Ok(StopReason::MachineRestored);
        }
        result = wait_for_shutdown(failure, &consensus, shutdown) => result.map(|()| StopReason::Signal),
        _ = diverged.changed() => Ok(StopReason::Diverged),
        _ = recovery.changed() => Ok(StopReason::Recovery),
        result = &mut runner_task => Err(ProcessError::Runner(match result {
            Ok(()) => "no error was reported".to_owned(),
            Err(error) => error.to_string(),
        })),
    };
    if let Err(error) = &outcome {
        health.mark_failed(error.to_string());
    }
    let evictions = match outcome {
        Ok(StopReason::Diverged) => {
            let evictions = runner_handle.call(|runner, _| runner.core.evictions()).await;
            Some(evictions.map_err(|error| ProcessError::Runner(error.message))?)
        }
        _ => None,
    };
    stop_raft_and_tasks(consensus, trigger, tasks).await;
    runner_task.abort();
    if let Some(evictions) = evictions {
        log_event!(&messages::LOG_DIVERGED, evictions = evictions.len());
        store.discard_log(&evictions).await?;
    }
    let requested = recovery.borrow().clone();
    if let (Ok(StopReason::Recovery), Some((membership, evictions))) = (&outcome, requested) {
        log_event!(&messages::RECOVERY_STARTED);
        store.save_evictions(&evictions).await?;
        store.force_membership(membership, runtime::clock::since_epoch().as_secs()).await?;
    }
    tracing::info!("key server stopped");
    outcome
}

/// Waits for the shutdown signal or for a fatal Raft or storage error.
async fn wait_for_shutdown(
    mut failure: watch::Receiver<Option<StorageError>>,
    consensus: &Consensus<RunnerApplication>,
    mut shutdown: Shutdown,
) -> Result<(), ProcessError> {
    let raft = &consensus.handle.raft;
    // This channel closes when Raft stops. Unlike `metrics`, it does not change on every tick.
    let mut server_metrics = raft.server_metrics();
    loop {
        tokio::select! {
            () = shutdown.wait() => return Ok(()),
            changed = failure.changed() => {
                if let Some(error) = failure.borrow().clone() {
                    return Err(error.into());
                }
                if changed.is_err() {
                    return Err(ProcessError::Stopped("the storage writer thread exited".to_owned()));
                }
            }
            changed = server_metrics.changed() => if changed.is_err() {
                break;
            },
        }
    }
    // A storage failure also causes a Raft error, but that error is less specific.
    if let Some(error) = failure.borrow().clone() {
        return Err(error.into());
    }
    let reason = match &raft.metrics().borrow_watched().running_state {
        Err(fatal) => fatal.to_string(),
        Ok(()) => "the Raft task exited".to_owned(),
    };
    Err(ProcessError::Stopped(reason))
}

/// Stops Raft and all tasks. Leadership is transferred first so that peers need not wait for an
/// election timeout.
async fn stop_raft_and_tasks(
    consensus: Consensus<RunnerApplication>,
    trigger: ShutdownTrigger,
    mut tasks: JoinSet<()>,
) {
    consensus.shutdown().await;
    trigger.request_shutdown();
    let finished = async { while tasks.join_next().await.is_some() {} };
    // Give the tasks two seconds to finish, then abort them.
    let _ = tokio::time::timeout(Duration::from_secs(2), finished).await;
    tasks.shutdown().await;
}
