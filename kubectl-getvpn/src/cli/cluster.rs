//! Subcommands that operate on a Kubernetes cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use operator_core::pods::namespace_protection::GroupName;

use super::keys::{MemberName, RsaCommand};
use super::link::{AddLinkArgs, LinkCommand};
use super::member::{AddHostArgs, MemberCommand};
use super::protect::{NamespaceArgs, ProtectArgs};
use crate::cluster::arguments::parse_duration;
use crate::cluster::object_reference;
use crate::cluster::prometheus::{parse_history_length, parse_label, parse_prometheus_url};
use crate::cluster::protect_preflight::Placement;

/// Arguments shared by the list commands.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// Group name; all groups by default
    #[arg(value_parser = object_reference::parse_group)]
    pub group: Option<String>,
    /// Watch for changes until interrupted
    #[arg(short, long)]
    pub watch: bool,
    /// Label selector for the groups, such as team=a
    #[arg(short = 'l', long, conflicts_with = "group")]
    pub selector: Option<String>,
    /// Do not print the column headings
    #[arg(long)]
    pub no_headers: bool,
}

/// The arguments of `logs`.
#[derive(Args, Debug)]
pub struct LogsArgs {
    /// Group, pod or workload, such as `getvpngroup/NAME`, `deployment/NAME` or `shop/api`
    pub name: String,
    /// Number of lines to show per pod, or -1 for all. The default is 40, or all with --since
    #[arg(long, allow_negative_numbers = true)]
    pub tail: Option<i64>,
    /// Stream the logs until interrupted
    #[arg(short, long)]
    pub follow: bool,
    /// Show only lines that are newer than this, such as 30s or 5m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Show the logs of the previous container instance
    #[arg(short, long)]
    pub previous: bool,
}

/// What `report --check` fails for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Check {
    /// Any verdict but yes
    Members,
    /// That, and any plaintext that no exception explains, also with outsiders
    All,
}

/// The arguments of `report`.
#[derive(Args, Debug)]
pub struct ReportArgs {
    /// Exit with code 3 unless every selected pod is a member, and all traffic between them was
    /// encrypted. Without a value, also for plaintext with outsiders that no exception explains
    #[arg(
        long, value_enum, ignore_case = true, value_name = "SCOPE",
        num_args = 0..=1, require_equals = true, default_missing_value = "all"
    )]
    pub check: Option<Check>,
    /// Add the verdicts of this past time, such as 12h or 90d, from Prometheus
    #[arg(long, value_name = "TIME", requires = "prometheus", value_parser = parse_history_length)]
    pub since: Option<Duration>,
    /// The Prometheus that scrapes the operator. GETVPN_PROMETHEUS_TOKEN may hold a bearer token
    #[arg(long, value_name = "URL", requires = "since", value_parser = parse_prometheus_url)]
    pub prometheus: Option<http::Uri>,
    /// Read only series with this label, if Prometheus has several clusters; may be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "since", value_parser = parse_label)]
    pub prometheus_label: Vec<(String, String)>,
}

/// The arguments of `install`.
#[derive(Args, Debug)]
pub struct InstallArgs {
    /// The Helm chart: a directory, an archive or an `oci://` URL. A published plugin defaults to
    /// the chart of its release
    #[arg(long, env = "GETVPN_CHART", value_name = "CHART", value_hint = clap::ValueHint::AnyPath)]
    pub chart: Option<String>,
    /// Whether sidecars or node agents will encrypt the traffic. A new installation gets node agents
    /// wherever they work
    #[arg(long, value_enum, ignore_case = true)]
    pub placement: Option<Placement>,
    /// Encrypt every namespace, also those that are created later. Shows the namespaces that the
    /// cluster needs in order to start, and excepts them. Needs node agents
    #[arg(long)]
    pub protect_all: bool,
    /// A further namespace for `--protect-all` to leave out; a final `*` matches any rest. Can be
    /// repeated
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',', requires = "protect_all")]
    pub except: Vec<String>,
    /// How long Helm waits for the operator and the agents, such as 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Run the checks, print the values, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Further arguments for `helm upgrade --install`, such as `--set KEY=VALUE`. They override the
    /// chosen values
    #[arg(last = true, value_name = "HELM_ARGUMENTS")]
    pub helm_arguments: Vec<String>,
}

