//! Parses the command line, runs the subcommand and maps its result to an exit code.

use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use clap::Parser;
use runtime::{exit, standard_output};

use crate::cli::{Arguments, Command};
use crate::process::{self, ProcessError, StopReason};

/// Log target of the admin API's audit trail.
const AUDIT_LOG_TARGET: &str = "keyserver::admin::trail";

/// Runs the key server with this process's command-line arguments.
///
/// This function is in the library, so that the binary crate does not compile its code again.
pub fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    // Limit openraft's logging to errors, unless the user's log filter configures openraft. It
    // would otherwise log every failed heartbeat. This crate already logs each outage once.
    if !arguments.log.log.contains("openraft") {
        arguments.log.log.push_str(",openraft=error");
    }
    // Enable the audit trail unless the log filter configures it explicitly.
    if !arguments.log.log.contains(AUDIT_LOG_TARGET) {
        arguments.log.log.push_str(&format!(",{AUDIT_LOG_TARGET}=info"));
    }
    if let Err(error) = runtime::logging::init("keyserver", &arguments.log) {
        runtime::print_error!("keyserver: {error}");
        return ExitCode::from(exit::USAGE);
    }
    let Some(path) = &arguments.config else {
        runtime::print_error!(
            "keyserver: no configuration; give --config FILE or set GETVPN_CONFIG"
        );
        return ExitCode::from(exit::USAGE);
    };
    let result = match arguments.command.unwrap_or(Command::Run) {
        Command::Check => process::check_configuration(path).and_then(|summary| {
            standard_output::print_output(format_args!("{summary}\n")).map_err(|error| {
                ProcessError::Environment(format!("cannot write to standard output: {error}"))
            })
        }),
        Command::Run => run(path),
    };
    runtime::traces::flush_and_shut_down();
    match result {
        Ok(()) => ExitCode::from(exit::OK),
        Err(error) => {
            runtime::print_error!("keyserver: {}", runtime::format_error_chain(&error));
            ExitCode::from(error.exit_code())
        }
    }
}

fn run(path: &std::path::Path) -> Result<(), ProcessError> {
    let hardening = runtime::hardening::apply();
    if !hardening.undumpable {
        tracing::warn!("cannot disable core dumps of this process");
    }
    if !hardening.memory_locked {
        tracing::info!(
            "memory is not locked: keys may reach swap; set the memlock limit to unlimited or run without swap"
        );
    }
    let executor =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(|error| {
            ProcessError::Environment(format!("cannot start the Tokio runtime: {error}"))
        })?;
    match executor.block_on(process::run(path))? {
        StopReason::Signal => Ok(()),
        StopReason::Diverged | StopReason::MachineRestored | StopReason::Recovery => {
            drop(executor);
            let error = reexec_process();
            Err(ProcessError::Stopped(format!("cannot restart the key server process: {error}")))
        }
    }
}

/// Re-executes the current binary with the same PID and arguments. Returns only on failure.
fn reexec_process() -> std::io::Error {
    let mut arguments = std::env::args_os();
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program)
            .arg0(arguments.next().unwrap_or_default())
            .args(arguments)
            .exec(),
        Err(error) => error,
    }
}
