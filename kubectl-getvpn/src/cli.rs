//! The command line.

pub mod cisco;
mod cluster;
pub mod completion;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

pub use self::cluster::{ClusterCommand, Listing, MemberCommand, Protect, RsaCommand, Targets};
use self::completion::Completer;
pub use crate::cluster::arguments::ClusterArguments;
pub use crate::cluster::table::Output;
use crate::explain::Question;

/// Group encrypted transport VPN: show and manage groups, key servers and members.
#[derive(Parser)]
#[command(name = "kubectl-getvpn", bin_name = "kubectl getvpn", version = runtime::version::text(), after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    pub cluster: ClusterArguments,
    #[command(subcommand)]
    pub command: Command,
}

const EXAMPLES: &str = "Examples:
  kubectl getvpn protect namespace front shop data
  kubectl getvpn groups -A
  kubectl getvpn status wan
  kubectl getvpn members wan -o wide
  kubectl getvpn rekey wan --replace
  kubectl getvpn diagnose
  kubectl getvpn import cisco-ios ks.cfg gm.cfg
  kubectl getvpn lab up -f examples/quickstart.yaml

Exit codes: 0 fine, 1 error, 2 usage or environment, 3 checks failed.";

/// The packet that `explain` is about.
#[derive(clap::Args, Debug)]
pub struct Packet {
    /// Source address. On a cluster also a pod or workload, as NAME, KIND/NAME or NAMESPACE/KIND/NAME
    pub source: String,
    /// Destination address. On a cluster also a pod, workload or Service
    pub destination: String,
    /// IP protocol, such as TCP, UDP or ICMP, or its number; all by default
    #[arg(long, value_parser = crate::explain::protocol)]
    pub protocol: Option<u8>,
    /// Source and destination port; all by default
    #[arg(long, num_args = 2, value_names = ["SOURCE", "DESTINATION"])]
    pub ports: Vec<u16>,
}

impl Packet {
    pub(crate) fn question(&self, source: IpAddr, destination: IpAddr) -> Question {
        Question {
            source,
            destination,
            protocol: self.protocol,
            ports: self.ports.first().copied().zip(self.ports.get(1).copied()),
        }
    }
}

/// Commands.
#[derive(Subcommand)]
pub enum Command {
    #[command(flatten)]
    Cluster(ClusterCommand),
    /// Convert the GET VPN configuration of other products to getvpn resources
    #[command(subcommand)]
    Import(ImportCommand),
    /// Show which rule of a group applies to a packet, on the cluster or from the resources in files
    #[command(
        after_help = "NetworkPolicies and presets are not considered.\n\nExamples:\n  kubectl getvpn explain front/deployment/web shop/service/api\n  kubectl getvpn explain -f examples/quickstart.yaml 10.1.1.2 10.1.2.2 --protocol TCP --ports 50000 443"
    )]
    Explain {
        /// File with GetVpnGroup and SecurityAssociation resources, or a folder of them; `-` for standard input
        #[arg(short, long)]
        file: Vec<PathBuf>,
        #[command(flatten)]
        packet: Packet,
    },
    /// Real key servers and members on this machine, each in a network namespace
    #[command(subcommand)]
    Lab(LabCommand),
    /// Print a completion script, or the program by which kubectl completes `kubectl getvpn`
    #[command(
        after_help = "Examples:\n  source <(kubectl-getvpn completion bash)\n  kubectl getvpn completion kubectl > ~/.cargo/bin/kubectl_complete-getvpn\n\nkubectl finds that program by its name on the PATH, once it is executable."
    )]
    Completion {
        /// The shell, or kubectl
        #[arg(value_enum)]
        shell: Completer,
        /// Words after `kubectl getvpn`, the last of which kubectl wants completed
        #[arg(last = true, hide = true)]
        words: Vec<String>,
    },
    /// Print the version
    Version,
}

/// Commands of `import`.
#[derive(Subcommand)]
pub enum ImportCommand {
    /// Cisco IOS and IOS XE: `show running-config` of key servers and group members
    #[command(
        name = "cisco-ios",
        after_help = "Notes about what was not carried over go to standard error, and into the YAML as comments.\n\nExamples:\n  kubectl getvpn import cisco-ios ks-1.cfg gm-*.cfg > groups.yaml\n  kubectl getvpn import cisco-ios ks-1.cfg gm-*.cfg --keep-routers routers --key-server 192.0.2.10 > groups.yaml"
    )]
    CiscoIos {
        /// Configurations
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// Create groups that the routers can join by GDOI; write their new keys and their commands into this new directory
        #[arg(long, value_name = "DIRECTORY", requires = "key_servers")]
        keep_routers: Option<PathBuf>,
        /// IPv4 address of a new key server; repeat it, or separate several by commas
        #[arg(
            long = "key-server",
            value_name = "ADDRESS",
            value_delimiter = ',',
            requires = "keep_routers"
        )]
        key_servers: Vec<std::net::Ipv4Addr>,
        /// IPv4 address from which a router registers whose configuration is not among the files; repeat it, or separate several by commas
        #[arg(
            long = "router",
            value_name = "ADDRESS",
            value_delimiter = ',',
            requires = "keep_routers"
        )]
        routers: Vec<std::net::Ipv4Addr>,
    },
}

