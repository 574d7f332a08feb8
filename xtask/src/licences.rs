//! Licences, sources and known bad versions of what we depend on, as cargo-deny judges them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use e2e_cluster::place::Place;

use crate::stage::Tally;
use crate::workspace::cargo;

const VERSION: &str = "0.20.2";

/// Where the program is, or is to be: that of the user, or one in the cache where Kubernetes is, too.
fn program() -> Result<PathBuf> {
    match processes::find("cargo-deny") {
        Some(found) => Ok(found),
        None => Ok(home()?.join("bin/cargo-deny")),
    }
}

fn home() -> Result<PathBuf> {
    Ok(Place::from_environment()?
        .cache
        .join(format!("cargo-deny-{VERSION}")))
}

/// What builds the program, unless it is there.
pub(crate) fn build() -> Result<Option<Command>> {
    if program()?.is_file() {
        return Ok(None);
    }
    let mut command = cargo();
    command.args(["install", "--locked", "--quiet", "cargo-deny"]);
    command.args(["--version", VERSION, "--root"]).arg(home()?);
    // It runs for seconds: what it takes to build counts for more.
    command.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1");
    command.env("CARGO_PROFILE_RELEASE_LTO", "off");
    command.env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "16");
    Ok(Some(command))
}

/// Licences, bans and sources always; advisories only where their database is at hand, since it
/// comes from a repository and not from a package registry.
pub(crate) fn check(tally: &mut Tally) -> Result<()> {
    if let Some(mut build) = build()?
        && !tally.check("cargo-deny (builds from source, some minutes)", &mut build)?
    {
        return Ok(());
    }
    // What it reads of crates for other platforms, no build has downloaded.
    if !tally.check(
        "crates of every platform",
        cargo().args(["fetch", "--locked"]),
    )? {
        return Ok(());
    }
    let deny = |arguments: &[&str]| -> Result<Command> {
        let mut command = Command::new(program()?);
        command.current_dir(crate::root()).args(arguments);
        Ok(command)
    };
    tally.check(
        "cargo deny",
        &mut deny(&["--locked", "check", "bans", "licenses", "sources"])?,
    )?;
    if advisory_database() {
        tally.check(
            "known advisories",
            &mut deny(&["--offline", "check", "advisories"])?,
        )?;
    } else {
        println!(
            "\nnote: no advisory database on this machine (`cargo deny fetch` downloads it): of known bad versions only those in deny.toml are refused"
        );
    }
    Ok(())
}

/// Whether a database was downloaded. An attempt without a network leaves its directory with
/// nothing in it but a lock.
fn advisory_database() -> bool {
    std::env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".cargo")))
        .and_then(|home| std::fs::read_dir(home.join("advisory-dbs")).ok())
        .is_some_and(|entries| {
            entries
                .flatten()
                .any(|entry| entry.path().join(".git/FETCH_HEAD").is_file())
        })
}
