//! Member startup. Each startup error includes a remedy.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::Weak;
use std::time::Duration;

use crds::pod::NO_TUN_DEVICE;
use gm_core::member::{GroupMember, TrafficPlan};
use gm_firewall::layout::TableId;
use gm_firewall::nft::Table;
use gm_firewall::rules::ESP_PORT;
use gm_firewall::{Firewall, Rules};
use runtime::health::Health;
use runtime::shutdown::{Shutdown, ShutdownTrigger};
use runtime::{clock, entropy};
use tokio::sync::mpsc;

use super::drop_log::DropLogLimiter;
use super::event_log::EventLog;
use super::{Handover, RunOptions, Runner, RunnerInputs, handover};
use crate::config::{Config, ConfigError, FailureMode, FallbackRules, NetworkConfig};
use crate::datapath::{self, DatapathFds, Handle, StartError};
use crate::ike::{IkeError, IkeSockets};
use crate::kernel::netfilter::nft::FirewallError;
use crate::kernel::network::{
    MulticastMirror, NetworkError, RoutingIdsInUse, RoutingManager, check_interfaces,
    list_other_tunnels,
};
use crate::kernel::{
    Kernel, KernelError, ReconcilerHandle, ReconcilerOptions, Redirect, install_firewall,
    install_table, is_firewall_active,
};
use crate::{control, credentials, messages, metrics, privileges};

/// Capacity of the control socket's command channel.
const COMMAND_QUEUE_LEN: usize = 16;

