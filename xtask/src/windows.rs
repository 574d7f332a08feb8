//! The kubectl plugin for Windows. Everything else is for Linux.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use processes::find_executable;

use crate::architecture::missing_std_hint;
use crate::workspace::{self, cargo};

/// The plugin's program.
pub(crate) const PLUGIN: &str = "kubectl-getvpn";
/// The Rust target for Windows on x86-64.
pub(crate) const TARGET: &str = "x86_64-pc-windows-gnu";
/// The C compiler that builds and links for Windows.
const COMPILER: &str = "x86_64-w64-mingw32-gcc";
/// Tells `aws-lc-sys` to take the assembled files that it comes with, instead of an assembler.
const ASSEMBLED: (&str, &str) = ("AWS_LC_SYS_PREBUILT_NASM", "1");

/// Checks the plugin for Windows, which has least in common with Linux: what is for Linux alone
/// fails here. A check makes no machine code and links nothing, so `true` stands for the C compiler
/// and the archiver.
pub(crate) fn check() -> Command {
    let mut command = cargo();
    // All of the workspace, of which this is one program: so build scripts and compiler plug-ins
    // are those of the lints.
    command.args(["clippy", "--workspace", "--locked", "--bin", PLUGIN]);
    command.args(["--target", TARGET, "--", "-D", "warnings"]);
    for tool in ["CC", "AR"] {
        command.env(format!("{tool}_{}", TARGET.replace('-', "_")), "true");
    }
    command.env(ASSEMBLED.0, ASSEMBLED.1);
    command
}

/// What this machine lacks to build it, with the remedy; nothing when it can.
pub(crate) fn missing() -> Result<Vec<String>> {
    let mut missing = Vec::from_iter(missing_std_hint(TARGET)?);
    if find_executable(COMPILER).is_none() {
        missing.push("a C compiler: `apt-get install gcc-mingw-w64-x86-64-win32`".to_owned());
    }
    Ok(missing)
}

/// Builds it, and says where it is.
pub(crate) fn build(profile: &str) -> Result<PathBuf> {
    let selected = format!("--bin={PLUGIN}");
    let programs = workspace::build_static(profile, TARGET, &[&selected], &[], &[ASSEMBLED])?;
    Ok(programs.join(Path::new(PLUGIN).with_extension("exe")))
}
