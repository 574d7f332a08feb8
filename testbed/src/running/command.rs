//! Wrappers for the `ip` and `nft` commands.

use std::process::Command;

use processes::{build_netns_command, run_with_input};

use super::error::LabError;

/// Runs `lines` in a single `ip -batch` invocation, optionally in a network namespace.
pub(crate) fn run_ip_batch(namespace: Option<&str>, lines: &[String]) -> Result<(), LabError> {
    let mut command = Command::new("ip");
    if let Some(namespace) = namespace {
        command.args(["-n", namespace]);
    }
    run_with_input(command.args(["-batch", "-"]), &(lines.join("\n") + "\n"))?;
    Ok(())
}

/// Runs an `nft` script in a network namespace.
pub(crate) fn run_nft_script(namespace: &str, script: &str) -> Result<(), LabError> {
    run_with_input(build_netns_command(namespace, "nft").args(["-f", "-"]), script)?;
    Ok(())
}
