//! Dispatches the parsed command line to its subcommand.

mod cluster;
mod delivery;
mod import;
#[cfg(target_os = "linux")]
mod lab;

use std::process::ExitCode;

use clap::CommandFactory;
use runtime::version;
use serde_json::json;

use crate::cli::completion::{self, Completer};
use crate::cli::{Arguments, Command, ImportCommand};
use crate::cluster::error::ClusterError;
use crate::cluster::table::whole;
use crate::explain::explain;
use crate::import::cisco_ios::Addresses;
use testbed::error::LabError;
use testbed::resources::Resources;

/// Exit code for a command whose checks found problems.
const CHECKS_FAILED: u8 = 3;

/// Returns exit code 0 if the checks passed, and 3 otherwise.
fn verdict(fine: bool) -> ExitCode {
    ExitCode::from(if fine { 0 } else { CHECKS_FAILED })
}

/// An error from any subcommand. Determines the process exit code.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// A lab error, or a failure to write to standard output.
    #[error(transparent)]
    Lab(#[from] LabError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

impl Failure {
    /// Creates an error for an invalid command line or a reference to a missing object.
    fn usage(message: impl Into<String>) -> Self {
        ClusterError::Usage(message.into()).into()
    }

    /// Returns the exit code: 1 for errors, 2 for usage or environment problems, 3 for failed
    /// checks.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Lab(error) => error.exit_code(),
            Self::Cluster(error) => error.exit_code(),
        }
    }
}

pub(crate) fn run(arguments: Arguments) -> Result<ExitCode, Failure> {
    let output = arguments.cluster.output;
    match arguments.command {
        Command::Cluster(command) => cluster::run(&arguments.cluster, command),
        #[cfg(target_os = "linux")]
        Command::Lab(command) => Ok(lab::run(command, output)?),
        #[cfg(not(target_os = "linux"))]
        Command::Lab(_) => Err(Failure::Lab(LabError::Environment(
            "a lab needs Linux network namespaces: run this command on a Linux host or in a Linux virtual machine"
                .to_owned(),
        ))),
        Command::Import(ImportCommand::CiscoIos {
            files,
            keep_routers,
            key_servers,
            routers,
        }) => {
            let addresses = Addresses {
                key_servers,
                routers,
            };
            Ok(import::run(&files, keep_routers.as_deref(), &addresses)?)
        }
        Command::Explain { file, packet } if file.is_empty() => cluster::explain(&arguments.cluster, &packet),
        Command::Explain { file, packet } => {
            let address = |text: &str| {
                let message = format!("{text:?} is not an IP address; omit --file to use pod names");
                text.parse().map_err(|_| Failure::usage(message))
            };
            let question = packet.question(address(&packet.source)?, address(&packet.destination)?);
            let resources = Resources::load(&file)?;
            for note in resources.notes() {
                runtime::complain!("note: {note}");
            }
            let explanations = explain(&resources, &question)?;
            if output.is_whole() {
                say_text!("{}", whole(output, &explanations));
                return Ok(ExitCode::SUCCESS);
            }
            for explanation in explanations {
                say!("{explanation}");
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Completion { shell, words } => {
            match shell {
                Completer::Kubectl if words.is_empty() => say_text!("{}", completion::PROGRAM),
                Completer::Kubectl => {
                    let candidates = completion::candidates(Arguments::command(), &words);
                    let names = cluster::names(&candidates);
                    say_text!("{}", candidates.text(names));
                }
                Completer::Shell(shell) => {
                    let mut script = Vec::new();
                    let mut program = Arguments::command();
                    clap_complete::generate(shell, &mut program, "kubectl-getvpn", &mut script);
                    say_text!("{}", String::from_utf8_lossy(&script));
                }
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Version if output.is_whole() => {
            let build = json!({ "version": version::number(), "commit": version::commit() });
            say_text!("{}", whole(output, &build));
            Ok(ExitCode::SUCCESS)
        }
        Command::Version => {
            say!("kubectl-getvpn {}", version::text());
            Ok(ExitCode::SUCCESS)
        }
    }
}
