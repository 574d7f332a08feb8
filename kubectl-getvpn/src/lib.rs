//! The `kubectl getvpn` plugin. The `lab` subcommands use the `testbed` crate.

// Deny the print macros, because they panic on a broken pipe. See `runtime::standard_output`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[macro_use]
mod standard_output;

pub mod cli;
pub mod cluster;
mod command;
mod explain;
pub mod import;
mod private_file;
pub mod program;
mod report;
mod site;
