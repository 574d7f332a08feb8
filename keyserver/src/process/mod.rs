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
use runtime::file_watcher::Watched;
use runtime::health::Health;
use runtime::shutdown::{Shutdown, Trigger};
use runtime::tell;
use runtime::tls::TlsError;
use runtime::vm_generation::VmGeneration;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::check::check;
use self::credentials::{Credentials, Dates, Renewals, Sources};
use crate::admin::{self, AdminError};
use crate::config::{Config, ConfigError, Environment};
use crate::ike::IkeError;
use crate::messages;
use crate::metrics::Metrics;
use crate::raft::{Consensus, ConsensusError, Settings};
use crate::runner::{Links, Runner, RunnerApplication, RunnerHandle};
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
        /// Name of the configuration field.
        field: &'static str,
        source: TlsError,
    },
    /// The IKE credentials could not be loaded.
    #[error(transparent)]
    Ike(#[from] IkeError),
    #[error(transparent)]
    Udp(#[from] UdpError),
    #[error(transparent)]
    Admin(#[from] AdminError),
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
    /// The event loop task, which owns the key server state, exited.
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
pub enum Stop {
    Signal,
    /// The Raft log diverged from the leader's and was discarded. The process must restart.
    Diverged,
    /// The virtual machine was restored from a memory snapshot. The process must restart.
    MachineRestored,
}

/// Runs the key server with the configuration at `path` until it has to stop or fails.
pub async fn run(path: &Path) -> Result<Stop, ProcessError> {
    let mut generation = VmGeneration::watch();
    let environment = Environment::of_process();
    let watched = Watched::new(vec![path.to_owned()]);
    let config = Config::load(path, &environment)?;
    tracing::info!(name = config.name, addresses = ?config.ike.addresses, version = runtime::version::number(), "key server starts");
    let (trigger, shutdown) =
        Shutdown::on_signals().map_err(|error| ProcessError::Environment(error.to_string()))?;
    let health = Health::new();
    health.block("group", "starting");
    let (metrics, registry) = Metrics::new();
    let sources = Sources::of(&config);
    let credentials = Credentials::load(&config)?;
    let (renew_before, current) = watch::channel(config.certificate_renew_before_seconds());
    let dates = Dates {
        metrics: metrics.clone(),
        renew_before: current,
    };
    sources.observe(&dates);
    let mut tasks = JoinSet::new();
    if let Some(endpoint) = config.metrics {
        let listener = tokio::net::TcpListener::bind(endpoint.listen)
            .await
            .map_err(|error| ProcessError::Metrics(format!("{}: {error}", endpoint.listen)))?;
        let (health, shutdown) = (health.clone(), shutdown.clone());
        let serving = runtime::observability::serve(listener, health, registry, shutdown);
        tasks.spawn(serving);
    }
    let sealing = SealingKey::from_file(&config.sealing_key_file)?;
    let directory = config.data_directory.clone();
    let store = tokio::task::spawn_blocking(move || Store::open(&directory, sealing))
        .await
        .map_err(|error| ProcessError::Environment(error.to_string()))??;
    tracing::info!(node = format!("{:016x}", store.node_id()), incarnation = ?store.identity().incarnation, "store opened");
    let sockets = Sockets::bind(
        &config.ike.addresses,
        config.ike.port,
        config.ike.nat_traversal_port,
    )?;
    let admin_listener = admin::bind(config.admin.listen).await?;

    let (questions, asked) = RunnerHandle::channel();
    let (links, linked) = tokio::sync::oneshot::channel();
    let (ike, renewed) = tokio::sync::mpsc::channel(1);
    let runner = Runner::new(&config, credentials.ike, sockets, metrics.clone());
    let (application, committed) = RunnerApplication::channel(&runner);
    let signing_keys = runner.signing_keys();
    let mut running = tokio::spawn(runner.run(committed, asked, renewed, linked));

    let (roster, current_roster) = watch::channel(config.roster());
    let (peer_server, server_tls) = watch::channel(Arc::new(credentials.peer_server));
    let (peer_client, client_tls) = watch::channel(Arc::new(credentials.peer_client));
    let (admin, admin_tls) = watch::channel(Arc::new(credentials.admin));
    let renewals = Renewals {
        peer_server,
        peer_client,
        admin,
        ike,
    };

    let failure = store.failure();
    let settings = Settings {
        roster: current_roster,
        signing_keys,
        listen: config.cooperative.listen,
        server_tls,
        client_tls,
        timing: config.timing,
        refused: metrics.peers_refused.clone(),
        renewed: metrics.connections_renewed.clone(),
    };
    let consensus = Consensus::start(settings, store, application).await?;
    // The send cannot fail, because the event loop outlives Raft.
    let _ = links.send(consensus.links.clone());
    tasks.spawn(runtime::https::serve(
        admin::ENDPOINT,
        admin_listener,
        admin_tls,
        admin::router(questions.clone(), config.admin.access.clone()),
        shutdown.clone(),
    ));
    let Links { role, waiting, .. } = &consensus.links;
    let (role, waiting) = (role.clone(), waiting.subscribe());
    tasks.spawn(readiness::watch(health.clone(), role, waiting));
    // The two file watchers never finish, so shutdown does not wait for them.
    let mut watchers = JoinSet::new();
    watchers.spawn(reload::follow(
        path.to_owned(),
        environment,
        watched,
        config.clone(),
        roster,
        renew_before,
    ));
    watchers.spawn(credentials::renew(config, sources, renewals, dates));
    // Notify the service manager without waiting for a primary, because the other key servers may
    // only be started after this one.
    runtime::notify::serving(&health);

    let store = consensus.links.store.clone();
    let mut diverged = consensus.links.diverged.subscribe();
    let ended = tokio::select! {
        biased;
        () = generation.changed() => {
            // Nothing more may be sent, and leadership must not be transferred as if the state were
            // current.
            running.abort();
            tell!(&messages::MACHINE_RESTORED);
            return Ok(Stop::MachineRestored);
        }
        result = until_failure(failure, &consensus, shutdown) => result.map(|()| Stop::Signal),
        _ = diverged.changed() => Ok(Stop::Diverged),
        result = &mut running => Err(ProcessError::Runner(match result {
            Ok(()) => "no error was reported".to_owned(),
            Err(error) => error.to_string(),
        })),
    };
    if let Err(error) = &ended {
        health.fail(error.to_string());
    }
    let evictions = match ended {
        Ok(Stop::Diverged) => {
            let evictions = questions.ask(|runner, _| runner.core.evictions()).await;
            Some(evictions.map_err(|error| ProcessError::Runner(error.message))?)
        }
        _ => None,
    };
    stop(consensus, trigger, tasks).await;
    running.abort();
    if let Some(evictions) = evictions {
        tell!(&messages::LOG_DIVERGED, evictions = evictions.len());
        store.discard_log(&evictions).await?;
    }
    tracing::info!("key server stopped");
    ended
}

/// Waits for the shutdown signal or for a fatal Raft or storage error.
async fn until_failure(
    mut failure: watch::Receiver<Option<StorageError>>,
    consensus: &Consensus<RunnerApplication>,
    mut shutdown: Shutdown,
) -> Result<(), ProcessError> {
    let mut metrics = consensus.links.raft.metrics();
    loop {
        let running = metrics.borrow_and_update().running_state.clone();
        if let Err(fatal) = running {
            // A storage failure surfaces as a Raft error first. Prefer the store's error, which is
            // more specific.
            if let Some(error) = failure.borrow().clone() {
                return Err(error.into());
            }
            return Err(ProcessError::Stopped(fatal.to_string()));
        }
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
            changed = metrics.changed() => if changed.is_err() {
                return Err(ProcessError::Stopped("the Raft task exited".to_owned()));
            },
        }
    }
}

/// Stops Raft and all tasks. Leadership is transferred first so that peers need not wait for an
/// election timeout.
async fn stop(consensus: Consensus<RunnerApplication>, trigger: Trigger, mut tasks: JoinSet<()>) {
    consensus.shutdown().await;
    trigger.fire();
    let finished = async { while tasks.join_next().await.is_some() {} };
    // Tasks still running after the timeout are aborted.
    let _ = tokio::time::timeout(Duration::from_secs(2), finished).await;
    tasks.shutdown().await;
}
