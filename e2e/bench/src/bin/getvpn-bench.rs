//! Benchmarks the data path against other VPNs on this machine. Run by `cargo xtask bench`.
//!
//! ```text
//! getvpn-bench
//! getvpn-bench --peers
//! getvpn-bench --peer wireguard-go --rounds 5
//! getvpn-bench --quick
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use benchmarks::bench::install::InstalledVpn;
use benchmarks::bench::machine::Machine;
use benchmarks::bench::measure::{Load, RequestLoad, SampleSettings};
use benchmarks::bench::pod_load::PodLoad;
use benchmarks::bench::rounds::{self, BenchPlan};
use benchmarks::bench::table::{self, SkippedPath};
use benchmarks::bench::{DataPath, PodPath, ThirdPartyVpn, install, plot, pods, report, requests};
use clap::{Parser, ValueEnum as _};
use e2e::program;
use runtime::shutdown::Shutdown;
use testbed::progress::Progress;

/// Benchmarks the getvpn data path, and optionally other VPNs, between two local network
/// namespaces.
#[derive(Parser)]
#[command(
    after_help = "Exit codes: 0 everything was measured, 1 error, 2 usage, 3 some measurements failed (listed below the table)."
)]
struct Arguments {
    /// Measure between pods of the running cluster, beside mutual TLS proxies
    #[arg(long, conflicts_with_all = ["requests", "peers", "chosen"])]
    pods: bool,
    /// With --pods, measure only these paths
    #[arg(long, requires = "pods", value_delimiter = ',')]
    paths: Vec<PodPath>,
    /// With --pods, apply only these loads, such as idleHttp64
    #[arg(long, requires = "pods", value_delimiter = ',', value_parser = PodLoad::parse)]
    loads: Vec<PodLoad>,
    /// Measure HTTP and Redis requests beside mutual TLS proxies, instead of streams and datagrams
    #[arg(long)]
    requests: bool,
    /// Also measure all supported third-party VPNs, installing any that are missing
    #[arg(long)]
    peers: bool,
    /// Also measure this third-party VPN; may be repeated
    #[arg(long = "peer", value_name = "NAME", conflicts_with = "peers")]
    chosen: Vec<ThirdPartyVpn>,
    /// Number of rounds; each round measures every data path once
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=20))]
    rounds: Option<u32>,
    /// Run a smoke test: one round of short samples, without waiting for an idle machine. The
    /// results are not reliable
    #[arg(long)]
    quick: bool,
    /// Directory for the JSON report and the plot; if omitted, only the table is printed
    #[arg(long, value_name = "DIRECTORY")]
    output: Option<PathBuf>,
    /// Directory containing `keyserver` and `gm-sidecar`; defaults to the directory of this binary
    #[arg(long, env = "GETVPN_BIN_DIR")]
    programs: Option<PathBuf>,
}

#[tokio::main(worker_threads = 1)]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = async {
        let (_trigger, shutdown) = Shutdown::with_signal_handlers()?;
        // `run` checks for an interrupt whenever it waits and cleans up after itself, so it needs
        // no cancellation.
        tokio::task::spawn_blocking(move || run(&arguments, &shutdown)).await?
    };
    program::exit_code(outcome.await)
}

