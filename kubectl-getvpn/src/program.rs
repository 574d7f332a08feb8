//! Entry point of the plugin.

use std::process::ExitCode;

use clap::FromArgMatches;
use runtime::standard_output::is_broken_pipe;

use crate::cli::{Arguments, command_with_grouped_help};
use crate::command;
use testbed::error::LabError;

/// Parses the command line, runs the command and returns its exit code.
///
/// This entry point is in the library crate so that the command code is compiled only once.
pub fn main() -> ExitCode {
    let arguments = Arguments::from_arg_matches(&command_with_grouped_help().get_matches());
    match command::run(arguments.unwrap_or_else(|error| error.exit())) {
        Ok(code) => code,
        // Exit successfully on a broken stdout pipe. It only means that a reader such as `head`
        // exited early.
        Err(command::CommandError::Lab(LabError::Output(error))) if is_broken_pipe(&error) => {
            ExitCode::SUCCESS
        }
        Err(error) => {
            runtime::print_error!("error: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}
