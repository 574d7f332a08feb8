//! Entry point of `gm-sidecar`: parses the arguments, runs the subcommand and returns the exit
//! code.

mod check;
mod host_commands;

use std::fmt::Display;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use gm_firewall::Rules;
use gm_sidecar_agent::{
    agent, confinement, plugin, readiness, run_in_pod, wait_for_member, worker,
};
use gm_sidecar_member::config::{Config, FailureMode};
use gm_sidecar_member::control::{client, status_text};
use gm_sidecar_member::credential_reload::CredentialWatcher;
use gm_sidecar_member::host_warnings::check_route_dependency;
use gm_sidecar_member::kernel::netfilter::nft::FirewallError;
use gm_sidecar_member::kernel::network::{NetworkError, list_other_tunnels};
use gm_sidecar_member::kernel::{KernelError, boot_rules, list_member_tables};
use gm_sidecar_member::metrics::LatestReport;
use gm_sidecar_member::pod::{self, PodEnvironment, PodError, heartbeat, probe, release};
use gm_sidecar_member::requirements::{self, Missing, Role};
use gm_sidecar_member::runner::{self, Handover, RunError, RunOptions, RunnerInputs};
use gm_sidecar_member::{host, privileges, reachability};
use nix::sys::signal::SigSet;
use runtime::shutdown::Shutdown;
use runtime::{exit, hardening, logging, standard_output, traces};
use tokio::sync::mpsc;

use crate::cli::{
    Cli, Command, MemberArgs, OutputFormat, ProbeArguments, ReachabilityArguments,
    ReregisterArguments, RunArguments, StatusArguments, default_socket,
};

/// An exit code and the error message to print.
struct ExitError(u8, String);

impl ExitError {
    fn usage_error(message: impl ToString) -> Self {
        Self(exit::USAGE, message.to_string())
    }

    fn runtime_error(message: impl ToString) -> Self {
        Self(exit::FAILURE, message.to_string())
    }
}

fn run_probe(arguments: ProbeArguments) -> Result<(), ExitError> {
    let socket = match arguments.config {
        Some(path) => Config::load(&path).map_err(ExitError::usage_error)?.control_socket(),
        None => host::control_socket()
            .filter(|_| arguments.socket == default_socket())
            .unwrap_or(arguments.socket),
    };
    probe::run(arguments.probe, &socket).map_err(ExitError::runtime_error)
}

/// Runs `gm-sidecar` with the process's arguments.
///
/// This entry point lives in the library crate, which avoids compiling code again for the binary
/// crate.
pub fn main() -> ExitCode {
    if plugin::is_invoked_as_cni_plugin() {
        return plugin::main();
    }
    let cli = Cli::parse();
    if let Err(error) = logging::init("gm-sidecar", &cli.log) {
        runtime::print_error!("gm-sidecar: {error}");
        return ExitCode::from(exit::USAGE);
    }
    let outcome = match cli.command {
        None => run(cli.run),
        Some(Command::Run(arguments)) => run(arguments),
        Some(Command::Check(arguments)) => run_check(&arguments.file.config, arguments.files_only),
        Some(Command::Cleanup(arguments)) => run_cleanup(&arguments.config),
        Some(Command::Status(arguments)) => print_status(&arguments),
        Some(Command::Reregister(arguments)) => run_reregister(&arguments),
        Some(Command::Join(arguments)) => host_commands::join(&arguments),
        Some(Command::Leave) => host_commands::leave(),
        Some(Command::Host) => host_commands::run(),
        Some(Command::Pod) => run_pod(),
        Some(Command::Release) => release::request(Path::new(crds::pod::STATE_DIRECTORY))
            .map_err(ExitError::runtime_error),
        Some(Command::Probe(arguments)) => run_probe(arguments),
        Some(Command::Reach(arguments)) => run_reachability_probe(arguments),
        Some(Command::NodeAgent(arguments)) if arguments.check => {
            readiness::probe_agent().map_err(ExitError::runtime_error)
        }
        Some(Command::NodeAgent(arguments)) if arguments.worker => {
            worker::run().map_err(ExitError::runtime_error)
        }
        Some(Command::NodeAgent(arguments)) => {
            agent::run(&arguments).map_err(ExitError::runtime_error)
        }
        Some(Command::Wait) => wait_for_member::run().map_err(ExitError::runtime_error),
        Some(Command::Inside(arguments)) => {
            run_in_pod::run(&arguments.uid, &arguments.command).map_err(ExitError::runtime_error)
        }
    };
    traces::flush_and_shut_down();
    match outcome {
        Ok(()) => ExitCode::from(exit::OK),
        Err(ExitError(code, message)) => {
            runtime::print_error!("gm-sidecar: {message}");
            ExitCode::from(code)
        }
    }
}

