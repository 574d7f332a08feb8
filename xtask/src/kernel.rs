//! `cargo xtask test-kernel`: runs lab tests on Debian's stock kernel under QEMU.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::paths::ClusterPaths;
use serde_json::Value;

use crate::{programs, root, workspace};

/// Options of `cargo xtask test-kernel`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Debian metapackage of the kernel
    #[arg(long, default_value = "linux-image-amd64")]
    package: String,
    /// Directory with optimised binaries; by default they are built
    #[arg(long, value_name = "DIRECTORY")]
    programs: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    programs::require(&["qemu-system-x86_64", "depmod", "xz"], "xtask/setup --release")?;
    let bin_dir = match &arguments.programs {
        Some(directory) => std::path::absolute(directory)?,
        None => workspace::build_production("release", &crate::sbom::SHIPPED_BINARIES)?,
    };
    println!("building the tests");
    let build =
        "test --workspace --locked --no-run --test lab --message-format json-render-diagnostics";
    let messages = processes::run(workspace::cargo().args(build.split(' ')))?;
    let artifact = messages
        .lines()
        .flat_map(serde_json::from_str::<Value>)
        .find(|message| message["target"]["name"] == "lab" && message["executable"].is_string());
    let tests = artifact
        .as_ref()
        .and_then(|it| it["executable"].as_str())
        .context("cargo did not report the lab tests")?;

    let mut guest = Command::new(root().join("e2e/stock-kernel.sh"));
    guest
        .arg(&arguments.package)
        .arg(ClusterPaths::from_environment()?.cache.join("kernels"))
        .args(["env", "GETVPN_HOST_SEEDS=0..2", &format!("GETVPN_BIN_DIR={}", bin_dir.display())])
        .args([tests, "--ignored", "--nocapture", "stock_kernel::", "generated_hosts::"]);
    programs::run_in_foreground(&mut guest, "the tests failed on the stock kernel")
}
