//! Subcommands for key servers and gateways outside of Kubernetes.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// The arguments of `site`.
#[derive(Args)]
pub struct SiteArgs {
    /// Directory with the site's configuration, certificates and keys
    #[arg(short, long, global = true, env = "GETVPN_SITE", default_value = "getvpn-site")]
    pub directory: PathBuf,
    #[command(subcommand)]
    pub command: SiteCommand,
}

#[derive(Args)]
pub struct ResourceFiles {
    /// File or directory with GetVpnGroup, SecurityAssociation and GroupMember resources; `-` for standard input
    #[arg(short, long = "file", required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
}

#[derive(Subcommand)]
pub enum SiteCommand {
    /// Write the configuration, certificates and keys of each key server and GroupMember. Rerun
    /// this command to add hosts or renew certificates. A rerun keeps the existing keys and options
    #[command(
        after_help = "Example:\n  kubectl getvpn site init -f wan.yaml --key-servers 192.0.2.10,192.0.2.11,192.0.2.12"
    )]
    Init {
        #[command(flatten)]
        resources: ResourceFiles,
        /// IP addresses of the key servers, which are named ks-0, ks-1 and so on. A known address keeps its name
        #[arg(long, value_delimiter = ',', value_name = "ADDRESSES")]
        key_servers: Vec<IpAddr>,
        /// Give each member the identity NAME.DOMAIN; by default NAME.NAMESPACE.member.getvpn
        #[arg(long)]
        domain: Option<String>,
        /// Certificate of your own CA for members (PEM); by default a CA is created
        #[arg(long, requires = "ca_key", value_name = "FILE")]
        ca_certificate: Option<PathBuf>,
        /// Private key of the CA in --ca-certificate (PEM). The key is not copied to the site
        /// directory
        #[arg(long, requires = "ca_certificate", value_name = "FILE")]
        ca_key: Option<PathBuf>,
    },
    /// Replace the policy of groups on the key servers and print the difference. Also reapply the
    /// evictions recorded in the site directory
    Apply {
        #[command(flatten)]
        resources: ResourceFiles,
        /// Print the difference without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Remove a SecurityAssociation even if the file that it was applied from still has it,
        /// cannot be found or is unknown
        #[arg(long)]
        prune: bool,
    },
    /// Print a group's policy in the format of the admin API, without contacting a key server
    Policy {
        #[command(flatten)]
        resources: ResourceFiles,
        /// Group name
        group: String,
    },
    /// Show the key servers, their groups, and when certificates expire; exit code 3 if a key server
    /// does not respond or has no quorum
    Status,
    /// List the registered members of a group
    Members {
        /// Group name
        group: String,
        /// List evicted members instead
        #[arg(long)]
        evicted: bool,
    },
    /// Rekey a group now
    Rekey {
        /// Group name
        group: String,
        /// Also replace the staged (next) keys and delete all old keys
        #[arg(long)]
        replace: bool,
        /// Also create a new key encryption key
        #[arg(long)]
        key_encryption_key: bool,
    },
    /// Evict a member, rekey the group, and record the eviction in the site directory
    Evict {
        /// Group name
        group: String,
        /// GroupMember name, identity or registration ID
        member: String,
    },
    /// Evict a gateway from all groups, revoke its certificates or pre-shared key, and create new ones
    Revoke {
        /// GroupMember name
        name: String,
    },
    /// Remove a gateway, or a key server that you have stopped. Revoke its credentials and delete its
    /// files
    Remove {
        /// GroupMember name, or a key server's name such as ks-0
        name: String,
    },
    /// Let an evicted member register again
    Admit {
        /// Group name
        group: String,
        /// GroupMember name or identity
        member: String,
    },
    /// Restore the quorum from one surviving key server, after most key servers have lost their
    /// data
    Recover {
        /// Assume that unreachable key servers have lost their data. Make sure that they are
        /// stopped
        #[arg(long)]
        force: bool,
    },
}