/// Time for which a new pod registers before it writes any tables.
const FIRST_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Error starting or running a member. Each message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Firewall(#[from] FirewallError),
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Credentials(#[from] ConfigError),
    #[error(transparent)]
    Ike(#[from] IkeError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The TUN device, the ESP sockets or the packet threads could not be set up.
    #[error("{}", describe_start_error(.0))]
    DataPath(#[source] StartError),
    /// The control socket or the metrics endpoint could not be bound.
    #[error("{0}")]
    Endpoint(#[source] io::Error),
}

/// Installs the initial firewall rules, which apply until the member receives a policy. Requires a
/// tokio runtime.
///
/// # Errors
///
/// On a [`RunError`], any previous rules stay active. If there are none, a fail-close member still
/// blocks traffic.
pub async fn install_initial_firewall(config: &Config) -> Result<Rules, RunError> {
    let closed = config.failure_mode == FailureMode::FailClosed;
    let firewall = Firewall::new(
        &config.name,
        &config.interfaces,
        &config.tun_device,
        config.mark,
        config.ike.port,
    );
    let plan =
        TrafficPlan::for_unregistered_member(closed, config.flows_allowed_before_registration());
    let mut rules = Rules::new(firewall, plan);
    if !closed && is_firewall_active(&rules.firewall)? {
        // Do not replace the existing firewall rules with fail-open rules yet. If startup then
        // failed, the host would be left unprotected.
        check_interfaces(&config.interfaces).await?;
    } else {
        install_firewall_or_routes(&config.network, &mut rules).await?;
    }
    Ok(rules)
}

/// Installs the firewall rules. If that fails, routes block what the rules would have blocked.
pub(crate) async fn install_firewall_or_routes(
    network: &NetworkConfig,
    rules: &mut Rules,
) -> Result<(), RunError> {
    let result = check_interfaces_and_install_firewall(rules).await;
    if rules.plan.closed && matches!(result, Err(RunError::Firewall(_))) {
        block_with_routes(network, rules).await;
    }
    result
}

/// Blocks traffic on the protected interfaces with routes, as a fallback when the firewall cannot
/// be installed.
async fn block_with_routes(network: &NetworkConfig, rules: &Rules) {
    let closed = async {
        let mut routing = RoutingManager::open(network, &rules.firewall).await?;
        routing.block_with_routes(&rules.plan).await
    };
    match closed.await {
        Ok(()) => tracing::warn!(
            "cannot install the firewall rules; fallback routes now block all traffic except \
             allowed plaintext flows; start the member or run `gm-sidecar cleanup` to remove the \
             routes"
        ),
        Err(error) => tracing::error!(%error, "no firewall rules are active"),
    }
}

/// Validates the protected interfaces, then installs the firewall rules.
///
/// # Errors
///
/// Returns a [`RunError`]. If an interface is unsuitable, calls [`ensure_fallback_rules`] before
/// returning.
pub(crate) async fn check_interfaces_and_install_firewall(
    rules: &mut Rules,
) -> Result<(), RunError> {
    match check_interfaces(&rules.firewall.interfaces).await {
        Ok(stacked) => rules.firewall.stacked_interfaces = stacked.names(),
        Err(unsuitable) => {
            ensure_fallback_rules(rules.clone()).await?;
            return Err(unsuitable.into());
        }
    }
    Ok(install_firewall(rules)?)
}

/// Installs fallback firewall rules when the configuration file is invalid. Uses whichever settings
/// can still be parsed.
pub async fn install_fallback_firewall(path: &Path) -> Result<(), RunError> {
    match FallbackRules::read(path) {
        Some(FallbackRules { firewall, plan }) => {
            ensure_fallback_rules(Rules::new(firewall, plan)).await
        }
        None => {
            tracing::warn!(
                "the firewall rules are unchanged: the configuration has no valid member name"
            );
            Ok(())
        }
    }
}

/// Ensures that some firewall rules are active after a failed start.
///
/// Existing rules are kept, because they come from a working configuration. Otherwise, new rules
/// are installed. If the configured interfaces are invalid, the new rules cover all interfaces.
async fn ensure_fallback_rules(mut rules: Rules) -> Result<(), RunError> {
    if is_firewall_active(&rules.firewall)? {
        tracing::warn!("cannot apply this configuration; the previous firewall rules stay active");
        return Ok(());
    }
    match check_interfaces(&rules.firewall.interfaces).await {
        Ok(stacked) => rules.firewall.stacked_interfaces = stacked.names(),
        Err(_) => rules.firewall.interfaces.clear(),
    }
    install_table(&rules, TableId::Firewall)?;
    let Rules { firewall, plan, .. } = rules;
    tracing::warn!(
        closed = plan.closed,
        interfaces = if firewall.interfaces.is_empty() {
            "all".to_owned()
        } else {
            firewall.interfaces.join(", ")
        },
        "firewall rules active until the member starts or `gm-sidecar cleanup` removes them"
    );
    Ok(())
}

/// Runs the member until shutdown. The initial firewall rules must already be installed. Returns a
/// `Handover` if a replacement process is waiting to take over.
///
/// # Errors
///
/// On a [`RunError`], the firewall rules stay active.
pub async fn run(
    config: Config,
    rules: Rules,
    options: RunOptions,
    inputs: RunnerInputs,
    trigger: ShutdownTrigger,
    shutdown: Shutdown,
) -> Result<Option<Handover>, RunError> {
    let settings = credentials::load_group_settings(&config)?;
    for (group, error) in credentials::collect_certificate_warnings(
        &settings,
        runtime::clock::since_epoch().as_secs(),
    ) {
        if error.is_validity_period_error() {
            tracing::warn!(group, %error, "key servers refuse this member until its certificate is renewed");
        }
    }
    let key_servers = config.key_servers();
    let mut ike = IkeSockets::bind(config.ike.port, config.network.mark, &key_servers)?;
    if config.groups.iter().any(|group| !group.key_server_names.is_empty()) {
        // Bind the IKE sockets for both IP versions now. Key server hostnames are resolved later,
        // after the process has lost the capability to bind privileged ports.
        ike.ensure_bound(&[(Ipv4Addr::UNSPECIFIED, 0).into()])?;
        if let Err(error) = ike.ensure_bound(&[(Ipv6Addr::UNSPECIFIED, 0).into()]) {
            tracing::debug!(%error, "cannot reach key servers over IPv6");
        }
    }
    let health = Health::new();
    health.block_readiness("keys", "not registered yet");
    let network = RoutingManager::open(&config.network, &rules.firewall).await?;
    let routes = options.inherited.as_ref().map(|it| it.routes);
    let inherited = options.inherited.map(|it| (it.predecessor, it.fds));
    let (predecessor, fds) = inherited.unzip();
    check_interfaces(&config.interfaces).await?;
    if rules.plan.closed {
        warn_about_other_tunnels(&config.tun_device).await;
    }
    let control = control::bind(&config.control_socket()).map_err(RunError::Endpoint)?;
    if let Err(error) = privileges::drop_unneeded_capabilities() {
        tracing::warn!(%error, "continuing with more privileges than needed");
    }
    let data_path = start_data_path(&config, &network, fds).await?;
    data_path
        .peer_handle()
        .set_multicast_replication(config.multicast_replication(rules.firewall.is_pod));
    if let Some(datagrams) = data_path.take_ike_receiver() {
        ike.enable_nat_t_port(datagrams, data_path.ike_sender());
    }
    let unknown_spis = data_path.take_unknown_spi_receiver();

    let registry = Arc::new(metrics::build_registry(inputs.latest.clone()));
    let (commands, queue) = mpsc::channel(COMMAND_QUEUE_LEN);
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
    let router =
        runtime::observability::router(health.clone(), registry).merge(options.extra_routes);
    let default = SocketAddr::from(([127, 0, 0, 1], crds::pod::METRICS_PORT));
    let listen = config.metrics.as_ref().map_or(default, |metrics| metrics.listen);
    match serve_metrics(listen, router, &shutdown).await {
        // Continue without metrics if the default port is unavailable. Another member on this host
        // may be using that port.
        Err(error) if config.metrics.is_none() => {
            tracing::info!(%error, "not serving metrics and health checks")
        }
        result => result?,
    }

    let closed_firewall = options.is_new_pod.then(|| rules.build(TableId::Firewall));
    let now = clock::now();
    let member = GroupMember::new(
        settings,
        config.failure_mode,
        config.flows_allowed_before_registration(),
        now,
    )
    .with_member_to_member_rules(inputs.operator.is_some());
    let interfaces = network.interface_indices().await?;
    let mut runner = Runner {
        config,
        member,
        ike,
        network,
        kernel: Kernel::new(rules.into()),
        feed: inputs.feed,
        multicast: MulticastMirror::new(&interfaces, data_path.tun_index()),
        interfaces,
        operator: inputs.operator,
        data_path,
        event_log: EventLog::default(),
        drain_ticks: 0,
        enforce_at: None,
        open_until: options.open_until,
        settled_rules: Weak::new(),
        health,
        latest: inputs.latest,
        started: now,
        drop_log: DropLogLimiter::default(),
        warnings: Vec::new(),
    };
    runner.update_forced_open();
    // Notify systemd now, without waiting for registration. At boot, networking starts only after
    // this unit, so waiting would deadlock.
    runtime::systemd_notify::notify_ready(&runner.health);
    if let Some(predecessor) = predecessor {
        runner.take_over(predecessor).await;
    }
    if options.is_new_pod {
        runner.register_behind_closed_firewall().await;
    }
    let mut reconciler =
        runner.start_reconciler(routes, closed_firewall, options.has_redirect_features).await?;
    runner.run_event_loop(&mut reconciler, unknown_spis, queue, inputs.updates, shutdown).await?;
    match options.successor.and_then(|mut it| it.try_recv().ok()) {
        Some(successor) => {
            if !handover::supports_redirect(&successor) {
                reconciler.stop_redirecting();
            }
            Ok(Some(Handover {
                successor,
                routes: reconciler.stop(true).await?,
                data_path: runner.data_path,
            }))
        }
        None => runner.shutdown(reconciler, options.remove_firewall).await.map(|()| None),
    }
}

impl Runner {
    /// Registers before the reconciler starts, so that the first tables that it writes are complete.
    /// If that takes long, the event loop continues, and reports why.
    async fn register_behind_closed_firewall(&mut self) {
        let firewall = &self.kernel.desired_rules().firewall;
        let is_allowed = |server: &SocketAddr| {
            let ports = firewall.restrict_mark_to_ports.as_ref();
            server.port() == ESP_PORT || ports.is_none_or(|ports| ports.contains(&server.port()))
        };
        if firewall.ike_ports != self.ike.ports()
            || !self.config.key_servers().iter().all(is_allowed)
        {
            return;
        }
        let deadline = clock::now() + FIRST_REGISTRATION_TIMEOUT;
        loop {
            self.process_events().await;
            if self.send_datagrams().await {
                continue;
            }
            if !self.build_traffic_plan().closed || clock::now() >= deadline {
                return;
            }
            let due = self.member.poll_timeout().map_or(deadline, |(at, _)| at.min(deadline));
            match tokio::time::timeout_at(due.into(), self.ike.receive()).await {
                Ok(datagram) => self.handle_datagram(&datagram),
                Err(_) => self.member.handle_timeout(clock::now(), &mut entropy::fill),
            }
        }
    }

    /// Takes over the tables and routes. The first desired state is complete, because a previous
    /// process's rules may be carrying traffic.
    async fn start_reconciler(
        &mut self,
        inherited: Option<RoutingIdsInUse>,
        closed_firewall: Option<Table>,
        has_redirect_features: bool,
    ) -> Result<ReconcilerHandle, KernelError> {
        self.feed.start(&self.config, self.kernel.clone(), self.health.clone(), &self.data_path);
        self.configure_rules();
        let plan = self.prepare_policy();
        let rekey_groups = self.join_rekey_groups();
        self.kernel.update_rules(|it| (it.plan, it.firewall.rekey_groups) = (plan, rekey_groups));
        let reconciler = self.kernel.start(ReconcilerOptions {
            network: self.config.network.clone(),
            tun_index: self.data_path.tun_index(),
            inherited,
            health: self.health.clone(),
            closed_firewall,
            has_redirect_features,
            redirect: match self.kernel.desired_rules().firewall.is_pod {
                false => Redirect::Off,
                true if self.multicast.has_tun_listeners() => Redirect::Outbound,
                true => Redirect::Both,
            },
        })?;
        // The reconciler reports a failure, and retries.
        let _ = self.feed.flush().await;
        self.apply_policy_and_keys().await;
        Ok(reconciler)
    }
}

async fn warn_about_other_tunnels(own: &str) {
    match list_other_tunnels(own).await {
        Ok(devices) if devices.is_empty() => {}
        Ok(devices) => {
            runtime::log_event!(&messages::OTHER_TUNNELS, devices = devices.join(", "));
        }
        Err(error) => tracing::warn!(%error, "cannot check for other tunnels on this machine"),
    }
}

async fn serve_metrics(
    listen: SocketAddr,
    router: axum::Router,
    shutdown: &Shutdown,
) -> Result<(), RunError> {
    let listener = tokio::net::TcpListener::bind(listen).await;
    let listener = listener.map_err(|error| {
        let text = format!("metrics.listen: {listen}: {error}");
        RunError::Endpoint(io::Error::new(error.kind(), text))
    })?;
    tokio::spawn(runtime::observability::serve_router(listener, router, shutdown.clone()));
    Ok(())
}

async fn start_data_path(
    config: &Config,
    network: &RoutingManager,
    inherited: Option<DatapathFds>,
) -> Result<Handle, RunError> {
    let link_mtu = match config.mtu_bytes {
        0 => network.link_mtu().await?,
        bytes => bytes,
    };
    let gso_limit = network.gso_limit().await?;
    let settings = datapath::Config {
        tun_name: config.tun_device.clone(),
        link_mtu,
        gso_limit,
        mark: config.network.mark,
        raw: true,
        multicast_interface: network.first_interface_index().await?,
        queues: config.queue_count(),
        ..datapath::Config::default()
    };
    let data_path = match inherited {
        Some(fds) => datapath::start_standby(settings, fds),
        None => datapath::start(settings),
    }
    .map_err(RunError::DataPath)?;
    network.limit_gso_size(data_path.tun_index(), gso_limit).await;
    Ok(data_path)
}

/// Formats a data path start error with its cause and remedy.
fn describe_start_error(error: &StartError) -> String {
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
