//! Entry point of `gm-sidecar`: parses the arguments, runs the subcommand and returns the exit
//! code.

mod check;

use std::fmt::Display;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use nix::sys::signal::SigSet;
use runtime::shutdown::Shutdown;
use runtime::{exit, hardening, logging, standard_output, traces};
use tokio::sync::mpsc;

use crate::cli::{
    Cli, Command, Output, ReachArguments, ReregisterArguments, RunArguments, StatusArguments, Which,
};
use crate::config::{Config, FailureMode};
use crate::control::{client, table};
use crate::metrics::LatestReport;
use crate::network::{NetworkError, other_tunnels};
use crate::node::{agent, inside, plugin, readiness, wait};
use crate::pod::{self, PodError, Surroundings, probe};
use crate::renewal::Renewal;
use crate::runner::{self, Handover, Inputs, RunError, RunOptions};
use crate::{privileges, reach};

/// An exit code and the error message to print.
struct Failure(u8, String);

impl Failure {
    fn usage(message: impl ToString) -> Self {
        Self(exit::USAGE, message.to_string())
    }

    fn running(message: impl ToString) -> Self {
        Self(exit::FAILURE, message.to_string())
    }
}

/// Runs `gm-sidecar` with the process's arguments.
///
/// This function is in the library rather than the binary so that the code it calls is compiled
/// only once.
pub fn main() -> ExitCode {
    if plugin::is_invoked() {
        return plugin::main();
    }
    let cli = Cli::parse();
    if let Err(error) = logging::init("gm-sidecar", &cli.log) {
        runtime::complain!("gm-sidecar: {error}");
        return ExitCode::from(exit::USAGE);
    }
    let outcome = match cli.command {
        None => run(cli.run),
        Some(Command::Run(arguments)) => run(arguments),
        Some(Command::Check(arguments)) => check(&arguments.file.config, arguments.files_only),
        Some(Command::Cleanup(arguments)) => cleanup(&arguments.config),
        Some(Command::Status(arguments)) => status(&arguments),
        Some(Command::Reregister(arguments)) => reregister(&arguments),
        Some(Command::Pod) => in_pod(),
        Some(Command::Probe(arguments)) => {
            probe::ask(arguments.probe, &arguments.socket).map_err(Failure::running)
        }
        Some(Command::Reach(arguments)) => reach(arguments),
        Some(Command::NodeAgent(arguments)) if arguments.check => {
            readiness::probe().map_err(Failure::running)
        }
        Some(Command::NodeAgent(arguments)) => agent::run(&arguments).map_err(Failure::running),
        Some(Command::Wait) => wait::run().map_err(Failure::running),
        Some(Command::Inside(arguments)) => {
            inside::run(&arguments.uid, &arguments.command).map_err(Failure::running)
        }
    };
    traces::finish();
    match outcome {
        Ok(()) => ExitCode::from(exit::OK),
        Err(Failure(code, message)) => {
            runtime::complain!("gm-sidecar: {message}");
            ExitCode::from(code)
        }
    }
}