/// Runs the benchmark and prints the results. Returns whether every requested measurement
/// succeeded.
fn run(arguments: &Arguments, shutdown: &Shutdown) -> Result<bool> {
    if !nix::unistd::geteuid().is_root() {
        bail!("the benchmark creates network namespaces: run it as root");
    }
    let (mut paths, mut missing) = prepare_paths(arguments, shutdown)?;
    let all_installed = missing.is_empty();
    for path in [DataPath::KernelWireguard, DataPath::KernelIpsec]
        .into_iter()
        .filter(|_| arguments.requests || arguments.peers)
    {
        match path.check_kernel_support() {
            Ok(()) => paths.push((path, None)),
            Err(error) => missing.push(SkippedPath {
                path,
                reason: format!("skipped, because this kernel lacks it: {error:#}"),
            }),
        }
    }
    let (rounds, settings) =
        if arguments.quick { (1, SampleSettings::quick()) } else { (3, SampleSettings::full()) };
    let plan = BenchPlan {
        paths,
        loads: if arguments.requests {
            RequestLoad::ALL.map(Load::Requests).into()
        } else {
            Load::PACKETS.into()
        },
        rounds: arguments.rounds.unwrap_or(rounds),
        settings,
        bin_dir: resolve_bin_dir(arguments.programs.as_deref())?,
    };
    let machine = Machine::detect(shutdown)?;
    let rounds = if arguments.pods {
        let paths = chosen_or_all(&arguments.paths, &PodPath::DEFAULT);
        let loads = chosen_or_all(&arguments.loads, &PodLoad::ALL);
        pods::run(paths, loads, &plan, shutdown)?
    } else {
        rounds::run(&plan, &mut Progress::with_stderr_output(), shutdown)?
    };
    println!(
        "\n{}, {} processors, {}, {}, getvpn {}\n",
        machine.cpu_model, machine.cpu_count, machine.kernel, machine.iperf3, machine.commit
    );
    print!("{}", table::render(&rounds, &missing));
    if let Some(directory) = &arguments.output {
        let report = report::report(&machine, &plan.paths, &rounds, &missing);
        let json = serde_json::to_string_pretty(&report)?;
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        if arguments.pods {
            write(directory, "pods.json", &format!("{json}\n"))?;
        } else if arguments.requests {
            write(directory, "requests.json", &format!("{json}\n"))?;
        } else {
            write(directory, "latest.json", &format!("{json}\n"))?;
            write(directory, "throughput.svg", &plot::render_svg(&machine, &rounds))?;
        }
    }
    Ok(all_installed && rounds.all.iter().all(|round| round.failure.is_none()))
}

fn chosen_or_all<'a, T>(chosen: &'a [T], all: &'a [T]) -> &'a [T] {
    if chosen.is_empty() { all } else { chosen }
}

/// The data paths to measure, each with its installation if any, and the VPNs that could not be
/// installed.
type PreparedPaths = (Vec<(DataPath, Option<InstalledVpn>)>, Vec<SkippedPath>);

fn prepare_paths(arguments: &Arguments, shutdown: &Shutdown) -> Result<PreparedPaths> {
    let mut paths = vec![(DataPath::Veth, None), (DataPath::Getvpn, None)];
    if arguments.requests {
        install::ensure_debian_packages(&requests::PACKAGES, shutdown)?;
        let haproxy = InstalledVpn {
            binary: "haproxy".into(),
            version: format!("HAProxy {}", install::package_version("haproxy", shutdown)?),
        };
        paths.extend(
            [DataPath::TcpProxies, DataPath::HttpProxies].map(|path| (path, Some(haproxy.clone()))),
        );
    } else if !arguments.quick || arguments.rounds.is_some_and(|rounds| rounds > 1) {
        paths.push((DataPath::GetvpnRaw, None));
    }
    if !arguments.quick && !arguments.requests {
        paths.push((DataPath::GetvpnTwoQueues, None));
    }
    let mut missing = Vec::new();
    let peers = ThirdPartyVpn::value_variants().iter().copied();
    for vpn in peers.filter(|vpn| arguments.peers || arguments.chosen.contains(vpn)) {
        let path = DataPath::ThirdParty(vpn);
        let installed = vpn.install(shutdown);
        ensure!(!shutdown.is_requested(), "interrupted");
        match installed {
            Ok(installed) => paths.push((path, Some(installed))),
            Err(error) => {
                let reason = format!("{error:#}");
                eprintln!("bench: failed to install {path}: {reason}");
                missing.push(SkippedPath { path, reason });
            }
        }
    }
    Ok((paths, missing))
}

/// Returns the directory of the getvpn binaries, after checking that they exist.
fn resolve_bin_dir(chosen: Option<&Path>) -> Result<PathBuf> {
    let directory = program::bin_dir(chosen)?;
    for program in ["keyserver", "gm-sidecar"] {
        let file = directory.join(program);
        ensure!(file.is_file(), "{} does not exist; `cargo xtask bench` builds it", file.display());
    }
    Ok(directory.canonicalize()?)
}

fn write(directory: &Path, name: &str, content: &str) -> Result<()> {
    let file = directory.join(name);
    fs::write(&file, content).with_context(|| file.display().to_string())?;
    println!("written: {}", file.display());
    Ok(())
}
