//! Cargo commands that always select the whole workspace.
//!
//! Cargo unifies dependency features across the selected crates. Selecting individual crates would
//! rebuild kube, k8s-openapi and their dependencies for each selection, which takes minutes.

use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::architecture::Architecture;
use crate::debian::Sysroot;
use crate::sbom::SHIPPED_BINARIES;
use crate::{programs, revision, root, target_directory};

/// Compiler flags for all production binaries.
const PRODUCTION_RUSTFLAGS: &str = "-C target-feature=+crt-static -C debug-assertions=off";

/// Returns a cargo command that runs in the workspace root.
pub(crate) fn cargo() -> Command {
    let mut command = without_cargo_env(Command::new(env!("CARGO")));
    // rustc is faster with transparent huge pages, which its allocator uses only on request.
    command.env("MALLOC_CONF", "thp:always,metadata_thp:always");
    command
}

/// Sets `command` to run in the workspace root, without the environment variables that `cargo run`
/// set for xtask. Dependencies' build scripts track those variables, so inheriting them would
/// trigger rebuilds.
pub(crate) fn without_cargo_env(mut command: Command) -> Command {
    command.current_dir(root());
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Builds the binaries in `names` with the dev profile and the same features as the tests.
pub(crate) fn build(names: &[&str]) -> Result<()> {
    programs::run_in_foreground(&mut build_command(names), "failed to build the binaries")
}

/// Builds the shipped programs and the binary `tool`, and returns their directory.
pub(crate) fn build_with_tool(profile: &str, tool: &str) -> Result<PathBuf> {
    let names = [&SHIPPED_BINARIES[..], &[tool]].concat();
    match profile {
        "dev" => build(&names).map(|()| dev_bin_dir()),
        _ => build_production(profile, &names),
    }
}

/// Returns the cargo command that [`build`] runs.
pub(crate) fn build_command(names: &[&str]) -> Command {
    let mut command = plain_build_command(names);
    link_statically(&mut command);
    command
}

/// Returns a command that builds as plain cargo does, and so needs no static libc.
pub(crate) fn plain_build_command(names: &[&str]) -> Command {
    let mut command = cargo();
    command.args(["build", "--workspace", "--locked"]);
    command.args(names.iter().map(|name| format!("--bin={name}")));
    command
}

/// Has a development build link the shipped programs as a release does. Entropy, name resolution
/// and user lookups work differently in a static program.
pub(crate) fn link_statically(build: &mut Command) {
    if let Some(own) = std::env::var_os("RUSTC_WRAPPER") {
        build.env("GETVPN_RUSTC_WRAPPER", own);
    }
    build.env("RUSTC_WRAPPER", root().join("xtask/rustc-static"));
    // Cargo does not know what a wrapper changes, and would keep what it has linked without one.
    let outputs = std::fs::read_dir(dev_bin_dir().join("deps")).into_iter().flatten().flatten();
    let dynamic = SHIPPED_BINARIES.map(|name| find_dynamic_inode(&dev_bin_dir().join(name)));
    for output in outputs.filter(|output| dynamic.contains(&Some(output.ino()))) {
        // If this fails, the check of the images reports the program.
        let _ = std::fs::remove_file(output.path());
    }
}

fn find_dynamic_inode(program: &Path) -> Option<u64> {
    let headers = processes::run(Command::new("readelf").arg("--program-headers").arg(program));
    let metadata = program.metadata().ok()?;
    headers.ok()?.contains("INTERP").then(|| metadata.ino())
}

/// Returns the environment variables that embed the version and commit in the binaries.
pub(crate) fn version_variables() -> [(&'static str, String); 2] {
    [
        ("GETVPN_VERSION", revision::version().to_owned()),
        ("GETVPN_COMMIT", revision::short_commit().unwrap_or_default()),
    ]
}

/// Returns a command that runs the xtask binary directly, so that it does not wait for cargo's
/// build lock.
pub(crate) fn xtask() -> Command {
    let mut command = Command::new(dev_bin_dir().join("xtask"));
    command.current_dir(root());
    command
}

/// Builds the demo's binaries and returns their directory. Uses the dev profile, because an
/// optimised build takes three times as long.
pub(crate) fn build_for_demo() -> Result<PathBuf> {
    println!(
        "building the demo binaries; a clean build takes several minutes on two cores\n\
         These are development builds for this machine. Use `cargo xtask build` for production \
         binaries."
    );
    let mut build = plain_build_command(&["keyserver", "gm-sidecar", "kubectl-getvpn"]);
    programs::run_in_foreground(&mut build, "failed to build the binaries")?;
    Ok(dev_bin_dir())
}

/// Returns the directory of the dev profile binaries.
pub(crate) fn dev_bin_dir() -> PathBuf {
    target_directory().join("debug")
}

/// Returns `target/programs`, a symlink to the latest production binaries regardless of target and
/// profile.
pub(crate) fn production_bin_dir() -> PathBuf {
    target_directory().join("programs")
}

/// Builds the production binaries in `names` for the host and returns [`production_bin_dir`].
///
/// The binaries are statically linked, so the same build runs on this host, in minimal images and
/// on hosts with an older libc.
pub(crate) fn build_production(profile: &str, names: &[&str]) -> Result<PathBuf> {
    let built = build_static(profile, &host_target()?, names, &[], &[])?;
    let bin_dir = production_bin_dir();
    update_symlink(&built, &bin_dir)?;
    Ok(bin_dir)
}

/// Builds the production binaries in `names` for the architecture of `sysroot` and returns their
/// directory.
pub(crate) fn build_for_sysroot(
    profile: &str,
    names: &[&str],
    sysroot: &Sysroot,
    environment: &[(&str, &str)],
) -> Result<PathBuf> {
    let architecture = sysroot.architecture;
    let target = architecture.target();
    if architecture == Architecture::host()? {
        return build_static(profile, target, names, &[], environment);
    }
    // Link against the sysroot's libc, because the cross-compiler's own copy receives no fixes.
    let libraries = sysroot.library_directory();
    let libraries = libraries.display();
    let flags = [
        format!("-C linker={}", architecture.cross_compiler()),
        format!("-C link-arg=-B{libraries}"),
        format!("-L native={libraries}"),
    ];
    build_static(profile, target, names, &flags, environment)
}

/// Builds static production binaries with extra rustc flags and environment variables, and returns
/// their directory.
pub(crate) fn build_static(
    profile: &str,
    target: &str,
    names: &[&str],
    flags: &[String],
    environment: &[(&str, &str)],
) -> Result<PathBuf> {
    println!(
        "building the binaries for {target} ({profile}); a clean build takes about 15 minutes on two cores"
    );
    let mut command = cargo();
    command
        // Pass `--target` explicitly. Otherwise `crt-static` would also apply to proc macros, which
        // must be dynamic libraries.
        .args(["build", "--locked", "--profile", profile])
        .args(["--target", target])
        .args(["--workspace", "--exclude=xtask", "--exclude=test-support"])
        .args(names.iter().map(|name| format!("--bin={name}")))
        // Static binaries can resolve names without NSS modules, because glibc has had the DNS and
        // `/etc/hosts` backends built in since 2.34. A cluster test verifies this.
        //
        // With debug assertions, `gikev2` retains IKE SA keys for packet dissectors. `RUSTFLAGS`
        // comes last on rustc's command line, so no profile or environment variable can enable that
        // in a production binary.
        .env("RUSTFLAGS", format!("{PRODUCTION_RUSTFLAGS} {}", flags.join(" ")).trim())
        .envs(version_variables())
        .envs(environment.iter().copied());
    programs::run_in_foreground(&mut command, "failed to build the binaries")?;
    let directory = if profile == "dev" { "debug" } else { profile };
    Ok(target_directory().join(target).join(directory))
}

/// Points the symlink `name` at `directory`, replacing any existing link.
fn update_symlink(directory: &Path, name: &Path) -> Result<()> {
    let to = std::path::absolute(directory)?;
    if std::fs::read_link(name).is_ok_and(|before| before == to) {
        return Ok(());
    }
    let _ = std::fs::remove_file(name);
    std::os::unix::fs::symlink(&to, name)
        .with_context(|| format!("cannot create symlink {}", name.display()))
}

/// Returns the toolchain's host target triple.
fn host_target() -> Result<String> {
    let output = Command::new("rustc")
        .current_dir(root())
        .args(["--version", "--verbose"])
        .output()
        .context("cannot start rustc")?;
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .find_map(|line| line.strip_prefix("host: ").map(str::to_owned))
        .context("`rustc --version --verbose` printed no host target")
}