fn run(arguments: RunArguments) -> Result<(), Failure> {
    let path = arguments.config.ok_or_else(|| {
        Failure::usage("no configuration; give --config FILE, or see `gm-sidecar --help`")
    })?;
    if std::io::stdin().is_terminal() {
        // On a terminal, validate before installing any rules: the user may be connected through an
        // interface that fail-close would block.
        let config = Config::load(&path).map_err(refuse_untouched)?;
        check::credentials(&config).map_err(refuse_untouched)?;
        let interfaces = runtime()?.block_on(check::interfaces(&config));
        interfaces.map_err(refuse_untouched)?;
    }
    // Install the firewall first, so that no protected traffic can leak during startup.
    let (config, guarded) = runtime()?.block_on(async {
        match Config::load(&path) {
            Ok(config) => {
                let guarded = runner::close(&config).await.map_err(Failure::usage)?;
                Ok((config, guarded))
            }
            Err(error) => {
                if let Err(cause) = runner::close_despite(&path).await {
                    tracing::error!(%cause, "the firewall rules are unchanged");
                }
                Err(Failure::usage(error))
            }
        }
    })?;
    if !privileges::can_administer_network() {
        return Err(Failure::usage(
            "the capability CAP_NET_ADMIN is missing; run as root, or grant it to the container",
        ));
    }
    let hardening = hardening::apply();
    tracing::info!(
        member = config.name,
        undumpable = hardening.undumpable,
        memory_locked = hardening.memory_locked,
        "firewall rules active, starting"
    );
    let options = RunOptions {
        remove_guard: arguments.remove_guard,
        ..RunOptions::default()
    };
    let renewal = Renewal::new(&config);
    runtime()?.block_on(async {
        let (trigger, shutdown) = Shutdown::on_signals().map_err(Failure::running)?;
        let (sender, updates) = mpsc::channel(1);
        let follower = tokio::spawn(renewal.follow(sender));
        let inputs = Inputs {
            updates,
            tables: crate::tables::Tables::default(),
            latest: LatestReport::default(),
            operator: None,
        };
        let result = runner::run(config, guarded, options, inputs, trigger, shutdown).await;
        follower.abort();
        result.map(drop).map_err(explain)
    })
}

/// Returns a usage error that also states that the host was not changed.
fn refuse_untouched(fault: impl Display) -> Failure {
    Failure::usage(format!("{fault}\nNothing was changed on this host."))
}

/// Classifies `error` as a usage error (configuration or environment) or a runtime failure.
fn explain(error: RunError) -> Failure {
    match error {
        RunError::Guard(_)
        | RunError::Network(
            NetworkError::Refused { .. }
            | NetworkError::TooManyRules(_)
            | NetworkError::DeviceGone(_),
        ) => Failure::running(error),
        RunError::Network(
            NetworkError::Open(_)
            | NetworkError::Forbidden { .. }
            | NetworkError::NoInterface(_)
            | NetworkError::Stacked { .. }
            | NetworkError::Unused(_)
            | NetworkError::Encrypting { .. }
            | NetworkError::NoAddress { .. },
        )
        | RunError::Credentials(_)
        | RunError::Ike(_)
        | RunError::DataPath(_)
        | RunError::Endpoint(_) => Failure::usage(error),
    }
}

/// Runs the member for a pod.
fn in_pod() -> Result<(), Failure> {
    // Unblock all signals. The node agent blocks signals in order to wait for them, and its
    // children inherit the mask.
    SigSet::empty()
        .thread_set_mask()
        .map_err(Failure::running)?;
    let surroundings = Surroundings::from_environment().map_err(Failure::usage)?;
    // Install the firewall first, so that no protected traffic can leak during startup.
    let guarded = runtime()?
        .block_on(pod::close(&surroundings))
        .map_err(Failure::usage)?;
    let hardening = hardening::apply();
    tracing::info!(
        pod = surroundings.name,
        namespace = surroundings.namespace,
        undumpable = hardening.undumpable,
        "firewall rules active, enrolling"
    );
    let handover = runtime()?.block_on(async {
        let (trigger, shutdown) = Shutdown::on_signals().map_err(Failure::running)?;
        pod::run(surroundings, guarded, trigger, shutdown)
            .await
            .map_err(|error| match error {
                PodError::Run(error) => explain(error),
                other => Failure::running(other),
            })
    })?;
    // Dropping the tokio runtime has closed the sockets that the successor needs to bind.
    let handed_over = handover.map_or(Ok(()), Handover::finish);
    handed_over
        .map_err(|error| Failure::running(format!("cannot hand over to the next process: {error}")))
}

