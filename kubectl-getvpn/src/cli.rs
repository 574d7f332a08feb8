//! Command-line definitions.

pub mod cisco;
mod cluster;
pub mod completion;
mod help;
mod keys;
mod link;
mod member;
mod protect;
mod site;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

pub use self::cluster::{
    Check, ClusterCommand, InstallArgs, ListArgs, LogsArgs, ReportArgs, UninstallArgs,
};
use self::completion::CompletionTarget;
pub(crate) use self::help::command_with_grouped_help;
pub use self::keys::{MemberName, RsaCommand};
pub(crate) use self::link::parse_site_name;
pub use self::link::{AddLinkArgs, ClusterPair, LinkCommand};
pub use self::member::{AddHostArgs, MemberCommand};
pub use self::protect::{NamespaceArgs, Part, ProtectArgs};
pub use self::site::{SiteArgs, SiteCommand};
pub use crate::cluster::arguments::ClusterArguments;
pub use crate::cluster::table::OutputFormat;
use crate::explain::PacketQuery;

/// Encrypt the traffic between pods, VMs and sites, and see what is encrypted.
#[derive(Parser)]
#[command(name = "kubectl-getvpn", bin_name = "kubectl getvpn", version = runtime::version::version_with_commit(), after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    pub cluster: ClusterArguments,
    #[command(subcommand)]
    pub command: Command,
}

impl Arguments {
    /// Returns whether the command goes on changing a cluster after it has begun to print.
    pub(crate) fn has_steps(&self) -> bool {
        let Command::Cluster(command) = &self.command else {
            return false;
        };
        match command {
            ClusterCommand::Protect(arguments) => !arguments.dry_run,
            ClusterCommand::Install(arguments) => !arguments.dry_run,
            ClusterCommand::Uninstall(arguments) => !arguments.dry_run,
            ClusterCommand::Link(LinkCommand::Add(arguments)) => !arguments.dry_run,
            ClusterCommand::Member(MemberCommand::Add(arguments)) => !arguments.dry_run,
            ClusterCommand::Unprotect { .. }
            | ClusterCommand::Link(LinkCommand::Remove { .. })
            | ClusterCommand::Member(MemberCommand::Remove { .. }) => true,
            _ => false,
        }
    }
}

const EXAMPLES: &str = "Examples:
  kubectl getvpn protect namespace front shop data
  kubectl getvpn status -n shop
  kubectl getvpn edges -A
  kubectl getvpn diagnose -n shop
  kubectl getvpn rekey -n shop
  kubectl getvpn lab demo

Commands find a group from its own namespace, and from any namespace that has members of it.
Exit codes: 0 success, 1 error, 2 usage or environment, 3 checks failed.";

/// Arguments that describe the packet for `explain`.
#[derive(clap::Args, Debug)]
pub struct PacketArgs {
    /// Source address. On a cluster, this can also be a pod or workload: NAME, KIND/NAME,
    /// NAMESPACE/KIND/NAME, or NAMESPACE/NAME as `edges` prints it
    pub source: String,
    /// Destination address. On a cluster, this can also be a pod, workload or Service
    pub destination: String,
    /// IP protocol, such as TCP, UDP or ICMP, or its number; all by default
    #[arg(long, value_parser = crate::explain::parse_protocol)]
    pub protocol: Option<u8>,
    /// Source port and destination port; all ports by default
    #[arg(long, num_args = 2, value_names = ["SOURCE", "DESTINATION"])]
    pub ports: Vec<u16>,
}

impl PacketArgs {
    pub(crate) fn to_query(&self, source: IpAddr, destination: IpAddr) -> PacketQuery {
        PacketQuery {
            source,
            destination,
            protocol: self.protocol,
            ports: self.ports.first().copied().zip(self.ports.get(1).copied()),
        }
    }
}

