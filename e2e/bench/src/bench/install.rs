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
use e2e_cluster::paths::ClusterPaths;
use processes::find_executable;
use runtime::shutdown::Shutdown;

use super::child::run;

const WIREGUARD_MODULE: &str = "golang.zx2c4.com/wireguard";
/// The pinned wireguard-go version, the latest as of May 2025.
const WIREGUARD_GO_VERSION: &str = "v0.0.0-20250521234502-f333402bd9cb";
/// Version of boringtun-cli.
const BORINGTUN_VERSION: &str = "0.7.1";
/// Version of gotatun-cli.
const GOTATUN_VERSION: &str = "0.10.2";
const STRONGSWAN_PACKAGES: [&str; 4] = [
    "charon-systemd",
    "strongswan-swanctl",
    "libstrongswan-standard-plugins",
    "libcharon-extra-plugins",
];
/// The timeout for building or installing a VPN.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The timeout for a command that prints a version.
const VERSION_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A third-party userspace VPN to compare against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ThirdPartyVpn {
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
pub struct InstalledVpn {
    pub binary: PathBuf,
    /// The version and the package it was installed from.
    pub version: String,
}

impl ThirdPartyVpn {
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
    pub fn install(self, shutdown: &Shutdown) -> Result<InstalledVpn> {
        if matches!(self, Self::WireguardGo | Self::Boringtun | Self::Gotatun) {
            ensure_debian_packages(&["wireguard-tools"], shutdown)?;
        }
        match self {
            Self::WireguardGo => {
                install_go_module(WIREGUARD_MODULE, WIREGUARD_GO_VERSION, "wireguard", shutdown)
            }
            Self::Boringtun => {
                install_crate("boringtun-cli", BORINGTUN_VERSION, "boringtun-cli", shutdown)
            }
            Self::Gotatun => install_crate("gotatun-cli", GOTATUN_VERSION, "gotatun", shutdown),
            Self::Nebula => install_from_debian(&["nebula"], shutdown),
            Self::Openvpn => install_from_debian(&["openvpn"], shutdown),
            Self::Strongswan => install_from_debian(&STRONGSWAN_PACKAGES, shutdown),
        }
    }
}

/// Installs Debian `packages` and locates the binary named after the first package.
fn install_from_debian(packages: &[&str], shutdown: &Shutdown) -> Result<InstalledVpn> {
    ensure_debian_packages(packages, shutdown)?;
    let name = packages[0];
    let binary = find_executable(name).with_context(|| {
        format!("binary {name} not found after installing {}", packages.join(", "))
    })?;
    let version = package_version(name, shutdown)?;
    Ok(InstalledVpn { binary, version: format!("{version} (Debian package {name})") })
}

/// Installs any of the Debian `packages` that are missing.
pub fn ensure_debian_packages(packages: &[&str], shutdown: &Shutdown) -> Result<()> {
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
        command.args(arguments).env("DEBIAN_FRONTEND", "noninteractive");
        run(&mut command, INSTALL_TIMEOUT, shutdown)
    };
    apt(&["update", "-q"])?;
    let mut arguments = vec!["install", "-q", "-y", "--no-install-recommends"];
    arguments.extend(missing);
    apt(&arguments).map(drop)
}

/// Returns the version of an installed Debian package.
pub fn package_version(package: &str, shutdown: &Shutdown) -> Result<String> {
    let mut command = Command::new("dpkg-query");
    command.args(["-W", "-f", "${db:Status-Status} ${Version}", package]);
    let output = run(&mut command, VERSION_QUERY_TIMEOUT, shutdown)?;
    let version = output.strip_prefix("installed ");
    let version = version.with_context(|| format!("{package} is not installed"))?;
    Ok(version.trim().to_owned())
}

fn install_go_module(
    module: &str,
    version: &str,
    binary: &str,
    shutdown: &Shutdown,
) -> Result<InstalledVpn> {
    let go_path = find_executable("go");
    let name = module.rsplit('/').next().unwrap_or(module);
    let directory = cache_directory(&format!("{name}-{version}"))?;
    let file = directory.join(binary);
    if !file.is_file() {
        let Some(go) = &go_path else {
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
        run(&mut command, INSTALL_TIMEOUT, shutdown)?;
    }
    let go = go_path
        .and_then(|go| run(Command::new(go).arg("version"), VERSION_QUERY_TIMEOUT, shutdown).ok());
    let go = go.unwrap_or_default();
    let go = go.split(' ').nth(2).unwrap_or("unknown Go").to_owned();
    Ok(InstalledVpn {
        binary: require_built_file(file)?,
        version: format!("{version} (Go module {module}, {go})"),
    })
}

fn install_crate(
    name: &str,
    version: &str,
    binary: &str,
    shutdown: &Shutdown,
) -> Result<InstalledVpn> {
    let directory = cache_directory(&format!("{name}-{version}"))?;
    let file = directory.join("bin").join(binary);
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
        run(&mut command, INSTALL_TIMEOUT, shutdown)?;
    }
    Ok(InstalledVpn {
        binary: require_built_file(file)?,
        version: format!("{version} (crate {name})"),
    })
}

fn require_built_file(file: PathBuf) -> Result<PathBuf> {
    if !file.is_file() {
        bail!("the build did not produce {}", file.display());
    }
    Ok(file)
}

/// Returns the path of the benchmark cache directory `name`.
fn cache_directory(name: &str) -> Result<PathBuf> {
    Ok(ClusterPaths::from_environment()?.cache.join("bench").join(name))
}
