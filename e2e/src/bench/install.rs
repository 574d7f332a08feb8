//! Versions and installation of the third-party VPNs used for comparison.
//!
//! Debian packages are installed with `apt-get`. Other VPNs are built once from a pinned version
//! with `go install` or `cargo install`, into a versioned directory in the user's cache. Each step
//! is announced first, and existing installations are left unchanged.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use e2e_cluster::paths::Place;
use processes::find;
use runtime::shutdown::Shutdown;

use super::child::run;

const WIREGUARD_MODULE: &str = "golang.zx2c4.com/wireguard";
/// The pinned wireguard-go version, the latest as of May 2025.
const WIREGUARD_GO: &str = "v0.0.0-20250521234502-f333402bd9cb";
/// Version of boringtun-cli.
const BORINGTUN: &str = "0.7.1";
/// Version of gotatun-cli.
const GOTATUN: &str = "0.10.2";
const STRONGSWAN: [&str; 4] = [
    "charon-systemd",
    "strongswan-swanctl",
    "libstrongswan-standard-plugins",
    "libcharon-extra-plugins",
];
/// The timeout for building or installing a VPN.
const LIMIT: Duration = Duration::from_secs(20 * 60);
/// The timeout for a command that prints a version.
const ANSWER: Duration = Duration::from_secs(10);

/// A third-party userspace VPN to compare against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Peer {
    /// The official Go implementation of WireGuard
    WireguardGo,
    /// Cloudflare's WireGuard in Rust
    Boringtun,
    /// Mullvad's WireGuard in Rust
    Gotatun,
    /// Nebula, a certificate-based mesh VPN written in Go
    Nebula,
    /// OpenVPN without its kernel module
    Openvpn,
    /// strongSwan with userspace ESP
    Strongswan,
}

/// An installed third-party VPN.
#[derive(Debug, Clone)]
pub struct Installed {
    pub program: PathBuf,
    /// The version and the package it was installed from.
    pub version: String,
}

impl Peer {
    /// Returns the name used in tables and in the JSON report.
    pub fn name(self) -> &'static str {
        match self {
            Self::WireguardGo => "wireguard-go",
            Self::Boringtun => "boringtun",
            Self::Gotatun => "gotatun",
            Self::Nebula => "nebula",
            Self::Openvpn => "openvpn",
            Self::Strongswan => "strongswan",
        }
    }

    /// Installs the VPN if it is missing, announcing each step on stderr.
    pub fn install(self, shutdown: &Shutdown) -> Result<Installed> {
        if matches!(self, Self::WireguardGo | Self::Boringtun | Self::Gotatun) {
            debian(&["wireguard-tools"], shutdown)?;
        }
        match self {
            Self::WireguardGo => go(WIREGUARD_MODULE, WIREGUARD_GO, "wireguard", shutdown),
            Self::Boringtun => crate_("boringtun-cli", BORINGTUN, "boringtun-cli", shutdown),
            Self::Gotatun => crate_("gotatun-cli", GOTATUN, "gotatun", shutdown),
            Self::Nebula => packaged(&["nebula"], shutdown),
            Self::Openvpn => packaged(&["openvpn"], shutdown),
            Self::Strongswan => packaged(&STRONGSWAN, shutdown),
        }
    }
}

/// Installs Debian `packages` and locates the binary named after the first package.
fn packaged(packages: &[&str], shutdown: &Shutdown) -> Result<Installed> {
    debian(packages, shutdown)?;
    let name = packages[0];
    let program = find(name).with_context(|| {
        format!(
            "binary {name} not found after installing {}",
            packages.join(", ")
        )
    })?;
    let version = package_version(name, shutdown)?;
    Ok(Installed {
        program,
        version: format!("{version} (Debian package {name})"),
    })
}

/// Installs any of the Debian `packages` that are missing.
fn debian(packages: &[&str], shutdown: &Shutdown) -> Result<()> {
    let missing: Vec<&str> = packages
        .iter()
        .copied()
        .filter(|package| package_version(package, shutdown).is_err())
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    eprintln!("bench: installing from Debian: {}", missing.join(", "));
    let apt = |arguments: &[&str]| {
        let mut command = Command::new("apt-get");
        command
            .args(arguments)
            .env("DEBIAN_FRONTEND", "noninteractive");
        run(&mut command, LIMIT, shutdown)
    };
    apt(&["update", "-q"])?;
    let mut arguments = vec!["install", "-q", "-y", "--no-install-recommends"];
    arguments.extend(missing);
    apt(&arguments).map(drop)
}

/// Returns the version of an installed Debian package.
fn package_version(package: &str, shutdown: &Shutdown) -> Result<String> {
    let mut command = Command::new("dpkg-query");
    command.args(["-W", "-f", "${db:Status-Status} ${Version}", package]);
    let told = run(&mut command, ANSWER, shutdown)?;
    let version = told.strip_prefix("installed ");
    let version = version.with_context(|| format!("{package} is not installed"))?;
    Ok(version.trim().to_owned())
}

fn go(module: &str, version: &str, program: &str, shutdown: &Shutdown) -> Result<Installed> {
    let found = find("go");
    let name = module.rsplit('/').next().unwrap_or(module);
    let directory = place(&format!("{name}-{version}"))?;
    let file = directory.join(program);
    if !file.is_file() {
        let Some(go) = &found else {
            bail!("Go is not on PATH: install it from https://go.dev/dl");
        };
        eprintln!("bench: building {module} {version} (half a minute)");
        fs::create_dir_all(&directory)?;
        let mut command = Command::new(go);
        command
            .args(["install", "-trimpath"])
            .arg(format!("{module}@{version}"))
            .current_dir(&directory)
            .env("GOBIN", &directory)
            .env("GOWORK", "off")
            .env("CGO_ENABLED", "0");
        run(&mut command, LIMIT, shutdown)?;
    }
    let go = found.and_then(|go| run(Command::new(go).arg("version"), ANSWER, shutdown).ok());
    let go = go.unwrap_or_default();
    let go = go.split(' ').nth(2).unwrap_or("unknown Go").to_owned();
    Ok(Installed {
        program: present(file)?,
        version: format!("{version} (Go module {module}, {go})"),
    })
}

fn crate_(name: &str, version: &str, program: &str, shutdown: &Shutdown) -> Result<Installed> {
    let directory = place(&format!("{name}-{version}"))?;
    let file = directory.join("bin").join(program);
    if !file.is_file() {
        eprintln!("bench: building the crate {name} {version} (takes a few minutes)");
        let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
        command
            .args(["install", "--locked", "--quiet", "--version", version])
            .arg("--root")
            .arg(&directory)
            .arg(name)
            // Keep the build artifacts out of the workspace's target directory.
            .env_remove("CARGO_TARGET_DIR");
        run(&mut command, LIMIT, shutdown)?;
    }
    Ok(Installed {
        program: present(file)?,
        version: format!("{version} (crate {name})"),
    })
}

fn present(file: PathBuf) -> Result<PathBuf> {
    if !file.is_file() {
        bail!("the build did not produce {}", file.display());
    }
    Ok(file)
}

/// Returns the path of the benchmark cache directory `name`.
fn place(name: &str) -> Result<PathBuf> {
    Ok(Place::from_environment()?.cache.join("bench").join(name))
}
