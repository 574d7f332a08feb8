//! Are the programs there that a command needs? `xtask/setup` installs them.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use processes::find_executable;

/// Fails with one line that names every missing program and the remedy.
pub(crate) fn require(programs: &[&str], remedy: &str) -> Result<()> {
    let missing: Vec<&str> = programs
        .iter()
        .copied()
        .filter(|program| find_executable(program).is_none())
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    bail!(
        "not installed: {}; run `{remedy}` first",
        missing.join(", ")
    )
}

/// Whether this process may make network namespaces.
pub(crate) fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Runs a program whose output the user sees; `failure` is the error when it fails.
pub(crate) fn run_shown(command: &mut Command, failure: &str) -> Result<()> {
    let status = command.status();
    let status =
        status.with_context(|| format!("cannot start {}", command.get_program().display()))?;
    ensure!(status.success(), "{failure}");
    Ok(())
}
