//! Dispatches the parsed command line to its subcommand.

mod admin;
mod cluster;
mod import;
#[cfg(target_os = "linux")]
mod lab;
mod rekey_progress;
mod site;
mod version;

use std::process::ExitCode;

use clap::CommandFactory;

use crate::cli::completion::{self, CompletionTarget};
use crate::cli::{Arguments, ClusterCommand, Command, ImportCommand, OutputFormat};
use crate::cluster::error::ClusterError;
use crate::cluster::table::render_structured;
use crate::explain::explain;
use crate::import::cisco_ios::MigrationAddresses;
use testbed::error::LabError;
use testbed::resources::ValidatedManifests;

/// Exit code for a command whose checks found problems.
const EXIT_CHECKS_FAILED: u8 = 3;

/// Returns exit code 0 if the checks passed, and 3 otherwise.
fn exit_code_for_checks(passed: bool) -> ExitCode {
    ExitCode::from(if passed { 0 } else { EXIT_CHECKS_FAILED })
}

/// An error from any subcommand. Determines the process exit code.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// An error from the local test lab, or a failure to write to standard output.
    #[error(transparent)]
    Lab(#[from] LabError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The command has found a reason not to proceed.
    #[error("{0}")]
    Stopped(String),
}

impl CommandError {
    /// Creates an error for an invalid command line or a reference to a missing object.
    fn usage_error(message: impl Into<String>) -> Self {
        ClusterError::Usage(message.into()).into()
    }

    /// See [`ClusterError::into_refusal`].
    fn into_refusal(self) -> Self {
        match self {
            Self::Cluster(error) => error.into_refusal().into(),
            other => other,
        }
    }

    /// Returns the exit code: 1 for errors, 2 for usage or environment problems, 3 for failed
    /// checks.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Lab(error) => error.exit_code(),
            Self::Cluster(error) => error.exit_code(),
            Self::Stopped(_) => EXIT_CHECKS_FAILED,
        }
    }
}

fn build_runtime() -> Result<tokio::runtime::Runtime, CommandError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
        CommandError::usage_error(format!("cannot start the async runtime: {error}"))
    })
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode, CommandError> {
    let output = arguments.cluster.output;
    match (output, &arguments.command) {
        (OutputFormat::Dot | OutputFormat::Mermaid, Command::Cluster(ClusterCommand::Edges))
        | (OutputFormat::File(_), Command::Cluster(ClusterCommand::Report { .. })) => {}
        (OutputFormat::Dot | OutputFormat::Mermaid | OutputFormat::File(_), _) => {
            return Err(CommandError::usage_error(
                "`-o dot` and `-o mermaid` are for `edges`, and `-o FILE` is for `report`",
            ));
        }
        _ => {}
    }
    match arguments.command {
        Command::Cluster(command) => cluster::run(&arguments.cluster, command),
        Command::Site(site) => build_runtime()?.block_on(site::run(site, output)),
        #[cfg(target_os = "linux")]
        Command::Lab(command) => Ok(lab::run(command, output)?),
        #[cfg(not(target_os = "linux"))]
        Command::Lab(_) => Err(CommandError::Lab(LabError::Environment(
            "a lab needs Linux network namespaces: run this command on a Linux host or in a Linux virtual machine"
                .to_owned(),
        ))),
        Command::Import(ImportCommand::CiscoIos {
            files,
            keep_routers,
            key_servers,
            routers,
        }) => {
            let addresses = MigrationAddresses {
                key_servers,
                routers,
            };
            Ok(import::run(&files, keep_routers.as_deref(), &addresses)?)
        }
        Command::Explain { file, packet } if file.is_empty() => cluster::explain(&arguments.cluster, &packet),
        Command::Explain { file, packet } => {
            let address = |text: &str| {
                let message = format!("{text:?} is not an IP address; omit --file to use pod names");
                text.parse().map_err(|_| CommandError::usage_error(message))
            };
            let query = packet.to_query(address(&packet.source)?, address(&packet.destination)?);
            let resources = ValidatedManifests::load(&file)?;
            for note in resources.warning_messages() {
                runtime::print_error!("note: {note}");
            }
            let explanations = explain(&resources, &query)?;
            if output.is_structured() {
                try_print!("{}", render_structured(output, &explanations));
                return Ok(ExitCode::SUCCESS);
            }
            for explanation in explanations {
                try_println!("{explanation}");
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Completion { shell, words } => {
            match shell {
                CompletionTarget::Kubectl if words.is_empty() => try_print!("{}", completion::KUBECTL_COMPLETION_SCRIPT),
                CompletionTarget::Kubectl => {
                    let candidates = completion::find_candidates(Arguments::command(), &words);
                    let names = cluster::fetch_completion_names(&candidates);
                    try_print!("{}", candidates.render(names));
                }
                CompletionTarget::Shell(shell) => {
                    let mut script = Vec::new();
                    let mut cli = Arguments::command();
                    clap_complete::generate(shell, &mut cli, "kubectl-getvpn", &mut script);
                    try_print!("{}", String::from_utf8_lossy(&script));
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Version { client } => version::run(&arguments.cluster, client),
    }
}
