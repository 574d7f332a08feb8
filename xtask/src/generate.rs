//! `cargo xtask generate`: updates the generated files that are checked into the repository.

mod chart;
pub(crate) mod kustomize;
mod snapshot;
mod template;
mod values;

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};

use crate::images::dockerfile;
use crate::{programs, root, workspace};
use snapshot::Snapshot;

/// Files and directories that the generators read or write.
const PATHS: &[&str] =
    &["charts", "crds/generated", "docs/reference", chart::ADMISSION_POLICIES, dockerfile::PATH];

/// Options of `cargo xtask generate`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Fail if a generated file is out of date, instead of rewriting it
    #[arg(long)]
    check: bool,
}

/// Writes the generated files, or verifies them with `--check`.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    if arguments.check { check() } else { write(root()) }
}

/// Runs the generators in a temporary copy, and fails with a list of the files that they change.
pub(crate) fn check() -> Result<()> {
    let before = Snapshot::take(root(), PATHS)?;
    let copy = tempfile::tempdir()?;
    before.write_to(copy.path())?;
    write(copy.path())?;
    let stale = before.differences(&Snapshot::take(copy.path(), PATHS)?);
    if !stale.is_empty() {
        bail!(
            "generated files are out of date; run `cargo xtask generate`:\n  {}",
            stale.join("\n  ")
        );
    }
    Ok(())
}

fn write(root: &Path) -> Result<()> {
    programs::run_in_foreground(
        workspace::cargo().args(["build", "--workspace", "--examples", "--locked"]),
        "failed to build the generators",
    )?;
    let examples = std::path::absolute(workspace::dev_bin_dir().join("examples"))?;
    for generator in ["generate", "generate-operator", "reference"] {
        let mut example = Command::new(examples.join(generator));
        let failure = format!("the generator `{generator}` failed");
        programs::run_in_foreground(example.current_dir(root), &failure)?;
    }
    chart::write(root)?;
    dockerfile::write(root)?;
    kustomize::write(root)
}
