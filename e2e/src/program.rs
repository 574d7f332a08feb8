//! Helpers shared by this crate's binaries.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};

/// Converts the result of a run to an exit code, printing any error. `Ok(true)` means that all
/// checks passed.
pub fn exit_code(passed: Result<bool>) -> ExitCode {
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(runtime::exit::CHECKS_FAILED),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the directory of the getvpn binaries: `explicit` if given, otherwise the directory of
/// the current executable.
pub fn bin_dir(explicit: Option<&Path>) -> Result<PathBuf> {
    if let Some(explicit) = explicit {
        return Ok(explicit.to_owned());
    }
    let executable = std::env::current_exe().context("failed to locate the current executable")?;
    Ok(executable.parent().context("the current executable has no parent directory")?.to_owned())
}
