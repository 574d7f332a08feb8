//! Cargo plugins in pinned versions: from conda-forge if possible, otherwise built from source.

use std::path::PathBuf;

use anyhow::Result;
use e2e_cluster::conda::Packages;
use e2e_cluster::paths::ClusterPaths;

use crate::programs::run_shown;
use crate::workspace::cargo;

pub(crate) fn nextest() -> Result<PathBuf> {
    install("cargo-nextest", "0.9.132")
}

pub(crate) fn cargo_deny() -> Result<PathBuf> {
    install("cargo-deny", "0.19.0")
}

fn install(name: &str, version: &str) -> Result<PathBuf> {
    let place = ClusterPaths::from_environment()?;
    if let Some(directory) = Packages(&[&format!("{name}=={version}")]).install(&place)? {
        return Ok(directory.join(name));
    }
    let root = place.cache.join(format!("{name}-{version}"));
    let program = root.join("bin").join(name);
    if !program.is_file() {
        println!("building {name} {version}, which takes some minutes");
        let mut command = cargo();
        command
            .args([
                "install",
                "--locked",
                "--quiet",
                name,
                "--version",
                version,
                "--root",
            ])
            .arg(root);
        // It runs for seconds, so its build time matters more than its speed.
        command.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1");
        command.env("CARGO_PROFILE_RELEASE_LTO", "off");
        command.env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "16");
        run_shown(&mut command, &format!("{name} does not build"))?;
    }
    Ok(program)
}
