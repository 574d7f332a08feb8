//! `cargo xtask cluster`: manages a real Kubernetes cluster that runs in Linux namespaces on this
//! host.

mod install;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use e2e_cluster::addresses::{IpFamilies, PodNetwork};
use e2e_cluster::binaries::Versions;
use e2e_cluster::flavor::ClusterFlavor;
use e2e_cluster::machine::Machine;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::record::ProcessTable;
use e2e_cluster::up::UpOptions;
use e2e_cluster::{down, forward, host, kubectl, load, socket_lb, status, up, volumes};

use crate::application_image;
use crate::nextest::Stage;
use crate::stage::TestRun;
pub(crate) use install::install_chart;

/// Default number of nodes.
const DEFAULT_NODE_COUNT: u8 = 2;

/// Checks that this host can run a cluster. Call this before slow steps, to fail early.
pub(crate) fn check_prerequisites() -> Result<()> {
    host::check_prerequisites(&ClusterPaths::from_environment()?)
}

/// A temporary cluster for tests, separate from any cluster that the developer has running.
pub(crate) struct TempCluster(ClusterPaths);

impl TempCluster {
    /// Creates a handle for a cluster with its state in `target/NAME`. Does not start the cluster.
    pub(crate) fn new(name: &str) -> Result<Self> {
        Ok(Self(ClusterPaths {
            state: std::path::absolute(crate::target_directory().join(name))?,
            ..ClusterPaths::from_environment()?
        }))
    }

    pub(crate) fn paths(&self) -> &ClusterPaths {
        &self.0
    }

    /// Calls `work` and then removes the cluster, even after an error or Ctrl-C.
    pub(crate) fn remove_after(
        &self,
        run: &TestRun,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let result = work();
        run.check_fn(&format!("remove {}", self.0.name()), || down::down(&self.0));
        result
    }

    /// Returns a `cargo xtask cluster` command that targets this cluster.
    pub(crate) fn xtask(&self, arguments: &[&str]) -> Command {
        let mut command = crate::workspace::xtask();
        command
            .arg("cluster")
            .args(arguments)
            // The components are mostly idle, and use less CPU time with one thread each.
            .env("GOMAXPROCS", "1")
            .env("GETVPN_CLUSTER_DIR", &self.0.state);
        command
    }

    /// Points the tests of `stage` at this cluster, which must be running.
    pub(crate) fn configure_stage(&self, stage: Stage) -> Stage {
        stage
            .env("GETVPN_CLUSTER_DIR", &self.0.state)
            .env("GETVPN_KUBECONFIG", self.0.kubeconfig())
            .env("KUBECONFIG", self.0.kubeconfig())
    }
}

/// Options that select the cluster's flavor, pod network and versions.
#[derive(clap::Args)]
pub(crate) struct ClusterArgs {
    /// Kind of cluster to imitate: `plain`, `cloud` (long node names, zones, a point-to-point link
    /// per pod), `hardened` (`cloud` plus Pod Security `restricted` and quotas) or `production`
    /// (`hardened` plus VXLAN, kube-proxy in iptables mode and enforced NetworkPolicies); defaults
    /// to the running cluster's kind, or `plain`
    #[arg(long, value_name = "KIND")]
    like: Option<ClusterFlavor>,
    /// Pod CIDR, which must be a /16; defaults to the running cluster's pod CIDR, or 10.244.0.0/16
    #[arg(long)]
    pod_network: Option<PodNetwork>,
    /// Last byte of each node's address in its pod subnet, the source of kubelet probes (1 with
    /// most CNI plugins, arbitrary with Cilium); varies by node if omitted
    #[arg(long, requires = "pod_network", value_parser = clap::value_parser!(u8).range(1..=254))]
    pod_gateway: Option<u8>,
    /// Number of the first node, which determines its name and address
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    first_node: u8,
    /// IP versions of nodes, pods and Services: `ipv4`, `dual` or `ipv6`; defaults to the running
    /// cluster's, or `ipv4`
    #[arg(long, value_name = "FAMILIES")]
    ip_families: Option<IpFamilies>,
    /// Run the oldest supported versions of Kubernetes and Helm; needs micromamba
    #[arg(long)]
    oldest: bool,
    /// Run the newest versions of Kubernetes and Helm; needs Go, and builds them once
    #[arg(long, conflicts_with = "oldest")]
    newest: bool,
    /// Translate Service addresses when a socket connects, as Cilium and Calico's eBPF mode do
    #[arg(long)]
    socket_lb: bool,
}

impl ClusterArgs {
    fn network(&self) -> Option<PodNetwork> {
        let network = self.pod_network?;
        Some(match self.pod_gateway {
            Some(gateway) => network.with_gateway(gateway),
            None => network,
        })
    }
}