fn run(arguments: RunArguments) -> Result<(), ExitError> {
    let path = arguments.config.ok_or_else(|| {
        ExitError::usage_error("no configuration; give --config FILE, or see `gm-sidecar --help`")
    })?;
    if std::io::stdin().is_terminal() {
        // With an invalid configuration, the firewall fails closed and could lock out a user who is
        // logged in remotely. When run from a terminal, validate the configuration before
        // installing any firewall rules.
        let config = Config::load(&path).map_err(to_preflight_error)?;
        check::validate_credentials(&config).map_err(to_preflight_error)?;
        let interfaces = build_tokio_runtime()?.block_on(check::validate_interfaces(&config));
        interfaces.map_err(to_preflight_error)?;
        requirements::try_features(Role::Standalone).map_err(to_preflight_error)?;
    }
    // Install the firewall first, so that no protected traffic can leak during startup.
    let (config, installed) = build_tokio_runtime()?.block_on(async {
        match Config::load(&path) {
            Ok(config) => {
                let installed = runner::install_initial_firewall(&config)
                    .await
                    .map_err(ExitError::usage_error)?;
                Ok((config, installed))
            }
            Err(error) => {
                if let Err(cause) = runner::install_fallback_firewall(&path).await {
                    tracing::error!(%cause, "the firewall rules are unchanged");
                }
                Err(ExitError::usage_error(error))
            }
        }
    })?;
    if !privileges::has_net_admin() {
        return Err(ExitError::usage_error(
            "the capability CAP_NET_ADMIN is missing; run as root, or grant it to the container",
        ));
    }
    if let Some(path) = &arguments.boot_rules {
        boot_rules::save(path, &installed);
    }
    let hardening = hardening::apply();
    tracing::info!(
        member = config.name,
        undumpable = hardening.undumpable,
        memory_locked = hardening.memory_locked,
        "firewall rules active, starting"
    );
    let options = RunOptions { remove_firewall: arguments.remove_guard, ..RunOptions::default() };
    let credential_watcher = CredentialWatcher::new(&config);
    build_tokio_runtime()?.block_on(async {
        let (trigger, shutdown) =
            Shutdown::with_signal_handlers().map_err(ExitError::runtime_error)?;
        let (sender, updates) = mpsc::channel(1);
        let watch_task = tokio::spawn(credential_watcher.run(sender));
        let inputs = RunnerInputs {
            updates,
            feed: gm_sidecar_member::feed::Feed::default(),
            latest: LatestReport::default(),
            operator: None,
        };
        let result = runner::run(config, installed, options, inputs, trigger, shutdown).await;
        watch_task.abort();
        result.map(drop).map_err(classify_error)
    })
}

/// Converts a failed preflight check into a usage error. The message tells the user that the host
/// is unchanged.
fn to_preflight_error(error: impl Display) -> ExitError {
    ExitError::usage_error(format!("{error}\nNothing was changed on this host."))
}

/// Classifies `error` as a usage error (configuration or environment) or a runtime failure.
fn classify_error(error: RunError) -> ExitError {
    match error {
        RunError::Firewall(_)
        | RunError::Kernel(_)
        | RunError::Network(
            NetworkError::Rejected { .. }
            | NetworkError::TooManyRules(_)
            | NetworkError::DeviceGone(_),
        ) => ExitError::runtime_error(error),
        RunError::Network(
            NetworkError::Open(_)
            | NetworkError::Forbidden { .. }
            | NetworkError::NoInterface(_)
            | NetworkError::Stacked { .. }
            | NetworkError::Unused(_)
            | NetworkError::LoopingRoute(_)
            | NetworkError::OverridingRule { .. }
            | NetworkError::EncryptingTunnel { .. }
            | NetworkError::NoAddress { .. },
        )
        | RunError::Credentials(_)
        | RunError::Ike(_)
        | RunError::DataPath(_)
        | RunError::Endpoint(_) => ExitError::usage_error(error),
    }
}

