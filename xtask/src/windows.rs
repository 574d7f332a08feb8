//! Cross-compiles the kubectl plugin for Windows. All other binaries are Linux-only.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use processes::find_executable;

use crate::architecture::missing_std_hint;
use crate::workspace::{self, cargo};

/// Name of the kubectl plugin binary.
pub(crate) const PLUGIN_BINARY: &str = "kubectl-getvpn";
/// The Rust target for Windows on x86-64.
pub(crate) const TARGET: &str = "x86_64-pc-windows-gnu";
/// C cross-compiler and linker for Windows.
const COMPILER: &str = "x86_64-w64-mingw32-gcc";
/// Environment variable that makes `aws-lc-sys` use its prebuilt NASM objects, so that no assembler
/// is needed.
const PREBUILT_NASM_ENV: (&str, &str) = ("AWS_LC_SYS_PREBUILT_NASM", "1");

/// Returns a clippy command that checks the plugin for Windows or macOS, to catch Linux-only
/// code.
///
/// Clippy generates no machine code and links nothing, so `true` replaces the C compiler and the
/// archiver.
pub(crate) fn clippy_command(target: &str) -> Command {
    let mut command = cargo();
    // Select the whole workspace to reuse the build scripts and proc macros compiled by the main
    // clippy run.
    command.args(["clippy", "--workspace", "--locked", "--bin", PLUGIN_BINARY]);
    command.args(["--target", target, "--", "-D", "warnings"]);
    for tool in ["CC", "AR"] {
        command.env(format!("{tool}_{}", target.replace('-', "_")), "true");
    }
    command.env(PREBUILT_NASM_ENV.0, PREBUILT_NASM_ENV.1);
    command
}

/// Lists the tools that the host lacks to build for Windows, each with its install command.
pub(crate) fn missing_tools() -> Result<Vec<String>> {
    let mut missing = Vec::from_iter(missing_std_hint(TARGET)?);
    if find_executable(COMPILER).is_none() {
        missing.push("a C compiler: `apt-get install gcc-mingw-w64-x86-64-win32`".to_owned());
    }
    Ok(missing)
}

/// Builds the plugin for Windows and returns the path of the executable.
pub(crate) fn build(profile: &str, environment: &[(&str, &str)]) -> Result<PathBuf> {
    let environment = [environment, &[PREBUILT_NASM_ENV]].concat();
    let bin_dir = workspace::build_static(profile, TARGET, &[PLUGIN_BINARY], &[], &environment)?;
    Ok(bin_dir.join(Path::new(PLUGIN_BINARY).with_extension("exe")))
}
