//! Checks licences, sources and advisories of the dependencies with cargo-deny.

use std::process::Command;

use anyhow::Result;

use crate::programs::run_in_foreground;
use crate::stage::TestRun;
use crate::workspace::cargo;
use crate::{root, tools};

fn cargo_deny(checks: &[&str]) -> Result<Command> {
    let mut command = Command::new(tools::cargo_deny()?);
    command.current_dir(root()).args(["--locked", "check"]).args(checks);
    Ok(command)
}

/// Runs the checks that need only the package registry.
pub(crate) fn check(run: &TestRun) -> Result<()> {
    // Fetch first, because cargo-deny also reads crates for other platforms that no build has
    // downloaded.
    if run.check_command("crates of every platform", cargo().args(["fetch", "--locked"]))? {
        run.check_command("licences", &cargo_deny(&["bans", "licenses", "sources"])?)?;
    }
    Ok(())
}

/// Runs `cargo xtask advisories`. This check is separate from the tests because its result can
/// change without a commit.
pub(crate) fn check_advisories() -> Result<()> {
    run_in_foreground(
        &mut cargo_deny(&["advisories"])?,
        "a dependency has an advisory, or the database cannot be downloaded",
    )
}