/// The arguments of `uninstall`.
#[derive(Args, Debug)]
pub struct UninstallArgs {
    /// Also delete the key servers' volumes, and the Secrets that decrypt them
    #[arg(long)]
    pub delete_keys: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// How long to wait, such as 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Run the checks, list what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Subcommands that operate on a Kubernetes cluster.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Check whether getvpn can run in this cluster, and print the Helm values to use. Works before
    /// and after the installation, and changes nothing. Exit code 3 if there are errors
    #[command(after_help = "Example:\n  kubectl getvpn preflight front shop data")]
    Preflight {
        /// Namespaces that you want to encrypt; all except system namespaces by default
        #[arg(value_name = "NAMESPACE")]
        namespaces: Vec<String>,
    },
    /// Run `preflight`, then install or upgrade getvpn with Helm. An existing release keeps its
    /// values. Exit code 3 if a check fails
    #[command(
        after_help = "Examples:\n  kubectl getvpn install\n  kubectl getvpn install --chart charts/getvpn -- --set global.imageRegistry=registry.example.com"
    )]
    Install(InstallArgs),
    /// Turn all encryption off in steps, and remove getvpn. Lists what it will do, and asks first.
    /// Also removes what a failed removal has left. Exit code 3 on timeout
    #[command(
        after_help = "Examples:\n  kubectl getvpn uninstall --dry-run\n  kubectl getvpn uninstall --delete-keys --yes"
    )]
    Uninstall(UninstallArgs),
    /// Encrypt all traffic between the pods of the given namespaces. Adding sidecars restarts the
    /// workloads
    #[command(
        after_help = "Examples:\n  kubectl getvpn protect namespace front shop data\n  kubectl getvpn protect namespace shop --dry-run > protect.yaml"
    )]
    Protect(ProtectArgs),
    /// Undo `protect` for the given namespaces. Workloads restart if they have sidecars
    #[command(
        after_help = "Examples:\n  kubectl getvpn unprotect namespace data\n  kubectl getvpn unprotect namespace front shop data --now"
    )]
    Unprotect {
        #[command(flatten)]
        targets: NamespaceArgs,
        /// Turn encryption off at once, without the operator and the key servers. Open connections
        /// may break. Run `unprotect` again later to finish
        #[arg(long)]
        now: bool,
        /// Continue even if a namespace with `outsiders: Deny`, or a linked cluster, would refuse
        /// the pods' connections
        #[arg(long)]
        force: bool,
    },
    /// Show the progress of a group's migration to encryption. Lists the rollout waves, the current
    /// steps and any blockers. Exit code 3 if the migration failed
    #[command(after_help = "Example:\n  kubectl getvpn migration -n shop")]
    Migration {
        /// Group name; optional if the namespace defines or belongs to only one group
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// Retry the parts of the migration that were rolled back
        #[arg(long)]
        retry: bool,
    },
    /// List who talked to whom for up to an hour, how much, and whether it was encrypted
    #[command(
        after_help = "Examples:\n  kubectl getvpn edges -n shop\n  kubectl getvpn edges -A -o dot | dot -Tsvg > edges.svg"
    )]
    Edges,
    /// Write the evidence of encryption to the HTML or JSON file that `-o` names. Covers all
    /// namespaces unless you choose one with `-n`
    #[command(
        after_help = "Examples:\n  kubectl getvpn report -o report.html\n  kubectl getvpn report --check=members -n shop\n  kubectl getvpn report --since 90d --prometheus http://localhost:9090 -o report.html"
    )]
    Report(ReportArgs),
    /// List unencrypted flows from the last hour, and why they were not encrypted
    #[command(
        after_help = "Examples:\n  kubectl getvpn exposure -A\n  kubectl getvpn exposure -n shop --if-strict"
    )]
    Exposure {
        /// List only the flows that would be blocked if traffic with non-members were denied
        /// (`outsiders: Deny`). Also print exceptions to allow these flows
        #[arg(long)]
        if_strict: bool,
    },
    /// Show a group's encryption, keys, key servers and members. With `-A`, show all groups
    #[command(after_help = "Example:\n  kubectl getvpn status wan -n branches")]
    Status {
        /// Group name; optional if the namespace defines or belongs to only one group
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
    },
    /// List groups
    #[command(
        visible_alias = "group",
        after_help = "Examples:\n  kubectl getvpn groups -A --watch\n  kubectl getvpn groups -o yaml > groups.yaml      suitable for `kubectl apply`"
    )]
    Groups {
        #[command(flatten)]
        listing: ListArgs,
        /// With `-o json` or `-o yaml`, print an array that includes all fields. This matches the
        /// other list commands
        #[arg(long)]
        array: bool,
    },
    /// List key servers with their roles
    #[command(visible_aliases = ["ks", "coop"], alias = "keyserver")]
    Keyservers(ListArgs),
    /// List registered members
    #[command(visible_aliases = ["gm", "member-list"])]
    Members {
        #[command(flatten)]
        listing: ListArgs,
        /// List evicted members instead
        #[arg(long)]
        evicted: bool,
    },
    /// List traffic keys with their lifetimes, without key material
    #[command(visible_alias = "tek")]
    Sa(ListArgs),
    /// Rekey a group now. Exit code 3 if no member acknowledges the rekey
    #[command(
        after_help = "Examples:\n  kubectl getvpn rekey -n shop              the staged key becomes current now\n  kubectl getvpn rekey -n shop --replace    all keys are replaced, old ones are deleted"
    )]
    Rekey {
        /// Group name; by default the only group that the namespace has or uses
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// Also replace the staged (next) keys and delete all old keys, as Cisco's `replace-now`
        /// does
        #[arg(long)]
        replace: bool,
        /// Also create a new key encryption key
        #[arg(long)]
        key_encryption_key: bool,
        /// Show what would happen without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Evict a member and rekey the group. The member gets no new keys and cannot register until
    /// you run `admit`. Exit code 3 if none of the remaining members acknowledges the rekey
    #[command(
        override_usage = "kubectl getvpn evict [OPTIONS] [GROUP] <MEMBER>",
        after_help = "Example:\n  kubectl getvpn evict -n shop FQDN:web-0.shop.member.getvpn"
    )]
    Evict(MemberName),
    /// Let an evicted member register again. `members --evicted` lists them
    #[command(
        override_usage = "kubectl getvpn admit [OPTIONS] [GROUP] <MEMBER>",
        after_help = "Example:\n  kubectl getvpn admit -n shop FQDN:web-0.shop.member.getvpn"
    )]
    Admit(MemberName),
    /// Restore a group's quorum from one surviving key server. Use it after most key servers have
    /// lost their volumes. Keeps the policy, evictions and signing key, and replaces all other keys
    #[command(after_help = "Example:\n  kubectl getvpn recover -n shop")]
    Recover {
        /// Group name; by default the only group that the namespace has or uses
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// Assume that unreachable key servers have lost their data. Make sure that they are
        /// stopped
        #[arg(long)]
        force: bool,
    },
    /// Make a member register again with all its groups. With `--group`, re-register every pod of
    /// a group
    #[command(
        after_help = "A member keeps its keys until it has new ones, and continues to use them if no key server responds.\n\nThe pods of a group register a few at a time; exit code 1 if any pod fails. Gateways and VMs are not included.\nOn each of them, run as root:\n  gm-sidecar reregister --config /etc/getvpn/gm.yaml\n\nExamples:\n  kubectl getvpn reregister web-0\n  kubectl getvpn reregister web-0 --fresh          discards the keys first, and fails closed until registered\n  kubectl getvpn reregister --group wan --dry-run  lists the pods, and changes nothing\n  kubectl getvpn reregister --group wan"
    )]
    Reregister {
        /// Member pod, as NAME or NAMESPACE/NAME. For a workload such as `deployment/NAME`, one pod
        /// is chosen
        #[arg(required_unless_present = "group", conflicts_with = "group")]
        pod: Option<String>,
        /// Re-register every pod of this group instead of a single pod
        #[arg(long, value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// Only list the pods that would re-register
        #[arg(long)]
        dry_run: bool,
        /// Discard keys and policy before registering. Until registration succeeds, the member acts
        /// as if it had never registered
        #[arg(long, conflicts_with = "group")]
        fresh: bool,
    },
    /// Show a member's encryption policy and keys
    EncryptStatus {
        /// Member pod, as NAME or NAMESPACE/NAME. For a workload such as `deployment/NAME`, one pod
        /// is chosen. A gateway or VM is `host/NAME`
        pod: String,
    },
    /// Test that a group's members reach each other, and that they encrypt
    #[command(
        after_help = "Members send probes that the rules encrypt, preferring TCP, then UDP, then ICMP. Only encrypted responses count.\nThe probing member also watches its pod's interfaces for unencrypted probes and responses. The exit code is 3 if a\nresponse is missing or an unencrypted packet is seen. Other member traffic is shown but does not affect the result.\nTraffic that bypasses the members, for example on a mirror port, is not detected.\n\nOne member of each namespace also connects to the TCP ports of Services whose endpoints are all members."
    )]
    ConnectivityTest {
        /// Group name; optional if the namespace defines or belongs to only one group
        #[arg(value_parser = object_reference::parse_group)]
        group: Option<String>,
        /// Maximum number of members to test. Members are picked round-robin across namespaces
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(2..=64))]
        members: u16,
    },
    /// Find problems in a namespace and suggest fixes. Also checks namespaces that share a group
    /// with it. Exit code 3 if there are problems
    Diagnose,
    /// Print NetworkPolicies that allow encrypted packets, one for each existing policy
    #[command(
        visible_alias = "netpol",
        after_help = "Each generated policy selects the member pods of the original policy, and allows encrypted packets, registration, rekeys and enrolment.\n\nExample:\n  kubectl getvpn network-policies -n shop | kubectl apply -f -"
    )]
    NetworkPolicies,
    /// Print policies of the network plugin's own kind that allow getvpn's ports, for a group that
    /// announces its flows
    #[command(
        after_help = "The policies come before all others, and isolate no pod. Apply them again when the group gets a namespace or a host.\n\nExample:\n  kubectl getvpn opening shop | kubectl apply -f -"
    )]
    Opening {
        /// Namespaces that are about to be protected. Those in the group are always included
        namespaces: Vec<String>,
        /// The group. The default is the group named `cluster` in the operator's namespace
        #[arg(long, value_name = "NAMESPACE/NAME")]
        group: Option<GroupName>,
    },
    /// Write a support bundle that contains no secrets
    Sysdump {
        /// Output file
        #[arg(short, long, default_value = "getvpn-sysdump.tar.gz")]
        file: PathBuf,
    },
    /// Show the recent logs of a member or of a group's key servers.
    ///
    /// The reference page "Events and messages" explains the message codes.
    Logs(LogsArgs),
    /// Manage the key that signs a group's rekeys
    #[command(subcommand)]
    Rsa(RsaCommand),
    /// Add, remove or configure a VM or gateway
    #[command(subcommand)]
    Member(MemberCommand),
    /// Add, show or remove a link to another cluster
    #[command(subcommand)]
    Link(LinkCommand),
}

