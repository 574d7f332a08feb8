//! `cargo xtask bench`: benchmarks the data path on this host, optionally against other VPNs.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context, Result, bail};
use e2e_cluster::down;

use crate::cluster::{self, TempCluster};
use crate::{application_image, images, interrupt, programs, root, target_directory, workspace};

/// Options of `cargo xtask bench`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Measure between pods on two nodes of a new cluster, beside mutual TLS proxies
    #[arg(long, conflicts_with_all = ["requests", "peers", "chosen"])]
    pods: bool,
    /// With --pods, measure only these paths
    #[arg(long, requires = "pods", value_delimiter = ',')]
    paths: Vec<String>,
    /// With --pods, apply only these loads, such as idleHttp64
    #[arg(long, requires = "pods", value_delimiter = ',')]
    loads: Vec<String>,
    /// Measure HTTP and Redis requests beside mutual TLS proxies, instead of streams and datagrams
    #[arg(long)]
    requests: bool,
    /// Also benchmark all other supported VPNs, alternating with getvpn; installs any that are
    /// missing
    #[arg(long)]
    peers: bool,
    /// Also benchmark this VPN: wireguard-go, boringtun, gotatun, nebula, openvpn or strongswan;
    /// may be repeated
    #[arg(long = "peer", value_name = "NAME", conflicts_with = "peers")]
    chosen: Vec<String>,
    /// Number of rounds; each round measures every data path once [default: 3, with --quick 1]
    #[arg(long)]
    rounds: Option<u32>,
    /// Run one short round (about 30 s) as a smoke test; the published results are not updated
    #[arg(long)]
    quick: bool,
}

/// Third-party tools that the benchmark runs.
const REQUIRED_TOOLS: &[&str] = &["ip", "nft", "ping", "iperf3", "openssl", "curl"];

/// Builds the release binaries and execs `getvpn-bench`, so that it receives Ctrl-C directly and
/// can clean up.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    if !programs::is_root() {
        bail!("the benchmark creates network namespaces: run it as root");
    }
    programs::require(REQUIRED_TOOLS, "xtask/setup --tests")?;
    let directory = workspace::build_with_tool("release", "getvpn-bench")?;
    // The manual publishes only complete runs in pods.
    let is_complete = !arguments.quick && arguments.paths.is_empty() && arguments.loads.is_empty();
    let output = if arguments.pods && is_complete {
        root().join("docs/benchmarks")
    } else {
        target_directory().join("benchmarks")
    };
    let mut command = Command::new(directory.join("getvpn-bench"));
    command.arg("--output").arg(output).env("GETVPN_BIN_DIR", &directory);
    if arguments.requests {
        command.arg("--requests");
    }
    if arguments.peers {
        command.arg("--peers");
    }
    for peer in &arguments.chosen {
        command.args(["--peer", peer]);
    }
    if let Some(rounds) = arguments.rounds {
        command.args(["--rounds", &rounds.to_string()]);
    }
    if arguments.quick {
        command.arg("--quick");
    }
    if arguments.pods {
        command.args(arguments.paths.iter().map(|path| format!("--paths={path}")));
        command.args(arguments.loads.iter().map(|load| format!("--loads={load}")));
        return run_on_cluster(command.arg("--pods"));
    }
    Err(command.exec()).context("cannot start getvpn-bench")
}

fn run_on_cluster(benchmark: &mut Command) -> Result<()> {
    cluster::check_prerequisites()?;
    images::pack_all("release")?;
    interrupt::install_handlers()?;
    let cluster = TempCluster::new("bench-cluster")?;
    let paths = cluster.paths();
    down::down(paths)?;
    let mut measure = || {
        for step in [&["up"][..], &["install", "--packed"]] {
            programs::run_in_foreground(&mut cluster.xtask(step), "cannot prepare the cluster")?;
        }
        application_image::load_image(paths, &application_image::download(paths)?)?;
        interrupt::check()?;
        benchmark.env("GETVPN_CLUSTER_DIR", &paths.state);
        programs::run_in_foreground(benchmark, "the benchmark failed: see above")
    };
    let result = measure();
    down::down(paths)?;
    result
}
