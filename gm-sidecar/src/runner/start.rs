//! Member startup. Each startup error includes a remedy.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use crds::pod::NO_TUN_DEVICE;
use gm_core::member::{GroupMember, TrafficPlan};
use prometheus_client::registry::Registry;
use runtime::clock;
use runtime::health::Health;
use runtime::shutdown::{Shutdown, Trigger};
use tokio::sync::mpsc;

use super::drops::Drops;
use super::enforcement::Enforcement;
use super::event_log::Journal;
use super::monitoring::KernelNews;
use super::{Handover, Inputs, RunOptions, Runner};
use crate::config::{Config, ConfigError, FailureMode, Remains};
use crate::datapath::{self, Files, Handle, StartError};
use crate::firewall::{Guard, GuardError, raw_sockets};
use crate::ike::{IkeError, IkeSockets};
use crate::network::{self, Network, NetworkError, check_interfaces, other_tunnels};
use crate::{control, credentials, messages, metrics, network_policies, privileges};

/// Capacity of the control socket's command channel.
const COMMANDS: usize = 16;

/// Error starting or running a member. Each message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Guard(#[from] GuardError),
    #[error(transparent)]
    Credentials(#[from] ConfigError),
    #[error(transparent)]
    Ike(#[from] IkeError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The TUN device, the ESP sockets or the packet threads could not be set up.
    #[error("{}", explain_start(.0))]
    DataPath(#[source] StartError),
    /// The control socket or the metrics endpoint could not be bound.
    #[error("{0}")]
    Endpoint(#[source] io::Error),
}

/// Installs the firewall rules for the time before a policy is known. Requires a tokio runtime.
/// Errors: On a [`RunError`], any previous rules stay active. Without previous rules, a fail-close
/// member's traffic is blocked.
pub async fn close(config: &Config) -> Result<(Guard, TrafficPlan), RunError> {
    let closed = config.failure_mode == FailureMode::FailClosed;
    let guard = Guard {
        member: config.name.clone(),
        interfaces: config.interfaces.clone(),
        device: config.tun_device.clone(),
        mark: config.network.mark,
        ike_ports: vec![config.ike.port],
        rekey_groups: Vec::new(),
        operator: None,
        confined: None,
        host_translates: false,
    };
    let plan = TrafficPlan::before_registration(closed, config.clear_before_registration());
    if closed {
        let result = close_with(&guard, &plan).await;
        if let Err(RunError::Guard(_)) = &result {
            close_by_routes(config, &plan).await;
        }
        result?;
    } else if guard.is_in_force()? {
        // Keep the existing rules until a fail-open member is running, so that a failed start does
        // not remove them.
        check_interfaces(&config.interfaces).await?;
    } else {
        close_with(&guard, &plan).await?;
    }
    Ok((guard, plan))
}

/// Blocks traffic on the protected interfaces with routes, as a fallback when the firewall cannot
/// be installed.
async fn close_by_routes(config: &Config, plan: &TrafficPlan) {
    let closed = async {
        let (interfaces, device) = (&config.interfaces, &config.tun_device);
        let mut network = Network::open(&config.network, interfaces, device).await?;
        network.refuse(plan).await
    };
    match closed.await {
        Ok(()) => tracing::warn!(
            "no firewall rules can be installed; routes block all traffic that is not allowed \
             unencrypted, until the member starts or `gm-sidecar cleanup` removes them"
        ),
        Err(error) => tracing::error!(%error, "no firewall rules are active"),
    }
}

/// Validates the interfaces and installs the rules for `plan`. Errors: Returns a [`RunError`]. If
/// an interface cannot be protected, first calls [`ensure_fallback_rules`].
pub(crate) async fn close_with(guard: &Guard, plan: &TrafficPlan) -> Result<(), RunError> {
    if let Err(unfit) = check_interfaces(&guard.interfaces).await {
        hold(guard, plan).await?;
        return Err(unfit.into());
    }
    Ok(guard.install(plan)?)
}

/// Installs fallback firewall rules from the readable parts of the invalid configuration at `path`.
pub async fn close_despite(path: &Path) -> Result<(), RunError> {
    match Remains::read(path) {
        Some(Remains { guard, plan }) => hold(&guard, &plan).await,
        None => {
            tracing::warn!(
                "the firewall rules are unchanged: the configuration has no valid member name"
            );
            Ok(())
        }
    }
}

/// Keeps a previous process's rules if there are any, because they reflect a working configuration.
/// Otherwise installs `plan`, on all interfaces if the configured interfaces are invalid.
async fn hold(guard: &Guard, plan: &TrafficPlan) -> Result<(), RunError> {
    if guard.is_in_force()? {
        tracing::warn!("the previous firewall rules stay active");
        return Ok(());
    }
    let mut guard = guard.clone();
    if check_interfaces(&guard.interfaces).await.is_err() {
        guard.interfaces.clear();
    }
    guard.install(plan)?;
    tracing::warn!(
        closed = plan.closed,
        interfaces = if guard.interfaces.is_empty() {
            "all".to_owned()
        } else {
            guard.interfaces.join(", ")
        },
        "firewall rules active until the member starts or `gm-sidecar cleanup` removes them"
    );
    Ok(())
}

/// Runs the member until shutdown. `firewall` must have the rules for `plan` installed. Returns the
/// pending handover if a successor process connected. Errors: On a [`RunError`], the firewall rules
/// stay active.
pub async fn run(
    config: Config,
    (guard, plan): (Guard, TrafficPlan),
    options: RunOptions,
    inputs: Inputs,
    trigger: Trigger,
    shutdown: Shutdown,
) -> Result<Option<Handover>, RunError> {
    let settings = credentials::group_settings(&config)?;
    for (group, error) in credentials::doubts(&settings, runtime::clock::since_epoch().as_secs()) {
        if error.is_temporal() {
            tracing::warn!(group, %error, "key servers refuse this member until its certificate is renewed");
        }
    }
    let key_servers = config.key_servers();
    let mut ike = IkeSockets::bind(config.ike.port, config.network.mark, &key_servers)?;
    let health = Health::new();
    health.block("keys", "not registered yet");
    inputs.tables.start(&config, health.clone())?;
    let (device, policies) = (&config.tun_device, config.network_policies.as_ref());
    network_policies::install(&config.name, device, policies)?;
    let mut network =
        Network::open(&config.network, &config.interfaces, &config.tun_device).await?;
    let inherited = options.inheritance.map(|inheritance| {
        network.succeed(inheritance.routes);
        (inheritance.predecessor, inheritance.files)
    });
    let (predecessor, files) = inherited.unzip();
    check_interfaces(&config.interfaces).await?;
    if plan.closed {
        name_other_tunnels(&config.tun_device).await;
    }
    let control = control::bind(&config.control_socket()).map_err(RunError::Endpoint)?;
    if let Err(error) = privileges::reduce() {
        tracing::warn!(%error, "continuing with more privileges than needed");
    }
    let data_path = start_data_path(&config, &network, files).await?;
    if guard.confined.is_some() {
        raw_sockets::block_frames_to_device(&guard);
    }
    if let Some(datagrams) = data_path.ike_datagrams() {
        ike.share_esp_port(datagrams, data_path.ike_sender());
    }
    let unknown_spis = data_path.unknown_spi_events();

    let registry = Arc::new(metrics::registry(inputs.latest.clone()));
    let (commands, queue) = mpsc::channel(COMMANDS);
    let endpoint = control::serve(
        control,
        commands,
        health.clone(),
        Arc::clone(&registry),
        trigger,
        shutdown.clone(),
    );
    tokio::spawn(async move {
        if let Err(error) = endpoint.await {
            tracing::error!(%error, "the control socket failed");
        }
    });
    if let Some(metrics) = &config.metrics {
        serve_metrics(metrics.listen, &health, &registry, &shutdown).await?;
    }

    let now = clock::now();
    let member = GroupMember::new(
        settings,
        config.failure_mode,
        config.clear_before_registration(),
        now,
    )
    .with_roster(inputs.operator.is_some())
    .open_until(options.open_until);
    let interfaces = network.interface_indices().await?;
    let without_multicast = network.without_multicast().await?;
    let news = KernelNews::listen(&guard.member);
    let tun = data_path.tun_index();
    let mut enforcement = Enforcement::new(guard, plan, &interfaces, tun, health.clone());
    enforcement.set_ike_ports(ike.ports());
    enforcement.set_key_servers(&key_servers);
    let mut runner = Runner {
        config,
        member,
        ike,
        network,
        enforcement,
        tables: inputs.tables,
        policies_outdated: false,
        news,
        operator: inputs.operator,
        data_path,
        journal: Journal::default(),
        without_multicast,
        ticks_to_leave: 0,
        enforce_at: None,
        health,
        latest: inputs.latest,
        started: now,
        drops: Drops::default(),
    };
    // Notify systemd before registering. At boot the network waits for this unit, so no key server
    // is reachable until then.
    runtime::notify::serving(&runner.health);
    if let Some(predecessor) = predecessor {
        runner.succeed(predecessor).await;
    }
    runner
        .serve(unknown_spis, queue, inputs.updates, shutdown)
        .await?;
    match options.successor.and_then(|mut it| it.try_recv().ok()) {
        Some(successor) => Ok(Some(Handover {
            successor,
            routes: runner.network.position(),
            data_path: runner.data_path,
        })),
        None => runner.end(options.remove_guard).await.map(|()| None),
    }
}

async fn name_other_tunnels(own: &str) {
    match other_tunnels(own).await {
        Ok(devices) if devices.is_empty() => {}
        Ok(devices) => {
            runtime::tell!(&messages::OTHER_TUNNELS, devices = devices.join(", "));
        }
        Err(error) => tracing::warn!(%error, "cannot check for other tunnels on this machine"),
    }
}

async fn serve_metrics(
    listen: SocketAddr,
    health: &Health,
    registry: &Arc<Registry>,
    shutdown: &Shutdown,
) -> Result<(), RunError> {
    let listener = tokio::net::TcpListener::bind(listen).await;
    let listener = listener.map_err(|error| {
        let text = format!("metrics.listen: {listen}: {error}");
        RunError::Endpoint(io::Error::new(error.kind(), text))
    })?;
    tokio::spawn(runtime::observability::serve(
        listener,
        health.clone(),
        Arc::clone(registry),
        shutdown.clone(),
    ));
    Ok(())
}

async fn start_data_path(
    config: &Config,
    network: &Network,
    inherited: Option<Files>,
) -> Result<Handle, RunError> {
    let link_mtu = match config.mtu_bytes {
        0 => network.link_mtu().await?,
        octets => octets,
    };
    let settings = datapath::Config {
        member: config.name.clone(),
        interfaces: config.interfaces.clone(),
        tun_name: config.tun_device.clone(),
        link_mtu,
        mark: config.network.mark,
        raw: true,
        multicast_interface: network.first_interface_index().await?,
        queues: config.queues(),
        forwards: network::forwards(),
        ..datapath::Config::default()
    };
    let data_path = match inherited {
        Some(files) => datapath::stand_by(settings, files),
        None => datapath::start(settings),
    }
    .map_err(RunError::DataPath)?;
    network.fit_trains(data_path.tun_index()).await;
    data_path.copy_multicast(config.multicast_copies());
    Ok(data_path)
}

/// Formats a data path start error with its cause and remedy.
fn explain_start(error: &StartError) -> String {
    let source =
        std::error::Error::source(error).and_then(|source| source.downcast_ref::<io::Error>());
    let advice = match (error, source.map(io::Error::kind)) {
        (StartError::Tun { .. }, Some(io::ErrorKind::NotFound)) => {
            return format!(
                "{error}: {NO_TUN_DEVICE}; load the module `tun`, or give the container the device"
            );
        }
        (StartError::Tun { .. }, Some(io::ErrorKind::PermissionDenied)) => {
            "; run as root or with the capability CAP_NET_ADMIN, and with access to /dev/net/tun"
        }
        (StartError::Tun { .. }, Some(io::ErrorKind::ResourceBusy)) => {
            "; another process holds the device: is this member running already?"
        }
        (StartError::Socket { .. }, Some(io::ErrorKind::AddrInUse)) => {
            "; UDP port 4500 is in use by another process, for example an IPsec daemon; stop that process"
        }
        (StartError::Socket { .. }, Some(io::ErrorKind::PermissionDenied)) => {
            "; run as root or with the capabilities CAP_NET_ADMIN and CAP_NET_RAW"
        }
        _ => "",
    };
    match source {
        Some(source) => format!("{error}: {source}{advice}"),
        None => format!("{error}{advice}"),
    }
}
