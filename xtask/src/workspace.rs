//! Builds and tests the workspace as one: every command here selects all of its crates.
//!
//! What features a dependency has is what the selected crates ask for together. Commands that
//! select one crate or another would build kube, k8s-openapi and what they need once for each
//! selection, which costs minutes.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::architecture::Architecture;
use crate::debian::System;
use crate::{programs, revision, root, target_directory};

/// What the compiler is told for every program that somebody will use.
const FOR_USE: &str = "-C target-feature=+crt-static -C debug-assertions=off";

/// Cargo in this workspace.
pub(crate) fn cargo() -> Command {
    outside_of_cargo(Command::new(env!("CARGO")))
}

/// Runs a command in the workspace, without the variables that `cargo run` set for this program.
/// Build scripts of dependencies watch them, and would be built again with all that depends on
/// them.
pub(crate) fn outside_of_cargo(mut command: Command) -> Command {
    command.current_dir(root());
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Builds programs and examples for development, with the features that the tests build with.
pub(crate) fn build() -> Result<()> {
    programs::run_shown(&mut builder(), "the workspace does not build")
}

/// The command of [`build`].
pub(crate) fn builder() -> Command {
    let mut command = cargo();
    command.args(["build", "--workspace", "--bins", "--examples"]);
    command.arg("--locked");
    command
}

/// Returns the variables that give the programs their version and commit.
pub(crate) fn version_variables() -> [(&'static str, String); 2] {
    [
        ("GETVPN_VERSION", revision::version().to_owned()),
        ("GETVPN_COMMIT", revision::short().unwrap_or_default()),
    ]
}

/// Returns this program as a command that does not start cargo, and so does not wait for a build.
pub(crate) fn xtask() -> Command {
    let mut command = Command::new(development_directory().join("xtask"));
    command.current_dir(root());
    command
}

/// Builds what the demo runs, for development, and says where it is. The optimised programs would
/// take three times as long.
pub(crate) fn build_for_demo() -> Result<PathBuf> {
    println!(
        "building the demo's programs; from nothing that takes some minutes on two cores\n\
         They are for this machine and for trying things out: `cargo xtask build` makes the ones to use elsewhere."
    );
    let names = ["keyserver", "gm-sidecar", "kubectl-getvpn", "getvpn-demo"];
    let mut command = cargo();
    command.args(["build", "--workspace", "--locked"]);
    command.args(names.map(|name| format!("--bin={name}")));
    programs::run_shown(&mut command, "the programs do not build")?;
    Ok(development_directory())
}

/// Where programs built for development are.
pub(crate) fn development_directory() -> PathBuf {
    target_directory().join("debug")
}

/// Where the programs that were last built for use are, whatever the machine and the profile.
pub(crate) fn program_directory() -> PathBuf {
    target_directory().join("programs")
}

/// Builds all programs for use on this machine, and says where they are: [`program_directory`].
///
/// They are static. So one build serves this machine, images with nothing beside the program, and
/// hosts with an older C library.
pub(crate) fn build_for_use(profile: &str) -> Result<PathBuf> {
    let built = build_static(profile, &host()?, &["--bins"], &[], &[])?;
    let programs = program_directory();
    link(&built, &programs)?;
    Ok(programs)
}

/// Builds these programs for use on machines of an architecture, and says where they are.
pub(crate) fn build_for(profile: &str, names: &[&str], system: &System) -> Result<PathBuf> {
    let architecture = system.architecture;
    let target = architecture.target();
    let selected: Vec<String> = names.iter().map(|name| format!("--bin={name}")).collect();
    let selected: Vec<&str> = selected.iter().map(String::as_str).collect();
    if architecture == Architecture::host()? {
        return build_static(profile, target, &selected, &[], &[]);
    }
    // The compiler's own C library for other machines gets no corrections; that of the architecture
    // does.
    let libraries = system.library_directory();
    let libraries = libraries.display();
    let flags = [
        format!("-C linker={}", architecture.cross_compiler()),
        format!("-C link-arg=-B{libraries}"),
        format!("-L native={libraries}"),
    ];
    build_static(profile, target, &selected, &flags, &[])
}

/// Builds for use with more flags for the compiler and more environment, and says where the
/// programs are.
pub(crate) fn build_static(
    profile: &str,
    target: &str,
    selected: &[&str],
    flags: &[String],
    environment: &[(&str, &str)],
) -> Result<PathBuf> {
    println!(
        "building the programs for {target} ({profile}); from nothing that takes a quarter of an hour on two cores"
    );
    let mut command = cargo();
    command
        // A static program cannot be asked for without a target: compiler plug-ins would be static
        // too, which they cannot be.
        .args(["build", "--locked", "--profile", profile])
        .args(["--target", target])
        .args(["--workspace", "--exclude", "xtask"])
        .args(selected)
        // Since release 2.34 glibc has the ways to DNS and /etc/hosts in itself, so that a static
        // program resolves names without any file of the system; a test of the cluster does it.
        // With debug assertions `gikev2` keeps the keys of an IKE SA for dissectors. No profile and
        // no variable may bring that into a program that somebody uses: of two such flags the later
        // one, this, holds.
        .env("RUSTFLAGS", format!("{FOR_USE} {}", flags.join(" ")).trim())
        .envs(version_variables())
        .envs(environment.iter().copied());
    programs::run_shown(&mut command, "the programs do not build")?;
    let directory = if profile == "dev" { "debug" } else { profile };
    Ok(target_directory().join(target).join(directory))
}

/// Makes `name` lead to `directory`, wherever it led before.
fn link(directory: &Path, name: &Path) -> Result<()> {
    let to = std::path::absolute(directory)?;
    if std::fs::read_link(name).is_ok_and(|before| before == to) {
        return Ok(());
    }
    let _ = std::fs::remove_file(name);
    std::os::unix::fs::symlink(&to, name)
        .with_context(|| format!("cannot make the link {}", name.display()))
}

/// The target of this machine, with the C library that the toolchain uses.
fn host() -> Result<String> {
    let output = Command::new("rustc")
        .current_dir(root())
        .args(["--version", "--verbose"])
        .output()
        .context("cannot start rustc")?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .find_map(|line| line.strip_prefix("host: ").map(str::to_owned))
        .context("rustc does not say what machine this is")
}
