//! Command-line interface.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use crds::pod as pod_layout;
use gm_sidecar_agent::agent::NodeAgentArguments;
use gm_sidecar_member::host::JoinArguments;
use gm_sidecar_member::pod::probe::Probe;
use gm_sidecar_member::reachability::ProbeKind;
use runtime::logging::LogArguments;

/// Group member: encrypts the traffic of a pod, gateway or VM.
#[derive(Debug, Parser)]
#[command(
    name = "gm-sidecar",
    version = runtime::version::version_with_commit(),
    about,
    args_conflicts_with_subcommands = true
)]
pub struct Cli {
    /// Subcommand; defaults to `run`
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Options for the default subcommand, `run`
    #[command(flatten)]
    pub run: RunArguments,
    /// Logging
    #[command(flatten)]
    pub log: LogArguments,
}

/// Subcommands of `gm-sidecar`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the member: install firewall rules, register with the key servers and encrypt traffic
    /// until stopped
    Run(RunArguments),
    /// Validate the configuration, the files it references, and this host's interfaces, kernel and
    /// `nft`, without changing anything
    Check(CheckArguments),
    /// Remove the firewall rules, routes and TUN device that a member left behind
    Cleanup(ConfigArgument),
    /// Show the state of a running member
    Status(StatusArguments),
    /// Make a running member register again with all its groups
    Reregister(ReregisterArguments),
    /// Make this gateway or VM a member, with the token that `kubectl getvpn member add` prints
    Join(JoinArguments),
    /// Undo `join` without the cluster; the host's traffic is unencrypted afterwards
    Leave,
    /// Run the member of a host that has joined; its service must restart it whenever it exits
    Host,
    /// Run as a pod sidecar, configured by environment variables and the operator
    Pod,
    /// Turn encryption off in this sidecar's pod for good; used by `kubectl getvpn unprotect --now`
    Release,
    /// Run a kubelet probe against this pod's member
    Probe(ProbeArguments),
    /// Run as the Kubernetes node agent, which starts a member process for each pod with
    /// `placement: Node`
    NodeAgent(NodeAgentArguments),
    /// Run as an init container; wait until the node agent's member process for this pod is ready
    Wait,
    /// Run a subcommand as if inside a pod's sidecar; run this in the node agent's container on the
    /// same node
    Inside(RunInPodArguments),
    /// Test whether a host is reachable, using the same data path as application traffic
    Reach(ReachabilityArguments),
}

/// Arguments of the `reach` subcommand, which tests connectivity to a host.
#[derive(Args, Clone, Debug)]
pub struct ReachabilityArguments {
    /// Address of the host
    pub address: IpAddr,
    /// Protocol to test. With TCP, a refused connection counts as reachable. With UDP, the target
    /// host must run this command at the same time
    #[arg(long, value_enum, default_value_t = ProbeKind::Tcp)]
    pub protocol: ProbeKind,
    /// Port of the host
    #[arg(long, default_value_t = 9)]
    pub port: u16,
    /// Source port; 0 for any
    #[arg(long, default_value_t = 0)]
    pub source_port: u16,
    /// Accept responses only from this network device; use the TUN device to require encrypted
    /// responses
    #[arg(long, value_name = "DEVICE")]
    pub through: Option<String>,
    /// Print the result as JSON, including the number of unencrypted test packets that bypassed the
    /// `--through` device
    #[arg(long, requires = "through")]
    pub watch: bool,
    /// Time to wait for a response, in seconds
    #[arg(long, default_value_t = 3, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=60))]
    pub wait: u64,
}

/// Arguments of the `inside` subcommand, which runs a command for one pod's member.
#[derive(Args, Clone, Debug)]
pub struct RunInPodArguments {
    /// `metadata.uid` of the pod
    pub uid: String,
    /// The command, such as `status --output json`
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// Arguments of `probe`.
#[derive(Args, Clone, Debug)]
pub struct ProbeArguments {
    /// Kind of probe
    #[arg(value_enum)]
    pub probe: Probe,
    /// Control socket of the member
    #[arg(long, value_name = "PATH", default_value_os_t = default_socket())]
    pub socket: PathBuf,
    /// Configuration file of the member, instead of --socket
    #[arg(long, value_name = "FILE", conflicts_with = "socket")]
    pub config: Option<PathBuf>,
}

/// Returns the default path of the control socket inside a pod.
pub(crate) fn default_socket() -> PathBuf {
    PathBuf::from(pod_layout::STATE_DIRECTORY).join(pod_layout::CONTROL_SOCKET_FILE)
}

/// Arguments of `run`.
#[derive(Args, Clone, Debug, Default)]
pub struct RunArguments {
    /// Configuration file
    #[arg(long, env = "GETVPN_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Remove the firewall rules on a clean exit; by default they stay active
    #[arg(long)]
    pub remove_guard: bool,
    /// Save the rules that apply until registration, for `nft -f` after a failed start at boot
    #[arg(long, value_name = "FILE")]
    pub boot_rules: Option<PathBuf>,
}

/// Argument that selects the configuration file.
#[derive(Args, Clone, Debug)]
pub struct ConfigArgument {
    /// Configuration file
    #[arg(long, env = "GETVPN_CONFIG", value_name = "FILE")]
    pub config: PathBuf,
}

/// Arguments of `check`.
#[derive(Args, Clone, Debug)]
pub struct CheckArguments {
    /// The configuration to check
    #[command(flatten)]
    pub file: ConfigArgument,
    /// Check only the files, for a member that will run on another host
    #[arg(long)]
    pub files_only: bool,
}

/// Arguments that select a running member.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct MemberArgs {
    /// Configuration file that specifies the control socket; not needed on a host that has joined
    #[arg(long, env = "GETVPN_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Control socket
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

/// Arguments of `reregister`.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct ReregisterArguments {
    /// Member to re-register
    #[command(flatten)]
    pub which: MemberArgs,
    /// Discard keys and policy first; the member then behaves as it does at startup until it has
    /// registered
    #[arg(long)]
    pub fresh: bool,
}

/// Arguments of `status`.
#[derive(Args, Clone, Debug)]
#[group(skip)]
pub struct StatusArguments {
    /// Member to query
    #[command(flatten)]
    pub which: MemberArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text.
    #[default]
    Table,
    /// The whole state as JSON.
    Json,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn run_is_the_default_command() {
        let cli = Cli::try_parse_from(["gm-sidecar", "--config", "m.yaml"]).expect("valid");
        assert!(cli.command.is_none());
        assert_eq!(cli.run.config, Some(PathBuf::from("m.yaml")));
        let cli =
            Cli::try_parse_from(["gm-sidecar", "cleanup", "--config", "m.yaml"]).expect("valid");
        assert!(matches!(cli.command, Some(Command::Cleanup(_))));
    }
}
