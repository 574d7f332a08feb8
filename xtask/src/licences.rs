//! Checks licences, sources and advisories of the dependencies with cargo-deny.

use std::process::Command;

use anyhow::Result;

use crate::programs::run_shown;
use crate::stage::Run;
use crate::workspace::cargo;
use crate::{root, tools};

fn cargo_deny(checks: &[&str]) -> Result<Command> {
    let mut command = Command::new(tools::cargo_deny()?);
    command
        .current_dir(root())
        .args(["--locked", "check"])
        .args(checks);
    Ok(command)
}

/// Runs the checks that need only the package registry.
pub(crate) fn check(run: &Run) -> Result<()> {
    // cargo-deny reads the crates of other platforms too, which no build has downloaded.
    if run.check(
        "crates of every platform",
        cargo().args(["fetch", "--locked"]),
    )? {
        run.check("licences", &cargo_deny(&["bans", "licenses", "sources"])?)?;
    }
    Ok(())
}

/// `cargo xtask advisories`. It is not part of the tests, because its result changes without a
/// commit.
pub(crate) fn advisories() -> Result<()> {
    run_shown(
        &mut cargo_deny(&["advisories"])?,
        "a dependency has an advisory, or the database cannot be downloaded",
    )
}
