//! `cargo xtask cluster`: a real Kubernetes on this machine, in namespaces of its own.

mod install;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use e2e_cluster::binaries::Versions;
use e2e_cluster::flavor::ClusterFlavor;
use e2e_cluster::machine::Machine;
use e2e_cluster::network::PodNetwork;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::record::ProcessTable;
use e2e_cluster::up::UpOptions;
use e2e_cluster::{down, forward, host, kubectl, load, status, up, volumes};

use crate::nextest::Stage;
use crate::stage::Run;
pub(crate) use install::install_chart;

/// How many nodes a cluster has unless asked for another number.
const NODES: u8 = 2;

/// Whether a cluster can run on this machine: asked before anything long is done for it.
pub(crate) fn check() -> Result<()> {
    host::check_prerequisites(&ClusterPaths::from_environment()?)
}

/// A cluster for tests, beside one that the user may have running.
pub(crate) struct Own(ClusterPaths);

impl Own {
    /// Describes a cluster whose state is in `target/NAME`. Nothing is started.
    pub(crate) fn new(name: &str) -> Result<Self> {
        Ok(Self(ClusterPaths {
            state: std::path::absolute(crate::target_directory().join(name))?,
            ..ClusterPaths::from_environment()?
        }))
    }

    pub(crate) fn place(&self) -> &ClusterPaths {
        &self.0
    }

    /// Calls `work`, and then removes the cluster, also after an error or Ctrl-C.
    pub(crate) fn remove_after(&self, run: &Run, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let result = work();
        run.call(&format!("remove {}", self.0.name()), || down::down(&self.0));
        result
    }

    /// Returns `cargo xtask cluster` with these arguments, for this cluster.
    pub(crate) fn xtask(&self, arguments: &[&str]) -> Command {
        let mut command = crate::workspace::xtask();
        command
            .arg("cluster")
            .args(arguments)
            .env("GETVPN_CLUSTER_DIR", &self.0.state);
        command
    }

    /// Lets the tests of a stage use this cluster, which must be running.
    pub(crate) fn connect(&self, stage: Stage) -> Result<Stage> {
        Ok(stage
            .env("GETVPN_CLUSTER_DIR", &self.0.state)
            .env("GETVPN_KUBECONFIG", self.0.kubeconfig())
            .env("KUBECONFIG", self.0.kubeconfig()))
    }
}

/// In what clusters differ.
#[derive(clap::Args)]
pub(crate) struct Kind {
    /// As whose cluster: `plain`, `cloud` (long names of nodes, zones, a link for each pod) or
    /// `hardened` (the same with Pod Security `restricted` and quotas); `plain` unless another one
    /// runs
    #[arg(long, value_name = "KIND")]
    like: Option<ClusterFlavor>,
    /// Addresses of pods, 16 bits of network; 10.244.0.0/16 unless a cluster with others runs
    #[arg(long)]
    pod_network: Option<PodNetwork>,
    /// Last byte of what every node has among its pods' addresses, where probes come from: 1 with
    /// most network plugins, any with Cilium; without it nodes differ
    #[arg(long, requires = "pod_network", value_parser = clap::value_parser!(u8).range(1..=254))]
    pod_gateway: Option<u8>,
    /// Run the oldest supported versions of Kubernetes and Helm; needs micromamba
    #[arg(long)]
    oldest: bool,
}

impl Kind {
    fn network(&self) -> Option<PodNetwork> {
        let network = self.pod_network?;
        Some(match self.pod_gateway {
            Some(gateway) => network.with_gateway(gateway),
            None => network,
        })
    }
}

