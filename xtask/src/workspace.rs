//! Builds and tests the workspace as one: every command here selects all of its crates.
//!
//! What features a dependency has is what the selected crates ask for together. Commands that select one crate or
//! another would build kube, k8s-openapi and what they need once for each selection, which costs minutes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cargo_metadata::{MetadataCommand, TargetKind};

use crate::architecture::Architecture;
use crate::debian::System;
use crate::{programs, revision, root, target_directory};

/// What proptest makes its cases from.
const PROPERTY_SEED: &str = "PROPTEST_RNG_SEED";

/// What the compiler is told for every program that somebody will use.
const FOR_USE: &str = "-C target-feature=+crt-static -C debug-assertions=off";

/// Cargo in this workspace.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(root());
    // That of this program, from the cargo that started it. Build scripts of dependencies watch it: they, and all that depends
    // on them, would be built again for every change between this way and the plain one.
    command.env_remove("CARGO_MANIFEST_DIR");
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
    command.args(["--locked", "--quiet"]);
    command
}

/// Builds what the demo runs, for development, and says where it is. The optimised programs would take three times as long.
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
/// They are static. So one build serves this machine, images with nothing beside the program, and hosts with an older C
/// library.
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
    if architecture == Architecture::own()? {
        return build_static(profile, target, &selected, &[], &[]);
    }
    // The compiler's own C library for other machines gets no corrections; that of the architecture does.
    let libraries = system.library_directory();
    let libraries = libraries.display();
    let flags = [
        format!("-C linker={}", architecture.compiler()),
        format!("-C link-arg=-B{libraries}"),
        format!("-L native={libraries}"),
    ];
    build_static(profile, target, &selected, &flags, &[])
}

/// Builds for use with more flags for the compiler and more environment, and says where the programs are.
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
        // A static program cannot be asked for without a target: compiler plug-ins would be static too, which they
        // cannot be.
        .args(["build", "--locked", "--profile", profile])
        .args(["--target", target])
        .args(["--workspace", "--exclude", "xtask"])
        .args(selected)
        // Since release 2.34 glibc has the ways to DNS and /etc/hosts in itself, so that a static program resolves
        // names without any file of the system; a test of the cluster does it.
        // With debug assertions `gikev2` keeps the keys of an IKE SA for dissectors. No profile and no variable may bring
        // that into a program that somebody uses: of two such flags the later one, this, holds.
        .env("RUSTFLAGS", format!("{FOR_USE} {}", flags.join(" ")).trim())
        .env("GETVPN_COMMIT", revision::short().unwrap_or_default())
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

/// `cargo test` over the workspace, of these integration tests. As root nothing may be missing that a test needs: what
/// would be skipped fails. Property tests take the same cases every time, so that a change is judged by what it changes;
/// `cargo test` alone looks at new ones, unless this variable is set.
pub(crate) fn tests<Name: AsRef<str>>(names: impl IntoIterator<Item = Name>) -> Command {
    let mut command = cargo();
    command.args(["test", "--workspace", "--locked", "--no-fail-fast"]);
    if std::env::var_os(PROPERTY_SEED).is_none() {
        command.env(PROPERTY_SEED, "9838");
    }
    if programs::is_root() {
        command.env("CI", "1");
    }
    for name in names {
        command.args(["--test", name.as_ref()]);
    }
    command
}

/// Names of the integration tests of the package `of`, or of all packages but that one.
pub(crate) fn integration_tests(of: &str, others: bool) -> Result<BTreeSet<String>> {
    let metadata = MetadataCommand::new()
        .current_dir(root())
        .no_deps()
        .other_options(["--locked".to_owned()])
        .exec()
        .context("cargo metadata")?;
    let packages = metadata.packages.iter();
    Ok(packages
        .filter(|package| (package.name.as_str() == of) != others)
        .flat_map(|package| &package.targets)
        .filter(|target| target.kind.contains(&TargetKind::Test))
        .map(|target| target.name.clone())
        .collect())
}

#[cfg(test)]
mod self_tests {
    use super::*;

    #[test]
    fn no_test_of_another_crate_has_the_name_of_a_lab_test() {
        let lab = integration_tests("e2e", false).expect("metadata");
        let others = integration_tests("e2e", true).expect("metadata");
        assert!(lab.contains("lab") && others.contains("cel_rules"));
        let both: Vec<_> = lab.intersection(&others).collect();
        assert!(both.is_empty(), "{both:?}: `--test` would run both");
    }
}
