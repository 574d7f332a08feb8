//! Development tasks for this workspace: checks, generators, tests and the demo.
//!
//! `cargo xtask help` lists the commands. Each command prints its steps and is safe to rerun.

mod application_image;
mod architecture;
mod bench;
mod cluster;
mod conformance;
mod debian;
mod demo;
mod earlier_release;
mod fuzz;
mod generate;
mod images;
mod instructions;
mod interrupt;
mod kernel;
mod layers;
mod licences;
mod nextest;
mod programs;
mod release;
mod revision;
mod sbom;
mod soak;
mod stage;
mod tests;
mod tools;
mod two_clusters;
mod upgrade;
mod windows;
mod workspace;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Checks, generators, tests and the demo of getvpn", after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "Examples:
  cargo xtask demo              run an encrypted group end to end on this machine
  cargo xtask build             build static binaries for this machine or a gateway
  cargo xtask release           build all release artifacts
  cargo xtask check             run the lints and the tests that need neither root nor real time
  cargo xtask test              run everything that a change must pass
  cargo xtask test --all        run everything that a release must pass
  cargo xtask test --only lab   run only the tests on real processes in network namespaces
  cargo xtask test-upgrade      test the documented upgrade from every release
  cargo xtask soak --seed 7     compare a protected and a plain application under random faults
  cargo xtask cluster up        start a two-node Kubernetes cluster in local namespaces
  cargo xtask cluster quickstart  start the cluster, install getvpn and create an encrypted group
  cargo xtask layers            check crate dependencies against the architecture
  cargo xtask generate --check  check that generated files are up to date
  cargo xtask bench --pods      benchmark pods on a cluster against mutual TLS proxies
  cargo xtask bench --peers     benchmark the data path against other VPNs
  cargo xtask instructions      check instruction counts for regressions
  cargo xtask conformance       map GET VPN behaviours to the tests that cover them";

#[derive(Subcommand)]
enum Command {
    /// Run the demo with development binaries: three key servers, four members, encrypted traffic,
    /// and a rekey and primary failover under traffic. Use `build` for production binaries
    Demo(demo::Arguments),
    /// Build the four programs, statically linked and optimised, into `target/programs`
    Build(BuildArgs),
    /// Check formatting, lints and generated files, and run the simulation and all tests that need
    /// neither root nor real time
    Check,
    /// Run `check`, then the tests with real processes, in the lab and on one cluster
    Test(tests::Arguments),
    /// Build the earlier releases from their commits, and upgrade each on a cluster, under traffic
    TestUpgrade(upgrade::Arguments),
    /// Run an application twice on a cluster, protected and plain, and give both the same faults
    Soak(soak::Arguments),
    /// Test members on Debian's stock kernel under QEMU, and against that kernel's ESP
    TestKernel(kernel::Arguments),
    /// Fuzz the parsers with libFuzzer
    Fuzz(fuzz::Arguments),
    /// Download the RustSec database and fail if a dependency has an advisory
    Advisories,
    /// Start, inspect or stop a real Kubernetes cluster on this machine
    #[command(subcommand)]
    Cluster(cluster::Action),
    /// Build reproducible container images without a registry or a daemon
    Images(images::Arguments),
    /// Build all release artifacts: binaries, packages, images, charts, manifests and the SBOM
    Release(release::Arguments),
    /// Check that crate dependencies follow the allowed direction and that pure crates have no I/O
    /// dependencies
    Layers,
    /// Report which tests cover each GET VPN behaviour
    Conformance(conformance::Arguments),
    /// Benchmark the data path, optionally against other VPNs; writes a table, JSON and a plot
    Bench(bench::Arguments),
    /// Count instructions per packet, message and registration, and compare them with the baseline
    Instructions(instructions::Arguments),
    /// Write the generated files (CRDs, reference pages)
    Generate(generate::Arguments),
}

/// Options of `cargo xtask build`.
#[derive(clap::Args)]
struct BuildArgs {
    /// Cargo profile; `dist` takes longer to build and produces slightly faster binaries
    #[arg(long, default_value = "release")]
    profile: String,
    /// Also build this tool, such as `getvpn-bench` or `getvpn-load`; may be repeated
    #[arg(long, value_name = "NAME")]
    tool: Vec<String>,
}

impl BuildArgs {
    fn programs(&self) -> Vec<&str> {
        let tools = self.tool.iter().map(String::as_str);
        sbom::SHIPPED_BINARIES.into_iter().chain(tools).collect()
    }
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::Build(arguments) => {
            workspace::build_production(&arguments.profile, &arguments.programs())
                .map(|programs| println!("the binaries are in {}", programs.display()))
        }
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Check => tests::check(),
        Command::Test(arguments) => tests::test(&arguments),
        Command::TestUpgrade(arguments) => upgrade::run(&arguments),
        Command::Soak(arguments) => soak::run(&arguments),
        Command::TestKernel(arguments) => kernel::run(&arguments),
        Command::Fuzz(arguments) => fuzz::run(&arguments),
        Command::Advisories => licences::check_advisories(),
        Command::Cluster(action) => cluster::run(&action),
        Command::Images(arguments) => images::run(&arguments),
        Command::Release(arguments) => release::run(&arguments),
        Command::Layers => layers::run(),
        Command::Conformance(arguments) => conformance::run(&arguments),
        Command::Bench(arguments) => bench::run(&arguments),
        Command::Instructions(arguments) => instructions::run(&arguments),
        Command::Generate(arguments) => generate::run(&arguments),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the workspace root. Prefers the runtime `CARGO_MANIFEST_DIR`, because a copied `target`
/// directory may contain an xtask binary built in another checkout.
fn root() -> &'static Path {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
        let package = std::env::var_os("CARGO_MANIFEST_DIR")
            .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
        let root = package.parent();
        root.expect("xtask is one level below the workspace root").to_owned()
    });
    &ROOT
}

/// Returns Cargo's target directory.
fn target_directory() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}