/// What to do with the cluster.
#[derive(clap::Subcommand)]
pub(crate) enum Action {
    /// Bring the cluster up: downloads or builds Kubernetes once, then takes about 15 seconds;
    /// repeated, it starts what is missing
    Up {
        /// How many nodes
        #[arg(long, default_value_t = NODES)]
        nodes: u8,
        #[command(flatten)]
        kind: Kind,
    },
    /// End the cluster and remove everything of it but the built programs
    Down,
    /// Show programs, nodes and pods
    Status,
    /// Download or build the programs of the cluster, and Helm, without starting anything
    Build,
    /// Build our images, load them into the nodes and install the chart, or upgrade to them
    Install {
        /// Build profile of our programs
        #[arg(long, default_value = "dev")]
        profile: String,
        /// Load the images that were packed last, and build nothing
        #[arg(long, hide = true)]
        packed: bool,
    },
    /// All in one: bring the cluster up, install, apply the quickstart, show that its traffic is
    /// encrypted
    Quickstart {
        /// Build profile of our programs
        #[arg(long, default_value = "dev")]
        profile: String,
        #[command(flatten)]
        kind: Kind,
    },
    /// Load image archives into every node
    Load {
        /// Archives in OCI layout or of `docker save`
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
    /// Run a command inside a machine of the cluster: `control`, `node-1`, `node-2`
    Exec {
        /// The machine
        machine: String,
        /// The command and its arguments
        #[arg(required = true, last = true)]
        command: Vec<String>,
    },
    /// Print shell lines that make kubectl and helm of the cluster, and our plugin, the default
    /// ones
    Env,
    /// Hand connections from the loopback address on to the API server
    #[command(hide = true)]
    Forward,
    /// Make and remove the volumes of claims
    #[command(hide = true)]
    Volumes,
}

pub(crate) fn run(action: &Action) -> Result<()> {
    let place = ClusterPaths::from_environment()?;
    match action {
        Action::Up { nodes, kind } => bring_up(&place, *nodes, kind),
        Action::Down => {
            down::down(&place)?;
            println!(
                "no cluster runs; built programs stay in {}",
                place.cache.display()
            );
            Ok(())
        }
        Action::Status => show(&place),
        Action::Build => up::build(&place, Versions::Current),
        Action::Install { profile, packed } => {
            if status::status(&place)?.is_none() {
                bail!("no cluster runs: `cargo xtask cluster up`");
            }
            if !packed {
                crate::images::pack_all(profile)?;
            }
            install::install(&place)
        }
        Action::Quickstart { profile, kind } => {
            check()?;
            crate::images::pack_all(profile)?;
            bring_up(&place, NODES, kind)?;
            install::install(&place)?;
            install::quickstart(profile)
        }
        Action::Load { archives } => load_all(&place, archives),
        Action::Exec { machine, command } => exec(&place, machine, command),
        Action::Env => print_environment(&place),
        Action::Forward => forward::serve(&place),
        Action::Volumes => volumes::serve(&place),
    }
}

fn bring_up(place: &ClusterPaths, nodes: u8, kind: &Kind) -> Result<()> {
    // A build may have replaced the file of the running program.
    let this = std::env::current_exe().ok().filter(|file| file.is_file());
    let this = this.unwrap_or_else(|| crate::workspace::xtask().get_program().into());
    let options = UpOptions {
        nodes,
        pods: kind.network(),
        flavor: kind.like,
        versions: if kind.oldest {
            Versions::Oldest
        } else {
            Versions::Current
        },
        helper_command: vec![this, "cluster".into()],
    };
    up::up(place, &options)?;
    println!(
        "\nThe cluster runs. In this shell:\n\n  eval \"$(cargo xtask cluster env)\"\n  kubectl get pods --all-namespaces\n\nEnd it with `cargo xtask cluster down`."
    );
    Ok(())
}

fn show(place: &ClusterPaths) -> Result<()> {
    let Some((page, whole)) = status::status(place)? else {
        bail!("no cluster runs: `cargo xtask cluster up`");
    };
    print!("{page}");
    if !whole {
        bail!("not everything runs: `cargo xtask cluster up` starts what is missing");
    }
    Ok(())
}

fn load_all(place: &ClusterPaths, archives: &[PathBuf]) -> Result<()> {
    for archive in archives {
        load::load(place, archive)?;
        println!("loaded {}", archive.display());
    }
    Ok(())
}

fn exec(place: &ClusterPaths, machine: &str, command: &[String]) -> Result<()> {
    let records = ProcessTable::read(&place.state)?;
    let machine =
        Machine::find(&records, machine).with_context(|| format!("no machine `{machine}` runs"))?;
    let status = machine
        .enter()
        .args(command)
        .status()
        .context("cannot start nsenter")?;
    std::process::exit(status.code().unwrap_or(1));
}

fn print_environment(place: &ClusterPaths) -> Result<()> {
    let plugin = std::path::absolute(crate::workspace::program_directory().join("kubectl-getvpn"))?;
    let development =
        std::path::absolute(crate::workspace::development_directory().join("kubectl-getvpn"))?;
    let built = |file: &PathBuf| std::fs::metadata(file).and_then(|it| it.modified()).ok();
    let plugin = std::cmp::max_by_key(plugin, development, built);
    // Helm is beside kubectl.
    let programs = [kubectl::kubectl_path(place)?, plugin];
    let directories: Vec<String> = programs
        .iter()
        .filter_map(|program| program.parent())
        .map(Path::display)
        .map(|path| path.to_string())
        .collect();
    println!("export KUBECONFIG={}", place.kubeconfig().display());
    println!("export PATH={}:$PATH", directories.join(":"));
    Ok(())
}
