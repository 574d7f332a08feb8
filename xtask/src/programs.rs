//! Checks for and runs external tools. `xtask/setup` installs them.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use processes::find_executable;

/// Checks that all `programs` are installed. The error lists the missing programs and the `remedy`
/// command.
pub(crate) fn require(programs: &[&str], remedy: &str) -> Result<()> {
    let missing: Vec<&str> =
        programs.iter().copied().filter(|program| find_executable(program).is_none()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    bail!("not installed: {}; run `{remedy}` first", missing.join(", "))
}

/// Returns whether the process runs as root, which is required to create network namespaces.
pub(crate) fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Runs `command` with inherited stdout and stderr. Returns `failure` as the error if it exits
/// unsuccessfully.
pub(crate) fn run_in_foreground(command: &mut Command, failure: &str) -> Result<()> {
    let status = command.status();
    let status =
        status.with_context(|| format!("cannot start {}", command.get_program().display()))?;
    ensure!(status.success(), "{failure}");
    Ok(())
}
