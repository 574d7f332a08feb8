//! What the programs of this crate have in common.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};

/// The exit code for a run that says whether all its checks passed. An error is printed.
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

/// The directory of the product's programs: the chosen one, or that of this program.
pub fn directory(chosen: Option<&Path>) -> Result<PathBuf> {
    if let Some(chosen) = chosen {
        return Ok(chosen.to_owned());
    }
    let own = std::env::current_exe().context("this program's own path")?;
    Ok(own.parent().context("no directory")?.to_owned())
}