/// Runs the member for a pod.
fn run_pod() -> Result<(), ExitError> {
    // Unblock all signals, because this process may have inherited the node agent's signal mask.
    SigSet::empty().thread_set_mask().map_err(ExitError::runtime_error)?;
    let mut pod_env = PodEnvironment::from_environment().map_err(ExitError::usage_error)?;
    if pod_env.on_node.is_some() {
        pod_env.state_dir =
            confinement::apply(&pod_env.state_dir).map_err(ExitError::runtime_error)?;
    }
    let mut own_data_path = None;
    while !release::is_requested(&pod_env.state_dir) {
        own_data_path = run_pod_member(pod_env.clone(), own_data_path)?;
        if own_data_path.is_none() {
            break;
        }
        tracing::warn!("the new member process failed before it took over; continuing");
        pod_env.is_resuming = true;
    }
    if release::is_requested(&pod_env.state_dir) {
        build_tokio_runtime()?.block_on(async {
            let (_trigger, shutdown) =
                Shutdown::with_signal_handlers().map_err(ExitError::runtime_error)?;
            let result = release::run(&pod_env, shutdown).await;
            result.map_err(ExitError::runtime_error)
        })?;
    }
    Ok(())
}

/// Runs until shutdown or a handover. After a failed handover, returns the `own_data_path` for the
/// next call.
fn run_pod_member(
    pod_env: PodEnvironment,
    own_data_path: Option<UnixStream>,
) -> Result<Option<UnixStream>, ExitError> {
    // Install the firewall first, so that no protected traffic can leak during startup.
    let installed = build_tokio_runtime()?
        .block_on(pod::install_initial_firewall(&pod_env))
        .map_err(ExitError::usage_error)?;
    let handover = enrol_and_run(pod_env, installed, own_data_path)?;
    // A replacement member process binds the same ports as this one. Dropping the tokio runtime
    // above released those ports, so any pending handover can now finish.
    let Some(handover) = handover else {
        return Ok(None);
    };
    heartbeat::send_during(|| handover.finish()).map_err(|error| {
        ExitError::runtime_error(format!(
            "cannot hand over traffic to the new member process: {error}"
        ))
    })
}

fn enrol_and_run(
    pod_env: PodEnvironment,
    installed: Rules,
    own_data_path: Option<UnixStream>,
) -> Result<Option<Handover>, ExitError> {
    let hardening = hardening::apply();
    tracing::info!(
        pod = pod_env.name,
        namespace = pod_env.namespace,
        undumpable = hardening.undumpable,
        "firewall rules active, enrolling"
    );
    build_tokio_runtime()?.block_on(async {
        let (trigger, shutdown) =
            Shutdown::with_signal_handlers().map_err(ExitError::runtime_error)?;
        pod::run(pod_env, installed, own_data_path, trigger, shutdown).await.map_err(|error| {
            match error {
                PodError::Run(error) => classify_error(error),
                other => ExitError::runtime_error(other),
            }
        })
    })
}

fn run_check(path: &Path, files_only: bool) -> Result<(), ExitError> {
    let config = Config::load(path).map_err(ExitError::usage_error)?;
    let certificate_warnings =
        check::validate_credentials(&config).map_err(ExitError::usage_error)?;
    if !files_only {
        build_tokio_runtime()?
            .block_on(check::validate_interfaces(&config))
            .map_err(ExitError::usage_error)?;
    }
    let mut obstacles = Vec::new();
    if !files_only {
        match requirements::try_features(Role::Standalone) {
            // `run_preflight_checks` reports the missing capability.
            Ok(_) | Err(Missing::Nft(FirewallError::Forbidden)) => {}
            Err(missing @ (Missing::TunDevice(_) | Missing::Nft(_))) => {
                obstacles.push(missing.to_string())
            }
            Err(missing) => return Err(ExitError::usage_error(missing)),
        }
    }
    print_output(format_args!("{}: valid\n", path.display()))?;
    for warning in certificate_warnings.into_iter().chain(check::collect_warnings(&config)) {
        print_output(format_args!("warning: {warning}\n"))?;
    }
    if files_only {
        return Ok(());
    }
    for obstacle in check::run_preflight_checks(&config).into_iter().chain(obstacles) {
        print_output(format_args!("warning: `run` would fail on this host: {obstacle}\n"))?;
    }
    if let Some(warning) = build_tokio_runtime()?.block_on(check_route_dependency(&config)) {
        print_output(format_args!("warning: {warning}\n"))?;
    }
    if config.failure_mode == FailureMode::FailClosed {
        // Ignore errors: failing to list the tunnels does not make the configuration invalid.
        let devices = build_tokio_runtime()?
            .block_on(list_other_tunnels(&config.tun_device))
            .unwrap_or_default();
        if !devices.is_empty() {
            print_output(format_args!(
                "note: other tunnels on this host: {}; their traffic on {} is dropped until a key \
                 server admits this member, except for flows listed in `allowClear`\n",
                devices.join(", "),
                config.interfaces.join(", ")
            ))?;
        }
    }
    Ok(())
}

