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
    let lists_all = std::env::args_os().any(|argument| argument == "--help" || argument == "help");
    let matches = command_with_grouped_help(lists_all).get_matches();
    let arguments = Arguments::from_arg_matches(&matches);
    let arguments = arguments.unwrap_or_else(|error| error.exit());
    let has_steps = arguments.has_steps();
    match command::run(arguments) {
        Ok(code) => code,
        // A broken stdout pipe only means that a reader such as `head` exited early.
        Err(command::CommandError::Lab(LabError::Output(error))) if is_broken_pipe(&error) => {
            if !has_steps {
                return ExitCode::SUCCESS;
            }
            runtime::print_error!(
                "error: the output was closed, so the command may not have finished; run it again"
            );
            ExitCode::FAILURE
        }
        Err(error) => {
            runtime::print_error!("error: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}
