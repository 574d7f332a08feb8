//! `cargo xtask demo`: runs a group with real key server and member processes in local network
//! namespaces.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{programs, root, workspace};

/// Options of `cargo xtask demo`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// YAML file with the custom resources to run
    #[arg(long, default_value = "examples/quickstart.yaml")]
    file: String,
    /// Use the key server, member and plugin binaries in this directory, for example from a release
    #[arg(long)]
    programs: Option<std::path::PathBuf>,
}

/// Builds the binaries and execs the demo, so that it receives Ctrl-C directly and can clean up.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    programs::require(&["ip", "nft", "ping"], "xtask/setup")?;
    let directory = match &arguments.programs {
        Some(directory) => std::path::absolute(directory)?,
        None => workspace::build_for_demo()?,
    };
    let error = Command::new(directory.join("kubectl-getvpn"))
        .args(["lab", "demo", "--file"])
        .arg(root().join(&arguments.file))
        .env("GETVPN_BIN_DIR", &directory)
        .exec();
    Err(error).context("cannot start the demo")
}