fn run_cleanup(path: &Path) -> Result<(), ExitError> {
    let config = Config::load(path).map_err(ExitError::usage_error)?;
    let socket = config.control_socket();
    if let Some(process) = client::describe_listener(&socket) {
        return Err(ExitError::runtime_error(format!(
            "the member `{}` is running: {process} is listening on {}. Cleanup would remove its firewall rules, so protected traffic would leave unencrypted. Stop the member first, for example with `systemctl stop gm-sidecar`",
            config.name,
            socket.display()
        )));
    }
    let removed = gm_sidecar_member::kernel::remove_kernel_state(
        &config.name,
        &config.network,
        &config.tun_device,
    );
    build_tokio_runtime()?.block_on(removed).map_err(|error| match error {
        KernelError::Network(NetworkError::Open(_)) => ExitError::usage_error(error),
        _ => ExitError::runtime_error(error),
    })?;
    let saved = boot_rules::PACKAGED_PATH;
    boot_rules::forget(Path::new(saved), &config.name)
        .map_err(|error| ExitError::runtime_error(format!("{saved}: {error}")))?;
    let remaining = list_member_tables();
    if !remaining.is_empty() {
        runtime::print_error!(
            "note: the firewall tables of another member remain: {}; if this member had another `name`, run `cleanup` with that name too",
            remaining.join(", ")
        );
    }
    match std::fs::remove_file(&socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(ExitError::runtime_error(format!("{}: {error}", socket.display())))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn run_reachability_probe(arguments: ReachabilityArguments) -> Result<(), ExitError> {
    let probe = reachability::ReachabilityProbe {
        target: SocketAddr::new(arguments.address, arguments.port),
        kind: arguments.protocol,
        source_port: arguments.source_port,
        through: arguments.through,
        timeout: Duration::from_secs(arguments.wait),
    };
    match &probe.through {
        Some(device) if arguments.watch => {
            let outcome = reachability::probe_and_count_plaintext(&probe, device)
                .map_err(ExitError::runtime_error)?;
            let text = serde_json::to_string(&outcome).map_err(ExitError::runtime_error)?;
            print_output(format_args!("{text}\n"))
        }
        _ => reachability::probe_host(&probe).map_err(ExitError::runtime_error),
    }
}

/// Returns the control socket path of the selected member.
fn resolve_control_socket_path(member: &MemberArgs) -> Result<PathBuf, ExitError> {
    match (&member.socket, &member.config) {
        (Some(socket), _) => Ok(socket.clone()),
        (None, Some(path)) => {
            Ok(Config::load(path).map_err(ExitError::usage_error)?.control_socket())
        }
        (None, None) => host::control_socket().ok_or_else(|| {
            ExitError::usage_error("no member selected; give --config FILE or --socket PATH")
        }),
    }
}

fn run_reregister(arguments: &ReregisterArguments) -> Result<(), ExitError> {
    let socket = resolve_control_socket_path(&arguments.which)?;
    client::reregister(&socket, arguments.fresh).map_err(ExitError::runtime_error)
}

fn print_status(arguments: &StatusArguments) -> Result<(), ExitError> {
    let socket = resolve_control_socket_path(&arguments.which)?;
    let report = client::fetch_status(&socket).map_err(ExitError::runtime_error)?;
    match arguments.output {
        OutputFormat::Table => print_output(format_args!("{}", status_text::render(&report))),
        OutputFormat::Json => {
            let text = serde_json::to_string_pretty(&report).map_err(ExitError::runtime_error)?;
            print_output(format_args!("{text}\n"))
        }
    }
}

/// Writes to standard output.
fn print_output(text: std::fmt::Arguments<'_>) -> Result<(), ExitError> {
    standard_output::print_output(text).map_err(|error| {
        ExitError::runtime_error(format!("cannot write to standard output: {error}"))
    })
}

fn build_tokio_runtime() -> Result<tokio::runtime::Runtime, ExitError> {
    gm_sidecar_member::build_runtime().map_err(ExitError::runtime_error)
}
