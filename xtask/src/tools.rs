//! Installs pinned versions of Cargo plugins from conda-forge, or builds them from source as a
//! fallback.

use std::path::PathBuf;

use anyhow::Result;
use e2e_cluster::conda::Packages;
use e2e_cluster::paths::ClusterPaths;

use crate::programs::run_in_foreground;
use crate::workspace::cargo;

pub(crate) fn nextest() -> Result<PathBuf> {
    install("cargo-nextest", "0.9.132")
}

pub(crate) fn cargo_deny() -> Result<PathBuf> {
    install("cargo-deny", "0.19.0")
}

fn install(name: &str, version: &str) -> Result<PathBuf> {
    let paths = ClusterPaths::from_environment()?;
    if let Some(directory) = Packages(&[&format!("{name}=={version}")]).install(&paths)? {
        return Ok(directory.join(name));
    }
    let root = paths.cache.join(format!("{name}-{version}"));
    let program = root.join("bin").join(name);
    if !program.is_file() {
        println!("building {name} {version}, which takes some minutes");
        let mut command = cargo();
        command
            .args(["install", "--locked", "--quiet", name, "--version", version, "--root"])
            .arg(root);
        // The tool runs for only seconds, so favour build time over runtime speed.
        command.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1");
        command.env("CARGO_PROFILE_RELEASE_LTO", "off");
        command.env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "16");
        run_in_foreground(&mut command, &format!("failed to build {name}"))?;
    }
    Ok(program)
}