/// Which lab a command is about.
#[derive(Args, Clone)]
pub struct Which {
    /// Name of the lab; optional while only one is running
    #[arg(long)]
    pub name: Option<String>,
}

/// Commands of `lab`.
#[derive(Subcommand)]
pub enum LabCommand {
    /// Start a lab from the resources in a file
    #[command(
        after_help = "Example:\n  kubectl getvpn lab up -f examples/quickstart.yaml --members 20"
    )]
    Up {
        /// File with GetVpnGroup, SecurityAssociation and GroupMember resources, or a folder of them; `-` for standard input
        #[arg(short, long, required = true)]
        file: Vec<PathBuf>,
        /// Number of members of each GroupMember, instead of its annotation
        #[arg(long)]
        members: Option<u16>,
        /// Name of the lab; by default the first group's name
        #[arg(long)]
        name: Option<String>,
        /// Keep what was created when a step fails
        #[arg(long)]
        keep: bool,
    },
    /// Apply changed resources to a running lab: rules, lifetimes, member settings, and more members
    #[command(
        after_help = "Other key servers, fewer members and other sites need a new lab.\n\nExamples:\n  kubectl getvpn lab apply -f examples/quickstart.yaml\n  kubectl getvpn lab apply -f examples/quickstart.yaml --members 6"
    )]
    Apply {
        #[command(flatten)]
        which: Which,
        /// File with all resources of the lab, or a folder of them; `-` for standard input
        #[arg(short, long, required = true)]
        file: Vec<PathBuf>,
        /// Number of members of each GroupMember, instead of its annotation
        #[arg(long)]
        members: Option<u16>,
    },
    /// Show key servers, members and keys
    Status {
        #[command(flatten)]
        which: Which,
    },
    /// Ping from one node or host to another, or between every pair of members and hosts behind them
    #[command(
        after_help = "Examples:\n  kubectl getvpn lab ping m-1 m-2\n  kubectl getvpn lab ping --all"
    )]
    Ping {
        #[command(flatten)]
        which: Which,
        /// From and to
        #[arg(num_args = 2, value_names = ["FROM", "TO"], required_unless_present = "all", conflicts_with = "all")]
        nodes: Vec<String>,
        /// Every ordered pair of members and hosts
        #[arg(long)]
        all: bool,
        /// Over IPv6
        #[arg(short = '6', long)]
        ipv6: bool,
        /// Seconds to wait for each answer
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=60))]
        wait: u32,
    },
    /// Run a program in the namespace of a node or host
    #[command(after_help = "Example:\n  kubectl getvpn lab exec m-1 -- ip route get 10.1.2.2")]
    Exec {
        #[command(flatten)]
        which: Which,
        /// The node or host, or `core`
        node: String,
        /// The program and its arguments
        #[arg(last = true, required = true)]
        program: Vec<String>,
    },
    /// Capture in the core network, and report unencrypted protected traffic and repeated IVs
    Capture {
        #[command(flatten)]
        which: Which,
        /// Write the packets to this file (pcapng)
        #[arg(short, long)]
        write: Option<PathBuf>,
        /// How long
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
        which: Which,
        /// The node, or `primary`
        node: String,
        /// Send SIGTERM for a clean exit, instead of SIGKILL
        #[arg(long)]
        gracefully: bool,
    },
    /// Disconnect a node from all others, or from one, by dropping packets silently
    #[command(
        after_help = "Examples:\n  kubectl getvpn lab partition ks-0\n  kubectl getvpn lab partition ks-0 ks-1"
    )]
    Partition {
        #[command(flatten)]
        which: Which,
        /// The node
        node: String,
        /// Only from this one
        from: Option<String>,
    },
    /// Restart killed nodes, end partitions, and wait until the nodes are ready
    Heal {
        #[command(flatten)]
        which: Which,
        /// The node; all by default
        node: Option<String>,
        /// All nodes, as when none is named
        #[arg(long, conflicts_with = "node")]
        all: bool,
    },
    /// Rekey a group now
    Rekey {
        #[command(flatten)]
        which: Which,
        /// The group; not needed when the lab has one
        group: Option<String>,
        /// Replace the staged keys as well and delete all old ones
        #[arg(long)]
        replace: bool,
    },
    /// Evict a member from its groups
    Evict {
        #[command(flatten)]
        which: Which,
        /// The member
        member: String,
    },
    /// Let an evicted member register with its groups again
    Admit {
        #[command(flatten)]
        which: Which,
        /// The member
        member: String,
    },
    /// Show the end of a node's log
    Logs {
        #[command(flatten)]
        which: Which,
        /// The node
        node: String,
        /// Lines
        #[arg(long, default_value_t = 40)]
        tail: usize,
        /// Follow the log until interrupted
        #[arg(short, long)]
        follow: bool,
    },
    /// Stop a lab and remove everything it created
    Down {
        #[command(flatten)]
        which: Which,
        /// Every lab of this machine
        #[arg(long, conflicts_with = "name")]
        all: bool,
    },
    /// The multicast router of the lab's core
    #[command(hide = true)]
    MulticastRouter {
        /// File to create once it routes
        #[arg(long)]
        ready: PathBuf,
        /// Interfaces
        interfaces: Vec<String>,
    },
}