fn check(path: &Path, files_only: bool) -> Result<(), Failure> {
    let config = Config::load(path).map_err(Failure::usage)?;
    let doubts = check::credentials(&config).map_err(Failure::usage)?;
    if !files_only {
        runtime()?
            .block_on(check::interfaces(&config))
            .map_err(Failure::usage)?;
    }
    answer(format_args!("{}: valid\n", path.display()))?;
    for warning in doubts.into_iter().chain(check::warnings(&config)) {
        answer(format_args!("warning: {warning}\n"))?;
    }
    if files_only {
        return Ok(());
    }
    for obstacle in check::obstacles(&config) {
        answer(format_args!(
            "warning: `run` would fail on this host: {obstacle}\n"
        ))?;
    }
    if config.failure_mode == FailureMode::FailClosed {
        // Ignore errors: failing to list the tunnels does not make the configuration invalid.
        let devices = runtime()?
            .block_on(other_tunnels(&config.tun_device))
            .unwrap_or_default();
        if !devices.is_empty() {
            answer(format_args!(
                "note: other tunnels on this host: {}; their traffic on {} is dropped until a key \
                 server admits this member, except for flows listed in `allowClear`\n",
                devices.join(", "),
                config.interfaces.join(", ")
            ))?;
        }
    }
    Ok(())
}

fn cleanup(path: &Path) -> Result<(), Failure> {
    let config = Config::load(path).map_err(Failure::usage)?;
    let socket = config.control_socket();
    if let Some(process) = client::listener(&socket) {
        return Err(Failure::running(format!(
            "the member `{}` is running: {process} is listening on {}. Without its firewall rules protected traffic would leave unencrypted. Stop the member first, for example with `systemctl stop gm-sidecar`",
            config.name,
            socket.display()
        )));
    }
    let removed = crate::cleanup::remove(&config.name, &config.network, &config.tun_device);
    runtime()?.block_on(removed).map_err(|error| match error {
        RunError::Network(NetworkError::Open(_)) => Failure::usage(error),
        _ => Failure::running(error),
    })?;
    match std::fs::remove_file(&socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::running(format!("{}: {error}", socket.display())))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn reach(arguments: ReachArguments) -> Result<(), Failure> {
    let question = reach::Question {
        target: SocketAddr::new(arguments.address, arguments.port),
        means: arguments.protocol,
        source_port: arguments.source_port,
        through: arguments.through,
        patience: Duration::from_secs(arguments.wait),
    };
    match &question.through {
        Some(device) if arguments.watch => {
            let outcome = reach::watched(&question, device).map_err(Failure::running)?;
            let text = serde_json::to_string(&outcome).map_err(Failure::running)?;
            answer(format_args!("{text}\n"))
        }
        _ => reach::reach(&question).map_err(Failure::running),
    }
}

/// Returns the control socket path of the selected member.
fn control_socket(which: &Which) -> Result<PathBuf, Failure> {
    match (&which.socket, &which.config) {
        (Some(socket), _) => Ok(socket.clone()),
        (None, Some(path)) => Ok(Config::load(path).map_err(Failure::usage)?.control_socket()),
        (None, None) => Err(Failure::usage("give --config FILE or --socket PATH")),
    }
}

fn reregister(arguments: &ReregisterArguments) -> Result<(), Failure> {
    let socket = control_socket(&arguments.which)?;
    client::reregister(&socket, arguments.fresh).map_err(Failure::running)
}

fn status(arguments: &StatusArguments) -> Result<(), Failure> {
    let socket = control_socket(&arguments.which)?;
    let report = client::status(&socket).map_err(Failure::running)?;
    match arguments.output {
        Output::Table => answer(format_args!("{}", table::render(&report))),
        Output::Json => {
            let text = serde_json::to_string_pretty(&report).map_err(Failure::running)?;
            answer(format_args!("{text}\n"))
        }
    }
}

/// Writes to standard output.
fn answer(text: std::fmt::Arguments<'_>) -> Result<(), Failure> {
    standard_output::answer(text)
        .map_err(|error| Failure::running(format!("cannot write to standard output: {error}")))
}

fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    crate::executor().map_err(Failure::running)
}
