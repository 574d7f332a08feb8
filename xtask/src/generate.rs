//! `cargo xtask generate`: updates the generated files that are checked into the repository.

mod chart;
pub(crate) mod kustomize;
mod snapshot;
mod template;
mod values;

use std::process::Command;

use anyhow::{Result, bail};

use crate::{programs, root, target_directory, workspace};
use snapshot::Snapshot;

/// Files and directories that the generators write to.
const GENERATED_PATHS: &[&str] = &[
    "charts/getvpn-crds/templates/crds",
    "charts/getvpn/README.md",
    "charts/getvpn/templates/crds",
    "charts/getvpn/templates/injection/policies.yaml",
    "charts/getvpn/templates/rbac/operator.yaml",
    "charts/kustomize/base",
    "crds/generated",
    "docs/reference",
];

/// Options of `cargo xtask generate`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Fail if a generated file is out of date, instead of rewriting it
    #[arg(long)]
    check: bool,
}

/// Writes the generated files, or verifies them with `--check`.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    if arguments.check { check() } else { write() }
}

/// Fails with a list of the generated files that are out of date. Leaves all files unchanged.
pub(crate) fn check() -> Result<()> {
    let before = Snapshot::take(root(), GENERATED_PATHS)?;
    let written = write().and_then(|()| Snapshot::take(root(), GENERATED_PATHS));
    before.restore(root(), GENERATED_PATHS)?;
    let stale = before.differences(&written?);
    if !stale.is_empty() {
        bail!(
            "generated files are out of date; run `cargo xtask generate`:\n  {}",
            stale.join("\n  ")
        );
    }
    Ok(())
}

fn write() -> Result<()> {
    programs::run_in_foreground(
        workspace::cargo().args(["build", "--workspace", "--examples", "--locked"]),
        "failed to build the generators",
    )?;
    for generator in ["generate", "generate-operator", "reference"] {
        let mut example = Command::new(target_directory().join("debug/examples").join(generator));
        let failure = format!("the generator `{generator}` failed");
        programs::run_in_foreground(example.current_dir(root()), &failure)?;
    }
    chart::write(root())?;
    kustomize::write(root())
}
