//! The operator's `main` function: parses arguments, runs the operator and returns the exit code.

use std::process::ExitCode;

use clap::Parser;
use runtime::exit;

use crate::cli::Arguments;

/// Runs the operator with this process's arguments.
///
/// This function is in the library instead of the binary, so that the code it calls is compiled
/// only once.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Err(error) = runtime::logging::init("operator", &arguments.log) {
        runtime::print_error!("operator: {error}");
        return ExitCode::from(exit::USAGE);
    }
    let hardening = runtime::hardening::apply();
    if !hardening.undumpable {
        tracing::warn!("cannot disable core dumps of this process");
    }
    let executor = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(executor) => executor,
        Err(error) => {
            runtime::print_error!("operator: cannot start worker threads: {error}");
            return ExitCode::from(exit::FAILURE);
        }
    };
    let result = executor.block_on(crate::supervisor::run(arguments));
    runtime::traces::flush_and_shut_down();
    match result {
        Ok(()) => ExitCode::from(exit::OK),
        Err(error) => {
            runtime::print_error!("operator: {error:#}");
            ExitCode::from(exit::FAILURE)
        }
    }
}