impl ClusterCommand {
    pub(crate) fn uses_current_namespace(&self) -> bool {
        !matches!(
            self,
            Self::Preflight { .. }
                | Self::Protect(_)
                | Self::Unprotect { .. }
                | Self::Member(MemberCommand::Add(_) | MemberCommand::Remove { .. })
        )
    }

    /// Returns the argument that names a group or a GroupMember.
    pub(crate) fn object_name(&mut self) -> Option<&mut String> {
        match self {
            Self::Member(
                MemberCommand::Add(AddHostArgs { name, .. })
                | MemberCommand::Config { name }
                | MemberCommand::Certificate { name, .. },
            ) => Some(name),
            Self::Link(
                LinkCommand::Add(AddLinkArgs { pair, .. }) | LinkCommand::Remove { pair, .. },
            ) => Some(&mut pair.group),
            _ => self.group_name(),
        }
    }

    pub(crate) fn group_name(&mut self) -> Option<&mut String> {
        match self {
            Self::Migration { group, .. }
            | Self::Status { group }
            | Self::Reregister { group, .. }
            | Self::ConnectivityTest { group, .. }
            | Self::Rekey { group, .. }
            | Self::Recover { group, .. } => group.as_mut(),
            Self::Evict(name) | Self::Admit(name) => name.group(),
            Self::Rsa(command) => command.group_name(),
            Self::Groups { listing, .. }
            | Self::Keyservers(listing)
            | Self::Members { listing, .. }
            | Self::Sa(listing) => listing.group.as_mut(),
            _ => None,
        }
    }

    /// Returns whether the command prints a list and therefore supports `-o name`.
    pub const fn is_list_command(&self) -> bool {
        matches!(
            self,
            Self::Groups { .. } | Self::Keyservers(_) | Self::Members { .. } | Self::Sa(_)
        )
    }
}
