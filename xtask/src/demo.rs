//! `cargo xtask demo`: the main job on real processes, in network namespaces of this machine.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{programs, root, workspace};

/// Options of `cargo xtask demo`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The resources to run
    #[arg(long, default_value = "examples/quickstart.yaml")]
    file: String,
    /// Run the key server, member and plugin in this directory, such as those of a release
    #[arg(long)]
    programs: Option<std::path::PathBuf>,
}

/// Builds what the demo runs and becomes `getvpn-demo`, so that Ctrl-C reaches it alone and it can
/// clean up.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    programs::require(&["ip", "nft", "ping"], "xtask/setup")?;
    let directory = match &arguments.programs {
        Some(directory) => std::path::absolute(directory)?,
        None => workspace::development_directory(),
    };
    // A release does not contain the program that runs the steps.
    let mut demo = directory.join("getvpn-demo");
    if arguments.programs.is_none() || !demo.is_file() {
        demo = workspace::build_for_demo()?.join("getvpn-demo");
    }
    let error = Command::new(demo)
        .arg("--file")
        .arg(root().join(&arguments.file))
        .env("GETVPN_BIN_DIR", &directory)
        .exec();
    Err(error).context("cannot start the demo")
}