/// Subcommands of `cargo xtask cluster`.
#[derive(clap::Subcommand)]
pub(crate) enum Action {
    /// Start the cluster, or only its missing components; takes about 15 seconds after a one-time
    /// download or build of Kubernetes
    Up {
        /// Number of nodes
        #[arg(long, default_value_t = DEFAULT_NODE_COUNT)]
        nodes: u8,
        #[command(flatten)]
        kind: ClusterArgs,
    },
    /// Stop the cluster and remove everything except the cached binaries
    Down,
    /// Show the cluster's processes, nodes and pods
    Status,
    /// Download or build the cluster binaries and Helm without starting anything
    Build,
    /// Build the getvpn images, load them into the nodes, and install or upgrade the chart
    Install {
        /// Cargo profile for the getvpn binaries
        #[arg(long, default_value = "dev")]
        profile: String,
        /// Skip the build and load the most recently built images
        #[arg(long, hide = true)]
        packed: bool,
        /// Also load the image with nginx and other applications, which long scenarios need
        #[arg(long)]
        applications: bool,
    },
    /// Start the cluster, install getvpn, apply the quickstart and show that its traffic is
    /// encrypted
    Quickstart {
        /// Cargo profile for the getvpn binaries
        #[arg(long, default_value = "dev")]
        profile: String,
        #[command(flatten)]
        kind: ClusterArgs,
    },
    /// Load image archives into every node
    Load {
        /// Image archives in OCI layout or `docker save` format
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
    /// Run a command inside a machine of the cluster: `control`, `node-1`, `node-2`
    Exec {
        /// Name of the machine
        machine: String,
        /// The command and its arguments
        #[arg(required = true, last = true)]
        command: Vec<String>,
    },
    /// Print shell exports that set KUBECONFIG and put the cluster's kubectl, helm and the getvpn
    /// plugin on the PATH
    Env,
    /// Forward connections from a loopback port to the API server
    #[command(hide = true)]
    Forward,
    /// Provision and delete volumes for PersistentVolumeClaims
    #[command(hide = true)]
    Volumes,
    /// Keep the socket load balancer's BPF program up to date
    #[command(hide = true)]
    SocketLb,
}

pub(crate) fn run(action: &Action) -> Result<()> {
    let paths = ClusterPaths::from_environment()?;
    match action {
        Action::Up { nodes, kind } => bring_up(&paths, *nodes, kind),
        Action::Down => {
            down::down(&paths)?;
            println!("the cluster is down; cached binaries remain in {}", paths.cache.display());
            Ok(())
        }
        Action::Status => print_status(&paths),
        Action::Build => up::build(&paths, Versions::Current),
        Action::Install { profile, packed, applications } => {
            if status::status(&paths)?.is_none() {
                bail!("no cluster is running; run `cargo xtask cluster up`");
            }
            if !packed {
                install::build(profile)?;
            }
            if *applications {
                application_image::load_image(&paths, &application_image::download(&paths)?)?;
            }
            install::install(&paths)
        }
        Action::Quickstart { profile, kind } => {
            check_prerequisites()?;
            install::build(profile)?;
            bring_up(&paths, DEFAULT_NODE_COUNT, kind)?;
            install::install(&paths)?;
            install::quickstart(profile)
        }
        Action::Load { archives } => load_all(&paths, archives),
        Action::Exec { machine, command } => exec(&paths, machine, command),
        Action::Env => print_environment(&paths),
        Action::Forward => forward::serve(&paths),
        Action::SocketLb => socket_lb::serve(&paths),
        Action::Volumes => volumes::serve(&paths),
    }
}

pub(crate) fn start(paths: &ClusterPaths, nodes: u8, kind: &ClusterArgs) -> Result<()> {
    // Fall back to the default path if a rebuild has replaced the running executable.
    let xtask_exe = std::env::current_exe().ok().filter(|file| file.is_file());
    let xtask_exe = xtask_exe.unwrap_or_else(|| crate::workspace::xtask().get_program().into());
    let options = UpOptions {
        nodes,
        skipped_nodes: kind.first_node - 1,
        pods: kind.network(),
        flavor: kind.like,
        families: kind.ip_families,
        versions: if kind.oldest {
            Versions::Oldest
        } else if kind.newest {
            Versions::Newest
        } else {
            Versions::Current
        },
        socket_lb: kind.socket_lb,
        helper_command: vec![xtask_exe, "cluster".into()],
    };
    up::up(paths, &options)
}

fn bring_up(paths: &ClusterPaths, nodes: u8, kind: &ClusterArgs) -> Result<()> {
    start(paths, nodes, kind)?;
    println!(
        "\nThe cluster is running. To use it in this shell:\n\n  eval \"$(cargo xtask cluster env)\"\n  kubectl get pods --all-namespaces\n\nStop it with `cargo xtask cluster down`."
    );
    Ok(())
}

fn print_status(paths: &ClusterPaths) -> Result<()> {
    let Some((report, healthy)) = status::status(paths)? else {
        bail!("no cluster is running; run `cargo xtask cluster up`");
    };
    print!("{report}");
    if !healthy {
        bail!("some components are not running; run `cargo xtask cluster up` to start them");
    }
    Ok(())
}

fn load_all(paths: &ClusterPaths, archives: &[PathBuf]) -> Result<()> {
    for archive in archives {
        load::load(paths, archive)?;
        println!("loaded {}", archive.display());
    }
    Ok(())
}

fn exec(paths: &ClusterPaths, machine: &str, command: &[String]) -> Result<()> {
    let records = ProcessTable::read(&paths.state)?;
    let machine = Machine::find(&records, machine)?;
    let status = machine.enter().args(command).status().context("cannot start nsenter")?;
    std::process::exit(status.code().unwrap_or(1));
}

fn print_environment(paths: &ClusterPaths) -> Result<()> {
    let plugin =
        std::path::absolute(crate::workspace::production_bin_dir().join("kubectl-getvpn"))?;
    let development = std::path::absolute(crate::workspace::dev_bin_dir().join("kubectl-getvpn"))?;
    let modified_time = |file: &PathBuf| std::fs::metadata(file).and_then(|it| it.modified()).ok();
    let plugin = std::cmp::max_by_key(plugin, development, modified_time);
    // Helm is in the same directory as kubectl, so it needs no `PATH` entry of its own.
    let programs = [kubectl::kubectl_path(paths)?, plugin];
    let directories: Vec<String> = programs
        .iter()
        .filter_map(|program| program.parent())
        .map(Path::display)
        .map(|path| path.to_string())
        .collect();
    println!("export KUBECONFIG={}", paths.kubeconfig().display());
    println!("export PATH={}:$PATH", directories.join(":"));
    Ok(())
}