/// Top-level subcommands.
#[derive(Subcommand)]
pub enum Command {
    #[command(flatten)]
    Cluster(ClusterCommand),
    /// Set up and manage key servers and gateways without Kubernetes
    Site(SiteArgs),
    /// Convert the GET VPN configuration of other products to getvpn resources
    #[command(subcommand)]
    Import(ImportCommand),
    /// Show which rule of a group applies to a packet. Reads the rules from the cluster or from
    /// files
    #[command(
        after_help = "NetworkPolicies and presets are not considered.\n\nExamples:\n  kubectl getvpn explain front/deployment/web shop/service/api\n  kubectl getvpn explain -f examples/quickstart.yaml 10.1.1.2 10.1.2.2 --protocol TCP --ports 50000 443"
    )]
    Explain {
        /// File or directory with GetVpnGroup and SecurityAssociation resources; `-` for standard
        /// input
        #[arg(short, long)]
        file: Vec<PathBuf>,
        #[command(flatten)]
        packet: PacketArgs,
    },
    /// Run real key servers and members on this machine, each in a network namespace
    #[command(subcommand)]
    Lab(LabCommand),
    /// Print a completion script for a shell or for kubectl's plugin completion
    #[command(
        after_help = "Examples:\n  source <(kubectl-getvpn completion bash)\n  kubectl getvpn completion kubectl > ~/.cargo/bin/kubectl_complete-getvpn\n\nFor kubectl to find the helper script, it must have this name, be executable and be on the PATH."
    )]
    Completion {
        /// Shell to generate completions for, or kubectl
        #[arg(value_enum)]
        shell: CompletionTarget,
        /// Words typed after `kubectl getvpn`, ending with the word to complete
        #[arg(last = true, hide = true)]
        words: Vec<String>,
    },
    /// Print the versions of this plugin and of the cluster's operator
    Version {
        /// Print only the plugin's version, without contacting a cluster
        #[arg(long)]
        client: bool,
    },
}

/// Subcommands of `import`.
#[derive(Subcommand)]
pub enum ImportCommand {
    /// Import the `show running-config` output of Cisco IOS and IOS XE key servers and group
    /// members
    #[command(
        name = "cisco-ios",
        after_help = "Notes about settings that were not converted are printed to standard error and added to the YAML as comments.\n\nExamples:\n  kubectl getvpn import cisco-ios ks-1.cfg gm-*.cfg > groups.yaml\n  kubectl getvpn import cisco-ios ks-1.cfg gm-*.cfg --keep-routers routers --key-server 192.0.2.10 > groups.yaml"
    )]
    CiscoIos {
        /// Router configuration files
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// Create GDOI groups so that the Cisco routers can remain members. Creates this directory
        /// and writes the routers' new keys and configuration commands to it
        #[arg(long, value_name = "DIRECTORY", requires = "key_servers")]
        keep_routers: Option<PathBuf>,
        /// IPv4 address of a new key server; may be repeated or comma-separated
        #[arg(
            long = "key-server",
            value_name = "ADDRESS",
            value_delimiter = ',',
            requires = "keep_routers"
        )]
        key_servers: Vec<std::net::Ipv4Addr>,
        /// Source IPv4 address of a member router that is not in the input files; may be repeated
        /// or comma-separated
        #[arg(
            long = "router",
            value_name = "ADDRESS",
            value_delimiter = ',',
            requires = "keep_routers"
        )]
        routers: Vec<std::net::Ipv4Addr>,
    },
}

/// Arguments that select a lab.
#[derive(Args, Clone)]
pub struct LabSelector {
    /// Name of the lab; optional while only one is running
    #[arg(long)]
    pub name: Option<String>,
}

