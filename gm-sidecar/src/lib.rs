//! The command line of `gm-sidecar`, which runs a member, the node agent or the CNI plugin.

// Deny `println!`, because it panics if stdout is a closed pipe. Use `runtime::standard_output`
// instead.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod cli;
pub mod entry_point;