/// Subcommands of `lab`.
#[derive(Subcommand)]
pub enum LabCommand {
    /// Start a lab, change its keys and kill its primary key server under traffic, and remove it.
    /// Exit code 3 if a packet was lost or unencrypted
    Demo {
        /// File or directory with the resources; a built-in example by default
        #[arg(short, long)]
        file: Vec<PathBuf>,
    },
    /// Start a lab from the resources in a file, or from a built-in example
    #[command(
        after_help = "Example:\n  kubectl getvpn lab up -f examples/quickstart.yaml --members 20"
    )]
    Up {
        /// File or directory with GetVpnGroup, SecurityAssociation and GroupMember resources; `-`
        /// for standard input. The default is one group with three key servers and four members
        #[arg(short, long)]
        file: Vec<PathBuf>,
        /// Number of members to start for each GroupMember; overrides the count in the
        /// GroupMember's annotation
        #[arg(long)]
        members: Option<u16>,
        /// Name of the lab; by default the first group's name
        #[arg(long)]
        name: Option<String>,
        /// Keep the partially created lab if a step fails
        #[arg(long)]
        keep: bool,
    },
    /// Apply changed resources to a running lab. This can add members and change rules, lifetimes
    /// and member settings
    #[command(
        after_help = "Changing key servers or sites, or removing members, requires a new lab.\n\nExamples:\n  kubectl getvpn lab apply -f examples/quickstart.yaml\n  kubectl getvpn lab apply -f examples/quickstart.yaml --members 6"
    )]
    Apply {
        #[command(flatten)]
        which: LabSelector,
        /// File or directory that contains all of the lab's resources; `-` for standard input
        #[arg(short, long, required = true)]
        file: Vec<PathBuf>,
        /// Number of members to run for each GroupMember; overrides the count in the GroupMember's
        /// annotation
        #[arg(long)]
        members: Option<u16>,
    },
    /// Show key servers, members and keys
    Status {
        #[command(flatten)]
        which: LabSelector,
    },
    /// Ping from one node or host to another. With `--all`, ping between all members and the hosts
    /// behind them
    #[command(
        after_help = "Examples:\n  kubectl getvpn lab ping m-1 m-2\n  kubectl getvpn lab ping --all"
    )]
    Ping {
        #[command(flatten)]
        which: LabSelector,
        /// Source and destination node or host
        #[arg(num_args = 2, value_names = ["FROM", "TO"], required_unless_present = "all", conflicts_with = "all")]
        nodes: Vec<String>,
        /// Ping between all pairs of members and hosts, in both directions
        #[arg(long)]
        all: bool,
        /// Use IPv6
        #[arg(short = '6', long)]
        ipv6: bool,
        /// Seconds to wait for each reply
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=60))]
        wait: u32,
    },
    /// Run a command in the network namespace of a node or host
    #[command(after_help = "Example:\n  kubectl getvpn lab exec m-1 -- ip route get 10.1.2.2")]
    Exec {
        #[command(flatten)]
        which: LabSelector,
        /// Name of a node or host, or `core` for the core network
        node: String,
        /// Command to run and its arguments
        #[arg(last = true, required = true)]
        program: Vec<String>,
    },
    /// Capture packets in the core network. Reports reused IVs and plaintext packets that should
    /// have been encrypted
    Capture {
        #[command(flatten)]
        which: LabSelector,
        /// Write the packets to this file (pcapng)
        #[arg(short, long)]
        write: Option<PathBuf>,
        /// Capture duration in seconds
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
        seconds: u64,
        /// Stop early after this many packets
        #[arg(long)]
        count: Option<u64>,
    },
    /// Kill a node's process
    #[command(
        after_help = "Examples:\n  kubectl getvpn lab kill primary\n  kubectl getvpn lab kill m-1 --gracefully"
    )]
    Kill {
        #[command(flatten)]
        which: LabSelector,
        /// Node name, or `primary` for the primary key server
        node: String,
        /// Send SIGTERM for a clean exit, instead of SIGKILL
        #[arg(long)]
        gracefully: bool,
    },
    /// Disconnect a node from all other nodes, or from one node. Packets are dropped silently
    #[command(
        after_help = "Examples:\n  kubectl getvpn lab partition ks-0\n  kubectl getvpn lab partition ks-0 ks-1"
    )]
    Partition {
        #[command(flatten)]
        which: LabSelector,
        /// Node to disconnect
        node: String,
        /// Disconnect only from this node
        from: Option<String>,
    },
    /// Restart killed nodes, remove partitions, and wait until the nodes are ready
    Heal {
        #[command(flatten)]
        which: LabSelector,
        /// Node to heal; all nodes by default
        node: Option<String>,
        /// Heal all nodes (the default)
        #[arg(long, conflicts_with = "node")]
        all: bool,
    },
    /// Rekey a group now
    Rekey {
        #[command(flatten)]
        which: LabSelector,
        /// Group name; optional if the lab has only one group
        group: Option<String>,
        /// Also replace the staged (next) keys, and delete all old keys
        #[arg(long)]
        replace: bool,
    },
    /// Evict a member from its groups
    Evict {
        #[command(flatten)]
        which: LabSelector,
        /// Member to evict
        member: String,
    },
    /// Let an evicted member register with its groups again
    Admit {
        #[command(flatten)]
        which: LabSelector,
        /// Member to admit
        member: String,
    },
    /// Show the last lines of a node's log
    Logs {
        #[command(flatten)]
        which: LabSelector,
        /// Node name
        node: String,
        /// Number of lines to show
        #[arg(long, default_value_t = 40)]
        tail: usize,
        /// Follow the log until interrupted
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop a lab and remove everything it created
    Down {
        #[command(flatten)]
        which: LabSelector,
        /// Stop all labs on this machine
        #[arg(long, conflicts_with = "name")]
        all: bool,
    },
    /// Route multicast packets in the lab's core network
    #[command(hide = true)]
    MulticastRouter {
        /// File to create when the router is ready
        #[arg(long)]
        ready: PathBuf,
        /// Interfaces to route between
        interfaces: Vec<String>,
    },
}
